//! The loop behind a [`super::ClusterCache`], on the tier thread. It replicates what this node has
//! stored, and runs other jobs that need the other nodes.
//!
//! 1. Items that a client waits for are written immediately, to one replica or to all.
//! 2. The blobs that a result names are replicated with it.
//! 3. All remaining copies go to the [`Outbox`] of their node, which sends one batch at a time.
//! 4. When nodes join or leave, everything that waits is queued again for its new replicas.

use crate::{
    ReplicationCounters,
    fan_out::{Placed, Route, is_down},
    placement::Placement,
    writer::{Copies, Item, Key, Writer},
};
use base::{backoff::Backoff, random::SeededRandom};
use cache::{BlobError, Outbox, TierError, TierResult};
use futures_util::{
    FutureExt,
    future::{BoxFuture, OptionFuture},
    stream::{FuturesUnordered, StreamExt},
};
use std::{
    collections::{BTreeMap, HashSet, VecDeque},
    sync::{Arc, atomic::Ordering::Release},
    time::Duration,
};
use tokio::{
    sync::oneshot,
    time::{Instant, sleep_until},
};

/// Concurrent jobs; further requests wait in the inbox.
const JOBS_MAX: usize = 1024;
/// Items in the outbox of one node. Further ones are left to rebalancing.
const QUEUED_MAX: usize = 100_000;
/// Items in one batch.
const BATCH_LEN_MAX: usize = 1024;
/// The pauses after a node has failed.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(10));
/// How often the log reports that a node is full.
const FULL_REPORT_INTERVAL: Duration = Duration::from_secs(3600);

pub(super) enum Request {
    /// Work that needs only the other nodes.
    Run(BoxFuture<'static, ()>),
    Replicate(Write),
}

/// What one write of a client has stored.
pub(super) struct Write {
    /// The items that the client waits for, and those that it does not.
    pub(super) now: Vec<Item>,
    pub(super) later: Vec<Item>,
    /// A result whose blobs are not among the items.
    pub(super) outputs_of: Option<Item>,
    pub(super) route: Route,
    pub(super) reply: oneshot::Sender<TierResult<()>>,
}

impl Write {
    /// Passes the write to the loop. If that is busy, rebalancing replicates the items.
    pub(super) fn submit(
        self,
        requests: &async_channel::Sender<Request>,
        counters: &ReplicationCounters,
    ) {
        counters.requested.add(1);
        let refused = requests.try_send(Request::Replicate(self)).err();
        if let Some(Request::Replicate(write)) = refused.map(|error| error.into_inner()) {
            counters.request_rebalancing();
            counters.requested.sub(1);
            // The client may be gone.
            drop(write.reply.send(Err(TierError::LocalStore(BlobError::Overloaded))));
        }
    }
}

enum JobResult {
    /// The items of a [`Write`], and the copies that it has made.
    Written(Vec<Item>, Copies),
    /// A batch of a node's outbox, with one result for each item.
    Sent(Arc<str>, Vec<Item>, Vec<TierResult<()>>),
    Other,
}

/// What waits for one node.
struct NodeQueue {
    outbox: Outbox<VecDeque<Item>>,
    /// Halved after a lost request: on a bad link, a batch of many requests would never succeed.
    batch_len: usize,
    reported_full_at: Option<Instant>,
}

/// The state of the loop.
pub(super) struct ReplicationLoop {
    writer: Arc<Writer>,
    queues: BTreeMap<Arc<str>, NodeQueue>,
    /// The placement by which items are queued.
    placement: Arc<Placement>,
    /// Each job has the [`Writer::generation`] of its start.
    jobs: FuturesUnordered<BoxFuture<'static, (u64, JobResult)>>,
    /// Batched items and writes that jobs hold.
    in_jobs: usize,
    started: Instant,
    random: SeededRandom,
}

impl ReplicationLoop {
    pub(super) fn new(writer: Arc<Writer>) -> Self {
        let (placement, started) = (writer.peers.placement(), Instant::now());
        let random = SeededRandom::new(placement.view().id);
        let (queues, jobs, in_jobs) = Default::default();
        Self { writer, queues, placement, jobs, in_jobs, started, random }
    }

    /// Runs until the inbox is closed.
    pub(super) async fn run(mut self, inbox: async_channel::Receiver<Request>) {
        let mut placement = self.writer.peers.placement.clone();
        loop {
            let pause = self.send_batches().map(|until| sleep_until(self.started + until));
            let mut writes = 0;
            tokio::select! {
                biased;
                Some((begun, result)) = self.jobs.next() => self.finish_job(begun, result),
                Ok(()) = placement.changed() => self.requeue(),
                request = inbox.recv(), if self.jobs.len() < JOBS_MAX => match request {
                    Ok(Request::Run(work)) => self.start_job(work.map(|()| JobResult::Other)),
                    Ok(Request::Replicate(write)) => {
                        writes = 1;
                        self.start_write(write);
                    }
                    Err(_) => return,
                },
                Some(()) = OptionFuture::from(pause) => {}
            }
            let queued: usize = self.queues.values().map(|queue| queue.outbox.items.len()).sum();
            self.writer.sender.counters.queued.set(queued + self.in_jobs);
            self.writer.sender.counters.requested.sub(writes);
        }
    }

    fn start_job(&self, job: impl Future<Output = JobResult> + Send + 'static) {
        let generation = self.writer.generation();
        self.jobs.push(Box::pin(job.map(move |result| (generation, result))));
    }

    fn start_write(&mut self, Write { mut now, later, mut outputs_of, route, reply }: Write) {
        if now.is_empty() && outputs_of.is_none() {
            return self.enqueue(later, &Copies::default());
        }
        self.in_jobs += 1;
        let writer = self.writer.clone();
        self.start_job(async move {
            if route == Route::WriteAll {
                now.extend(writer.outputs_of(outputs_of.take()).await);
            }
            // The client may be gone.
            let copies = writer.write(route, &now, |outcome| drop(reply.send(outcome))).await;
            JobResult::Written([writer.outputs_of(outputs_of).await, now, later].concat(), copies)
        });
    }

    fn finish_job(&mut self, generation: u64, result: JobResult) {
        let is_current = generation == self.writer.generation();
        match result {
            JobResult::Written(items, copies) => {
                self.in_jobs -= 1;
                self.enqueue(items, &if is_current { copies } else { Copies::default() });
            }
            JobResult::Sent(node, items, results) => {
                self.in_jobs -= items.len();
                match is_current {
                    true => self.finish_batch(&node, items, results),
                    false => self.enqueue(items, &Copies::default()),
                }
            }
            JobResult::Other => {}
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
                let queue = self.queues.entry(node.clone()).or_insert_with(|| NodeQueue {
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
        for (node, NodeQueue { outbox, batch_len, .. }) in &mut self.queues {
            let take = |all: &mut VecDeque<Item>| all.drain(..all.len().min(*batch_len)).collect();
            batches.extend(outbox.start_batch(now, take).map(|items| (node.clone(), items)));
        }
        for (name, items) in batches {
            self.in_jobs += items.len();
            let writer = self.writer.clone();
            self.start_job(async move {
                writer.wait_for_single_sends(&name, &items).await;
                let results = match writer.peers.node(&name) {
                    Ok(node) => writer.send(&node, &items).await,
                    Err(error) => vec![Err(error); items.len()],
                };
                JobResult::Sent(name, items, results)
            });
        }
        self.queues.values().filter_map(|queue| queue.outbox.paused_until(now)).min()
    }

    fn finish_batch(&mut self, node: &Arc<str>, items: Vec<Item>, results: Vec<TierResult<()>>) {
        let Some(queue) = self.queues.get_mut(node) else { return };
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
        // Failed items go last, so that a full node learns of all new results.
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
