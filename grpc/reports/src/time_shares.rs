//! The parts of a build's wall time, as pages and commands name them.

use proto::node::TimeShares;
use serde::Serialize;

#[derive(Serialize)]
pub struct Part {
    /// For style sheets and scripts.
    pub key: &'static str,
    pub name: &'static str,
    pub ms: u64,
}

/// In the order of a build.
pub const fn parts(shares: &TimeShares) -> [Part; 8] {
    [
        Part { key: "start", name: "Bazel's start", ms: shares.start_ms },
        Part { key: "fetch", name: "fetching", ms: shares.fetch_ms },
        Part { key: "analysis", name: "analysis", ms: shares.analysis_ms },
        Part { key: "client", name: "client's limits", ms: shares.client_ms },
        Part { key: "transfer", name: "transfers", ms: shares.transfer_ms },
        Part { key: "queue", name: "queue", ms: shares.queue_ms },
        Part { key: "execution", name: "execution", ms: shares.execution_ms },
        Part { key: "unknown", name: "unknown", ms: shares.unknown_ms },
    ]
}

/// Those of a build whose profile tells nothing.
pub fn unknown(duration_ms: u64) -> TimeShares {
    TimeShares { unknown_ms: duration_ms, ..TimeShares::default() }
}

pub const fn add(total: &mut TimeShares, more: &TimeShares) {
    total.start_ms += more.start_ms;
    total.fetch_ms += more.fetch_ms;
    total.analysis_ms += more.analysis_ms;
    total.client_ms += more.client_ms;
    total.transfer_ms += more.transfer_ms;
    total.queue_ms += more.queue_ms;
    total.execution_ms += more.execution_ms;
    total.unknown_ms += more.unknown_ms;
}
