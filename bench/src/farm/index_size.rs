//! What a large index costs: its memory, and the longest turn of its core.

use std::{ops::Range, time::Duration};

use anyhow::{Result, ensure};
use tokio::time::sleep;

use crate::farm::{
    FarmOptions, Line, Unit,
    nodes::{Farm, FarmPlan},
};
use load::{
    payload::{BlobGenerator, PayloadSequence, Seed},
    process_stats::{peak_resident_bytes, resident_bytes},
};

pub(super) const BLOBS: u64 = 10_000_000;
/// The store begins to evict between the two.
const EVICTING_BLOBS: u64 = 12_000_000;
const BLOB_BYTES: usize = 100;
const BATCH_BLOBS: u64 = 1000;
/// The allocator returns freed memory after a second.
const SETTLING_TIME: Duration = Duration::from_secs(3);
const PLAN: FarmPlan = FarmPlan {
    name: "index",
    nodes: 1,
    slots: 0,
    is_relayed: false,
    settings: &[("STORE__BYTES_MAX", "2300MiB"), ("STORE__LEASE", "1s"), ("CPUS__SHARDS", "1")],
};

/// Uploads the tiny blobs with these numbers to the first node.
pub(super) async fn fill(farm: &Farm<'_>, seed: Seed, numbers: Range<u64>) -> Result<()> {
    let setup = farm.connect(0, seed).await?;
    let generator = BlobGenerator::new(seed, PayloadSequence::Present, BLOB_BYTES);
    for first in numbers.step_by(BATCH_BLOBS as usize) {
        let blobs = (first..first + BATCH_BLOBS).map(|index| generator.blob(index));
        setup.store(blobs.collect()).await?;
    }
    Ok(())
}

pub(super) async fn measure(options: &FarmOptions, seed: Seed) -> Result<Vec<Line>> {
    let line = |name: &str, value: f64, target: f64, unit: Unit, details: String| Line {
        name: name.to_owned(),
        value,
        target,
        unit,
        details,
    };
    let mut farm = Farm::new(options, PLAN);
    farm.add_node(Vec::new()).await?;
    fill(&farm, seed, 0..BATCH_BLOBS).await?;
    let empty = resident_bytes(farm.pid(0))? as f64;
    let per_blob = |bytes: u64, blobs: f64| (bytes as f64 - empty) / blobs;
    fill(&farm, seed, BATCH_BLOBS..BLOBS).await?;
    sleep(SETTLING_TIME).await;
    let steady = per_blob(resident_bytes(farm.pid(0))?, BLOBS as f64);
    let growing = per_blob(peak_resident_bytes(farm.pid(0))?, BLOBS as f64);
    fill(&farm, seed, BLOBS..EVICTING_BLOBS).await?;
    let turn = 1e3 * farm.metrics(0).await?.sum("ringforge_core_longest_turn_seconds")?;
    farm.restart(0, Duration::ZERO).await?;
    farm.wait_for("the start", |_| true).await?;
    let left = farm.metrics(0).await?.sum("ringforge_core_blobs")?;
    ensure!(left < EVICTING_BLOBS as f64, "the store has evicted nothing");
    let starting = per_blob(peak_resident_bytes(farm.pid(0))?, left);
    drop(farm);

    let mut farm = Farm::new(options, PLAN);
    farm.add_node(vec![("CPUS__SHARDS", "64".to_owned())]).await?;
    let many_shards = resident_bytes(farm.pid(0))? as f64;
    let mib = |bytes: f64| bytes / f64::from(1 << 20);
    let (bytes, base) = (Unit::Count("B"), format!("above {:.0} MiB when empty", mib(empty)));
    let peaks = format!("{growing:.1} B while it grows, {starting:.1} B during a start");
    let evicted = format!("{left} of {EVICTING_BLOBS} blobs were left");
    Ok(vec![
        line("memory per blob, 10 million in one shard", steady, 56.0, bytes, base),
        line("its peak", growing.max(starting), 64.0, bytes, peaks),
        line("longest turn during growth and eviction", turn, 2.0, Unit::Count("ms"), evicted),
        line(
            "an empty node with 64 shards",
            mib(many_shards),
            400.0,
            Unit::Count("MiB"),
            "–".into(),
        ),
    ])
}
