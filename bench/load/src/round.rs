//! One round of one row on one server:
//!
//! 1. Connect, and prepare the requests.
//! 2. Warm up for a tenth of the round.
//! 3. Pause, and see what other programs do meanwhile.
//! 4. Read the CPU clocks, run the requests, and read the clocks again.

use std::time::Duration;

use anyhow::{Context, Result};
use hdrhistogram::Histogram;
use tokio::time::{sleep, timeout};

use crate::{
    arrivals::ArrivalRate,
    grpc_client::ClientStyle,
    machine::busy::MachineTimes,
    operations::RequestSupply,
    process_stats,
    report::RoundFigures,
    request_loop::{LoopLimit, LoopOptions, LoopResult, run_requests},
    rows::{OperationKind, Row, cpu_in_unit},
    single_measurement::Server,
};

/// The warm-up takes one part in this many of a round.
const WARM_UP: u32 = 10;
/// Pause before the clocks are read, in which the server finishes what the warm-up left.
const SETTLE_PAUSE: Duration = Duration::from_millis(300);
/// A round that takes this much longer than planned counts as hanging.
pub const OVERTIME_MAX: Duration = Duration::from_secs(120);

/// A server to be measured.
#[derive(Debug, Clone)]
pub struct TargetServer {
    pub name: String,
    pub server: Server,
    /// Its process id, if its CPU time is measured.
    pub pid: Option<u32>,
}

/// Duration and checks of a round.
#[derive(Debug, Clone, Copy)]
pub struct RoundOptions {
    pub seconds: f64,
    pub pause: Duration,
    pub rate: Option<ArrivalRate>,
    pub verify_every: u64,
    pub style: ClientStyle,
}

/// CPU times at one moment.
struct CpuClocks {
    server: Option<Duration>,
    client: Duration,
    machine: MachineTimes,
}

impl CpuClocks {
    fn take(target: &TargetServer) -> Result<Self> {
        Ok(Self {
            server: target.pid.map(process_stats::process_tree_time).transpose()?,
            client: process_stats::own_cpu_time()?,
            machine: MachineTimes::read()?,
        })
    }

    /// The part of all CPUs that programs besides client and server have used since `earlier`.
    fn others_share_since(&self, earlier: &Self) -> f64 {
        let times = self.machine.since(earlier.machine);
        let server = self.server.zip(earlier.server);
        let known = self.client.saturating_sub(earlier.client)
            + server.map_or(Duration::ZERO, |(now, before)| now.saturating_sub(before));
        times.share(times.busy.saturating_sub(process_stats::to_ticks(known)))
    }
}

/// The raw measurements of a round.
struct RoundMeasurement {
    result: LoopResult,
    before: CpuClocks,
    after: CpuClocks,
    resident_bytes: Option<u64>,
    others_cpu_share: f64,
}

/// Measures one round; returns its figures and all latencies, in nanoseconds.
pub async fn run_round(
    target: &TargetServer,
    row: &Row,
    options: RoundOptions,
    supply: &mut RequestSupply,
) -> Result<(RoundFigures, Histogram<u64>)> {
    let deadline = Duration::from_secs_f64(options.seconds) + OVERTIME_MAX;
    let measurement = timeout(deadline, measure_after_warm_up(target, row, options, supply))
        .await
        .context("the server stopped responding: the round did not finish")??;
    Ok((round_figures(row, &measurement), measurement.result.latency))
}

async fn measure_after_warm_up(
    target: &TargetServer,
    row: &Row,
    options: RoundOptions,
    supply: &mut RequestSupply,
) -> Result<RoundMeasurement> {
    let time = Duration::from_secs_f64(options.seconds);
    let limit = LoopLimit { time, ops: row.ops_max };
    let warm_up_limit =
        LoopLimit { time: time / WARM_UP, ops: row.ops_max.div_ceil(u64::from(WARM_UP)) };
    let RoundOptions { pause, rate, verify_every, .. } = options;
    let loop_options = LoopOptions { streams: row.streams, pause, rate, verify_every };
    let style =
        ClientStyle { bare_calls: options.style.bare_calls || row.is_bare, ..options.style };
    let mut clients = Vec::new();
    for _ in 0..row.connections {
        clients.push(target.server.connect(style).await?);
    }
    supply.refill(limit.ops.saturating_add(warm_up_limit.ops)).await?;
    run_requests(&clients, loop_options, warm_up_limit, supply).await?;
    if matches!(row.kind, OperationKind::ColdRead) {
        drop_page_cache()?;
    }
    let pause_began = CpuClocks::take(target)?;
    sleep(SETTLE_PAUSE).await;
    let before = CpuClocks::take(target)?;
    let result = run_requests(&clients, loop_options, limit, supply).await?;
    let after = CpuClocks::take(target)?;
    let resident_bytes = target.pid.map(process_stats::resident_bytes).transpose()?;
    let others_cpu_share = before.others_share_since(&pause_began);
    Ok(RoundMeasurement { result, before, after, resident_bytes, others_cpu_share })
}

/// Makes the next reads of all programs on this machine go to the disk.
fn drop_page_cache() -> Result<()> {
    rustix::fs::sync();
    std::fs::write("/proc/sys/vm/drop_caches", "1").context("dropping the page cache needs root")
}

fn micros(time: Duration) -> f64 {
    time.as_secs_f64() * 1e6
}

fn round_figures(row: &Row, measurement: &RoundMeasurement) -> RoundFigures {
    let RoundMeasurement { result, before, after, resident_bytes, others_cpu_share } = measurement;
    let (ops, bytes) = (result.ops as f64, result.bytes as f64);
    let wall = result.wall.as_secs_f64();
    let at = |quantile| result.latency.value_at_quantile(quantile) as f64 / 1e3;
    let server = after.server.zip(before.server);
    let server = server.map(|(after, before)| micros(after.saturating_sub(before)));
    let client = after.client.saturating_sub(before.client);
    RoundFigures {
        ops,
        ops_per_s: ops / wall,
        p50_us: at(0.5),
        p90_us: at(0.9),
        p99_us: at(0.99),
        p999_us: at(0.999),
        p9999_us: at(0.9999),
        max_us: result.latency.max() as f64 / 1e3,
        mb_per_s: bytes / 1e6 / wall,
        client_cpu_us_per_op: micros(client) / ops,
        client_cpu_share: client.as_secs_f64() / wall,
        others_cpu_share: *others_cpu_share,
        server_cpu_us_per_op: server.map(|us| us / ops),
        server_cpu: server.and_then(|us| cpu_in_unit(row.unit, us, ops, bytes)),
        server_rss_mib: resident_bytes.map(|bytes| bytes as f64 / f64::from(1 << 20)),
    }
}
