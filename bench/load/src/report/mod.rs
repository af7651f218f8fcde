//! The result of a comparison: medians over the rounds of each row on each server. What was not
//! measured is absent.

pub(crate) mod curve_picture;
pub(crate) mod histogram_file;
pub(crate) mod picture;
pub(crate) mod side_by_side;
pub(crate) mod table;

use anyhow::{Context, Result};
use hdrhistogram::Histogram;
use serde::Serialize;

use crate::{
    machine::limits::MachineLimits,
    numbers::median,
    rows::{Row, unit_name},
    scores::{RowLimit, cpu_limit, row_limit},
    wrong_bytes::WrongBytes,
};

/// A server, as the report shows it.
#[derive(Debug, Serialize)]
pub(crate) struct ServerSummary {
    pub name: String,
    pub address: String,
    /// Its process, if it runs on this machine.
    pub pid: Option<u32>,
    pub process: Option<String>,
    pub wrong_bytes: WrongBytes,
    /// Blobs that the comparison has left there, and their size together.
    pub left_blobs: u64,
    pub left_bytes: u64,
}

/// The result: conditions, figures and limits.
#[derive(Debug, Serialize)]
pub struct Comparison {
    /// In UTC, to the minute.
    pub(crate) started_at: String,
    pub(crate) machine: String,
    pub(crate) seed: u64,
    pub(crate) rounds: u32,
    pub(crate) seconds: f64,
    pub(crate) rate: Option<u32>,
    pub(crate) pause_ms: u64,
    pub(crate) chunk_kib: u32,
    pub(crate) verify_every: u64,
    /// Why the figures may be wrong.
    pub(crate) warnings: Vec<String>,
    pub(crate) servers: Vec<ServerSummary>,
    /// Taken before each round and after the last one.
    pub(crate) limits: Vec<MachineLimits>,
    #[serde(rename = "cells")]
    pub(crate) results: Vec<RowResult>,
}

impl Comparison {
    /// The report in Markdown.
    #[must_use]
    pub fn table(&self) -> String {
        table::text(self)
    }

    /// The report with one line for each row, in Markdown.
    pub fn side_by_side(&self) -> String {
        side_by_side::text(self)
    }

    /// The report with all rounds, in JSON.
    ///
    /// # Errors
    /// A figure can't be written as JSON.
    pub fn json(&self) -> Result<String> {
        serde_json::to_string_pretty(self).context("writing JSON")
    }

    /// Whether every row that a server serves was measured.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.results.iter().all(|result| result.median.is_some() || result.not_served.is_some())
    }
}

/// The figures of one round of one row on one server. Latencies and CPU times are in microseconds.
#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
pub struct RoundFigures {
    pub ops: f64,
    pub ops_per_s: f64,
    pub p50_us: f64,
    pub p90_us: f64,
    pub p99_us: f64,
    pub p999_us: f64,
    pub p9999_us: f64,
    pub max_us: f64,
    /// Payload read or written, in 10^6 bytes a second.
    pub mb_per_s: f64,
    pub client_cpu_us_per_op: f64,
    /// The part of one CPU that the client used: near 1 the rate is the client's, not the server's.
    pub client_cpu_share: f64,
    /// The part of all CPUs that programs besides client and server used before the round.
    pub others_cpu_share: f64,
    /// `None` without the server's process id.
    pub server_cpu_us_per_op: Option<f64>,
    /// In the unit of the row, see `cpu_unit`.
    pub server_cpu: Option<f64>,
    /// Resident memory of the server when the round ended, in MiB.
    pub server_rss_mib: Option<f64>,
}

/// All rounds of one row on one server.
#[derive(Debug, Serialize)]
pub(crate) struct RowResult {
    pub row: &'static str,
    pub target: String,
    pub streams: u32,
    pub connections: u32,
    pub cpu_unit: String,
    pub rounds: Vec<RoundFigures>,
    /// Why the row failed; its rounds do not count then.
    pub failure: Option<String>,
    /// Why the server does not serve the row, which is no failure.
    pub not_served: Option<String>,
    pub median: Option<RoundFigures>,
    /// The least time of a request on this machine.
    pub limit: Option<RowLimit>,
    /// The limit divided by the median latency: 1 is as fast as the machine.
    pub score: Option<f64>,
    /// The least CPU time of any server on this machine, in the unit of the row.
    pub cpu_limit: Option<f64>,
    /// All latencies, in nanoseconds.
    #[serde(skip)]
    pub latency: Option<Histogram<u64>>,
}

impl RowResult {
    /// A row before its first round.
    pub(crate) fn new(row: &Row, target: &str) -> Self {
        Self {
            row: row.name,
            target: target.to_owned(),
            streams: row.streams,
            connections: row.connections,
            cpu_unit: unit_name(row.unit),
            rounds: Vec::new(),
            failure: None,
            not_served: None,
            median: None,
            limit: None,
            score: None,
            cpu_limit: None,
            latency: None,
        }
    }

    /// Adds a round.
    pub(crate) fn add(&mut self, figures: RoundFigures, latency: &Histogram<u64>) {
        self.rounds.push(figures);
        let all = self.latency.get_or_insert_with(|| Histogram::new_from(latency));
        // It grows to hold every value, so adding can't fail.
        let _ = all.add(latency);
    }

    /// Whether there is a reason not to measure the row again.
    pub(crate) const fn is_over(&self) -> bool {
        self.failure.is_some() || self.not_served.is_some()
    }

    /// Sets the median of each figure and the score, unless the row failed.
    pub(crate) fn finish(&mut self, row: &Row, limits: Option<&MachineLimits>) {
        self.median = if self.is_over() { None } else { median_figures(&self.rounds) };
        self.limit = limits.map(|limits| row_limit(row.kind, limits));
        self.cpu_limit = limits.and_then(|limits| cpu_limit(row, limits));
        let latency = self.median.map(|median| median.p50_us);
        self.score = self.limit.zip(latency).map(|(limit, latency)| limit.time_us / latency);
    }
}

/// The median of each figure separately.
fn median_figures(rounds: &[RoundFigures]) -> Option<RoundFigures> {
    let of = |figure: fn(&RoundFigures) -> f64| median(rounds.iter().map(figure));
    // A figure that is missing in a round has no median.
    let median_of_all = |figure: fn(&RoundFigures) -> Option<f64>| {
        let values: Option<Vec<f64>> = rounds.iter().map(figure).collect();
        median(values?.into_iter())
    };
    Some(RoundFigures {
        ops: of(|one| one.ops)?,
        ops_per_s: of(|one| one.ops_per_s)?,
        p50_us: of(|one| one.p50_us)?,
        p90_us: of(|one| one.p90_us)?,
        p99_us: of(|one| one.p99_us)?,
        p999_us: of(|one| one.p999_us)?,
        p9999_us: of(|one| one.p9999_us)?,
        max_us: of(|one| one.max_us)?,
        mb_per_s: of(|one| one.mb_per_s)?,
        client_cpu_us_per_op: of(|one| one.client_cpu_us_per_op)?,
        client_cpu_share: of(|one| one.client_cpu_share)?,
        others_cpu_share: of(|one| one.others_cpu_share)?,
        server_cpu_us_per_op: median_of_all(|one| one.server_cpu_us_per_op),
        server_cpu: median_of_all(|one| one.server_cpu),
        server_rss_mib: median_of_all(|one| one.server_rss_mib),
    })
}

#[cfg(test)]
pub(crate) mod tests;
