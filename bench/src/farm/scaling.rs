//! The serial share of a node's CPU time: that of the threads which may only run on the control
//! CPUs, and so do not multiply with the data cores. A share of 2 % allows a speedup of 50.

use std::{
    collections::HashMap,
    fs,
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use futures_util::future::try_join_all;

use crate::{
    call::{ExpectedReply, RpcCall},
    farm::{
        FarmOptions, Line, Unit,
        nodes::{Farm, FarmPlan},
    },
    payload::{BlobGenerator, PayloadSequence, Seed},
    process_stats::process_tree_time,
    setup::ServerSetup,
};

const CONNECTIONS: u64 = 32;
/// The CPUs of the machine for which capacity is projected, without its control core.
const PROJECTED_CPUS: f64 = 126.0;
const LARGE_LOADS: [Load; 2] =
    [Load { size: 256 << 10, blobs: 2048 }, Load { size: 4 << 20, blobs: 128 }];
const SMALL_LOAD: Load = Load { size: 4 << 10, blobs: 32_768 };
const START_BLOBS: u64 = 2_000_000;
const START_BATCH_BLOBS: u64 = 10_000;

/// Blobs of one size, each in a ByteStream call of its own.
#[derive(Clone, Copy)]
struct Load {
    size: usize,
    blobs: u64,
}

impl Load {
    /// Uploads or reads all blobs, on concurrent connections to one node.
    async fn run(self, farm: &Farm<'_>, node: usize, seed: Seed, is_read: bool) -> Result<()> {
        let generator = &BlobGenerator::new(seed, PayloadSequence::Fresh(self.size), self.size);
        let connection = async |first: u64| -> Result<()> {
            let setup: ServerSetup = farm.connect(node, seed).await?;
            for index in (first..self.blobs).step_by(CONNECTIONS as usize) {
                let blob = generator.blob(index);
                let (call, expected) = match is_read {
                    true => (
                        RpcCall::Read(setup.read_request(&blob.digest)),
                        ExpectedReply::Stream(blob.digest),
                    ),
                    false => (
                        RpcCall::Write(setup.write_messages(&blob)),
                        ExpectedReply::Committed(blob.digest.size_bytes),
                    ),
                };
                expected.check(call.run(&setup.client, false).await?, false)?;
            }
            Ok(())
        };
        try_join_all((0..CONNECTIONS).map(connection)).await.map(drop)
    }

    fn line(self, what: &str, target: f64, used: CpuUse, elapsed: Duration) -> Line {
        let gigabytes = (self.size as u64 * self.blobs) as f64 / 1e9;
        let (total, serial) = (used.total / gigabytes, used.serial / gigabytes);
        let projected = (PROJECTED_CPUS / total).min(1.0 / serial);
        let measured = gigabytes / elapsed.as_secs_f64();
        Line {
            name: format!("{what}, {} KiB", self.size >> 10),
            value: used.serial / used.total,
            target,
            unit: Unit::Percent,
            details: format!(
                "{total:.2} s/GB, {measured:.2} GB/s here; projection: {projected:.1} GB/s"
            ),
        }
    }
}

/// Seconds of CPU time.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct CpuUse {
    total: f64,
    serial: f64,
}

/// The CPU time of each thread of a process so far, by thread ID.
#[derive(Default)]
struct ThreadTimes(HashMap<String, CpuUse>);

impl ThreadTimes {
    /// The main thread runs on the control CPUs.
    fn read(pid: u32) -> Result<Self> {
        let cpus_of = |thread: &str| {
            let status = fs::read_to_string(format!("/proc/{pid}/task/{thread}/status")).ok()?;
            status.lines().find(|line| line.starts_with("Cpus_allowed_list")).map(str::to_owned)
        };
        let control = cpus_of(&pid.to_string()).context("the node is gone")?;
        let read_thread = |entry: fs::DirEntry| {
            let statistics = fs::read_to_string(entry.path().join("schedstat")).ok()?;
            let total = statistics.split(' ').next()?.parse::<f64>().ok()? / 1e9;
            let thread = entry.file_name().into_string().ok()?;
            let serial = if cpus_of(&thread)? == control { total } else { 0.0 };
            Some((thread, CpuUse { total, serial }))
        };
        let threads = fs::read_dir(format!("/proc/{pid}/task"))?.flatten();
        Ok(Self(threads.filter_map(read_thread).collect()))
    }

    fn since(&self, before: &Self) -> CpuUse {
        self.0.iter().fold(CpuUse::default(), |sum, (thread, now)| {
            let before = before.0.get(thread).copied().unwrap_or_default();
            CpuUse {
                total: sum.total + now.total - before.total,
                serial: sum.serial + now.serial - before.serial,
            }
        })
    }
}

/// The nodes take their number of shards from the environment.
pub(super) async fn measure(options: &FarmOptions, seed: Seed) -> Result<Vec<Line>> {
    let plan = FarmPlan { name: "scaling", nodes: 1, slots: 0, is_relayed: false, settings: &[] };
    let mut lines = Vec::new();
    let mut farm = Farm::start(options, plan).await?;
    for load in LARGE_LOADS {
        let (used, elapsed) = measure_load(&mut farm, 0, load, seed, false).await?;
        lines.push(load.line("uploads to one node", 0.02, used, elapsed));
    }
    drop(farm);
    let mut farm = Farm::start(options, FarmPlan { nodes: 2, ..plan }).await?;
    let frontend = farm.add_frontend().await?;
    for (load, target) in [(LARGE_LOADS[0], 0.03), (LARGE_LOADS[1], 0.03), (SMALL_LOAD, 0.02)] {
        let (used, elapsed) = measure_load(&mut farm, 0, load, seed, false).await?;
        lines.push(load.line("replicated uploads", target, used, elapsed));
        let (used, elapsed) = measure_load(&mut farm, frontend, load, seed, true).await?;
        lines.push(load.line("reads through a frontend", target, used, elapsed));
    }
    drop(farm);
    lines.push(measure_start(&mut Farm::start(options, plan).await?, seed).await?);
    Ok(lines)
}

/// The CPU time of a node until its replicas are written, and the time that the clients took.
async fn measure_load(
    farm: &mut Farm<'_>,
    node: usize,
    load: Load,
    seed: Seed,
    is_read: bool,
) -> Result<(CpuUse, Duration)> {
    let (before, started) = (ThreadTimes::read(farm.pid(node))?, Instant::now());
    load.run(farm, node, seed, is_read).await?;
    let elapsed = started.elapsed();
    farm.wait_for("replication", |caches| caches.iter().all(|cache| cache.uncopied == 0)).await?;
    Ok((ThreadTimes::read(farm.pid(node))?.since(&before), elapsed))
}

async fn measure_start(farm: &mut Farm<'_>, seed: Seed) -> Result<Line> {
    let setup = farm.connect(0, seed).await?;
    let generator = BlobGenerator::new(seed, PayloadSequence::Present, 100);
    for first in (0..START_BLOBS).step_by(START_BATCH_BLOBS as usize) {
        let blobs = (first..first + START_BATCH_BLOBS).map(|index| generator.blob(index));
        setup.store(blobs.collect()).await?;
    }
    drop(setup);
    farm.restart(0, Duration::ZERO).await?;
    farm.wait_for("the start", |_| true).await?;
    // The threads that have read the store have ended, so only the process has their time.
    let total = process_tree_time(farm.pid(0))?.as_secs_f64();
    let serial = ThreadTimes::read(farm.pid(0))?.since(&ThreadTimes::default()).serial;
    Ok(Line {
        name: format!("a start with {} million blobs", START_BLOBS / 1_000_000),
        value: serial / total,
        target: 0.08,
        unit: Unit::Percent,
        details: format!("{total:.2} s of CPU time"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_projection_is_limited_by_the_serial_time_or_by_all_cpus() {
        let load = Load { size: 1_000_000, blobs: 1000 };
        for (serial, projected) in [(0.5, "2.0 GB/s"), (0.001, "63.0 GB/s"), (0.0, "63.0 GB/s")] {
            let line = load.line("a", 0.02, CpuUse { total: 2.0, serial }, Duration::from_secs(4));
            assert_eq!(line.value, serial / 2.0);
            assert_eq!(line.details, format!("2.00 s/GB, 0.25 GB/s here; projection: {projected}"));
        }
    }
}
