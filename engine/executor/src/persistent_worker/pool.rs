//! The persistent workers of a node. An action gets one that was started for the same key. Workers
//! are started and ended without the pool's lock.
//!
//! The scheduler gives all memory to actions. So idle workers may use only half of what running
//! actions leave free, and end as those start or grow.

use crate::persistent_worker::{
    failed_starts::{FailedStarts, SUSPENSION},
    process::{ProcessSlot, WorkerProcess},
};
use base::{clock::Clock, digest::Digest};
use parking_lot::Mutex;
use scheduler::PersistentWorkerCounts;
use std::{
    cmp::Reverse,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

/// Actions that one multiplex worker runs at the same time.
const PROCESS_SLOTS_MAX: usize = 64;

/// Settings of persistent workers.
#[derive(Clone, Copy, Debug, Default)]
pub struct PersistentWorkersConfig {
    /// Number of workers; 0 = every action runs in its own sandbox.
    pub max: usize,
    /// A worker that was idle for so long is ended.
    pub idle: Duration,
}

#[derive(Debug, Default)]
pub(crate) struct PersistentWorkerCounters {
    pub(crate) started: AtomicU64,
    pub(crate) failed: AtomicU64,
    pub(crate) done: AtomicU64,
    pub(crate) fallbacks: AtomicU64,
}

/// The persistent workers.
#[derive(Debug)]
pub(crate) struct PersistentWorkerPool {
    config: PersistentWorkersConfig,
    clock: Clock,
    slot_numbers: Arc<SlotNumbers>,
    processes: Mutex<Vec<PooledProcess>>,
    failed_starts: Mutex<FailedStarts>,
    /// The memory for actions, and what the action of each slot has declared or uses.
    memory_bytes: u64,
    action_bytes: Box<[AtomicU64]>,
    pub(crate) counters: PersistentWorkerCounters,
}

/// A worker, and its slots that are free.
#[derive(Debug)]
struct PooledProcess {
    process: Arc<WorkerProcess>,
    free_slots: Vec<ProcessSlot>,
    busy_slots: usize,
    /// When it was last used.
    last_used: Duration,
}

/// Free slot numbers above those of ordinary workers. The number gives a worker its own user and
/// cgroup.
#[derive(Debug)]
struct SlotNumbers(Mutex<Vec<usize>>);

/// A slot number in use. Dropping it makes it free again.
#[derive(Debug)]
pub(crate) struct SlotNumber {
    pub(crate) number: usize,
    slot_numbers: Arc<SlotNumbers>,
}

impl Drop for SlotNumber {
    fn drop(&mut self) {
        self.slot_numbers.0.lock().push(self.number);
    }
}

/// What the pool has for an action.
pub(crate) enum WorkerClaim {
    /// A free slot, whose working directory holds the inputs of its last action.
    FreeSlot(ProcessSlot),
    /// A multiplex worker that can run one more action.
    SharedProcess(Arc<WorkerProcess>),
    /// The caller may start a worker.
    NewProcess(SlotNumber),
    /// All workers are busy.
    AllBusy,
    /// Recent workers with this key failed before their first success, so none is started.
    Suspended,
}

impl PersistentWorkerPool {
    /// Creates an empty pool. `None` without root rights: workers would run as this process's own
    /// user, and could change their inputs. `slots` is the number of ordinary workers.
    pub(crate) fn open(
        config: PersistentWorkersConfig,
        slots: usize,
        memory_bytes: u64,
        clock: Clock,
    ) -> Option<Arc<Self>> {
        if config.max == 0 || !rustix::process::geteuid().is_root() {
            return None;
        }
        let slot_numbers = SlotNumbers(Mutex::new((slots..slots + config.max).rev().collect()));
        Some(Arc::new(Self {
            config,
            clock,
            slot_numbers: Arc::new(slot_numbers),
            processes: Mutex::default(),
            failed_starts: Mutex::default(),
            memory_bytes,
            action_bytes: (0..slots).map(|_| AtomicU64::new(0)).collect(),
            counters: PersistentWorkerCounters::default(),
        }))
    }

    /// Counts a successful action of a worker, and returns how many it had run before.
    pub(crate) fn record_success(&self, process: &WorkerProcess) -> u64 {
        let before = process.actions_done.fetch_add(1, Ordering::Relaxed);
        if before == 0 {
            self.failed_starts.lock().clear(&process.key);
        }
        before
    }

    /// Counts the failure of a worker as a failed start, once, unless it has had a success.
    pub(crate) fn record_failure(&self, process: &WorkerProcess) {
        if process.actions_done.load(Ordering::Relaxed) == 0
            && !process.has_failed.swap(true, Ordering::Relaxed)
            && self.failed_starts.lock().record(process.key, self.clock.now())
        {
            tracing::warn!(
                program = ?process.program,
                protocol = ?process.requested.protocol,
                "a tool does not work as a persistent worker, so its actions run without one for \
                 {SUSPENSION:?}. If it speaks JSON, set the platform property \
                 persistentWorkerProtocol=json"
            );
        }
    }

    /// Finds a worker with this key, the last used one first. If the pool is full, an idle worker
    /// with another key is ended.
    pub(crate) fn claim(&self, key: &Digest, is_multiplex: bool, generation: u64) -> WorkerClaim {
        let is_suspended = self.failed_starts.lock().is_suspended(key, self.clock.now());
        loop {
            let removed;
            {
                let mut processes = self.processes.lock();
                let is_free = |worker: &PooledProcess| {
                    !worker.free_slots.is_empty()
                        || (is_multiplex && worker.busy_slots < PROCESS_SLOTS_MAX)
                };
                let fitting = processes.iter_mut().filter(|worker| {
                    worker.process.key == *key
                        && is_free(worker)
                        && worker.process.is_usable(generation)
                });
                if let Some(worker) = fitting.max_by_key(|worker| worker.last_used) {
                    worker.busy_slots += 1;
                    let shared = || WorkerClaim::SharedProcess(worker.process.clone());
                    return worker.free_slots.pop().map_or_else(shared, WorkerClaim::FreeSlot);
                }
                if is_suspended {
                    return WorkerClaim::Suspended;
                }
                if let Some(number) = self.take_slot_number() {
                    return WorkerClaim::NewProcess(number);
                }
                let idle =
                    processes.iter().enumerate().filter(|(_, worker)| worker.busy_slots == 0);
                let Some((oldest, _)) = idle.min_by_key(|(_, worker)| worker.last_used) else {
                    return WorkerClaim::AllBusy;
                };
                removed = processes.swap_remove(oldest);
            }
            drop(removed);
        }
    }

    fn take_slot_number(&self) -> Option<SlotNumber> {
        let number = self.slot_numbers.0.lock().pop()?;
        Some(SlotNumber { number, slot_numbers: self.slot_numbers.clone() })
    }

    /// Adds a worker that was started for an action.
    pub(crate) fn add_process(&self, process: Arc<WorkerProcess>) {
        self.counters.started.fetch_add(1, Ordering::Relaxed);
        let (free_slots, last_used) = (Vec::new(), self.clock.now());
        self.processes.lock().push(PooledProcess { process, free_slots, busy_slots: 1, last_used });
    }

    /// Takes a slot back. A worker that is not `reusable` is ended.
    pub(crate) fn release_slot(
        &self,
        process: &Arc<WorkerProcess>,
        slot: Option<ProcessSlot>,
        reusable: bool,
    ) {
        let removed;
        {
            let mut workers = self.processes.lock();
            let index = workers.iter().position(|worker| Arc::ptr_eq(&worker.process, process));
            let Some(index) = index else { return };
            let worker = &mut workers[index];
            worker.busy_slots = worker.busy_slots.saturating_sub(1);
            worker.last_used = self.clock.now();
            if reusable {
                worker.free_slots.extend(slot);
                return;
            }
            self.counters.failed.fetch_add(1, Ordering::Relaxed);
            removed = workers.swap_remove(index);
        }
        // Other actions that it runs get an error.
        process.child.kill();
        drop(removed);
    }

    /// Removes workers that were idle for too long, or have ended by themselves. To be called about
    /// once a second.
    pub(crate) fn end_idle(&self) {
        let now = self.clock.now();
        let is_over = |worker: &mut PooledProcess| {
            let idle = now.saturating_sub(worker.last_used);
            let process = &worker.process;
            worker.busy_slots == 0
                && (idle >= self.config.idle || !process.is_usable(process.generation))
        };
        let removed: Vec<PooledProcess> = self.processes.lock().extract_if(.., is_over).collect();
        drop(removed);
        self.free_memory();
    }

    /// Records the memory of a slot's action, and ends the idle workers that are in its way.
    pub(crate) fn set_action_memory(&self, slot: usize, bytes: u64) {
        if self.action_bytes[slot].swap(bytes, Ordering::Relaxed) < bytes {
            self.free_memory();
        }
    }

    /// Ends idle workers in LRU order, until they are within their share of the memory.
    fn free_memory(&self) {
        let bytes = |worker: &PooledProcess| worker.process.memory_bytes.load(Ordering::Relaxed);
        let mut processes = self.processes.lock();
        if processes.is_empty() {
            return;
        }
        let actions = self.action_bytes.iter().map(|bytes| bytes.load(Ordering::Relaxed));
        let busy = processes.iter().filter(|worker| worker.busy_slots > 0).map(bytes);
        let share = actions.chain(busy).fold(self.memory_bytes, u64::saturating_sub) / 2;
        processes.sort_by_key(|worker| Reverse(worker.last_used));
        let mut idle_bytes = 0;
        let is_excess = |worker: &mut PooledProcess| {
            let is_idle = worker.busy_slots == 0;
            idle_bytes += if is_idle { bytes(worker) } else { 0 };
            is_idle && idle_bytes > share
        };
        let removed: Vec<PooledProcess> = processes.extract_if(.., is_excess).collect();
        drop(processes);
        drop(removed);
    }

    /// The counts so far.
    pub(crate) fn counts(&self) -> PersistentWorkerCounts {
        let read = |count: &AtomicU64| count.load(Ordering::Relaxed);
        PersistentWorkerCounts {
            running: self.processes.lock().len() as u64,
            started: read(&self.counters.started),
            failed: read(&self.counters.failed),
            done: read(&self.counters.done),
            fallbacks: read(&self.counters.fallbacks),
        }
    }
}
