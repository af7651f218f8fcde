//! Measures servers that share their work: the cost of forwarding an action, how busy all workers
//! are, and how soon a killed server is noticed. [`shared_cache`] measures a common cache.

pub(crate) mod actions;
pub(crate) mod lost_node;
pub(crate) mod shared_cache;
pub(crate) mod utilization;

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use clap::Args;
use futures_util::future::{Either, join_all, select, try_join_all};
use prost::Message;
use proto::node::{Member, ViewRequest, ViewResponse};
use tokio::time::sleep;

use crate::{
    cluster::{
        actions::{ActionRequests, ActionRun, run_action},
        utilization::worker_utilization,
    },
    figures::Figures,
    upstream::hits::{restart_server, send_signal},
};
use load::{
    grpc_client::{GrpcClient, RpcMethod},
    numbers::median,
    payload::Seed,
    process_stats,
    setup::{ServerSetup, encode_message},
};

/// Pause before the clocks are read.
const SETTLE_PAUSE: Duration = Duration::from_millis(300);
/// Pause between two checks of the members.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Timeout of a change of the members.
const MEMBERSHIP_TIMEOUT: Duration = Duration::from_secs(60);
/// Kills come at different delays, because gossip works in intervals.
const KILL_STEPS: u32 = 7;
const KILL_STEP: Duration = Duration::from_millis(170);

/// The servers of one cluster. `kill` asks ringforge's own RPC for the members; the other rows need
/// only REAPI.
#[derive(Args)]
pub(crate) struct ClusterOptions {
    /// All servers, as HOST:PORT. Actions are sent to the first, the last one is killed.
    #[arg(required = true, num_args = 2.., value_name = "SERVER")]
    servers: Vec<String>,
    /// Process ID of each server, in the same order.
    #[arg(long, value_name = "PID", required = true)]
    pid: Vec<u32>,
    /// Command (bash) that restarts the last server and prints its new process id.
    #[arg(long, value_name = "COMMAND", default_value = "")]
    restart: String,
    /// Rows to run: offload, spread, kill.
    #[arg(long, value_delimiter = ',', value_name = "ROW,…")]
    rows: Vec<String>,
    /// Rounds of offload and kill.
    #[arg(long, default_value_t = 9, value_parser = clap::value_parser!(u32).range(1..=1000))]
    rounds: u32,
    /// Actions in one round of offload, on each side.
    #[arg(long, default_value_t = 200, value_parser = clap::value_parser!(u64).range(1..=10_000))]
    actions: u64,
    /// Seconds for which the first server's slots stay occupied in each offload round.
    #[arg(long, default_value_t = 5)]
    hold: u64,
    /// Action slots per server.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=1000))]
    slots: u32,
    /// Total actions in the spread row.
    #[arg(long, default_value_t = 20_000, value_parser = clap::value_parser!(u64).range(1..))]
    count: u64,
    /// Concurrent actions in the spread row.
    #[arg(long, default_value_t = 48, value_parser = clap::value_parser!(u32).range(1..=1000))]
    in_flight: u32,
    /// Seed of all payloads; random if absent.
    #[arg(long)]
    seed: Option<u64>,
}

/// Runs the selected rows and prints a table.
pub(crate) async fn run_rows(options: &ClusterOptions) -> Result<()> {
    let (servers, pids) = (options.servers.len(), options.pid.len());
    ensure!(servers == pids, "{pids} process ids for {servers} servers");
    let is_selected =
        |name: &str| options.rows.is_empty() || options.rows.iter().any(|row| row == name);
    let mut figures = Figures::default();
    if is_selected("offload") || is_selected("spread") {
        let seed = options.seed.map_or_else(Seed::random, Seed);
        let client = GrpcClient::connect(&options.servers[0]).await?;
        let setup = ServerSetup::new(client, seed);
        let mut actions = ActionRequests::prepare(setup).await?;
        if is_selected("offload") {
            measure_forwarding(options, &mut actions, &mut figures).await?;
        }
        if is_selected("spread") {
            measure_spread(options, &mut actions, &mut figures).await?;
        }
    }
    if is_selected("kill") {
        measure_kill(options, &mut figures).await?;
    }
    println!("{}", figures.table());
    Ok(())
}

/// Sends one action at a time to the first server: while its slots are free, and while they are
/// taken, so that it forwards.
async fn measure_forwarding(
    options: &ClusterOptions,
    actions: &mut ActionRequests,
    figures: &mut Figures,
) -> Result<()> {
    let client = actions.client();
    let mut origin = None;
    for round in 0..options.rounds {
        for is_forwarded in [!round.is_multiple_of(2), round.is_multiple_of(2)] {
            let ready = actions.true_requests(options.actions).await?;
            let long_count = if is_forwarded { options.slots } else { 0 };
            let long_requests = actions.sleep_requests(u64::from(long_count), options.hold).await?;
            let long_running =
                join_all(long_requests.into_iter().map(|action| run_action(&client, action)));
            let measured = async {
                // The slots fill in this time.
                sleep(2 * SETTLE_PAUSE).await;
                let mut runs = Vec::new();
                for action in ready {
                    runs.push(run_action(&client, action).await?);
                }
                Ok::<_, anyhow::Error>(runs)
            };
            let (long_running, measured) = (Box::pin(long_running), Box::pin(measured));
            let runs = match select(measured, long_running).await {
                Either::Left((runs, long_running)) => {
                    let runs = runs?;
                    long_running.await.into_iter().collect::<Result<Vec<_>>>()?;
                    runs
                }
                Either::Right((long_runs, measured)) => {
                    long_runs.into_iter().collect::<Result<Vec<_>>>()?;
                    ensure!(
                        !is_forwarded,
                        "the slots became free before the round ended: raise --hold"
                    );
                    measured.await?
                }
            };
            let name = match (&origin, is_forwarded) {
                (None, true) => bail!("the first round did not run on the server itself"),
                (None, false) => origin.insert(runs[0].worker.clone()),
                (Some(name), _) => name,
            };
            let misplaced = runs.iter().filter(|one| (one.worker == *name) == is_forwarded).count();
            ensure!(misplaced == 0, "{misplaced} actions ran on the wrong server");
            add_forwarding_figures(figures, is_forwarded, &runs);
        }
        let last = |figures: &Figures, name: &str| {
            figures.0.iter().find(|line| line.0 == name).and_then(|line| line.1.last().copied())
        };
        let both = last(figures, &forwarding_figure(true, "p50"))
            .zip(last(figures, &forwarding_figure(false, "p50")));
        let (forwarded, local) = both.context("both sides were measured")?;
        figures.add("offload: adds to the median, ms", forwarded - local);
    }
    Ok(())
}

fn forwarding_figure(is_forwarded: bool, what: &str) -> String {
    format!("offload: {} {what}, ms", if is_forwarded { "forwarded" } else { "local" })
}

fn add_forwarding_figures(figures: &mut Figures, is_forwarded: bool, runs: &[ActionRun]) {
    let mut times: Vec<f64> = runs.iter().map(|one| one.duration.as_secs_f64() * 1e3).collect();
    times.sort_by(f64::total_cmp);
    let median = median(times.iter().copied()).unwrap_or_default();
    figures.add(&forwarding_figure(is_forwarded, "p50"), median);
    let at = times.len() * 9 / 10;
    figures
        .add(&forwarding_figure(is_forwarded, "p90"), times.get(at).copied().unwrap_or_default());
}

/// Sends many short actions to one server.
async fn measure_spread(
    options: &ClusterOptions,
    actions: &mut ActionRequests,
    figures: &mut Figures,
) -> Result<()> {
    let client = actions.client();
    let mut ready = actions.true_requests(options.count).await?.into_iter();
    sleep(SETTLE_PAUSE).await;
    let before = servers_cpu_time(&options.pid)?;
    let started = Instant::now();
    let shared = std::cell::RefCell::new((&mut ready, Vec::new()));
    try_join_all((0..options.in_flight).map(|_| async {
        loop {
            // A statement of its own, so that the borrow ends before the wait.
            let next = shared.borrow_mut().0.next();
            let Some(action) = next else { return Ok::<_, anyhow::Error>(()) };
            let run = run_action(&client, action).await?;
            shared.borrow_mut().1.push(run);
        }
    }))
    .await?;
    let wall = started.elapsed();
    let runs = shared.into_inner().1;
    sleep(SETTLE_PAUSE).await;
    let cpu_time = servers_cpu_time(&options.pid)?.saturating_sub(before);
    let count = runs.len() as f64;
    figures.add("spread: actions per second", count / wall.as_secs_f64());
    figures.add("spread: servers' CPU, ms/action", cpu_time.as_secs_f64() * 1e3 / count);
    for (worker, share, actions) in worker_utilization(&runs, options.slots) {
        figures.add(&format!("spread: {worker} busy, %"), 100.0 * share);
        figures.add(&format!("spread: {worker} ran, %"), 100.0 * actions as f64 / count);
    }
    Ok(())
}

fn servers_cpu_time(pids: &[u32]) -> Result<Duration> {
    pids.iter().map(|&pid| process_stats::process_tree_time(pid)).sum()
}

/// Kills the last server and measures until no other counts it as a member.
async fn measure_kill(options: &ClusterOptions, figures: &mut Figures) -> Result<()> {
    ensure!(!options.restart.is_empty(), "the row kill requires --restart");
    let clients = try_join_all(options.servers.iter().map(|one| GrpcClient::connect(one))).await?;
    let (_, others) = clients.split_last().context("no servers")?;
    let all = options.servers.len();
    let mut pid = *options.pid.last().context("no process")?;
    for round in 0..options.rounds {
        let started = Instant::now();
        wait_for_members(others, all).await?;
        figures.add("kill: until all nodes rejoined, s", started.elapsed().as_secs_f64());
        sleep(SETTLE_PAUSE + KILL_STEP * (round % KILL_STEPS)).await;
        let killed = Instant::now();
        send_signal(pid, "-KILL")?;
        wait_for_members(others, all - 1).await?;
        figures.add("kill: until all peers dropped it, s", killed.elapsed().as_secs_f64());
        pid = restart_server(&options.restart)?;
    }
    wait_for_members(others, all).await
}

/// Waits until each client's server sees `count` members.
async fn wait_for_members(clients: &[GrpcClient], count: usize) -> Result<()> {
    let started = Instant::now();
    for client in clients {
        while members(client).await?.len() != count {
            ensure!(
                started.elapsed() < MEMBERSHIP_TIMEOUT,
                "the cluster did not reach {count} members"
            );
            sleep(POLL_INTERVAL).await;
        }
    }
    Ok(())
}

/// The members that a server sees, itself first.
pub(crate) async fn members(client: &GrpcClient) -> Result<Vec<Member>> {
    let reply: Bytes = client.unary(RpcMethod::View, encode_message(&ViewRequest {})).await?;
    Ok(ViewResponse::decode(reply)?.members)
}
