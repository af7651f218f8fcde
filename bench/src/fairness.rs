//! What becomes of small reads while the same server has much to do:
//!
//! 1. Read small blobs, one after the other, from the idle server.
//! 2. Another thread begins large uploads, and keeps actions in flight.
//! 3. Read again until one of the uploads has ended, or the time is up.

use std::{
    cell::Cell,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
        mpsc::{Sender, channel},
    },
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, anyhow, ensure};
use clap::Args;
use futures_util::{
    StreamExt,
    future::{Either, select},
    stream::FuturesUnordered,
};
use tokio::time::timeout;

use crate::sequential_reader::{HANGS, SLICE, SequentialReader, VERIFY_EVERY};
use load::{
    call::{ExpectedReply, RpcCall},
    grpc_client::GrpcClient,
    numbers::{format_count, format_micros},
    operations::RequestSupply,
    payload::{Blob, BlobGenerator, PayloadSequence, Seed},
    request_loop::{LoopLimit, LoopOptions, LoopResult, run_requests},
    round::OVERTIME_MAX,
    rows::{InputRootChange, OperationKind, Row},
    setup::ServerSetup,
};

/// Uploads at the same time, each on a connection of its own.
const UPLOADS: u64 = 8;
/// Actions in flight.
const ACTIONS: u32 = 8;
/// Actions that are stored at a time before they are executed.
const PREPARED_ACTIONS: u64 = 500;

/// Small reads.
const READ: OperationKind = OperationKind::StreamRead { len: 1024, blobs: 1_000 };
/// `/bin/true` with one input.
const ACTION: OperationKind =
    OperationKind::Execute { inputs: 1, tree: InputRootChange::Unchanged };

/// The arguments of `reapi-load fairness`.
#[derive(Args)]
pub(crate) struct FairnessOptions {
    /// HOST:PORT of a server that executes actions.
    server: String,
    /// Size of each of the eight uploads, in MiB.
    #[arg(long, value_name = "N", default_value_t = 1024,
        value_parser = clap::value_parser!(u16).range(1..))]
    upload_mib: u16,
    /// Duration of each read measurement (idle and under load), in seconds.
    #[arg(long, value_name = "N", default_value_t = 10,
        value_parser = clap::value_parser!(u16).range(1..=600))]
    seconds: u16,
}

/// What the other thread has done.
struct LoadResult {
    sent_bytes: u64,
    actions: u64,
    time: Duration,
}

/// Measures and prints a Markdown table.
pub(crate) async fn run(options: &FairnessOptions) -> Result<()> {
    let seed = Seed::random();
    let client = GrpcClient::connect(&options.server).await?;
    let setup = ServerSetup::new(client.clone(), seed);
    let supply = RequestSupply::prepare(Row::unlisted(READ, 1), setup).await?;
    let mut reader = SequentialReader { client, supply };
    let upload_len = usize::from(options.upload_mib) << 20;
    let blobs = BlobGenerator::new(seed, PayloadSequence::Fresh(upload_len), upload_len);
    let blobs: Vec<Blob> = (0..UPLOADS).map(|number| blobs.blob(number)).collect();

    let time = Duration::from_secs(options.seconds.into());
    let idle = reader.read(time, async || Ok(false)).await?;
    let (begun, has_begun) = channel();
    let is_over = Arc::new(AtomicBool::new(false));
    let load = thread::spawn({
        let (server, is_over) = (options.server.clone(), Arc::clone(&is_over));
        move || run_load(&server, (seed, blobs), &begun, &is_over)
    });
    let busy = match has_begun.recv_timeout(OVERTIME_MAX) {
        Ok(()) => reader.read(time, async || Ok(load.is_finished())).await,
        // The load has failed, or hangs; then nothing is measured.
        Err(_) => LoopResult::empty(),
    };
    is_over.store(true, Ordering::Relaxed);
    let load = load.join().map_err(|_| anyhow!("the load thread panicked"))??;
    let busy = busy?;
    ensure!(busy.ops > 0, "an upload finished before the measurement began: raise --upload-mib");
    print!("{}", table(options.upload_mib, &idle, &busy, &load));
    Ok(())
}

/// Uploads and executes until one upload has ended, or `is_over` is set.
fn run_load(
    server: &str,
    (seed, blobs): (Seed, Vec<Blob>),
    begun: &Sender<()>,
    is_over: &AtomicBool,
) -> Result<LoadResult> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.context("starting the runtime")?.block_on(async {
        let (mut clients, mut uploads) = (Vec::new(), FuturesUnordered::new());
        for blob in blobs {
            let setup = ServerSetup::new(GrpcClient::connect(server).await?, seed);
            clients.push(setup.client.clone());
            uploads.push(upload(setup, blob));
        }
        let (started, actions) = (Instant::now(), Cell::new(0));
        let execute = execute_actions(server, seed, &actions, || {
            // The reader waits for the first time only.
            let _ = begun.send(());
            is_over.load(Ordering::Relaxed)
        });
        let ended = match select(uploads.next(), pin!(execute)).await {
            Either::Left((uploaded, _)) => uploaded.unwrap_or(Ok(())).context("an upload"),
            Either::Right((executed, _)) => executed.context("an action"),
        };
        ended?;
        let sent_bytes = clients.iter().map(GrpcClient::sent_bytes).sum();
        Ok(LoadResult { sent_bytes, actions: actions.get(), time: started.elapsed() })
    })
}

async fn upload(setup: ServerSetup, blob: Blob) -> Result<()> {
    let call = RpcCall::Write(setup.write_messages(&blob));
    let reply = call.run(&setup.client, false).await?;
    ExpectedReply::Committed(blob.digest.size_bytes).check(reply, true).map(drop)
}

/// Keeps actions in flight until `is_over`, which is asked after each slice of time.
async fn execute_actions(
    server: &str,
    seed: Seed,
    count: &Cell<u64>,
    is_over: impl Fn() -> bool,
) -> Result<()> {
    let client = GrpcClient::connect(server).await?;
    let clients = [client.clone()];
    let supply =
        RequestSupply::prepare(Row::unlisted(ACTION, ACTIONS), ServerSetup::new(client, seed));
    let mut supply = timeout(OVERTIME_MAX, supply).await.context(HANGS)??;
    let options = LoopOptions::closed(ACTIONS, VERIFY_EVERY);
    let limit = LoopLimit { time: SLICE, ops: PREPARED_ACTIONS };
    loop {
        let slice = async {
            supply.refill(PREPARED_ACTIONS).await?;
            run_requests(&clients, options, limit, &mut supply).await
        };
        let slice = timeout(OVERTIME_MAX, slice).await.context(HANGS)??;
        count.set(count.get() + slice.ops);
        if is_over() {
            return Ok(());
        }
    }
}

fn table(upload_mib: u16, idle: &LoopResult, busy: &LoopResult, load: &LoadResult) -> String {
    let quantiles = [(0.5, 1), (0.99, 100), (0.999, 1_000)];
    // A percentile needs a request above it.
    let percentiles = |result: &LoopResult| {
        quantiles.map(|(quantile, requests)| {
            let micros = result.latency.value_at_quantile(quantile) as f64 / 1e3;
            (result.ops >= requests).then_some(micros)
        })
    };
    let (idle_times, busy_times) = (percentiles(idle), percentiles(busy));
    let mut ratios = [None; 3];
    for (ratio, (idle, busy)) in ratios.iter_mut().zip(idle_times.into_iter().zip(busy_times)) {
        *ratio = idle.zip(busy).map(|(idle, busy)| busy / idle);
    }
    let line = |name: &str, values: [Option<f64>; 3], format: fn(f64) -> String| {
        let cells = values.map(|value| value.map_or_else(|| "–".to_owned(), format));
        format!("| {name} | {} |\n", cells.join(" | "))
    };
    let seconds = load.time.as_secs_f64();
    [
        "| a read of 1 KiB | p50 | p99 | p99.9 |\n|---|---:|---:|---:|\n".to_owned(),
        line("alone", idle_times, format_micros),
        line("during uploads and actions", busy_times, format_micros),
        line("ratio", ratios, |ratio| format!("{ratio:.1}")),
        format!(
            "\n{UPLOADS} uploads of {upload_mib} MiB and {ACTIONS} actions (`/bin/true`) were in \
             flight: {} MB/s and {} actions/s. {} reads when idle, {} under load.\n",
            format_count(load.sent_bytes as f64 / 1e6 / seconds),
            format_count(load.actions as f64 / seconds),
            format_count(idle.ops as f64),
            format_count(busy.ops as f64),
        ),
    ]
    .concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn result(latencies: impl Iterator<Item = u64>) -> LoopResult {
        let mut result = LoopResult::empty().unwrap();
        for micros in latencies {
            result.latency.record(1_000 * micros).unwrap();
            result.ops += 1;
        }
        result
    }

    #[test]
    fn percentiles_are_compared_as_far_as_there_are_requests_for_them() {
        let (idle, busy) = (result((0..1_000).map(|_| 100)), result((0..500).map(|_| 250)));
        let load =
            LoadResult { sent_bytes: 500_000_000, actions: 700, time: Duration::from_secs(2) };
        let table = table(64, &idle, &busy, &load);
        for part in [
            "| alone | 100 µs | 100 µs | 100 µs |\n",
            "| during uploads and actions | 250 µs | 250 µs | – |\n",
            "| ratio | 2.5 | 2.5 | – |\n",
            "\n8 uploads of 64 MiB and 8 actions",
            "250 MB/s and 350 actions/s. 1,000 reads when idle, 500 under load.",
        ] {
            assert!(table.contains(part), "{part}: {table}");
        }
    }
}
