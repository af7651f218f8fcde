//! Reads the summaries and records of builds.

use base::{clock::unix_ms, digest::Digest, text::printable};
use proto::node::{
    BuildAction, BuildSummary, InvocationDetails, InvocationSource, InvocationSummary, PoolUsage,
};
use protocol::reapi::parse_digest_function;
use std::{
    sync::LazyLock,
    time::{Duration, SystemTime},
};

/// The digest of an action. `None` where a later version knows its digest function.
pub fn action_digest(action: &BuildAction) -> Option<Digest> {
    let function = parse_digest_function(action.digest_function).ok()?;
    let hash = action.hash.as_slice().try_into().ok()?;
    Some(Digest::from_parts(function, hash, action.size_bytes))
}

/// The warning of a report with these gaps.
pub fn gaps_text(gaps: &[String]) -> Option<String> {
    let nodes = printable(&gaps.join("; "));
    (!gaps.is_empty()).then(|| format!("This may be incomplete ({nodes})."))
}

/// How long a build took until its last call, and how long ago that was.
pub fn times(build: &BuildSummary) -> [Duration; 2] {
    let millis = |from: i64, to: i64| {
        Duration::from_millis(u64::try_from(to.saturating_sub(from)).unwrap_or_default())
    };
    let now = unix_ms(SystemTime::now());
    [millis(build.started_ms, build.ended_ms), millis(build.ended_ms, now)]
}

pub fn source(summary: &InvocationSummary) -> &InvocationSource {
    static NONE: LazyLock<InvocationSource> = LazyLock::new(InvocationSource::default);
    summary.source.as_ref().unwrap_or(&NONE)
}

pub fn details(summary: &InvocationSummary) -> &InvocationDetails {
    static NONE: LazyLock<InvocationDetails> = LazyLock::new(InvocationDetails::default);
    summary.details.as_ref().unwrap_or(&NONE)
}

pub fn cpu_ms(pools: &[PoolUsage]) -> u64 {
    pools.iter().map(|pool| pool.cpu_microseconds).fold(0, u64::saturating_add) / 1000
}
