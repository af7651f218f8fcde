//! Section `backing`: the upstream cache of this node.

use std::{path::PathBuf, time::Duration};

use base::settings::upstream::WriteMode;
use serde::{Deserialize, Deserializer, de::Error as _};

use crate::sections::{
    DAY, MILLION, MINUTE, SettingResult, check_counts, check_list, check_periods, invalid_setting,
};
use base::text::hide_user;

const TENTH_OF_SECOND: Duration = Duration::from_millis(100);
/// An upstream that recovers is used again within ten seconds.
const CIRCUIT_OPEN_MAX: Duration = Duration::from_secs(8);

/// The upstream cache.
#[derive(Clone, Deserialize, derive_more::Debug)]
#[serde(deny_unknown_fields)]
// Without options and headers, which may be secrets.
#[debug("UpstreamSettings({:?})", hide_user(url))]
pub struct UpstreamSettings {
    /// Its URL; empty = no upstream.
    pub url: String,
    /// The instance name there.
    pub instance: String,
    /// The clients' instance whose results lie under `instance` alone.
    pub default_instance: String,
    /// Options of an object store: names and values.
    pub options: Vec<(String, String)>,
    /// Headers of every call: names and values.
    #[serde(deserialize_with = "headers")]
    pub headers: Vec<(String, String)>,
    /// The certificate authorities of the server (PEM).
    pub ca: Option<PathBuf>,
    /// This node's certificate (PEM); with `key`.
    pub certificate: Option<PathBuf>,
    /// The key of `certificate` (PEM).
    pub key: Option<PathBuf>,
    /// Whether large blobs are sent compressed.
    pub compression: bool,
    /// Whether a result that is found there brings the blobs that it names.
    pub copy_outputs: bool,
    /// When a write is acknowledged.
    pub write: WriteMode,
    /// Instances with another mode.
    pub write_by_instance: Vec<(String, WriteMode)>,
    /// Timeout of a connection attempt.
    pub connect_timeout: Duration,
    /// Timeout of one call.
    pub timeout: Duration,
    /// Timeout between two messages of a stream.
    pub idle_timeout: Duration,
    /// Calls at the same time.
    pub concurrency_max: usize,
    /// Calls in the queue.
    pub waiting_max: usize,
    /// How long a missing blob is remembered as missing.
    pub absent_kept: Duration,
    /// How long a local copy is served without a request to the upstream.
    pub revalidate_after: Duration,
    /// Consecutive failures that open the circuit breaker.
    pub failures_max: u32,
    /// How long the circuit breaker stays open.
    pub open_for: Duration,
    /// Whether a slow read is sent a second time.
    pub hedge: bool,
    /// Blobs in the backlog of writes.
    pub backlog_max: usize,
}

impl UpstreamSettings {
    pub fn validate(&self) -> SettingResult<()> {
        if self.certificate.is_some() != self.key.is_some() {
            return Err(invalid_setting("certificate", "both certificate and key, or neither"));
        }
        check_list("options", &self.options)?;
        check_list("headers", &self.headers)?;
        check_list("write_by_instance", &self.write_by_instance)?;
        check_periods(&[
            ("connect_timeout", self.connect_timeout, TENTH_OF_SECOND..=MINUTE),
            ("timeout", self.timeout, TENTH_OF_SECOND..=DAY),
            ("idle_timeout", self.idle_timeout, TENTH_OF_SECOND..=DAY),
            ("absent_kept", self.absent_kept, Duration::ZERO..=MINUTE),
            ("revalidate_after", self.revalidate_after, Duration::ZERO..=DAY),
            ("open_for", self.open_for, TENTH_OF_SECOND..=CIRCUIT_OPEN_MAX),
        ])?;
        check_counts(&[
            ("concurrency_max", self.concurrency_max as u64, 1..=100_000),
            ("waiting_max", self.waiting_max as u64, 1..=MILLION),
            ("failures_max", self.failures_max.into(), 1..=1000),
            ("backlog_max", self.backlog_max as u64, 1..=100 * MILLION),
        ])
    }
}

/// Reads `NAME: VALUE` entries.
fn headers<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<(String, String)>, D::Error> {
    let entries = Vec::<String>::deserialize(deserializer)?;
    let headers = entries.iter().map(|entry| {
        let header = entry.split_once(':').map(|(name, value)| (name.trim(), value.trim()));
        let (name, value) = header
            .filter(|(name, _)| !name.is_empty())
            .ok_or_else(|| D::Error::custom("NAME: VALUE entries"))?;
        Ok((name.to_owned(), value.to_owned()))
    });
    headers.collect()
}
