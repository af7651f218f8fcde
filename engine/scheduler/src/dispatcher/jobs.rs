//! Jobs: the slots that are granted or in use, and what is learned when they end.

use crate::{
    dispatcher::{
        Dispatcher,
        classes::ClassId,
        shares::{ShareChange, ShareKey},
    },
    peer::PeerId,
};
use action::{
    resource_limits::ComputeResources,
    size::{ActionSize, SizeKeys},
};
use base::digest::HASH_BYTES;
use proto::node::{ActionProfile, ExecutorOffer, RunEnded, RunStarted};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

/// The least time that a job of unknown duration is expected to go on.
const UNKNOWN_REMAINING_MIN: Duration = Duration::from_secs(1);
/// A job whose remaining time is a guess is relied on for this fraction of that time.
const GUESS_DIVISOR: u32 = 4;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct JobId(u64);

/// What a ticket and a job know of their action.
#[derive(Clone)]
pub(super) struct Profile {
    pub(super) key: ActionKey,
    pub(super) hash_prefix: u64,
    pub(super) is_joinable: bool,
    pub(super) share: ShareKey,
    pub(super) pool: Arc<str>,
    pub(super) platform_hash: u64,
    pub(super) size_keys: SizeKeys,
}

pub(super) struct Job {
    pub(super) action: Profile,
    pub(super) executor: PeerId,
    pub(super) reserved: ComputeResources,
    /// Granted tickets that are not withdrawn.
    pub(super) tickets: u32,
    /// The executor's run, once it has reported the start.
    run: Option<u64>,
    /// When it was opened, and how long its action had run by then.
    opened: Duration,
    elapsed_before: Duration,
    /// The learned duration; zero if it is unknown.
    duration: Duration,
}

/// When a job ends.
#[derive(Clone, Copy)]
pub(super) struct ExpectedEnd {
    pub(super) likely: Duration,
    /// What other actions may rely on.
    pub(super) earliest: Duration,
}

impl Job {
    /// A job of unknown duration is taken to be half done. An overdue one is taken to go on for as
    /// long as it is overdue.
    pub(super) fn expected_end(&self, now: Duration) -> ExpectedEnd {
        let elapsed = self.elapsed_before + (now - self.opened);
        if elapsed < self.duration {
            let end = now + (self.duration - elapsed);
            return ExpectedEnd { likely: end, earliest: end };
        }
        let guess = match self.duration.is_zero() {
            true => elapsed.max(UNKNOWN_REMAINING_MIN),
            false => elapsed - self.duration,
        };
        ExpectedEnd { likely: now + guess, earliest: now + guess / GUESS_DIVISOR }
    }
}

#[derive(Default)]
pub(super) struct Jobs {
    all: BTreeMap<JobId, Job>,
    by_action: BTreeSet<(ActionKey, JobId)>,
    by_run: BTreeMap<(PeerId, u64), JobId>,
    by_executor: BTreeSet<(PeerId, JobId)>,
    last_id: u64,
}

impl Jobs {
    pub(super) fn get(&self, id: JobId) -> Option<&Job> {
        self.all.get(&id)
    }

    pub(super) fn get_mut(&mut self, id: JobId) -> Option<&mut Job> {
        self.all.get_mut(&id)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Job> {
        self.all.values()
    }

    pub(super) fn of_executor(&self, node: PeerId) -> impl Iterator<Item = (JobId, &Job)> {
        let ids = self.by_executor.range((node, JobId(0))..=(node, JobId(u64::MAX)));
        ids.map(|(_, id)| (*id, &self.all[id]))
    }

    fn of_action(&self, action: ActionKey) -> impl Iterator<Item = (JobId, &Job)> {
        let ids = self.by_action.range((action, JobId(0))..=(action, JobId(u64::MAX)));
        ids.map(|(_, id)| (*id, &self.all[id]))
    }

    /// The jobs that a ticket of this action may join.
    pub(super) fn joinable(&self, action: ActionKey) -> impl Iterator<Item = JobId> {
        self.of_action(action).filter_map(|(id, job)| job.action.is_joinable.then_some(id))
    }

    /// Lets no further ticket join a run.
    pub(super) fn close(&mut self, executor: PeerId, run: u64) {
        if let Some(job) = self.by_run.get(&(executor, run)).and_then(|id| self.all.get_mut(id)) {
            job.action.is_joinable = false;
        }
    }
}

impl Dispatcher {
    pub(super) fn read_profile(
        &mut self,
        profile: ActionProfile,
        only: Option<PeerId>,
    ) -> (Profile, ClassId) {
        let ActionProfile {
            key,
            joinable,
            caller,
            build,
            size_keys,
            platform,
            instance,
            hash_prefix,
        } = profile;
        let id = self.classes.find(platform.unwrap_or_default(), instance, only);
        let class = &self.classes.all[&id];
        let key = key.try_into().ok().map(ActionKey);
        let profile = Profile {
            key: key.unwrap_or(ActionKey([0; _])),
            hash_prefix,
            is_joinable: joinable && key.is_some(),
            share: ShareKey { pool: class.pool_hash, caller, build },
            pool: class.pool.clone(),
            platform_hash: class.platform_hash,
            size_keys: SizeKeys(size_keys.try_into().unwrap_or_default()),
        };
        (profile, id)
    }

    pub(super) fn add_executor(&mut self, node: PeerId, offer: &ExecutorOffer) {
        self.remove_executor(node);
        self.executors.insert(node, offer, self.now);
    }

    /// Forgets an executor and its jobs. Their tickets stay until they are withdrawn.
    pub(super) fn remove_executor(&mut self, node: PeerId) {
        let Some(executor) = self.executors.remove(node, self.now) else { return };
        for reservation in executor.reservations {
            self.release_reservation(reservation.ticket);
        }
        for id in self.jobs.of_executor(node).map(|(id, _)| id).collect::<Vec<_>>() {
            self.end_job(id);
        }
    }

    /// Reserves a slot and resources of an executor.
    pub(super) fn open_job(
        &mut self,
        action: Profile,
        executor: PeerId,
        reserved: ComputeResources,
    ) -> JobId {
        self.jobs.last_id += 1;
        let id = JobId(self.jobs.last_id);
        self.executors.change(executor, |executor| {
            (executor.jobs, executor.reserved) =
                (executor.jobs + 1, executor.reserved.plus(reserved));
        });
        self.shares.add(action.share, ShareChange::Started, self.now);
        self.jobs.by_action.insert((action.key, id));
        self.jobs.by_executor.insert((executor, id));
        let job = Job {
            duration: self.sizes.estimate(action.size_keys).duration,
            action,
            executor,
            reserved,
            tickets: 0,
            run: None,
            opened: self.now,
            elapsed_before: Duration::ZERO,
        };
        self.jobs.all.insert(id, job);
        id
    }

    /// Notes that a granted ticket is gone.
    pub(super) fn leave_job(&mut self, id: JobId) {
        let Some(job) = self.jobs.get_mut(id) else { return };
        job.tickets -= 1;
        if job.tickets == 0 && job.run.is_none() {
            self.end_job(id);
        }
    }

    fn end_job(&mut self, id: JobId) -> Option<Job> {
        let job = self.jobs.all.remove(&id)?;
        self.jobs.by_action.remove(&(job.action.key, id));
        self.jobs.by_executor.remove(&(job.executor, id));
        if let Some(run) = job.run {
            self.jobs.by_run.remove(&(job.executor, run));
        }
        self.executors.change(job.executor, |executor| {
            executor.jobs -= 1;
            executor.reserved = executor.reserved.minus(job.reserved);
        });
        self.shares.add(job.action.share, ShareChange::Ended, self.now);
        self.update_forecasts(job.executor);
        Some(job)
    }

    /// A run without a grant from this dispatcher was granted by an earlier owner, or sent by a
    /// node of an earlier version.
    pub(super) fn start_run(&mut self, node: PeerId, started: RunStarted) {
        let Some(executor) = self.executors.get(node) else { return };
        if self.jobs.by_run.contains_key(&(node, started.run)) {
            return;
        }
        let capacity = executor.capacity;
        let slot_cpu_millis = executor.slot_cpu_millis();
        let profile = started.action.unwrap_or_default();
        profile.platform.iter().for_each(|platform| self.recent_images.add(platform));
        let (action, _) = self.read_profile(profile, None);
        let (key, is_joinable) = (action.key, action.is_joinable);
        let is_awaited = |job: &Job| job.executor == node && job.run.is_none();
        let granted = self.jobs.of_action(key).find(|(_, job)| is_awaited(job)).map(|(id, _)| id);
        let id = granted.unwrap_or_else(|| {
            let declared = ComputeResources::from(&started.declared.unwrap_or_default());
            let learned = self.sizes.estimate(action.size_keys);
            self.open_job(
                action,
                node,
                declared.or_learned(learned, slot_cpu_millis).at_most(capacity),
            )
        });
        self.jobs.all.entry(id).and_modify(|job| {
            job.run = Some(started.run);
            job.opened = self.now;
            job.elapsed_before = Duration::from_millis(started.elapsed_millis);
        });
        self.update_forecasts(node);
        self.jobs.by_run.insert((node, started.run), id);
        if is_joinable {
            self.join_waiting(key, id);
        }
    }

    pub(super) fn end_run(&mut self, node: PeerId, ended: RunEnded) {
        let id = self.jobs.by_run.get(&(node, ended.run)).copied();
        let Some(job) = id.and_then(|id| self.end_job(id)) else { return };
        let keys = job.action.size_keys;
        if ended.node_failed {
            self.setbacks.add_failure(job.action.platform_hash, node, self.now);
        } else if let Some(peak) = ended.out_of_memory_bytes {
            let needed = peak.max(job.reserved.memory_bytes).saturating_mul(MEMORY_GROWTH);
            self.sizes.record_out_of_memory(keys, needed);
        } else if let Some(usage) = ended.usage {
            let (memory_bytes, cpu_millis) = (usage.memory_bytes, usage.cpu_millis);
            let duration = Duration::from_micros(usage.duration_micros);
            self.sizes.record(keys, ActionSize { memory_bytes, cpu_millis, duration });
            self.setbacks.add_success(job.action.platform_hash, node);
            if self.config.is_clustered {
                self.affinity.record(keys, node);
            }
        }
    }
}

/// A hash of instance name and action digest. Operations with the same one may share a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ActionKey(pub(crate) [u8; HASH_BYTES]);

/// After an out-of-memory kill, the reservation grows by this factor.
pub(crate) const MEMORY_GROWTH: u64 = 2;
