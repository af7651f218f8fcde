//! Sends the copies that no client waits for, on the tier thread.
//!
//! 1. Each copy goes to the [`Outbox`] of its node, which sends one batch at a time. Results have
//!    their own, so that a replica does not serve an older one while blobs are on their way.
//! 2. When nodes join or leave, everything that waits is queued again for its new replicas.

use crate::{
    fan_out::{Placed, is_down},
    placement::Placement,
    sender::Sent,
    writer::{Copies, Item, Key, Writer},
};
use base::{
    backoff::Backoff,
    random::SeededRandom,
    tier::{TierError, TierResult},
};
use cache::Outbox;
use futures_util::{
    future::{BoxFuture, OptionFuture},
    stream::{FuturesUnordered, StreamExt},
};
use std::{
    collections::{BTreeMap, HashSet, VecDeque},
    sync::{Arc, atomic::Ordering::Release},
    time::Duration,
};
use tokio::time::{Instant, sleep_until};

/// Items in the outbox of one node. Further ones are left to rebalancing.
const QUEUED_MAX: usize = 100_000;
/// Items in one batch.
const BATCH_LEN_MAX: usize = 1024;
/// The pauses after a node has failed.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(10));
/// How often the log reports that a node is full.
const FULL_REPORT_INTERVAL: Duration = Duration::from_secs(3600);

/// The items of a write, and the copies that it has made.
pub(super) struct Written {
    /// [`Writer::generation`] at its start.
    pub(super) generation: u64,
    pub(super) items: Vec<Item>,
    pub(super) copies: Copies,
}

/// The name of a node, and whether the outbox is that for its blobs.
type QueueKey = (Arc<str>, bool);

/// A batch of a node's outbox, with one result for each item.
struct SentBatch {
    generation: u64,
    key: QueueKey,
    items: Vec<Item>,
    results: Vec<TierResult<Sent>>,
}

/// What waits for one node.
struct NodeQueue {
    outbox: Outbox<VecDeque<Item>>,
    /// Halved after a lost request: on a bad link, a batch of many requests would never succeed.
    batch_len: usize,
    reported_full_at: Option<Instant>,
}

/// The outboxes for all other nodes.
pub(super) struct Outboxes {
    writer: Arc<Writer>,
    queues: BTreeMap<QueueKey, NodeQueue>,
    /// The placement by which items are queued.
    placement: Arc<Placement>,
    jobs: FuturesUnordered<BoxFuture<'static, SentBatch>>,
    /// Items that jobs hold.
    in_jobs: usize,
    started: Instant,
    random: SeededRandom,
}

impl Outboxes {
    pub(super) fn new(writer: Arc<Writer>) -> Self {
        let (placement, started) = (writer.peers.placement(), Instant::now());
        let random = SeededRandom::new(placement.view().id);
        let (queues, jobs, in_jobs) = Default::default();
        Self { writer, queues, placement, jobs, in_jobs, started, random }
    }

    /// Runs until the inbox is closed.
    pub(super) async fn run(mut self, inbox: async_channel::Receiver<Written>) {
        let mut placement = self.writer.peers.placement.clone();
        loop {
            let pause = self.send_batches().map(|until| sleep_until(self.started + until));
            let mut writes = 0;
            tokio::select! {
                biased;
                Some(batch) = self.jobs.next() => self.finish_batch(batch),
                Ok(()) = placement.changed() => self.requeue(),
                written = inbox.recv() => {
                    let Ok(Written { generation, items, copies }) = written else { return };
                    let is_current = generation == self.writer.generation();
                    self.enqueue(items, &if is_current { copies } else { Copies::default() });
                    writes = 1;
                }
                Some(()) = OptionFuture::from(pause) => {}
            }
            let queued: usize = self.queues.values().map(|queue| queue.outbox.items.len()).sum();
            self.writer.sender.counters.queued.set(queued + self.in_jobs);
            self.writer.sender.counters.requested.sub(writes);
        }
    }

    /// Adds items to the outboxes of those replicas that may lack them.
    fn enqueue(&mut self, items: Vec<Item>, copies: &Copies) {
        for item in items {
            for node in self.placement.other_replicas(item.hash_and_size().0) {
                let is_blob = matches!(item.key, Key::Blob(_));
                if (is_blob && self.writer.has_recent_copy(node, item))
                    || copies.contains(&(node.clone(), item))
                {
                    continue;
                }
                debug_assert!(**node != *self.placement.config().node_id, "a copy for this node");
                let queue =
                    self.queues.entry((node.clone(), is_blob)).or_insert_with(|| NodeQueue {
                        outbox: Outbox::new(1, BACKOFF, self.random.next_u64()),
                        batch_len: BATCH_LEN_MAX,
                        reported_full_at: None,
                    });
                match queue.outbox.items.len() < QUEUED_MAX {
                    true => queue.outbox.items.push_back(item),
                    false => self.writer.sender.counters.request_rebalancing(),
                }
            }
        }
    }

    /// Starts the batches that are due. Returns when the first pause ends.
    fn send_batches(&mut self) -> Option<Duration> {
        let (now, mut batches) = (self.started.elapsed(), Vec::new());
        for (key, NodeQueue { outbox, batch_len, .. }) in &mut self.queues {
            let take = |all: &mut VecDeque<Item>| all.drain(..all.len().min(*batch_len)).collect();
            batches.extend(outbox.start_batch(now, take).map(|items| (key.clone(), items)));
        }
        for (key, items) in batches {
            self.in_jobs += items.len();
            let writer = self.writer.clone();
            let generation = writer.generation();
            self.jobs.push(Box::pin(async move {
                writer.wait_for_single_sends(&key.0, &items).await;
                let results = match writer.peers.node(&key.0) {
                    Ok(node) => writer.send(&node, &items).await,
                    Err(error) => vec![Err(error); items.len()],
                };
                SentBatch { generation, key, items, results }
            }));
        }
        self.queues.values().filter_map(|queue| queue.outbox.paused_until(now)).min()
    }

    fn finish_batch(&mut self, SentBatch { generation, key, items, results }: SentBatch) {
        let node = &key.0;
        assert_eq!(items.len(), results.len(), "a copy would be dropped without a retry");
        self.in_jobs -= items.len();
        if generation != self.writer.generation() {
            return self.enqueue(items, &Copies::default());
        }
        let Some(queue) = self.queues.get_mut(&key) else { return };
        queue.outbox.end_batch();
        let Some(error) = results.iter().find_map(|sent| sent.as_ref().err()) else {
            queue.batch_len = BATCH_LEN_MAX.min(2 * queue.batch_len);
            return queue.outbox.record_success();
        };
        tracing::debug!(%node, %error, "replication to a node is paused");
        queue.outbox.record_failure(self.started.elapsed(), None);
        queue.batch_len = if is_down(error) { items.len().div_ceil(2) } else { BATCH_LEN_MAX };
        let is_reported =
            queue.reported_full_at.is_some_and(|at| at.elapsed() < FULL_REPORT_INTERVAL);
        if matches!(error, TierError::Full(_)) && !is_reported {
            queue.reported_full_at = Some(Instant::now());
            tracing::warn!(%node, "a node is full; writes do not wait for its replicas");
        }
        // Failed items go last, so that they block no others.
        let failed = items.into_iter().zip(&results).filter(|(_, sent)| sent.is_err());
        queue.outbox.items.extend(failed.map(|(item, _)| item));
        let counters = &self.writer.sender.counters;
        if counters.progress.borrow().is_stopping {
            // A stopping node cannot wait for this replica if another one has the item.
            counters.has_skipped_copies.store(true, Release);
            queue.outbox.items.retain(|item| {
                let mut replicas = self.placement.other_replicas(item.hash_and_size().0);
                !replicas.any(|other| other != node && self.writer.has_recent_copy(other, *item))
            });
        }
    }

    /// Queues everything again for its current replicas. Rebalancing may have missed these items.
    fn requeue(&mut self) {
        let placement = self.writer.peers.placement();
        if placement.has_same_replicas(&self.placement) {
            return;
        }
        self.placement = placement;
        self.writer.forget_copies();
        let (queues, mut seen) = (std::mem::take(&mut self.queues), HashSet::new());
        let items = queues.into_values().flat_map(|queue| queue.outbox.items);
        self.enqueue(items.filter(|item| seen.insert(*item)).collect(), &Copies::default());
    }
}
