//! Sends data to its owners after nodes have joined or left.
//!
//! 1. Find what has to be checked in each partition (`due.rs`).
//! 2. Send the results, so that the replicas converge quickly.
//! 3. Send the blobs of which this node is a replica, most recently used first.
//! 4. Send the other blobs. Most have reached their replicas by then.
//!
//! Each step runs on the transfer threads, each of which takes its own shards (`lanes.rs`).
//!
//! A stopping node has little time. It sends blobs before results, and only those that no replica
//! has. If another owner is up, it checks only the blobs that were used since the last renewal.
//!
//! Rebalancing copies leases, and keeps the LRU order. Each other node gets an equal share of the
//! bandwidth, so that all nodes together do not exceed it when they fill a new one.

use crate::{
    due::{Due, DueWork},
    fan_out::Node,
    lanes::Lane,
    pace::{CopyRate, Pace},
    placement::Placement,
    sender::{PARALLEL_TRANSFERS_MAX, Sender, Urgency},
    writer::Writer,
};
use base::{
    backoff::Backoff,
    digest::{Digest, HASH_BYTES},
    tier::{TierError, TierResult},
};
use cache::{ACTION_RESULT_PARTS, BLOB_PARTS, cluster::ResultKey};
use cluster::{Availability, PendingRebalancing, RebalancingEstimate};
use futures_util::{
    future::{join_all, try_join_all},
    stream::{self, Stream, StreamExt, TryStreamExt},
};
use std::{
    cmp::Reverse,
    collections::BTreeMap,
    ops::Range,
    pin::pin,
    sync::{
        Arc,
        atomic::{
            AtomicU64,
            Ordering::{Relaxed, Release},
        },
    },
    time::Duration,
};
use tokio::{sync::watch, time::Instant};

/// The time for further changes before the first copy: nodes often start together.
const SETTLING: Duration = Duration::from_secs(1);
/// How long a stopping node waits for the others to stop writing to it.
const AGREEMENT_WAIT: Duration = Duration::from_secs(2);
/// The pause before rebalancing makes up for an outbox that overflowed.
const REQUEST_PAUSE: Duration = Duration::from_secs(30);
/// The pauses before failed steps are retried.
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(5));
/// Blobs of one lane in one step, which takes a query or two to each replica.
const STEP_BLOBS: usize = 4096;
/// Their bytes. Progress is reported after each step.
const STEP_BYTES: u64 = 64 << 20;
/// The approximate number of items that a core lists in one request. Other requests wait meanwhile.
const LISTED_MAX: usize = 4096;
/// Blobs of these ages, in seconds since their last use, are copied one group after the other.
const AGE_GROUPS: [(u32, u32); 3] = [(0, RECENT_SECONDS), (RECENT_SECONDS, DAY), (DAY, u32::MAX)];
const RECENT_SECONDS: u32 = 3600;
const DAY: u32 = 24 * 3600;

/// A step of the work, for some parts of the store.
#[derive(Clone, Debug)]
pub(super) enum Step {
    Results {
        parts: Range<usize>,
    },
    /// `own`: those that belong to this node.
    Blobs {
        parts: Range<usize>,
        ages: (u32, u32),
        own: bool,
    },
}

/// Whether blobs belong to this node, and their ages.
pub(super) type BlobGroup = (bool, (u32, u32));

/// The groups in the order in which they are sent.
fn blob_groups() -> impl Iterator<Item = BlobGroup> {
    [true, false].into_iter().flat_map(|own| AGE_GROUPS.map(|ages| (own, ages)))
}

/// All steps in their order, with about [`STEP_BLOBS`] or [`STEP_BYTES`] in each. `blobs` has the
/// groups that are not empty. `leaves`: this node is about to stop.
fn all_steps(blobs: &BTreeMap<BlobGroup, usize>, bytes: u64, leaves: bool) -> Vec<Step> {
    let count = blobs.values().sum::<usize>().max(1);
    let len_by_bytes = BLOB_PARTS / (bytes / STEP_BYTES).max(1) as usize;
    let len = (BLOB_PARTS * STEP_BLOBS / count).min(len_by_bytes).clamp(1, BLOB_PARTS);
    let ranges = (0..BLOB_PARTS).step_by(len).map(|first| first..BLOB_PARTS.min(first + len));
    let results = ranges.clone().map(|parts| Step::Results { parts });
    let blobs = blob_groups()
        .filter(|group| blobs.contains_key(group))
        .flat_map(|(own, ages)| ranges.clone().map(move |parts| Step::Blobs { parts, ages, own }));
    let mut steps: Vec<Step> = results.chain(blobs).collect();
    if leaves {
        // This keeps the order of the blobs, and that of the results.
        steps.sort_by_key(Step::has_results);
    }
    steps
}
const _: () = assert!(BLOB_PARTS == ACTION_RESULT_PARTS);

/// The work of this node when replicas change.
pub(super) struct Rebalancing {
    writer: Arc<Writer>,
    rate: Arc<CopyRate>,
    /// When the last [renewal](super::renewal) began that reached all replicas, or this node.
    pub(super) renewed_at: watch::Sender<Instant>,
}

impl Rebalancing {
    pub(super) fn new(writer: Arc<Writer>, rate: Arc<CopyRate>) -> Self {
        Self { writer, rate, renewed_at: watch::Sender::new(Instant::now()) }
    }

    /// Runs until the last [`super::ClusterCache`] is dropped. `is_handed_off`: the previous
    /// process left nothing to replicate.
    pub(super) fn run(self, is_handed_off: bool) -> impl Future<Output = ()> {
        // The first placement has the members that the previous process knew.
        let mut placement = self.writer.peers.placement.clone();
        let mut current = placement.borrow_and_update().clone();
        let mut due = DueWork::new(&current, is_handed_off);
        async move {
            let counters = &self.writer.sender.counters;
            // Whether copies were left to rebalancing since it began, and the pause before it.
            let (mut is_requested, mut pause) = (false, SETTLING);
            loop {
                let is_due = self.announce(&current, &due, is_requested);
                let has_ended = {
                    let mut work = pin!(self.work(&current, is_due.then_some(&due), pause));
                    loop {
                        tokio::select! {
                            () = &mut work => break true,
                            changed = placement.changed() => match changed {
                                Err(_) => return,
                                Ok(()) if placement.borrow().has_same_replicas(&current) => {}
                                Ok(()) => break false,
                            },
                            () = counters.rebalancing_request.notified(), if !is_requested => {
                                is_requested = true;
                                if !is_due {
                                    break false;
                                }
                            }
                        }
                    }
                };
                pause = SETTLING;
                if has_ended {
                    due.finish(&current);
                }
                if is_requested && (has_ended || !is_due) {
                    due.add_everything(&current);
                    (is_requested, pause) = (false, REQUEST_PAUSE);
                }
                let next = placement.borrow_and_update().clone();
                if !next.has_same_replicas(&current) {
                    due.add_change(&current, &next, self.recent_time());
                    current = next;
                }
            }
        }
    }

    /// Tells the rest of the node whether there is work to do now, and returns that.
    fn announce(&self, placement: &Placement, due: &DueWork, is_requested: bool) -> bool {
        let counters = &self.writer.sender.counters;
        let is_due = !due.is_empty() && can_send(placement);
        let pending = PendingRebalancing { any: is_due, results: is_due };
        counters.set_pending(placement.view().id, pending);
        let may_stop = placement.is_stopping() && !is_due;
        if may_stop && (is_requested || !due.is_handed_off()) {
            counters.has_skipped_copies.store(true, Release);
        }
        counters.may_stop.send_replace(may_stop);
        is_due
    }

    /// Makes one pass for what is due. Without that, it renews the copies and never returns.
    async fn work(&self, placement: &Arc<Placement>, due: Option<&DueWork>, pause: Duration) {
        let Some(due) = due else {
            self.writer.sender.counters.unchecked.set(0);
            self.writer.sender.counters.estimate.send_replace(RebalancingEstimate::default());
            return self.renew_copies(placement).await;
        };
        if placement.is_stopping() {
            let mut placements = self.writer.peers.placement.clone();
            let agreed = placements.wait_for(|placement| placement.view().is_agreed);
            // A node that is late writes to another replica too.
            drop(tokio::time::timeout(AGREEMENT_WAIT, agreed).await);
        } else if placement.config().holds_replicas || pause > SETTLING {
            tokio::time::sleep(pause).await;
        }
        Pass::new(self, placement, due.partitions(), false).run().await;
    }

    /// The time since the last renewal. At most a day, because a replica may be full for long.
    pub(super) fn recent_time(&self) -> Duration {
        let [min, max] = [RECENT_SECONDS, DAY].map(|seconds| Duration::from_secs(seconds.into()));
        self.renewed_at.borrow().elapsed().clamp(min, max)
    }
}

/// Whether this node can read its store, and another one accepts replicas.
pub(super) fn can_send(placement: &Placement) -> bool {
    placement.has_other_replicas() && placement.own_availability() != Some(Availability::Down)
}

/// One pass through the store, for one placement.
pub(super) struct Pass {
    writer: Arc<Writer>,
    placement: Arc<Placement>,
    due: Vec<Due>,
    /// Renewal sends only the results of which this node is a replica. Others may be outdated.
    is_renewal: bool,
    lanes: Vec<Lane>,
    /// By the name of the node that gets the copies.
    senders: BTreeMap<Arc<str>, Sender>,
    started_at: Instant,
    /// The blobs that are checked in every partition.
    blobs_due: Due,
    /// Bytes of the blobs that are due, and of those that were checked.
    due_bytes: AtomicU64,
    checked_bytes: AtomicU64,
}

impl Pass {
    pub(super) fn new(
        rebalancing: &Rebalancing,
        placement: &Arc<Placement>,
        due: &[Due],
        is_renewal: bool,
    ) -> Arc<Self> {
        let writer = rebalancing.writer.clone();
        let nodes = placement.other_replicas_count().max(1) as u64;
        let sender_to = |node: &Arc<str>| {
            let capacity = placement.member(node).map_or(0, |member| member.weight.capacity);
            let pace = Some(Pace::new(rebalancing.rate.clone(), capacity, nodes));
            // Most blobs are at their replicas already.
            (node.clone(), Sender { pace, checked_bytes_min: 0, ..writer.sender.clone() })
        };
        let senders = placement.other_members().map(sender_to).collect();
        let blobs_due = match placement.is_stopping() {
            true => Due::last(rebalancing.recent_time()),
            false => Due::Nothing,
        };
        Arc::new(Self {
            lanes: Lane::all(writer.sender.store.shards()),
            writer,
            placement: placement.clone(),
            due: due.to_vec(),
            is_renewal,
            senders,
            started_at: Instant::now(),
            blobs_due,
            due_bytes: AtomicU64::new(0),
            checked_bytes: AtomicU64::new(0),
        })
    }

    /// The steps for the result of [`Self::count_blobs`]. `leaves`: this node is about to stop.
    pub(super) fn steps(&self, blobs: &BTreeMap<BlobGroup, usize>, leaves: bool) -> Vec<Step> {
        let lanes = self.lanes.len();
        let of_lane = blobs.iter().map(|(group, count)| (*group, count.div_ceil(lanes))).collect();
        all_steps(&of_lane, self.due_bytes.load(Relaxed) / lanes as u64, leaves)
    }

    fn estimate(&self, elapsed: Duration) -> RebalancingEstimate {
        let (bytes, checked) = (self.due_bytes.load(Relaxed), self.checked_bytes.load(Relaxed));
        let bytes_left = bytes.saturating_sub(checked);
        let millis_left =
            (elapsed.as_millis() * u128::from(bytes_left)).checked_div(checked.into());
        let seconds_left = millis_left.map_or(0, |millis| millis.div_ceil(1000).max(1) as u64);
        RebalancingEstimate { bytes, bytes_left, seconds_left }
    }

    /// Takes all steps. Those that fail are repeated after the others, until they succeed.
    ///
    /// Until all results are sent, lookups query all replicas for the newest one. They do not wait
    /// for a replica that refuses results, because it may be full for days.
    async fn run(self: Arc<Self>) {
        let counters = &self.writer.sender.counters;
        let blobs = self.count_blobs().await;
        let steps = self.steps(&blobs, self.placement.is_stopping());
        // Whether lookups wait for a step, and the step.
        let mut steps: Vec<(bool, Step)> =
            steps.into_iter().map(|step| (step.has_results(), step)).collect();
        let mut unchecked = blobs.values().sum::<usize>();
        // The time of the results says nothing about that of the blobs.
        let mut blobs_started_at = Instant::now();
        for pause in BACKOFF.pauses() {
            let mut failed = Vec::new();
            let mut results_left = steps.iter().filter(|(is_awaited, _)| *is_awaited).count();
            for (is_awaited, step) in steps {
                counters.unchecked.set(unchecked);
                if self.checked_bytes.load(Relaxed) == 0 {
                    blobs_started_at = Instant::now();
                }
                counters.estimate.send_replace(self.estimate(blobs_started_at.elapsed()));
                match self.take_step(&step).await {
                    Ok(checked) => {
                        unchecked = unchecked.saturating_sub(checked);
                        results_left -= usize::from(is_awaited);
                    }
                    Err(error) => {
                        tracing::debug!(?step, %error, "a rebalancing step will be retried");
                        let is_refused = is_refusal(&error);
                        results_left -= usize::from(is_awaited && is_refused);
                        failed.push((is_awaited && !is_refused, step));
                    }
                }
                let pending = PendingRebalancing { any: true, results: results_left > 0 };
                counters.set_pending(self.placement.view().id, pending);
            }
            steps = failed;
            if steps.is_empty() {
                break;
            }
            tokio::time::sleep(pause).await;
        }
    }

    /// The ages at the start of the pass, so that time alone changes no group meanwhile.
    fn age_at_start(&self, age: u32) -> u32 {
        let passed = u32::try_from(self.started_at.elapsed().as_secs()).unwrap_or(u32::MAX);
        age.saturating_sub(passed)
    }

    /// Whether the blob is to be checked with every group: its original group is unknown. A
    /// client has used it since the start of the pass, or it was about as old as a group begins.
    fn has_lost_group(&self, age: u32) -> bool {
        let age = self.age_at_start(age);
        // Both times are whole seconds.
        AGE_GROUPS.into_iter().any(|(begin, _)| age.abs_diff(begin) <= 1)
    }

    /// `at_least` applies to every partition.
    fn is_due(&self, hash: &[u8; HASH_BYTES], age: u32, at_least: Due) -> bool {
        match self.due[self.placement.partition_of(hash)].max(at_least) {
            Due::All => true,
            // Both times are whole seconds.
            Due::Since(Reverse(since)) => u64::from(age) <= since.elapsed().as_secs() + 1,
            Due::Nothing => false,
        }
    }

    fn due_results(&self, listed: Vec<(ResultKey, u32)>) -> impl Iterator<Item = ResultKey> {
        let due = listed.into_iter().filter(|(key, age)| self.is_due(key, *age, Due::Nothing));
        due.map(|(key, _)| key).filter(|key| !self.is_renewal || self.placement.is_own(key))
    }

    /// The blobs of this node that have to be checked.
    pub(super) async fn count_blobs(self: &Arc<Self>) -> BTreeMap<BlobGroup, usize> {
        let lanes =
            self.lanes.iter().map(|lane| lane.run(self.clone().count_in(lane.shards.clone())));
        let mut counts = BTreeMap::new();
        for (group, count) in join_all(lanes).await.into_iter().flatten() {
            *counts.entry(group).or_default() += count;
        }
        counts
    }

    async fn count_in(self: Arc<Self>, shards: Range<u16>) -> BTreeMap<BlobGroup, usize> {
        let (mut counts, mut bytes) = (BTreeMap::new(), 0);
        let list = |parts| self.writer.sender.store.list_blobs(shards.clone(), parts);
        let mut lists = pin!(list_parts(0..BLOB_PARTS, list));
        while let Some(blobs) = lists.next().await {
            if blobs.is_err() {
                // The steps list them again, and report the error.
                for group in blob_groups() {
                    counts.entry(group).or_insert(0);
                }
            }
            for (digest, age) in blobs.unwrap_or_default() {
                if self.is_due(digest.hash(), age, self.blobs_due) {
                    *counts.entry(self.group_of(&digest, age)).or_default() += 1;
                    bytes += digest.size();
                }
            }
        }
        self.due_bytes.fetch_add(bytes, Relaxed);
        counts
    }

    fn group_of(&self, digest: &Digest, age: u32) -> BlobGroup {
        let age = self.age_at_start(age);
        let ages = AGE_GROUPS.into_iter().find(|ages| (ages.0..ages.1).contains(&age));
        (self.placement.is_own(digest.hash()), ages.unwrap_or(AGE_GROUPS[2]))
    }

    /// Returns the number of blobs that were checked.
    pub(super) async fn take_step(self: &Arc<Self>, step: &Step) -> TierResult<usize> {
        // At a low rate, more streams would only divide the bandwidth, until each seems stalled.
        let mut paces = self.senders.values().filter_map(|sender| sender.pace.as_deref());
        let concurrency = if paces.any(Pace::needs_threads) { PARALLEL_TRANSFERS_MAX } else { 1 };
        let take =
            |lane: &Lane| lane.run(self.clone().take_step_in(lane.shards.clone(), step.clone()));
        let lanes: Vec<_> = self.lanes.iter().map(take).collect();
        let mut ends: Vec<TierResult<Checked>> =
            stream::iter(lanes).buffer_unordered(concurrency).collect().await;
        ends.sort_by_key(|end| end.as_ref().is_err_and(is_refusal));
        let checked: Vec<Checked> = ends.into_iter().collect::<TierResult<_>>()?;
        self.checked_bytes.fetch_add(checked.iter().map(|lane| lane.bytes).sum(), Relaxed);
        Ok(checked.iter().map(|lane| lane.blobs).sum())
    }

    async fn take_step_in(self: Arc<Self>, shards: Range<u16>, step: Step) -> TierResult<Checked> {
        let store = &self.writer.sender.store;
        match &step {
            Step::Blobs { parts, ages, own } => {
                let (mut blobs, mut checked, mut bytes) = (Vec::new(), 0, 0);
                let list = |parts| store.list_blobs(shards.clone(), parts);
                let mut lists = pin!(list_parts(parts.clone(), list));
                while let Some(listed) = lists.try_next().await? {
                    for (digest, age) in listed {
                        if !self.is_due(digest.hash(), age, self.blobs_due) {
                            continue;
                        }
                        let (is_own, group_ages) = self.group_of(&digest, age);
                        let is_in_group = group_ages == *ages;
                        if is_own == *own && (is_in_group || self.has_lost_group(age)) {
                            checked += usize::from(is_in_group);
                            bytes += if is_in_group { digest.size() } else { 0 };
                            blobs.push(digest);
                        }
                    }
                }
                self.send_blobs(blobs).await?;
                Ok(Checked { blobs: checked, bytes })
            }
            Step::Results { parts } => {
                let mut keys = Vec::new();
                let list = |parts| store.list_results(shards.clone(), parts);
                let mut lists = pin!(list_parts(parts.clone(), list));
                while let Some(listed) = lists.try_next().await? {
                    keys.extend(self.due_results(listed));
                }
                self.send_results(&keys).await?;
                Ok(Checked::default())
            }
        }
    }

    async fn send_blobs(&self, mut blobs: Vec<Digest>) -> TierResult<()> {
        let leaves = self.placement.is_stopping();
        if leaves {
            blobs = self.find_without_replica(blobs).await?;
        }
        let by_replica = group_by_replica(&self.placement, &blobs, Digest::hash, 0..usize::MAX);
        let sends = by_replica.into_iter().map(|(replica, blobs)| async move {
            let (replica, sender) = self.find(&replica)?;
            let sent = sender.send_blobs(&replica, Urgency::Background, &blobs).await;
            sent.into_iter().try_for_each(|sent| sent.map(drop))
        });
        let sent: TierResult<()> = join_all(sends).await.into_iter().collect();
        // A full replica does not block a stopping node if the other one has everything.
        if sent.is_err() && leaves && self.find_without_replica(blobs).await?.is_empty() {
            return Ok(());
        }
        sent
    }

    /// Those of the blobs that none of their replicas has.
    async fn find_without_replica(&self, mut blobs: Vec<Digest>) -> TierResult<Vec<Digest>> {
        for rank in 0.. {
            let by_replica =
                group_by_replica(&self.placement, &blobs, Digest::hash, rank..rank + 1);
            if by_replica.is_empty() {
                break;
            }
            let queries = by_replica.into_iter().map(|(replica, blobs)| async move {
                let (replica, _) = self.find(&replica)?;
                replica.cache.blobs_in_background().find_missing(blobs).await
            });
            blobs = try_join_all(queries).await?.concat();
        }
        Ok(blobs)
    }

    async fn send_results(&self, keys: &[ResultKey]) -> TierResult<()> {
        let by_replica = group_by_replica(&self.placement, keys, |key| key, 0..usize::MAX);
        let sends = by_replica.into_iter().map(|(replica, keys)| async move {
            let (replica, sender) = self.find(&replica)?;
            sender.send_results(&*replica.cache, keys).await
        });
        let errors = join_all(sends).await.into_iter().filter_map(Result::err);
        match errors.min_by_key(is_refusal) {
            // A stopping node cannot wait for free space.
            Some(TierError::Refused(_)) if self.placement.is_stopping() => Ok(()),
            error => error.map_or(Ok(()), Err),
        }
    }

    fn find(&self, node: &Arc<str>) -> TierResult<(Node, &Sender)> {
        Ok((self.writer.peers.node(node)?, &self.senders[node]))
    }
}

/// The blobs that a lane has checked in one step.
#[derive(Default)]
struct Checked {
    blobs: usize,
    bytes: u64,
}

/// Any other error counts for more than a refusal: that replica may take the data soon.
const fn is_refusal(error: &TierError) -> bool {
    matches!(error, TierError::Refused(_))
}

impl Step {
    const fn has_results(&self) -> bool {
        matches!(self, Self::Results { .. })
    }
}

/// Lists parts of the store one after the other, in groups of about [`LISTED_MAX`] items.
fn list_parts<T, F: Future<Output = cache::Result<Vec<T>>>>(
    parts: Range<usize>,
    list: impl Fn(Range<usize>) -> F,
) -> impl Stream<Item = F::Output> {
    stream::unfold((parts, 1, list), |(mut left, count, list)| async move {
        if left.is_empty() {
            return None;
        }
        let parts = left.start..left.end.min(left.start + count);
        left.start = parts.end;
        let listed = list(parts.clone()).await;
        let found = listed.as_ref().map_or(LISTED_MAX, Vec::len);
        // The next parts have about as many.
        let next = (LISTED_MAX * parts.len()).checked_div(found).unwrap_or(usize::MAX);
        Some((listed, (left, next.clamp(1, BLOB_PARTS), list)))
    })
}

/// Groups items by those of their targets that have these ranks.
fn group_by_replica<T: Copy>(
    placement: &Placement,
    items: &[T],
    hash: impl Fn(&T) -> &[u8; HASH_BYTES],
    ranks: Range<usize>,
) -> BTreeMap<Arc<str>, Vec<T>> {
    let mut by_replica: BTreeMap<Arc<str>, Vec<T>> = BTreeMap::new();
    for item in items {
        for replica in placement.rebalancing_targets(hash(item)).take(ranks.end).skip(ranks.start) {
            match by_replica.get_mut(replica) {
                Some(items) => items.push(*item),
                None => drop(by_replica.insert(replica.clone(), vec![*item])),
            }
        }
    }
    by_replica
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_small_store_takes_few_steps_and_each_takes_every_part_once() {
        for (blobs, expected) in [(0, 1), (STEP_BLOBS, 2), (STEP_BLOBS + 1, 4), (1 << 30, 512)] {
            let group = blob_groups().next().filter(|_| blobs > 0);
            let steps =
                all_steps(&group.into_iter().map(|group| (group, blobs)).collect(), 0, false);
            assert_eq!(steps.len(), expected, "{blobs}");
            let results = steps.into_iter().filter_map(|step| match step {
                Step::Results { parts } => Some(parts),
                Step::Blobs { .. } => None,
            });
            assert!(results.flatten().eq(0..ACTION_RESULT_PARTS), "{blobs}");
        }
    }

    #[test]
    fn a_node_that_leaves_hands_over_blobs_before_results() {
        let groups: BTreeMap<BlobGroup, usize> =
            blob_groups().map(|group| (group, STEP_BLOBS)).collect();
        for leaves in [false, true] {
            let steps = all_steps(&groups, 0, leaves);
            let ends = [steps.first(), steps.last()].map(|step| step.unwrap().has_results());
            assert_eq!(ends, [!leaves, leaves]);
        }
    }
}
