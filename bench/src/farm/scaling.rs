//! The serial share of a workload's CPU time: that of the threads which may only run on the control
//! CPUs, or the time under shared locks if that is larger. Neither multiplies with the data cores.
//! A share of 2 % allows a speedup of 50.

use std::{
    ops::Range,
    time::{Duration, Instant},
};

use anyhow::Result;
use futures_util::future::try_join_all;
use prost::Message;
use proto::reapi::{FileNode, FindMissingBlobsRequest, FindMissingBlobsResponse};
use tokio::time::sleep;

use crate::farm::{
    FarmOptions, Line, Unit,
    actions::Build,
    index_size::{BLOBS, fill},
    nodes::{Farm, FarmPlan},
    thread_times::{CpuUse, ThreadTimes},
};
use load::{
    call::{ExpectedReply, RpcCall},
    grpc_client::RpcMethod,
    payload::{BlobGenerator, PayloadSequence, Seed},
    process_stats::process_tree_time,
    setup::{ServerSetup, encode_message},
};

const LOCK_METRIC: &str = "ringforge_shared_lock_seconds_total";
const CONNECTIONS: u64 = 32;
/// The CPUs of the machine for which capacity is projected, without its control core.
const PROJECTED_CPUS: f64 = 126.0;
const LARGE_LOADS: [Load; 2] =
    [Load { size: 256 << 10, blobs: 2048 }, Load { size: 4 << 20, blobs: 256 }];
const SMALL_LOAD: Load = Load { size: 4 << 10, blobs: 32_768 };
/// Enough that the fixed cost of a join does not decide the share.
const REBALANCED_LOADS: [Load; 3] = [
    Load { size: 4 << 10, blobs: 131_072 },
    Load { size: 256 << 10, blobs: 4096 },
    Load { size: 4 << 20, blobs: 256 },
];
/// The digests of one FindMissingBlobs call.
const PRESENT_DIGESTS: u64 = 15;
const ABSENT_DIGESTS: u64 = 5;
/// The actions among which the blobs of a load are divided.
const ACTIONS: u64 = 32;
const IDLE_TIME: Duration = Duration::from_secs(2);
/// Where the ports of a node in front of the farm begin.
const FRONT_PORT_OFFSET: u16 = 20;
const PLAN: FarmPlan = FarmPlan {
    name: "scaling",
    nodes: 1,
    slots: 0,
    is_relayed: false,
    settings: &[("STORE__BYTES_MAX", "4GiB"), ("CLUSTER__COPY_BYTES_PER_SECOND", "4GiB")],
};

/// Blobs of one size.
#[derive(Clone, Copy)]
pub(super) struct Load {
    pub size: usize,
    pub blobs: u64,
}

/// What a client does with each blob of a load.
#[derive(Clone, Copy)]
pub(super) enum Call {
    Write,
    Read,
    /// One FindMissingBlobs that begins with it.
    Find,
}

impl Load {
    fn generator(self, seed: Seed) -> BlobGenerator {
        BlobGenerator::new(seed, PayloadSequence::Fresh(self.size), self.size)
    }

    /// Makes one call for each blob, on concurrent connections to one node.
    pub(super) async fn run(
        self,
        farm: &Farm<'_>,
        node: usize,
        seed: Seed,
        call: Call,
    ) -> Result<()> {
        let generator = &self.generator(seed);
        let digests = &match call {
            Call::Find => (0..2 * self.blobs).map(|index| generator.blob(index).digest).collect(),
            _ => Vec::new(),
        };
        let some = |range: Range<u64>, base: u64| {
            range.map(move |index| digests[(base + index % self.blobs) as usize].clone())
        };
        let prepare = |setup: &ServerSetup, index: u64| match call {
            Call::Write => {
                let blob = generator.blob(index);
                let expected = ExpectedReply::Committed(blob.digest.size_bytes);
                (RpcCall::Write(setup.write_messages(&blob)), expected)
            }
            Call::Read => {
                let digest = generator.blob(index).digest;
                (RpcCall::Read(setup.read_request(&digest)), ExpectedReply::Stream(digest))
            }
            Call::Find => {
                let absent: Vec<_> = some(index..index + ABSENT_DIGESTS, self.blobs).collect();
                let present = some(index..index + PRESENT_DIGESTS, 0);
                let blob_digests = present.chain(absent.clone()).collect();
                let request = FindMissingBlobsRequest { blob_digests, ..Default::default() };
                let count = absent.len();
                let encoded_len =
                    FindMissingBlobsResponse { missing_blob_digests: absent }.encoded_len();
                let call = RpcCall::Unary(RpcMethod::FindMissingBlobs, encode_message(&request));
                (call, ExpectedReply::Missing { count, encoded_len })
            }
        };
        let connection = async |first: u64| -> Result<()> {
            let setup = farm.connect(node, seed).await?;
            for index in (first..self.blobs).step_by(CONNECTIONS as usize) {
                let (call, expected) = prepare(&setup, index);
                expected.check(call.run(&setup.client, false).await?, false)?;
            }
            Ok(())
        };
        try_join_all((0..CONNECTIONS).map(connection)).await.map(drop)
    }

    /// Runs actions that have all blobs as inputs, each blob once.
    async fn run_as_inputs(self, farm: &Farm<'_>, seed: Seed) -> Result<()> {
        let mut build = Build::connect(&farm.address(0), seed).await?;
        let (generator, mut requests) = (self.generator(seed), Vec::new());
        for first in 0..ACTIONS {
            let file = |index: u64| FileNode {
                name: format!("{index:06}"),
                digest: Some(generator.blob(index).digest),
                ..Default::default()
            };
            build.inputs.files = (first..self.blobs).step_by(ACTIONS as usize).map(file).collect();
            requests.extend(build.upload(["true".to_owned()]).await?);
        }
        build.run_all(requests).await.map(drop)
    }

    fn line(self, what: &str, target: f64, workload: Workload) -> Line {
        let gigabytes = (self.size as u64 * self.blobs) as f64 / 1e9;
        let (total, serial) = (workload.used.total / gigabytes, workload.serial() / gigabytes);
        let projected = (PROJECTED_CPUS / total).min(1.0 / serial);
        let measured = gigabytes / workload.elapsed.as_secs_f64();
        let details = format!(
            "{}; {total:.2} s/GB, {measured:.2} GB/s here; projection: {projected:.1} GB/s",
            workload.describe_locks()
        );
        Line { details, ..workload.line(&format!("{what}, {} KiB", self.size >> 10), target) }
    }
}

/// What a node has used beyond what it uses when it is idle.
#[derive(Clone, Copy)]
struct Workload {
    used: CpuUse,
    /// Seconds under all shared locks together.
    locked: f64,
    elapsed: Duration,
}

/// The counters of a node at the start of a workload. The scrapes are outside of the CPU times.
struct Usage {
    locked: f64,
    threads: ThreadTimes,
    read_at: Instant,
}

impl Usage {
    async fn read_before(farm: &Farm<'_>, node: usize) -> Result<Self> {
        let locked = farm.metrics(node).await?.sum(LOCK_METRIC)?;
        Ok(Self { locked, threads: ThreadTimes::read(farm.pid(node))?, read_at: Instant::now() })
    }

    async fn until_now(self, farm: &Farm<'_>, node: usize) -> Result<Workload> {
        let used = ThreadTimes::read(farm.pid(node))?.since(&self.threads);
        let elapsed = self.read_at.elapsed();
        let locked = farm.metrics(node).await?.sum(LOCK_METRIC)? - self.locked;
        Ok(Workload { used, locked, elapsed })
    }
}

impl Workload {
    /// Everything that the process uses during `work`.
    async fn during(
        farm: &Farm<'_>,
        node: usize,
        work: impl Future<Output = Result<()>>,
    ) -> Result<Self> {
        let before = Usage::read_before(farm, node).await?;
        work.await?;
        before.until_now(farm, node).await
    }

    /// Measures a node while it is idle, and then during `work`.
    async fn measure(
        farm: &Farm<'_>,
        node: usize,
        work: impl Future<Output = Result<()>>,
    ) -> Result<Self> {
        // The end of the previous workload is no idle time.
        sleep(IDLE_TIME).await;
        let wait = async {
            sleep(IDLE_TIME).await;
            Ok(())
        };
        let idle = Self::during(farm, node, wait).await?;
        Ok(Self::during(farm, node, work).await?.without(idle))
    }

    fn without(self, idle: Self) -> Self {
        let factor = self.elapsed.div_duration_f64(idle.elapsed);
        let total = self.used.total - factor * idle.used.total;
        let serial = (self.used.serial - factor * idle.used.serial).max(0.0);
        let locked = (self.locked - factor * idle.locked).max(0.0);
        Self { used: CpuUse { total, serial }, locked, ..self }
    }

    fn serial(self) -> f64 {
        self.used.serial.max(self.locked)
    }

    fn describe_locks(self) -> String {
        format!("locks {:.1} %", 100.0 * self.locked / self.used.total)
    }

    fn line(self, name: &str, target: f64) -> Line {
        Line {
            name: name.to_owned(),
            value: self.serial() / self.used.total,
            target,
            unit: Unit::Percent,
            details: format!("{}; {:.2} s of CPU time", self.describe_locks(), self.used.total),
        }
    }
}

/// The nodes take their number of shards from the environment.
pub(super) async fn measure(options: &FarmOptions, seed: Seed) -> Result<Vec<Line>> {
    let mut lines = measure_one_node(options, seed).await?;
    lines.extend(measure_cluster(options, seed).await?);
    lines.push(measure_rebalancing(options, seed).await?);
    Ok(lines)
}

async fn measure_one_node(options: &FarmOptions, seed: Seed) -> Result<Vec<Line>> {
    let (farm, mut lines) = (Farm::start(options, PLAN).await?, Vec::new());
    let front_options = FarmOptions { port: options.port + FRONT_PORT_OFFSET, ..options.clone() };
    let mut front = Farm::new(&front_options, FarmPlan { name: "scaling-front", ..PLAN });
    front.add_node(vec![("BACKING__URL", format!("grpc://{}", farm.address(0)))]).await?;
    for load in LARGE_LOADS {
        let writes = Workload::measure(&farm, 0, load.run(&farm, 0, seed, Call::Write)).await?;
        lines.push(load.line("uploads to one node", 0.02, writes));
        let fills = Workload::measure(&front, 0, load.run(&front, 0, seed, Call::Read)).await?;
        lines.push(load.line("fills from an upstream", 0.03, fills));
    }
    Ok(lines)
}

async fn measure_cluster(options: &FarmOptions, seed: Seed) -> Result<Vec<Line>> {
    let mut farm = Farm::start(options, FarmPlan { nodes: 2, ..PLAN }).await?;
    let role = |role: &str| ("CLUSTER__ROLE", role.to_owned());
    let frontend = farm.add_node(vec![role("frontend")]).await?;
    let slots = [("EXECUTION__ENABLED", "true".to_owned()), ("EXECUTION__SLOTS", "4".to_owned())];
    let executor = farm.add_node([&slots[..], &[role("executor")]].concat()).await?;
    let mut lines = Vec::new();
    for (load, target) in [(LARGE_LOADS[0], 0.03), (LARGE_LOADS[1], 0.03), (SMALL_LOAD, 0.02)] {
        let writes = Workload::measure(&farm, 0, async {
            load.run(&farm, 0, seed, Call::Write).await?;
            farm.wait_for("replication", |all| all.iter().all(|cache| cache.uncopied == 0)).await
        });
        lines.push(load.line("replicated uploads", target, writes.await?));
        let reads = load.run(&farm, frontend, seed, Call::Read);
        let reads = Workload::measure(&farm, frontend, reads).await?;
        lines.push(load.line("reads through a frontend", target, reads));
    }
    let finds = SMALL_LOAD.run(&farm, frontend, seed, Call::Find);
    let finds = Workload::measure(&farm, frontend, finds).await?;
    lines.push(finds.line("FindMissingBlobs through a frontend", 0.02));
    // Scheduling costs the same for any inputs. The first actions also open connections.
    let [first, second] = [ACTIONS, 2 * ACTIONS].map(|blobs| Load { blobs, ..SMALL_LOAD });
    first.run_as_inputs(&farm, seed).await?;
    let actions = Workload::measure(&farm, executor, second.run_as_inputs(&farm, seed)).await?;
    let action_ms = 1e3 * actions.serial() / ACTIONS as f64;
    for load in LARGE_LOADS {
        let all = Workload::measure(&farm, executor, load.run_as_inputs(&farm, seed)).await?;
        let fetches = all.without(Workload { elapsed: all.elapsed, ..actions });
        let mut line = load.line("an executor's inputs", 0.03, fetches);
        let share = 100.0 * all.serial() / all.used.total;
        line.details += &format!("; {share:.1} % with {action_ms:.1} ms for each action");
        lines.push(line);
    }
    Ok(lines)
}

/// The calls name no build, so that only blobs move.
pub(super) async fn measure_rebalancing(options: &FarmOptions, seed: Seed) -> Result<Line> {
    let mut farm = Farm::start(options, FarmPlan { nodes: 2, ..PLAN }).await?;
    farm.client_style.bare_calls = true;
    for load in REBALANCED_LOADS {
        load.run(&farm, 0, seed, Call::Write).await?;
    }
    farm.wait_until_replicated().await?;
    // Both include the queries by which the farm waits.
    let idle = Workload::during(&farm, 0, farm.wait_until_replicated()).await?;
    let before = Usage::read_before(&farm, 0).await?;
    farm.add_node(Vec::new()).await?;
    let growth = before.until_now(&farm, 0).await?;
    Ok(growth.without(idle).line("rebalancing to a third node", 0.03))
}

/// The serial share of a start with a large store.
pub(super) async fn measure_start(options: &FarmOptions, seed: Seed) -> Result<Line> {
    let mut farm = Farm::start(options, PLAN).await?;
    fill(&farm, seed, 0..BLOBS).await?;
    farm.restart(0, Duration::ZERO).await?;
    farm.wait_for("the start", |_| true).await?;
    // The threads that have read the store have ended, so only the process has their time.
    let total = process_tree_time(farm.pid(0))?.as_secs_f64();
    let serial = ThreadTimes::read(farm.pid(0))?.since(&ThreadTimes::default()).serial;
    let locked = farm.metrics(0).await?.sum(LOCK_METRIC)?;
    let start = Workload { used: CpuUse { total, serial }, locked, elapsed: Duration::ZERO };
    Ok(start.line(&format!("a start with {} million blobs", BLOBS / 1_000_000), 0.08))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn workload(total: f64, serial: f64, seconds: u64) -> Workload {
        let elapsed = Duration::from_secs(seconds);
        Workload { used: CpuUse { total, serial }, locked: 0.0, elapsed }
    }

    #[test]
    fn the_larger_of_control_time_and_lock_time_is_the_serial_share() {
        for (locked, share, details) in [(0.25, 0.25, "locks 12.5 %"), (1.0, 0.5, "locks 50.0 %")] {
            let line = Workload { locked, ..workload(2.0, 0.5, 1) }.line("a", 0.02);
            assert_eq!(
                (line.value, line.details),
                (share, format!("{details}; 2.00 s of CPU time"))
            );
        }
    }

    #[test]
    fn the_projection_is_limited_by_the_serial_time_or_by_all_cpus() {
        let load = Load { size: 1_000_000, blobs: 1000 };
        for (serial, projected) in [(0.5, "2.0 GB/s"), (0.001, "63.0 GB/s"), (0.0, "63.0 GB/s")] {
            let line = load.line("a", 0.02, workload(2.0, serial, 4));
            assert_eq!(line.value, serial / 2.0);
            let details =
                format!("locks 0.0 %; 2.00 s/GB, 0.25 GB/s here; projection: {projected}");
            assert_eq!(line.details, details);
        }
    }

    #[test]
    fn idle_use_is_subtracted_for_the_same_time() {
        let used = workload(5.0, 1.0, 4).without(workload(0.5, 0.25, 2)).used;
        assert_eq!(used, CpuUse { total: 4.0, serial: 0.5 });
    }
}
