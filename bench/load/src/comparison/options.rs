//! The options that `reapi-load table` and `ringforge bench` share. Both commands have an argument
//! `servers`, which these need.

use std::{path::PathBuf, time::Duration};

use anyhow::{Result, ensure};
use clap::Args;

use crate::{
    arrivals::ArrivalRate,
    grpc_client::ClientStyle,
    round::RoundOptions,
    rows::{self, Row},
};

/// Requests in flight on each connection at a fixed rate, unless `--streams` says otherwise: enough
/// for a server that pauses for a while.
const STREAMS_AT_RATE: u32 = 64;

/// How servers are compared.
#[derive(Args, Clone, Debug)]
#[group(requires = "servers")]
pub struct ComparisonOptions {
    /// Process ID of each server, in order, for CPU time [default: found by port]
    #[arg(long, value_name = "PID")]
    pub(crate) server_pid: Vec<u32>,
    /// Run only rows with these name prefixes; `all` for every row but `cold_read`
    #[arg(long, value_delimiter = ',', value_name = "PREFIX,…")]
    pub rows: Vec<String>,
    /// Number of rounds; medians are printed
    #[arg(long, value_name = "N", default_value_t = 3,
        value_parser = clap::value_parser!(u32).range(1..=1000))]
    pub rounds: u32,
    /// Requests per second (open loop) instead of a closed loop. Latency is measured from the
    /// scheduled send time
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=10_000_000))]
    pub rate: Option<u32>,
    /// Measure p50 and p99 at each of these rates, by default of `action_hit_10`. --svg draws the
    /// curves
    #[arg(long, value_delimiter = ',', value_name = "N,…",
        value_parser = clap::value_parser!(u32).range(1..=10_000_000),
        conflicts_with_all = ["rate", "pause_ms", "histogram"])]
    pub rates: Vec<u32>,
    /// Requests in flight per connection, overriding the row's default
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub streams: Option<u32>,
    /// Number of connections, overriding the row's default
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1_000))]
    pub connections: Option<u32>,
    /// Milliseconds between a response and the stream's next request
    #[arg(long, value_name = "N", default_value_t = 0,
        value_parser = clap::value_parser!(u64).range(..=60_000), conflicts_with = "rate")]
    pub pause_ms: u64,
    /// Send no RequestMetadata and no deadline, and write concurrent calls together, unlike Bazel
    #[arg(long)]
    pub bare_calls: bool,
    /// Use an ordinary gRPC library (tonic) also without TLS
    #[arg(long)]
    pub(crate) library_client: bool,
    /// Seed of all payloads; random if absent
    #[arg(long, value_name = "N")]
    pub seed: Option<u64>,
    /// Verify the hash of one in this many responses; status and length are always checked
    #[arg(long, value_name = "N", default_value_t = 64,
        value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) verify_every: u64,
    /// Payload per upload message, in KiB
    #[arg(long, value_name = "N", default_value_t = 1024,
        value_parser = clap::value_parser!(u32).range(1..=3_072))]
    pub(crate) chunk_kib: u32,
    /// Also write each row's latencies to this directory, in HdrHistogram format
    #[arg(long, value_name = "DIR")]
    pub histogram: Option<PathBuf>,
    /// Also plot latencies and CPU times in this file
    #[arg(long, value_name = "FILE")]
    pub(crate) svg: Option<PathBuf>,
}

impl ComparisonOptions {
    /// The selected rows, or those of `default`, with the load that the options give them.
    pub fn selected_rows(&self, default: &[&str]) -> Result<Vec<Row>> {
        let default: Vec<String> = default.iter().map(|&row| row.to_owned()).collect();
        let names = if self.rows.is_empty() { &default } else { &self.rows };
        let mut rows = rows::select_rows(names)?;
        for row in &mut rows {
            let own = if self.rate.is_some() { STREAMS_AT_RATE } else { row.streams };
            row.streams = self.streams.unwrap_or(own);
            row.connections = self.connections.unwrap_or(row.connections);
        }
        Ok(rows)
    }

    /// The process of each server: the named one, or `None` to look for it.
    pub fn processes(&self, servers: usize) -> Result<Vec<Option<u32>>> {
        let pids = self.server_pid.len();
        ensure!(pids == 0 || pids == servers, "{pids} process ids for {servers} servers");
        Ok((0..servers).map(|at| self.server_pid.get(at).copied()).collect())
    }

    pub fn round_options(&self, seconds: f64) -> RoundOptions {
        RoundOptions {
            seconds,
            pause: Duration::from_millis(self.pause_ms),
            rate: self.rate.map(|rate| ArrivalRate { per_second: f64::from(rate) }),
            verify_every: self.verify_every,
            style: ClientStyle { bare_calls: self.bare_calls, library_client: self.library_client },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    #[derive(Parser)]
    struct Line {
        servers: Vec<String>,
        #[command(flatten)]
        options: ComparisonOptions,
    }

    fn parse(line: &[&str]) -> Option<ComparisonOptions> {
        let line = Line::try_parse_from(["test"].iter().chain(line)).ok()?;
        assert!(!line.servers.is_empty(), "options without servers");
        Some(line.options)
    }

    #[test]
    fn a_load_from_the_command_line_goes_before_the_rows_own() {
        let loads = |line: &[&str]| {
            let rows = parse(line).unwrap().selected_rows(&["capab"]).unwrap();
            rows.iter().map(|row| (row.streams, row.connections)).collect::<Vec<_>>()
        };
        assert_eq!(loads(&["h:1"]), [(1, 1)]);
        assert_eq!(loads(&["h:1", "--rows=batch", "--streams=3"]), [(3, 2), (3, 2)]);
        assert_eq!(loads(&["h:1", "--rate=9"]), [(STREAMS_AT_RATE, 1)]);
        assert_eq!(loads(&["h:1", "--rate=9", "--streams=2", "--connections=5"]), [(2, 5)]);
        assert_eq!(loads(&["h:1", "--rows=all"]).len(), rows::ROWS.len() - 2);
    }

    #[test]
    fn each_server_has_a_process_or_none_has() {
        let processes = |line: &[&str]| parse(line).unwrap().processes(2);
        assert_eq!(processes(&["h:1", "h:2"]).unwrap(), [None, None]);
        let named = ["h:1", "h:2", "--server-pid=7", "--server-pid=8"];
        assert_eq!(processes(&named).unwrap(), [Some(7), Some(8)]);
        assert!(processes(&named[..3]).is_err());
    }

    #[test]
    fn a_pause_and_a_rate_exclude_each_other() {
        assert!(parse(&["h:1", "--rate=5"]).is_some());
        assert!(parse(&["h:1", "--rate=5", "--pause-ms=1"]).is_none());
        assert!(parse(&["--rate=5"]).is_none(), "without a server");
    }
}
