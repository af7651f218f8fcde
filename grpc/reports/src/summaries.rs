//! Reads the summaries and records of builds.

use base::{clock::unix_ms, digest::Digest, text::printable};
use proto::node::{
    BuildAction, BuildSummary, InvocationDetails, InvocationSource, InvocationSummary, PoolUsage,
    invocation_summary::Status,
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

/// Whether no failure or interruption has ended the build early. Its tests may have failed.
pub fn has_built_all(summary: &InvocationSummary) -> bool {
    summary.status() == Status::Succeeded || details(summary).exit_name == "TESTS_FAILED"
}

/// Whether Bazel's counts are complete, so that [`lookups`] needs no calls.
pub fn has_all_lookups(summary: &InvocationSummary) -> bool {
    has_built_all(summary) && has_counts(summary)
}

fn has_counts(summary: &InvocationSummary) -> bool {
    !details(summary).runners.is_empty() && (summary.cache_hits, summary.cache_misses) != (0, 0)
}

/// The hits and misses of a build. Bazel reports its counts at the end, so until then they are the
/// node's. Those also have the actions that a failure has ended.
pub fn lookups(summary: &InvocationSummary, calls: Option<&BuildSummary>) -> (u64, u64) {
    let of_bazel = (summary.cache_hits, summary.cache_misses);
    let Some(at_node) = calls.filter(|_| !has_all_lookups(summary)) else { return of_bazel };
    let at_node = at_node.counts.clone().unwrap_or_default();
    match has_counts(summary) {
        true => (summary.cache_hits, summary.cache_misses.max(at_node.misses)),
        false => (at_node.hits, at_node.misses),
    }
}

/// The name under which the caller was invited, or else the client's user.
pub fn user(summary: &InvocationSummary) -> &str {
    source(summary).caller.split_once(':').map_or(&details(summary).user, |(_, name)| name)
}

pub fn cpu_ms(pools: &[PoolUsage]) -> u64 {
    pools.iter().map(|pool| pool.cpu_microseconds).fold(0, u64::saturating_add) / 1000
}
