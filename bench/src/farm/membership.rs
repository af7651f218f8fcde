//! The rows about nodes that join and restart.

use std::time::Duration;

use anyhow::{Result, ensure};
use proto::reapi::{self, Digest};
use tokio::time::sleep;

use crate::farm::{
    FarmOptions, Line, Unit,
    nodes::{Farm, FarmPlan},
};
use load::{
    grpc_client::{RpcMethod, is_not_found},
    payload::{Blob, PayloadSequence, Seed},
    setup::{ServerSetup, encode_message, result_key},
};

const BLOB_LEN: usize = 100_000;
/// The cache of the growing cluster. Half of the blobs are outputs of action results.
const GROWTH_BLOBS: usize = 1000;
const GROWN_NODES: usize = 10;
const PROBE_INTERVAL: Duration = Duration::from_millis(700);
/// Rebalancing counts as started once the new nodes store this much.
const REBALANCING_BYTES: u64 = 10 * BLOB_LEN as u64;
const RESTART_BLOBS: usize = 400;
const DOWNTIME: Duration = Duration::from_secs(3);

/// Adds seven nodes to three, and looks up each blob and action result once: a tenth as soon as the
/// nodes know each other, and the rest during rebalancing. A low bandwidth limit makes rebalancing
/// outlast the lookups, as it does with a large cache.
pub(super) async fn growth(options: &FarmOptions, seed: Seed) -> Result<Line> {
    let settings = &[("CLUSTER__WRITE", "sync"), ("CLUSTER__COPY_BYTES_PER_SECOND", "1MiB")];
    let plan = FarmPlan { name: "growth", nodes: 3, slots: 0, is_relayed: false, settings };
    let mut farm = Farm::start(options, plan).await?;
    let blobs = fill(&farm, plan, seed, GROWTH_BLOBS).await?;
    let first = farm.connect(0, seed).await?;
    for output in blobs.iter().step_by(2) {
        first.store_result(&key_of(seed, output), std::slice::from_ref(output)).await?;
    }
    farm.wait_until_replicated().await?;
    farm.grow_to(GROWN_NODES).await?;
    let (mut missing_blobs, mut missing_results) = (0, 0);
    for (probe, blobs) in blobs.chunks(GROWTH_BLOBS / GROWN_NODES).enumerate() {
        let node = farm.connect(GROWN_NODES - 1 - probe, seed).await?;
        missing_blobs += node.find_missing(blobs).await?.len();
        for output in blobs.iter().step_by(2) {
            missing_results += usize::from(!is_hit(&node, key_of(seed, output)).await?);
        }
        farm.wait_for("rebalancing to start", |caches| {
            caches[plan.nodes..].iter().map(|cache| cache.bytes).sum::<u64>() >= REBALANCING_BYTES
        })
        .await?;
        sleep(PROBE_INTERVAL).await;
    }
    let results = GROWTH_BLOBS / 2;
    Ok(Line {
        name: format!("cache misses while growing from {} to {GROWN_NODES} nodes", plan.nodes),
        value: (missing_blobs + missing_results) as f64 / (GROWTH_BLOBS + results) as f64,
        target: 0.0,
        unit: Unit::Percent,
        details: format!(
            "{missing_blobs} of {GROWTH_BLOBS} blobs, {missing_results} of {results} action results"
        ),
    })
}

/// Restarts four nodes one after the other, each with its data.
pub(super) async fn rolling_restart(options: &FarmOptions, seed: Seed) -> Result<Line> {
    let settings = &[("CLUSTER__WRITE", "sync")];
    let plan = FarmPlan { name: "restart", nodes: 4, slots: 0, is_relayed: true, settings };
    let mut farm = Farm::start(options, plan).await?;
    let blobs = fill(&farm, plan, seed, RESTART_BLOBS).await?;
    farm.wait_until_replicated().await?;
    let before = farm.relayed_bytes();
    for node in 0..plan.nodes {
        farm.restart(node, DOWNTIME).await?;
        farm.wait_until_replicated().await?;
    }
    let (moved, cache) = ((farm.relayed_bytes() - before) as f64, (blobs.len() * BLOB_LEN) as f64);
    let missing = farm.connect(0, seed).await?.find_missing(&blobs).await?.len();
    ensure!(missing == 0, "the restart lost {missing} blobs");
    Ok(Line {
        name: "data moved by a rolling restart ÷ size of the cache".to_owned(),
        value: moved / cache,
        target: 0.02,
        unit: Unit::Percent,
        details: format!("{:.2} of {:.0} MB", moved / 1e6, cache / 1e6),
    })
}

/// Writes blobs through all nodes in turn.
async fn fill(farm: &Farm<'_>, plan: FarmPlan, seed: Seed, count: usize) -> Result<Vec<Digest>> {
    let blob = |at| Blob::whole(seed.bytes(PayloadSequence::Fresh(BLOB_LEN), at as u64, BLOB_LEN));
    let mut digests = Vec::new();
    for node in 0..plan.nodes {
        let blobs: Vec<Blob> = (node..count).step_by(plan.nodes).map(blob).collect();
        digests.extend(blobs.iter().map(|blob| blob.digest.clone()));
        farm.connect(node, seed).await?.store(blobs).await?;
    }
    Ok(digests)
}

/// The key of the action result that has this output.
pub(super) fn key_of(seed: Seed, output: &Digest) -> Digest {
    result_key(seed, &output.hash, 0)
}

pub(super) async fn is_hit(node: &ServerSetup, key: Digest) -> Result<bool> {
    let request = reapi::GetActionResultRequest { action_digest: Some(key), ..Default::default() };
    match node.client.unary(RpcMethod::GetActionResult, encode_message(&request)).await {
        Ok(_) => Ok(true),
        Err(error) if is_not_found(&error) => Ok(false),
        Err(error) => Err(error),
    }
}
