//! Replays a [recorded build](recording) on servers in turn.
//!
//! For each number of concurrent copies and each server, the copies first run cold. They then run
//! again, and find their own results.

mod build;
mod calls;
mod dependencies;
pub mod recording;
mod report;

use std::{
    cell::{Cell, RefCell},
    collections::BTreeSet,
    fs,
    path::PathBuf,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use futures_util::future::try_join_all;
use tokio::sync::Semaphore;
use uuid::Uuid;

pub use crate::replay::report::ReplayReport;
use crate::{
    NamedServer,
    machine::{self, listening_process},
    process_stats::{own_cpu_time, process_tree_time},
    replay::{
        build::{Run, UPLOAD_KIB_MAX},
        dependencies::Dependencies,
        recording::{RecordedAction, Recording},
        report::{RunReport, RunTimes},
    },
};

/// Cached builds repeat for this long, because CPU time is counted in steps of 10 ms.
const CACHED_TIME_MIN: Duration = Duration::from_secs(2);
/// Servers clean up and save records after a build. That work belongs to this run, not the next.
const SETTLE_TIME: Duration = Duration::from_secs(3);

#[derive(clap::Args, Clone, Debug)]
pub struct ReplayOptions {
    /// Numbers of concurrent copies of the build, which share no results
    #[arg(long, value_delimiter = ',', value_name = "N,…", default_value = "1",
        value_parser = clap::value_parser!(u32).range(1..=256))]
    copies: Vec<u32>,
    /// Concurrent actions of each copy, as with Bazel's --jobs
    #[arg(long, value_name = "N", default_value_t = 200,
        value_parser = clap::value_parser!(u32).range(1..=5000))]
    jobs: u32,
    /// Replay only the cache's traffic, as for a server that does not execute
    #[arg(long)]
    no_execution: bool,
    /// Also run the actions with secrets or a network
    #[arg(long)]
    all_actions: bool,
    /// Process ID of each server, in order, for CPU time [default: found by port]
    #[arg(long, value_name = "PID")]
    server_pid: Vec<u32>,
    /// Also plot throughput and build time by the number of copies in this file
    #[arg(long, value_name = "FILE")]
    svg: Option<PathBuf>,
}

/// One server's turn with some copies.
struct Turn<'a> {
    dependencies: &'a Dependencies<'a>,
    recording: &'a Recording,
    options: &'a ReplayOptions,
    server: &'a NamedServer,
    pid: Option<u32>,
    salts: Vec<Uuid>,
    progress: &'a dyn Fn(&str, u64, u64),
}

/// `progress` gets the name of a run, its actions that have ended, and all its actions.
///
/// # Errors
/// The options are invalid, or a server can't be reached. Later failures are in the report.
pub async fn replay(
    recording: &Recording,
    servers: &[NamedServer],
    options: &ReplayOptions,
    progress: &dyn Fn(&str, u64, u64),
) -> Result<ReplayReport> {
    let pids = options.server_pid.len();
    ensure!(pids == 0 || pids == servers.len(), "pass --server-pid once for each server");
    for pid in &options.server_pid {
        process_tree_time(*pid)?;
    }
    let is_left_out = |it: &&RecordedAction| it.reaches_outside && !options.all_actions;
    let all = recording.actions().len();
    let left_out = recording.actions().iter().filter(is_left_out).count();
    ensure!(left_out < all, "all actions have secrets or a network, and need --all-actions");
    let names = BTreeSet::from_iter(servers.iter().map(|server| &server.name));
    ensure!(names.len() == servers.len(), "two servers have the same name");
    for server in servers {
        server.server.connect(Default::default()).await?;
    }
    let draw = |picture: String| {
        let Some(path) = &options.svg else { return Ok(()) };
        fs::write(path, picture).with_context(|| format!("can't write {}", path.display()))
    };
    let dependencies = &Dependencies::of(recording);
    let mut report =
        ReplayReport::new(machine::description(), all - left_out, left_out, recording.gaps());
    // A file that can't be written is noticed before the long part.
    draw(report.picture())?;
    for &copies in BTreeSet::from_iter(&options.copies) {
        for (at, server) in servers.iter().enumerate() {
            let address = server.server.endpoint.uri().authority();
            let pid = options.server_pid.get(at).copied();
            let pid = pid.or_else(|| listening_process::find(address?.as_str()));
            report.add_process(&server.name, pid);
            let salts = (0..copies).map(|_| Uuid::new_v4()).collect();
            let turn = Turn { dependencies, recording, options, server, pid, salts, progress };
            for is_cached in [false, true] {
                if !report.has_failed(&server.name) {
                    report.add(&server.name, turn.measure(is_cached).await);
                }
            }
        }
    }
    draw(report.picture()).map(|()| report)
}

impl Turn<'_> {
    async fn measure(&self, is_cached: bool) -> Result<RunReport> {
        let (name, copies) = (&self.server.name, self.salts.len());
        let title = format!("{name}, {copies} ×, {}", if is_cached { "cached" } else { "cold" });
        let (ended, all) = (Cell::new(0), (copies * self.recording.actions().len()) as u64);
        let run = Run {
            recording: self.recording,
            dependencies: self.dependencies,
            options: self.options,
            server: &self.server.server,
            progress: &|| (self.progress)(&title, ended.replace(ended.get() + 1) % all + 1, all),
            upload_memory: Semaphore::new(UPLOAD_KIB_MAX as usize),
            traffic: RefCell::default(),
            tally: RefCell::default(),
        };
        let server_cpu = || self.pid.and_then(|pid| process_tree_time(pid).ok());
        let (server_before, own_before, started) = (server_cpu(), own_cpu_time()?, Instant::now());
        let mut builds = Vec::new();
        while builds.is_empty() || is_cached && started.elapsed() < CACHED_TIME_MIN {
            let build = async |salt: &Uuid| {
                let started = Instant::now();
                let critical_path = run.build(salt.as_bytes()).await;
                critical_path.map(|path| (started.elapsed().as_secs_f64(), path))
            };
            builds.extend(try_join_all(self.salts.iter().map(build)).await?);
        }
        let wall = started.elapsed();
        let client_cpu = own_cpu_time()?.saturating_sub(own_before);
        if self.pid.is_some() {
            tokio::time::sleep(SETTLE_TIME).await;
        }
        let times = RunTimes {
            wall,
            client_cpu,
            server_cpu: server_cpu().zip(server_before).map(|(end, it)| end.saturating_sub(it)),
            builds,
        };
        Ok(RunReport::new((name, copies, is_cached), &times, run.tally.take(), &run.traffic.take()))
    }
}
