//! The rows about eviction: what restarts cost a full store, and what quotas and age limits copy.

use std::{collections::BTreeSet, time::Duration};

use anyhow::{Result, ensure};
use tokio::time::{MissedTickBehavior, interval};

use crate::farm::{
    FarmOptions, Line, Unit,
    nodes::{Farm, FarmPlan},
};
use load::payload::{Blob, PayloadSequence, Seed, next_random};

/// The skewed workload: each step asks for some of the blobs, and uploads the missing ones.
const BLOBS: u64 = 100_000;
const STEPS: u64 = 240;
const STEP_BLOBS: u64 = 500;
const STEP_TIME: Duration = Duration::from_millis(250);
/// The steps that fill the store are not counted.
const WARMUP_STEPS: u64 = 40;
const RESTARTS: u64 = 10;
/// In the wear rows, each tick uploads blobs that stay and blobs that go.
const TICKS: u64 = 600;
const TICK_TIME: Duration = Duration::from_millis(100);
const WEAR_BLOB_BYTES: usize = 2000;
const STAYING_BLOBS: u64 = 90;
const TICK_BLOBS: u64 = 100;
/// Every blob that stays is used once in so many ticks.
const USE_TICKS: usize = 30;
const PLAN: FarmPlan = FarmPlan {
    name: "eviction",
    nodes: 1,
    slots: 0,
    is_relayed: false,
    settings: &[
        ("STORE__LEASE", "1s"),
        ("STORE__LEASE_GOAL", "1s"),
        ("STORE__SEGMENT_BYTES", "1MiB"),
        ("CPUS__SHARDS", "1"),
    ],
};

fn blob(seed: Seed, index: u64, len: usize) -> Blob {
    Blob::whole(seed.bytes(PayloadSequence::Fresh(len), index, len))
}

pub(super) async fn hit_rate(options: &FarmOptions, seed: Seed) -> Result<Line> {
    let without = run_skewed(options, seed, false).await?;
    let with = run_skewed(options, seed, true).await?;
    Ok(Line {
        name: format!("hit rate of a skewed workload with {RESTARTS} restarts, below that without"),
        value: without - with,
        target: 1.0,
        unit: Unit::Count("points"),
        details: format!("{with:.1} and {without:.1} %"),
    })
}

/// Returns the percentage of hits. The n-th blob is requested in proportion to 1/n.
async fn run_skewed(options: &FarmOptions, seed: Seed, restarts: bool) -> Result<f64> {
    let mut farm = Farm::new(options, PLAN);
    farm.add_node(vec![("STORE__BYTES_MAX", "64MiB".to_owned())]).await?;
    let (mut random, mut requests, mut misses) = (seed.0, 0, 0);
    let mut steps = interval(STEP_TIME);
    steps.set_missed_tick_behavior(MissedTickBehavior::Delay);
    for step in 0..STEPS {
        steps.tick().await;
        let counted = step.checked_sub(WARMUP_STEPS);
        if restarts && counted.is_some_and(|step| step % ((STEPS - WARMUP_STEPS) / RESTARTS) == 0) {
            farm.restart(0, Duration::ZERO).await?;
            farm.wait_for("the start", |_| true).await?;
        }
        let draw =
            |_| (BLOBS as f64).powf(next_random(&mut random) as f64 / u64::MAX as f64) as u64;
        let indexes: BTreeSet<u64> = (0..STEP_BLOBS).map(draw).collect();
        // One blob in a hundred has a file of its own.
        let len = |index: u64| if index.is_multiple_of(100) { 100_000 } else { 8000 };
        let node = farm.connect(0, seed).await?;
        node.store_missing(indexes.iter().map(|&index| blob(seed, index, len(index))).collect())
            .await?;
        if counted.is_some() {
            requests += indexes.len();
            misses += node.uploaded.get().blobs;
        }
    }
    Ok(100.0 - 100.0 * misses as f64 / requests as f64)
}

pub(super) async fn wear(options: &FarmOptions, seed: Seed) -> Result<[Line; 2]> {
    Ok([
        copied_bytes(options, seed, "a quota", ("STORE__BYTES_MAX_BY_INSTANCE", "[pr=2MiB]"))
            .await?,
        copied_bytes(options, seed, "an age limit", ("STORE__UNUSED_MAX", "10s")).await?,
    ])
}

/// A tenth of the uploads belongs to the instance `pr`, and is never used again.
async fn copied_bytes(
    options: &FarmOptions,
    seed: Seed,
    what: &str,
    (key, value): (&'static str, &str),
) -> Result<Line> {
    let mut farm = Farm::new(options, PLAN);
    farm.add_node(vec![(key, value.to_owned())]).await?;
    let (main, mut pr) = (farm.connect(0, seed).await?, farm.connect(0, seed).await?);
    "pr".clone_into(&mut pr.instance);
    let (mut ticks, mut staying) = (interval(TICK_TIME), vec![Vec::new(); USE_TICKS]);
    for tick in 0..TICKS {
        ticks.tick().await;
        let indexes = tick * TICK_BLOBS..(tick + 1) * TICK_BLOBS;
        let mut blobs: Vec<Blob> =
            indexes.map(|index| blob(seed, index, WEAR_BLOB_BYTES)).collect();
        pr.store(blobs.split_off(STAYING_BLOBS as usize)).await?;
        let used = &mut staying[tick as usize % USE_TICKS];
        ensure!(main.find_missing(used).await?.is_empty(), "{what} evicted blobs that are in use");
        used.extend(blobs.iter().map(|blob| blob.digest.clone()));
        main.store(blobs).await?;
    }
    let metrics = farm.metrics(0).await?;
    let copied = metrics.sum("ringforge_store_carried_bytes_total")?;
    let evicted = metrics.sum("ringforge_store_evicted_blobs_total")? * WEAR_BLOB_BYTES as f64;
    ensure!(evicted > 0.0, "{what} evicted nothing");
    Ok(Line {
        name: format!("bytes copied ÷ bytes evicted by {what}"),
        value: copied / evicted,
        target: 3.0,
        unit: Unit::Ratio,
        details: format!("{:.1} MB for {:.1} MB", copied / 1e6, evicted / 1e6),
    })
}
