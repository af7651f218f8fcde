//! The rows about a node with four disks.

use std::{
    ops::Range,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use futures_util::{
    future::{Either, select},
    stream::{self, StreamExt, TryStreamExt},
};
use proto::reapi::Digest;
use tokio::time::{interval, sleep};

use crate::farm::{
    FarmOptions, Line, Unit,
    loop_disks::LoopDisks,
    membership::{is_hit, key_of},
    nodes::{Farm, FarmPlan},
    range,
    scaling::{Call, Load},
};
use load::{
    call::{ExpectedReply, RpcCall},
    numbers::median,
    payload::{Blob, PayloadSequence, Seed},
    process_stats::process_tree_time,
    setup::ServerSetup,
};

const DISKS: usize = 4;
const ROUNDS: u64 = 7;
/// A group of blobs has so many small ones and one large one, with about as many bytes.
const GROUP_SMALL_BLOBS: u64 = 32;
const SMALL_BYTES: usize = 4096;
const LARGE_BYTES: usize = 128 << 10;
const GROUPS_PER_MIB: u64 = 4;
/// The size of the cache that loses a disk.
const LOSS_MIB: u64 = 256;
const BLOBS_METRIC: &str = "ringforge_core_blobs";
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const READ_TIME: Duration = Duration::from_secs(5);
/// Between two groups that are uploaded during the reads.
const UPLOAD_INTERVAL: Duration = Duration::from_millis(50);
/// Uploads that may wait for the hung disk.
const UPLOADS_MAX: usize = 64;
const PLAN: FarmPlan = FarmPlan {
    name: "disks",
    nodes: 1,
    slots: 0,
    is_relayed: false,
    settings: &[("STORE__SEGMENT_BYTES", "4MiB"), ("STORE__FREE_BYTES_MIN", "0")],
};

fn line(name: &str, (value, target, unit): (f64, f64, Unit), details: String) -> Line {
    Line { name: name.to_owned(), value, target, unit, details }
}

/// Stores groups of blobs, and returns their digests.
async fn store_groups(node: &ServerSetup, groups: Range<u64>) -> Result<Vec<Digest>> {
    let blob = |index, len| Blob::whole(node.seed.bytes(PayloadSequence::Fresh(len), index, len));
    let mut digests = Vec::new();
    for group in groups {
        let small =
            (0..GROUP_SMALL_BLOBS).map(|at| blob(group * GROUP_SMALL_BLOBS + at, SMALL_BYTES));
        let blobs: Vec<Blob> = small.chain([blob(group, LARGE_BYTES)]).collect();
        digests.extend(blobs.iter().map(|blob| blob.digest.clone()));
        node.store(blobs).await?;
    }
    Ok(digests)
}

/// Starts the first node of a farm on `count` of the disks, with metrics.
async fn start<'a>(
    options: &'a FarmOptions,
    plan: FarmPlan,
    (disks, count): (&LoopDisks, usize),
) -> Result<Farm<'a>> {
    // Lets the runtime close the listeners of the previous farm's relays.
    sleep(POLL_INTERVAL).await;
    let mut farm = Farm::new(options, plan);
    farm.add_node(disks.settings(count)).await?;
    Ok(farm)
}

/// Two nodes take turns with the same requests.
pub(super) async fn cpu_time(options: &FarmOptions, seed: Seed) -> Result<Vec<Line>> {
    let plan = FarmPlan { settings: &[], ..PLAN };
    let other_options = FarmOptions { port: options.port + 5, ..options.clone() };
    let (one, four) = (LoopDisks::new(options, "one", 1)?, LoopDisks::new(options, "four", DISKS)?);
    let farms = [
        start(&other_options, FarmPlan { name: "one-disk", ..plan }, (&one, 1)).await?,
        start(options, plan, (&four, DISKS)).await?,
    ];
    let mut lines = Vec::new();
    for load in [Load { size: 4 << 10, blobs: 16_384 }, Load { size: 1 << 20, blobs: 96 }] {
        for (call, what) in [(Call::Write, "writes"), (Call::Read, "reads")] {
            let mut ratios = Vec::new();
            for round in 0..ROUNDS {
                let mut times = [0.0; 2];
                for turn in [round as usize % 2, 1 - round as usize % 2] {
                    let (farm, seed) = (&farms[turn], Seed(seed.0.wrapping_add(round)));
                    let before = process_tree_time(farm.pid(0))?;
                    load.run(farm, 0, seed, call).await?;
                    times[turn] =
                        process_tree_time(farm.pid(0))?.saturating_sub(before).as_secs_f64();
                }
                ratios.push(times[1] / times[0]);
            }
            let (low, high) = range(&ratios);
            let ratio = median(ratios.into_iter()).context("no round")?;
            let name = format!("{what} of {} KiB on 4 disks ÷ on one, CPU time", load.size >> 10);
            let details = format!("{ROUNDS} rounds: {low:.2} to {high:.2}");
            lines.push(line(&name, (ratio, 1.1, Unit::Ratio), details));
        }
    }
    Ok(lines)
}

/// Fills the disks, and then uploads twice as much again.
pub(super) async fn balance(options: &FarmOptions, seed: Seed) -> Result<Line> {
    const DISK_MIB: u64 = 128;
    let settings =
        &[("STORE__BYTES_MAX", "128MiB"), ("STORE__SEGMENT_BYTES", "1MiB"), ("STORE__LEASE", "1s")];
    let disks = LoopDisks::new(options, "balance", DISKS)?;
    let farm = start(options, FarmPlan { settings, ..PLAN }, (&disks, DISKS)).await?;
    let groups = 3 * DISKS as u64 * DISK_MIB * GROUPS_PER_MIB;
    store_groups(&farm.connect(0, seed).await?, 0..groups).await?;
    let (low, high) = range(&farm.metrics(0).await?.values("ringforge_disk_used_bytes", &[]));
    let name = "most used ÷ least used of 4 disks, after two turnovers";
    Ok(line(
        name,
        (high / low, 1.1, Unit::Ratio),
        format!("{:.0} to {:.0} MB", low / 1e6, high / 1e6),
    ))
}

pub(super) async fn loss(options: &FarmOptions, seed: Seed) -> Result<Vec<Line>> {
    let mut lines = lose_a_disk(options, seed, 1).await?;
    lines.extend(lose_a_disk(options, seed, 3).await?);
    Ok(lines)
}

/// Only the first node has four disks. Each action result has no outputs, so it is a hit unless it
/// was lost itself.
async fn lose_a_disk(options: &FarmOptions, seed: Seed, nodes: usize) -> Result<Vec<Line>> {
    let disks = LoopDisks::new(options, "loss", DISKS)?;
    let mut farm = start(options, FarmPlan { is_relayed: true, ..PLAN }, (&disks, DISKS)).await?;
    farm.grow_to(nodes).await?;
    farm.wait_until_replicated().await?;
    // Through another node, so that the first one stores only its replicas.
    let client = farm.connect(nodes - 1, seed).await?;
    let blobs = store_groups(&client, 0..LOSS_MIB * GROUPS_PER_MIB).await?;
    let keys: Vec<Digest> = blobs.iter().step_by(10).map(|blob| key_of(seed, blob)).collect();
    for key in &keys {
        client.store_result(key, &[]).await?;
    }
    farm.wait_until_replicated().await?;
    let (before, traffic_before) = (farm.metrics(0).await?, farm.relayed_bytes());
    let content = before.values("ringforge_disk_used_bytes", &[disks.path(DISKS - 1)]);
    let content = *content.first().context("the disk has no metrics")?;
    disks.destroy(DISKS - 1)?;
    while farm.metrics(0).await?.values("ringforge_disk_state", &["\"failed\""]).iter().sum::<f64>()
        < 1.0
    {
        sleep(POLL_INTERVAL).await;
    }
    farm.wait_until_replicated().await?;
    while nodes > 1 && farm.metrics(0).await?.sum(BLOBS_METRIC)? < before.sum(BLOBS_METRIC)? {
        sleep(POLL_INTERVAL).await;
    }
    farm.wait_until_replicated().await?;
    let traffic = (farm.relayed_bytes() - traffic_before) as f64;
    let (client, mut lost_blobs, mut lost_results) = (farm.connect(0, seed).await?, 0, 0);
    for digests in blobs.chunks(1000) {
        lost_blobs += client.find_missing(digests).await?.len();
    }
    for key in &keys {
        lost_results += usize::from(!is_hit(&client, key.clone()).await?);
    }
    let lost = (lost_blobs + lost_results) as f64 / (blobs.len() + keys.len()) as f64;
    let details = format!(
        "{lost_blobs} of {} blobs, {lost_results} of {} action results",
        blobs.len(),
        keys.len()
    );
    if nodes == 1 {
        return Ok(vec![line(
            "entries lost with 1 of 4 disks, one node",
            (lost, 0.3, Unit::Percent),
            details,
        )]);
    }
    let sizes = format!("{:.1} MB for {:.1} MB", traffic / 1e6, content / 1e6);
    Ok(vec![
        line("the same in a cluster of three", (lost, 0.0, Unit::Percent), details),
        line(
            "bytes between nodes for its repair ÷ the disk's content",
            (traffic / content, 1.2, Unit::Ratio),
            sizes,
        ),
    ])
}

/// The blobs that are read are stored before the node gets its last disk.
pub(super) async fn hang(options: &FarmOptions, seed: Seed) -> Result<Line> {
    let disks = LoopDisks::new(options, "hang", DISKS)?;
    let mut farm = start(options, PLAN, (&disks, DISKS - 1)).await?;
    let blobs = store_groups(&farm.connect(0, seed).await?, 0..256).await?;
    farm.configure(0, disks.settings(DISKS));
    farm.restart(0, Duration::ZERO).await?;
    farm.wait_until_replicated().await?;
    let (mut normal, mut hung) = (Vec::new(), Vec::new());
    for round in 0..2 * ROUNDS {
        let (is_frozen, seed) = (round % 2 == 1, Seed(seed.0.wrapping_add(round + 1)));
        if is_frozen {
            disks.set_frozen(DISKS - 1, true)?;
        }
        let measured = read_during_uploads(&farm, seed, &blobs).await;
        if is_frozen {
            disks.set_frozen(DISKS - 1, false)?;
        }
        if is_frozen { &mut hung } else { &mut normal }.push(measured?);
        // The node uses the disk again after its next probe.
        farm.wait_until_replicated().await?;
    }
    let [normal, hung] = [normal, hung].map(|p99| median(p99.into_iter()).unwrap_or(f64::NAN));
    let details = format!("{hung:.0} and {normal:.0} µs, medians of {ROUNDS} rounds");
    let name = "p99 of reads from healthy disks while one hangs ÷ normal";
    Ok(line(name, (hung / normal, 2.0, Unit::Ratio), details))
}

/// The p99 of sequential reads, in microseconds.
async fn read_during_uploads(farm: &Farm<'_>, seed: Seed, blobs: &[Digest]) -> Result<f64> {
    let (reader, writer) = (farm.connect(0, seed).await?, &farm.connect(0, seed).await?);
    let ticks = stream::unfold(interval(UPLOAD_INTERVAL), async |mut ticks| {
        Some((ticks.tick().await, ticks))
    });
    let uploads = ticks
        .zip(stream::iter(0..))
        .map(Ok)
        .try_for_each_concurrent(UPLOADS_MAX, async |(_, group)| {
            store_groups(writer, group..group + 1).await.map(drop)
        });
    let reads = async {
        let (began, mut times) = (Instant::now(), Vec::new());
        for digest in blobs.iter().cycle().take_while(|_| began.elapsed() < READ_TIME) {
            let (call, sent) = (RpcCall::Read(reader.read_request(digest)), Instant::now());
            let reply = call.run(&reader.client, false).await?;
            times.push(sent.elapsed());
            ExpectedReply::Stream(digest.clone()).check(reply, false)?;
        }
        ensure!(times.len() >= 1000, "only {} reads were answered", times.len());
        times.sort_unstable();
        Ok(1e6 * times[times.len() * 99 / 100].as_secs_f64())
    };
    match select(Box::pin(reads), Box::pin(uploads)).await {
        Either::Left((p99, _)) => p99,
        Either::Right((ended, _)) => ended.map(|()| f64::NAN),
    }
}
