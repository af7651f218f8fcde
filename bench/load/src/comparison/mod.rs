//! Compares servers:
//!
//! 1. Look at each server: what it offers, and whether it keeps wrong bytes.
//! 2. Measure the limits of the machine.
//! 3. Measure each row on each server in turn.
//! 4. Repeat 2 and 3 for each round, and measure the limits once more.
//! 5. Take medians, and score them against the limits.

pub mod options;

use futures_util::future::LocalBoxFuture;
use std::{
    collections::HashMap,
    fs,
    time::{Duration, Instant, SystemTime},
};

use anyhow::{Context, Result, anyhow, ensure};
use hdrhistogram::Histogram;
use prost::Message;
use proto::reapi;
use tokio::time::timeout;

use crate::{
    comparison::options::ComparisonOptions,
    grpc_client::{RpcMethod, is_unimplemented},
    machine::{
        self,
        busy::{self, MachineTimes},
        limits::MachineLimits,
        listening_process,
    },
    operations::RequestSupply,
    payload::Seed,
    report::{Comparison, RoundFigures, RowResult, ServerSummary, histogram_file, picture},
    round::{TargetServer, run_round},
    rows::{OperationKind, Row},
    setup::{ServerSetup, encode_message},
    single_measurement::Server,
    wrong_bytes::{self, WrongBytes},
};

/// Timeout of the uploads that a row needs.
const PREPARE_TIMEOUT: Duration = Duration::from_secs(300);
/// Timeout of the first look at a server.
const INSPECT_TIMEOUT: Duration = Duration::from_secs(10);
/// What a round takes besides its own time: the warm-up, the pause, and requests that are still in
/// flight.
const ROUND_OVERHEAD: f64 = 0.5;
/// The shortest and the longest round whose length is not given, in seconds.
const SECONDS: (f64, f64) = (0.3, 3.0);
/// The part of the time that rounds may take; the rest is for uploads before them.
const ROUNDS_SHARE: f64 = 0.7;

/// A server with the name that it has in the table.
#[derive(Clone, Debug)]
pub struct NamedServer {
    /// The name.
    pub name: String,
    /// Where it is, and how to call it.
    pub server: Server,
}

/// What to compare, and for how long.
#[derive(Clone, Debug)]
pub struct ComparisonPlan {
    /// The servers, in the order of the table.
    pub servers: Vec<NamedServer>,
    /// Beginnings of the names of the rows that are measured if the options name none.
    pub default_rows: &'static [&'static str],
    /// Length of one round of one row; without it, as long as `time_max` allows.
    pub seconds: Option<f64>,
    /// Nothing is measured after this time.
    pub time_max: Option<Duration>,
}

/// Splits [NAME=]ADDRESS. The password in an address may have a `=` too.
#[must_use]
pub fn split_name(text: &str) -> (Option<&str>, &str) {
    match text.split_once('=') {
        Some((name, address)) if !name.contains(['@', ':', '/']) => (Some(name), address),
        _ => (None, text),
    }
}

/// Compares servers, and writes the files that the options ask for.
///
/// # Errors
/// The options are wrong, or a file can't be written. What goes wrong on a server is in the result.
// The box makes the compiler optimize this with its own crate, not with that of the caller.
#[inline(never)]
pub fn compare(
    options: &ComparisonOptions,
    plan: ComparisonPlan,
) -> LocalBoxFuture<'_, Result<Comparison>> {
    Box::pin(run_comparison(options, plan))
}

async fn run_comparison(options: &ComparisonOptions, plan: ComparisonPlan) -> Result<Comparison> {
    let mut run = Run::new(options, &plan)?;
    let (seconds, started_at) = (run.seconds, SystemTime::now());
    eprintln!("seed {}; {} rounds of {seconds:.1} s per row", run.seed.0, options.rounds);
    let before = MachineTimes::read()?;
    for at in 0..run.targets.len() {
        run.inspect(at).await;
    }
    for round in 1..=options.rounds {
        run.measure_limits();
        run.measure_round(round).await;
    }
    run.measure_limits();
    let times = MachineTimes::read()?.since(before);
    let comparison = run.finish(started_at, times.share(times.steal));
    write_files(&comparison, options)?;
    Ok(comparison)
}

/// Writes the files that the options ask for.
fn write_files(comparison: &Comparison, options: &ComparisonOptions) -> Result<()> {
    if let Some(directory) = &options.histogram {
        histogram_file::write_files(directory, &comparison.results)?;
    }
    if let Some(path) = &options.svg {
        let picture = picture::draw(comparison);
        fs::write(path, picture).with_context(|| format!("writing {}", path.display()))?;
    }
    Ok(())
}

/// The length of a round, in seconds, so that `rounds` of them fit into `time_max`.
fn round_length(time_max: Option<Duration>, rounds: f64) -> f64 {
    let (shortest, longest) = SECONDS;
    let fitting = time_max.map(|time| ROUNDS_SHARE * time.as_secs_f64() / rounds - ROUND_OVERHEAD);
    fitting.unwrap_or(longest).clamp(shortest, longest)
}

/// A comparison that is under way. Results are ordered by row, then by server.
struct Run<'a> {
    options: &'a ComparisonOptions,
    seconds: f64,
    seed: Seed,
    /// Nothing is measured after it.
    deadline: Option<Instant>,
    rows: Vec<Row>,
    targets: Vec<TargetServer>,
    servers: Vec<ServerSummary>,
    results: Vec<RowResult>,
    /// The requests of each result's row, once they are prepared.
    supplies: HashMap<usize, RequestSupply>,
    limits: Vec<MachineLimits>,
    warnings: Vec<String>,
}

impl<'a> Run<'a> {
    fn new(options: &'a ComparisonOptions, plan: &ComparisonPlan) -> Result<Self> {
        let rows = options.selected_rows(plan.default_rows)?;
        let pids = options.processes(plan.servers.len())?;
        let rounds = f64::from(options.rounds) * (rows.len() * plan.servers.len()) as f64;
        let seconds = plan.seconds.unwrap_or_else(|| round_length(plan.time_max, rounds));
        ensure!(seconds > 0.0 && seconds <= 3600.0, "--seconds must be between 0 and 3600");
        let mut targets: Vec<TargetServer> = Vec::new();
        for (server, pid) in plan.servers.iter().zip(pids) {
            let earlier = &plan.servers[..targets.len()];
            let same = earlier.iter().filter(|other| other.name == server.name).count();
            targets.push(target(server, pid, same));
        }
        let mut results = Vec::new();
        for row in &rows {
            results.extend(targets.iter().map(|target| RowResult::new(row, &target.name)));
        }
        Ok(Self {
            options,
            seconds,
            seed: options.seed.map_or_else(Seed::random, Seed),
            deadline: plan.time_max.map(|time| Instant::now() + time),
            rows,
            targets,
            results,
            servers: Vec::new(),
            supplies: HashMap::new(),
            limits: Vec::new(),
            warnings: Vec::new(),
        })
    }

    /// The row and the server of a result.
    fn of_result(&self, at: usize) -> (&Row, &TargetServer) {
        (&self.rows[at / self.targets.len()], &self.targets[at % self.targets.len()])
    }

    /// Looks at a server. Rows that it does not offer, or all if it can't be reached, are not
    /// tried.
    async fn inspect(&mut self, at: usize) {
        let target = &self.targets[at];
        let looked = timeout(INSPECT_TIMEOUT, inspect(target, self.seed)).await;
        let looked =
            looked.unwrap_or_else(|_| Err(anyhow!("no response within {INSPECT_TIMEOUT:?}")));
        let address = target.server.endpoint.uri().authority();
        self.servers.push(ServerSummary {
            name: target.name.clone(),
            address: address.map_or_else(String::new, ToString::to_string),
            pid: target.pid,
            process: target.pid.and_then(listening_process::name),
            wrong_bytes: looked.as_ref().map_or(WrongBytes::Unknown, |look| look.wrong_bytes),
            left_blobs: 0,
            left_bytes: 0,
        });
        let servers = self.targets.len();
        for (number, result) in self.results.iter_mut().enumerate().skip(at).step_by(servers) {
            let executes =
                matches!(self.rows[number / servers].kind, OperationKind::Execute { .. });
            match &looked {
                Err(error) => result.failure = Some(reason(error)),
                Ok(look) if executes && !look.executes => {
                    result.not_served = Some("the server does not execute actions".to_owned());
                }
                Ok(_) => {}
            }
        }
    }

    fn measure_limits(&mut self) {
        match MachineLimits::measure() {
            Ok(limits) => self.limits.push(limits),
            Err(error) => {
                let warning = format!("the limits of the machine are unknown: {error:#}");
                if !self.warnings.contains(&warning) {
                    self.warnings.push(warning);
                }
            }
        }
    }

    async fn measure_round(&mut self, round: u32) {
        for at in 0..self.results.len() {
            if self.results[at].is_over() {
                continue;
            }
            let rest = self.deadline.map(|end| end.saturating_duration_since(Instant::now()));
            if rest.is_some_and(|rest| rest < Duration::from_secs_f64(self.seconds)) {
                eprintln!("round {round} was cut short by the time limit");
                return;
            }
            let (row, target) = self.of_result(at);
            eprintln!("round {round}: {} on {}", row.name, target.name);
            let figures = timeout(rest.unwrap_or(Duration::MAX), self.measure_row(at)).await;
            let result = &mut self.results[at];
            match figures {
                Ok(Ok((figures, latency))) => result.add(figures, &latency),
                Ok(Err(error)) if is_unimplemented(&error) => {
                    result.not_served = Some(reason(&error));
                }
                Ok(Err(error)) => {
                    let why = reason(&error);
                    eprintln!("FAILED {} on {}: {why}", result.row, result.target);
                    result.failure = Some(why);
                }
                // Earlier rounds count, if there were any.
                Err(_) => eprintln!("{} on {} timed out", result.row, result.target),
            }
        }
    }

    async fn measure_row(&mut self, at: usize) -> Result<(RoundFigures, Histogram<u64>)> {
        let mut supply = match self.supplies.remove(&at) {
            Some(supply) => supply,
            None => self.prepare(at).await?,
        };
        let (row, target) = self.of_result(at);
        let options = self.options.round_options(self.seconds);
        let figures = run_round(target, row, options, &mut supply).await?;
        self.supplies.insert(at, supply);
        Ok(figures)
    }

    async fn prepare(&self, at: usize) -> Result<RequestSupply> {
        let (row, target) = self.of_result(at);
        let chunk_len = self.options.chunk_kib as usize * 1024;
        let setup = ServerSetup { chunk_len, ..target.server.setup(self.seed).await? };
        let prepared = timeout(PREPARE_TIMEOUT, RequestSupply::prepare(*row, setup)).await;
        prepared.context("the server stopped responding during setup")?
    }

    fn finish(mut self, started_at: SystemTime, steal: f64) -> Comparison {
        let (limits, servers) = (MachineLimits::median_of(&self.limits), self.targets.len());
        for (at, result) in self.results.iter_mut().enumerate() {
            result.finish(&self.rows[at / servers], limits.as_ref());
        }
        let figures = self.results.iter().flat_map(|result| &result.rounds);
        let others: Vec<f64> = figures.map(|figures| figures.others_cpu_share).collect();
        self.warnings.extend(busy::warnings(steal, &others, &self.limits));
        for (summary, target) in self.servers.iter_mut().zip(&self.targets) {
            let left = target.server.uploaded.get();
            (summary.left_blobs, summary.left_bytes) = (left.blobs, left.bytes);
        }
        let started_at = prost_types::Timestamp::from(started_at).to_string();
        let options = self.options;
        Comparison {
            // Of 2026-01-31T10:20:30Z the part before the seconds.
            started_at: started_at.get(..16).unwrap_or_default().replace('T', " "),
            machine: machine::description(),
            seed: self.seed.0,
            rounds: options.rounds,
            seconds: self.seconds,
            rate: options.rate,
            pause_ms: options.pause_ms,
            chunk_kib: options.chunk_kib,
            verify_every: options.verify_every,
            warnings: self.warnings,
            servers: self.servers,
            limits: self.limits,
            results: self.results,
        }
    }
}

/// An error in one line: it may have text of the server, and goes to a terminal.
fn reason(error: &anyhow::Error) -> String {
    format!("{error:#}").replace(char::is_control, " ")
}

/// The server with its process. `same` others have its name, and it gets a number.
fn target(named: &NamedServer, pid: Option<u32>, same: usize) -> TargetServer {
    let address = named.server.endpoint.uri().authority();
    let pid = pid.or_else(|| listening_process::find(address?.as_str()));
    let name = match same {
        0 => named.name.clone(),
        _ => format!("{} ({})", named.name, same + 1),
    };
    TargetServer { name, server: named.server.clone(), pid }
}

/// What a server offers.
struct Inspection {
    executes: bool,
    wrong_bytes: WrongBytes,
}

async fn inspect(target: &TargetServer, seed: Seed) -> Result<Inspection> {
    let setup = target.server.setup(seed).await?;
    let request = reapi::GetCapabilitiesRequest { instance_name: setup.instance.clone() };
    let request = encode_message(&request);
    let executes = match setup.client.unary(RpcMethod::GetCapabilities, request).await {
        Ok(reply) => {
            let offered = reapi::ServerCapabilities::decode(reply)?.execution_capabilities;
            offered.is_some_and(|offered| offered.exec_enabled)
        }
        // Not every server has this method; each row then shows what it serves.
        Err(error) if is_unimplemented(&error) => true,
        Err(error) => return Err(error),
    };
    let wrong_bytes = wrong_bytes::try_upload(&setup).await.unwrap_or(WrongBytes::Unknown);
    Ok(Inspection { executes, wrong_bytes })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_may_have_a_name() {
        for (text, expect) in [
            ("h:1", (None, "h:1")),
            ("node=h:1", (Some("node"), "h:1")),
            ("node=grpcs://h:1", (Some("node"), "grpcs://h:1")),
            ("ci:a=b@h:1", (None, "ci:a=b@h:1")),
            ("node=ci:a=b@h:1", (Some("node"), "ci:a=b@h:1")),
            ("grpc://ci:a=b@h:1", (None, "grpc://ci:a=b@h:1")),
        ] {
            assert_eq!(split_name(text), expect);
        }
    }

    #[test]
    fn rounds_fit_into_the_time() {
        let minutes = |minutes: u64| Some(Duration::from_secs(60 * minutes));
        for (time_max, rounds, expect) in [
            (None, 1_000.0, 3.0),
            (minutes(5), 1.0, 3.0),
            (minutes(5), 105.0, 1.5),
            (minutes(5), 10_000.0, 0.3),
        ] {
            let seconds = round_length(time_max, rounds);
            assert!((seconds - expect).abs() < 1e-9, "{rounds} in {time_max:?}: {seconds}");
        }
    }
}
