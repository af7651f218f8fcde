//! Measures hits of the node in front while its upstream works and while it is down: stopped, or
//! killed. The upstream runs again at the end.

use std::{
    cell::Cell,
    process::Command,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use futures_util::future::{Either, select};
use hdrhistogram::Histogram;
use prost::Message;
use proto::reapi;
use tokio::time::{sleep, timeout};

use crate::upstream::{
    SETTLE_PAUSE, UpstreamOptions, batch_read_request,
    ratios::{Ratios, Side},
    side_order,
};
use load::{
    grpc_client::{GrpcClient, RpcMethod},
    operations::RequestSupply,
    payload::digest_of,
    request_loop::{LoopLimit, LoopOptions, run_requests},
    rows::{Row, select_rows as rows_named},
    setup::ServerSetup,
};

/// The rows of hits.
const ROWS: [&str; 3] = ["stream_read_4k", "batch_read_100x1k", "action_hit_1"];
/// Requests in flight.
const STREAMS_MAX: u32 = 4;
/// Pause between two misses, and the timeout of each.
const MISS_PAUSE: Duration = Duration::from_millis(10);
const MISS_TIMEOUT: Duration = Duration::from_millis(100);
/// Timeout until the node uses the upstream again.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);
/// google.rpc.Code NOT_FOUND.
const NOT_FOUND: i32 = 5;
/// Significant digits of a latency.
const DIGITS: u8 = 3;

/// How the upstream fails.
#[derive(Clone, Copy)]
enum Outage {
    Hangs,
    Killed,
}

struct HitsBenchmark<'a> {
    options: &'a UpstreamOptions,
    front: &'a ServerSetup,
    back_pid: Cell<u32>,
}

/// Measures hits, alone and beside misses that ask the upstream.
pub(crate) async fn measure(
    options: &UpstreamOptions,
    front: &ServerSetup,
    ratios: &mut Ratios,
) -> Result<()> {
    let benchmark = HitsBenchmark { options, front, back_pid: Cell::new(options.back_pid) };
    let downs = if options.restart.is_empty() {
        &[Outage::Hangs][..]
    } else {
        &[Outage::Hangs, Outage::Killed]
    };
    for name in ROWS {
        let mut row = rows_named(&[name.to_owned()])?.remove(0);
        row.streams = row.streams.min(STREAMS_MAX);
        row.connections = 1;
        let setup = ServerSetup::new(GrpcClient::connect(&options.front).await?, front.seed);
        let mut supply = RequestSupply::prepare(row, setup).await?;
        benchmark.one_round(&mut supply, &row, false).await?;
        for &outage in downs {
            benchmark.compare_with_outage(&mut supply, &row, outage, ratios).await?;
        }
    }
    Ok(())
}

impl HitsBenchmark<'_> {
    /// Measures rounds alternately with the upstream working and down.
    async fn compare_with_outage(
        &self,
        supply: &mut RequestSupply,
        row: &Row,
        outage: Outage,
        ratios: &mut Ratios,
    ) -> Result<()> {
        let lines = [false, true].map(|with_misses| {
            let beside = if with_misses { ", with concurrent misses" } else { "" };
            let state = match outage {
                Outage::Hangs => "hangs",
                Outage::Killed => "is dead",
            };
            format!("hits: {}, upstream {state}{beside}", row.name)
        });
        let mut all_latencies = [[None, None], [None, None]];
        for round in 0..u64::from(self.options.rounds) {
            for side in side_order(round) {
                if side == Side::Measured {
                    self.start_outage(outage)?;
                }
                for with_misses in [false, true] {
                    sleep(SETTLE_PAUSE).await;
                    let latency = self.one_round(supply, row, with_misses).await;
                    if latency.is_err() && side == Side::Measured {
                        self.end_outage(outage)?;
                    }
                    let latency = latency?;
                    let line = &lines[usize::from(with_misses)];
                    ratios.add(format!("{line}: p50, µs"), side, micros_at(&latency, 0.5));
                    ratios.add(format!("{line}: p99, µs"), side, micros_at(&latency, 0.99));
                    let latencies_of_side =
                        &mut all_latencies[usize::from(with_misses)][side as usize];
                    add_latencies(latencies_of_side, &latency)?;
                }
                if side == Side::Measured {
                    self.end_outage(outage)?;
                }
                self.wait_for_recovery().await?;
            }
        }
        for (line, pools) in lines.iter().zip(&all_latencies) {
            for (side, latencies_of_side) in
                [Side::Reference, Side::Measured].into_iter().zip(pools)
            {
                let latencies_of_side =
                    latencies_of_side.as_ref().context("each side was measured")?;
                ratios.add(
                    format!("{line}: p99 of all, µs"),
                    side,
                    micros_at(latencies_of_side, 0.99),
                );
            }
        }
        Ok(())
    }

    async fn one_round(
        &self,
        supply: &mut RequestSupply,
        row: &Row,
        with_misses: bool,
    ) -> Result<Histogram<u64>> {
        let client = [GrpcClient::connect(&self.options.front).await?];
        let limit =
            LoopLimit { time: Duration::from_secs_f64(self.options.seconds), ops: u64::MAX };
        let options = LoopOptions::closed(row.streams, 64);
        let benchmark = Box::pin(run_requests(&client, options, limit, supply));
        let result = if with_misses {
            match select(benchmark, Box::pin(self.send_misses())).await {
                Either::Left((result, _)) => result?,
                Either::Right((failed, _)) => return Err(failed),
            }
        } else {
            benchmark.await?
        };
        Ok(result.latency)
    }

    /// Reads absent blobs again and again; returns the first error.
    async fn send_misses(&self) -> anyhow::Error {
        let client = match GrpcClient::connect(&self.options.front).await {
            Ok(client) => client,
            Err(error) => return error,
        };
        // Ends when the future is dropped.
        loop {
            let message = batch_read_request(vec![digest_of(uuid::Uuid::new_v4().as_bytes())]);
            let reply =
                timeout(MISS_TIMEOUT, client.unary(RpcMethod::BatchReadBlobs, message)).await;
            if let Ok(Err(error)) = reply {
                return error;
            }
            sleep(MISS_PAUSE).await;
        }
    }

    /// Waits until the node uses the upstream again.
    async fn wait_for_recovery(&self) -> Result<()> {
        let started = Instant::now();
        while started.elapsed() < RECOVERY_TIMEOUT {
            let message = batch_read_request(vec![digest_of(uuid::Uuid::new_v4().as_bytes())]);
            let reply = self.front.client.unary(RpcMethod::BatchReadBlobs, message);
            if let Ok(reply) = timeout(Duration::from_secs(1), reply).await {
                let reply = reapi::BatchReadBlobsResponse::decode(reply?)?;
                let status = reply.responses.first().and_then(|one| one.status.as_ref());
                if status.is_some_and(|status| status.code == NOT_FOUND) {
                    return Ok(());
                }
            }
            sleep(MISS_TIMEOUT).await;
        }
        anyhow::bail!("the front node did not reconnect to its upstream")
    }

    fn start_outage(&self, outage: Outage) -> Result<()> {
        match outage {
            Outage::Hangs => send_signal(self.back_pid.get(), "-STOP"),
            Outage::Killed => send_signal(self.back_pid.get(), "-KILL"),
        }
    }

    fn end_outage(&self, outage: Outage) -> Result<()> {
        match outage {
            Outage::Hangs => send_signal(self.back_pid.get(), "-CONT"),
            Outage::Killed => {
                self.back_pid.set(restart_server(&self.options.restart)?);
                Ok(())
            }
        }
    }
}

/// Runs a command that restarts a server and prints its process id. It runs in bash, because
/// exported functions of a script work in no other shell.
pub(crate) fn restart_server(command: &str) -> Result<u32> {
    let output =
        Command::new("bash").args(["-c", command]).output().context("running --restart")?;
    let printed = String::from_utf8_lossy(&output.stdout).trim().to_owned();
    printed
        .parse()
        .with_context(|| format!("--restart printed {printed:?}, which is not a process ID"))
}

/// Sends a signal to a process.
pub(crate) fn send_signal(pid: u32, which: &str) -> Result<()> {
    let sent = Command::new("kill").args([which, &pid.to_string()]).status();
    ensure!(sent.context("running kill")?.success(), "kill {which} {pid} failed");
    Ok(())
}

fn add_latencies(
    latencies_of_side: &mut Option<Histogram<u64>>,
    latency: &Histogram<u64>,
) -> Result<()> {
    let all = match latencies_of_side {
        Some(all) => all,
        None => latencies_of_side.insert(Histogram::new(DIGITS).context("a histogram")?),
    };
    all.add(latency).context("adding latencies")
}

fn micros_at(latency: &Histogram<u64>, quantile: f64) -> f64 {
    latency.value_at_quantile(quantile) as f64 / 1e3
}
