//! Remote workers: Buildbarn's `bb_worker` processes, which poll for actions. Every node relays
//! their calls to the queue's owner, so a worker may call any node at any time.
//!
//! 1. A worker is an executor of the dispatcher. Its slots are its threads that wait for an action
//!    or run one.
//! 2. The client's node gets a grant, and assigns the action to the worker here. A waiting thread
//!    gets it as the response to its call (`thread.rs`).
//! 3. The thread reports until the action has ended. The nodes that listen get its response.
//! 4. A thread that is silent or reports something else has lost its action.
//! 5. An action without a listener is an orphan. It is cancelled unless a ticket adopts it in time.
//!
//! Like the dispatcher's state, this table is soft: the next calls of the workers restore it.

pub(crate) mod file;
mod handle;
#[cfg(test)]
mod tests;
mod thread;

use crate::{
    dispatcher::remote_workers::WorkerEvent,
    peer::PeerId,
    remote_workers::thread::{Context, Listener, Thread},
};
use action::{ExecError, worker_offer::RemoteOffer};
use base::digest::Digest;
use prost::Message;
use proto::{
    node::{
        ExecutorStatus, WorkerAssignment, WorkerCall, WorkerListener, WorkerProgress,
        WorkerSummary, queue_event::Kind,
    },
    remote_worker::SynchronizeResponse,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::{Duration, SystemTime},
};
use tokio::sync::{oneshot, watch};

/// A thread that has not called for this long is lost. `bb_worker` pauses for up to 5 s after a
/// failed call. An orphan and its ticket wait for each other as long.
pub(crate) const SILENCE_MAX: Duration = Duration::from_secs(20);
/// After a restart, all threads of a worker call within this time of its first one.
const THREADS_RETURN_TIME: Duration = Duration::from_secs(6);
const WORKERS_MAX: usize = 16_384;
const THREADS_PER_WORKER_MAX: usize = 1024;

pub(crate) type SyncReply = oneshot::Sender<Result<SynchronizeResponse, ExecError>>;

/// The monotonic and the wall clock.
#[derive(Clone, Copy)]
pub(crate) struct Time {
    pub(crate) now: Duration,
    pub(crate) wall: SystemTime,
}

struct Worker {
    name: Arc<str>,
    caller: String,
    offer: RemoteOffer,
    threads: BTreeMap<String, Thread>,
    /// Before then it gets no new action, which one of its threads may already run.
    opens: Duration,
    /// What the dispatcher was told last.
    slots: u32,
    orphans: Vec<u64>,
}

impl Worker {
    fn is_open(&self, drained: &BTreeSet<Arc<str>>, now: Duration) -> bool {
        now >= self.opens && !drained.contains(&self.name)
    }

    fn running(&self) -> u32 {
        self.threads.values().filter_map(Thread::action).count() as u32
    }
}

/// The workers that call this node's dispatcher.
pub(crate) struct WorkerTable {
    workers: BTreeMap<PeerId, Worker>,
    silence_max: Duration,
    /// Workers that join before then may have actions from before this node's restart.
    pub(crate) awaited_until: Duration,
    /// Names stay while their machines restart.
    drained: BTreeSet<Arc<str>>,
    last_run: u64,
    events: Vec<(PeerId, WorkerEvent)>,
}

impl WorkerTable {
    pub(crate) const fn new(silence_max: Duration) -> Self {
        Self {
            workers: BTreeMap::new(),
            silence_max,
            awaited_until: Duration::ZERO,
            drained: BTreeSet::new(),
            last_run: 0,
            events: Vec::new(),
        }
    }

    /// What the dispatcher has to be told, after each other call.
    pub(crate) fn take_events(&mut self) -> Vec<(PeerId, WorkerEvent)> {
        std::mem::take(&mut self.events)
    }

    /// Handles the call of a thread. The response may come later.
    pub(crate) fn synchronize(&mut self, call: WorkerCall, reply: SyncReply, time: Time) {
        let WorkerCall { name, caller, offer, thread, state, prefers_idle } = call;
        let identity = WorkerCall { name, caller, offer, ..WorkerCall::default() };
        let id = PeerId(Digest::of(&identity.encode_to_vec()).hash_prefix());
        let has_room = match self.workers.get(&id) {
            Some(Worker { threads, .. }) => {
                threads.len() < THREADS_PER_WORKER_MAX || threads.contains_key(&thread)
            }
            None => self.workers.len() < WORKERS_MAX,
        };
        if !has_room {
            return drop(reply.send(Err(ExecError::TooLarge(format!(
                "a cluster takes at most {WORKERS_MAX} workers of {THREADS_PER_WORKER_MAX} threads"
            )))));
        }
        self.workers.entry(id).or_insert_with(|| {
            let WorkerCall { name, caller, offer, .. } = identity;
            let (name, offer) = (Arc::from(name), RemoteOffer::new(offer.unwrap_or_default()));
            tracing::info!(worker = &*name, caller, %offer, "a remote worker has joined");
            let joined =
                WorkerEvent::Joined { name: Arc::clone(&name), offer: offer.encode().into() };
            self.events.push((id, joined));
            let is_returning = time.now < self.awaited_until;
            let opens = if is_returning { time.now + THREADS_RETURN_TIME } else { time.now };
            Worker {
                name,
                caller,
                offer,
                threads: BTreeMap::new(),
                opens,
                slots: 0,
                orphans: Vec::new(),
            }
        });
        self.change(id, time, |threads, context| {
            let state = state.unwrap_or_default();
            threads.entry(thread).or_default().synchronize(state, prefers_idle, reply, context);
        });
    }

    /// Joins a run of the action, or else adopts it, or else gives it to a free thread. `None` if
    /// the worker has none.
    pub(crate) fn assign(
        &mut self,
        assignment: WorkerAssignment,
        time: Time,
    ) -> Option<watch::Receiver<WorkerProgress>> {
        let (listener, profile) = assignment.listener.zip(assignment.profile)?;
        let (id, mut work) = (PeerId(listener.worker), assignment.work?);
        let worker = self.workers.get(&id)?;
        let is_open = worker.is_open(&self.drained, time.now);
        // Two runs of a cacheable action would have the same directory.
        if worker.threads.values().any(|thread| thread.action() == work.action_digest.as_ref()) {
            work.action.iter_mut().for_each(|action| action.do_not_cache = true);
        }
        let suffix = worker.offer.instance_suffix(&profile.instance)?;
        work.instance_name_suffix = suffix.to_owned();
        self.last_run += 1;
        let run = self.last_run;
        self.change(id, time, |threads, context| {
            let allowed =
                threads.values_mut().filter(|thread| is_open || thread.action().is_some());
            let ranked = allowed.filter_map(|thread| {
                Some((thread.rank_for(&profile, work.action_digest.as_ref(), time.now)?, thread))
            });
            let (_, thread) = ranked.min_by_key(|(rank, _)| *rank)?;
            let (progress, receiver) = watch::channel(WorkerProgress::default());
            thread.assign(run, profile, work, Listener { id: listener.id, progress }, context);
            Some(receiver)
        })?
    }

    /// Removes a listener, and cancels its action if it was the last one.
    pub(crate) fn cancel(&mut self, listener: WorkerListener, time: Time) {
        self.change(PeerId(listener.worker), time, |threads, context| {
            threads.values_mut().for_each(|thread| thread.cancel(listener.id, context));
        });
    }

    /// Stops or resumes giving actions to a machine. Returns how many it runs; `None` if it is
    /// neither connected nor drained.
    pub(crate) fn drain(&mut self, name: &str, is_drained: bool, time: Time) -> Option<u32> {
        let named = self.workers.values().filter(|worker| *worker.name == *name);
        let running = named.map(Worker::running).reduce(u32::saturating_add);
        let was_drained = self.drained.remove(name);
        let running = running.or(was_drained.then_some(0))?;
        if self.drained.len() >= 2 * WORKERS_MAX {
            let connected = self.workers.values().map(|worker| worker.name.clone());
            self.drained = connected.filter(|name| self.drained.contains(name)).collect();
        }
        self.drained.extend(is_drained.then(|| name.into()));
        self.tick(time);
        Some(running)
    }

    pub(crate) fn list(&self) -> Vec<WorkerSummary> {
        let summarize = |worker: &Worker| WorkerSummary {
            name: worker.name.to_string(),
            pool: worker.offer.pool().to_owned(),
            threads: worker.threads.len() as u32,
            running: worker.running(),
            drained: self.drained.contains(&worker.name),
        };
        let mut all: Vec<_> = self.workers.values().map(summarize).collect();
        all.sort_by(|one, other| one.name.cmp(&other.name));
        all
    }

    /// Checks time limits. Call it once a second.
    pub(crate) fn tick(&mut self, time: Time) {
        for id in self.workers.keys().copied().collect::<Vec<_>>() {
            self.change(id, time, |threads, context| threads.retain(|_, one| one.tick(context)));
        }
    }

    /// Changes the threads of a worker, and notes what that means for the dispatcher.
    fn change<T>(
        &mut self,
        id: PeerId,
        time: Time,
        change: impl FnOnce(&mut BTreeMap<String, Thread>, &mut Context<'_>) -> T,
    ) -> Option<T> {
        let worker = self.workers.get_mut(&id)?;
        let (caller, silence_max) = (&*worker.caller, self.silence_max);
        let mut context = Context { time, silence_max, caller, reports: Vec::new() };
        let changed = change(&mut worker.threads, &mut context);
        let mut reports = context.reports;
        let is_open = worker.is_open(&self.drained, time.now);
        let slots =
            worker.threads.values().filter(|one| one.is_slot(is_open, time.now)).count() as u32;
        if std::mem::replace(&mut worker.slots, slots) != slots {
            reports.push(Kind::Status(ExecutorStatus { slots, store_full: false }));
        }
        let mut events: Vec<_> =
            reports.into_iter().map(Box::new).map(WorkerEvent::Report).collect();
        let orphans: Vec<u64> = worker.threads.values().filter_map(Thread::orphan).collect();
        if worker.orphans != orphans {
            worker.orphans.clone_from(&orphans);
            events.push(WorkerEvent::Orphans(orphans));
        }
        if worker.threads.is_empty() {
            tracing::info!(worker = &*worker.name, "a remote worker has left");
            self.workers.remove(&id);
            events.push(WorkerEvent::Left);
        }
        self.events.extend(events.into_iter().map(|event| (id, event)));
        Some(changed)
    }
}
