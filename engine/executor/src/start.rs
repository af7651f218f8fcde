//! Starts the threads that run actions, and builds what they share.

use crate::{
    inputs::{
        counts::InputCounters,
        input_cache::InputCacheConfig,
        unused::{InputSampler, InputSamplingConfig},
    },
    persistent_worker::pool::{PersistentWorkerPool, PersistentWorkersConfig},
    reuse::{Reuse, ReuseConfig, toolchain::HostToolchain},
    run::{
        context::NodeContext,
        cpu_pool::CpuPool,
        device_pool::DevicePool,
        disk_contexts::{DiskContexts, DiskThreads},
        disk_watch::DiskUse,
        memory_watch::MachineOomKills,
        sandboxes::{SandboxConfig, Sandboxes},
        slot::WorkerSlot,
    },
    worker::Worker,
};
use action::ExecLimits;
use cache::{Cas, Disks};
use runtime::cpu_placement;
use sandbox::EnforcedLimits;
use scheduler::{
    ExecutorStatus, InputTotals, JobReceiver, LocalExecutor, PersistentWorkerCounts,
    SchedulerConfig, SizeFile, StartedScheduler, WorkerChannels, WorkerJob, live_output,
    start_scheduler,
};
use std::{
    convert::Infallible,
    io,
    sync::{Arc, Weak, mpsc},
    thread::{self, JoinHandle},
    time::Duration,
};

const UPKEEP_INTERVAL: Duration = Duration::from_secs(1);

/// Settings of a node's executions.
#[derive(Clone, Debug)]
pub struct ExecutionsConfig {
    /// Those of the scheduler. Its offer is set at the start.
    pub scheduler: SchedulerConfig,
    /// Keeps the learned sizes.
    pub size_file: SizeFile,
    /// Which runs are sampled for unused inputs.
    pub input_sampling: InputSamplingConfig,
    /// Applies if the limits allow reuse.
    pub reuse: ReuseConfig,
    /// CPUs for workers and their actions.
    pub cpus: Vec<usize>,
    /// Has their NUMA nodes.
    pub topology: cpu_placement::Topology,
    /// Limits of one action.
    pub limits: ExecLimits,
    /// Settings of every action's sandbox.
    pub sandbox: SandboxConfig,
    /// How much disk one action may use; 0 bytes = a quarter of the largest disk.
    pub disk_max: DiskUse,
    /// The cache of input directories.
    pub input_cache: InputCacheConfig,
    /// Persistent workers.
    pub persistent_workers: PersistentWorkersConfig,
}

/// The threads of a node's executions.
#[derive(Default)]
pub struct Workers {
    threads: Vec<JoinHandle<()>>,
    disk_threads: DiskThreads,
}

impl Workers {
    /// Waits until every thread has ended. They end when the scheduler loop does.
    pub fn join(self) {
        let disk_threads = std::iter::once_with(|| std::mem::take(&mut *self.disk_threads.lock()));
        for thread in self.threads.into_iter().chain(disk_threads.flatten()) {
            if thread.join().is_err() {
                tracing::error!("a worker panicked");
            }
        }
    }
}

/// Starts the scheduler and the workers. Without `sandboxes` the node runs no actions itself.
///
/// # Errors
/// Where a thread or a directory can't be created.
pub fn start_executions(
    config: ExecutionsConfig,
    store: Cas,
    sandboxes: Option<Sandboxes>,
    disks: Disks,
) -> io::Result<(StartedScheduler, Workers)> {
    let mut workers = Workers::default();
    let start_executor = sandboxes.map(|sandboxes| {
        |channels| start_workers(&config, store, sandboxes, disks, channels, &mut workers)
    });
    let (scheduler, size_file) = (config.scheduler.clone(), config.size_file.clone());
    let scheduler = start_scheduler(scheduler, size_file, config.limits.clone(), start_executor)?;
    Ok((scheduler, workers))
}

/// The counters of the workers. They own all but those of inputs, so that these end with them.
struct WorkerStatus {
    input_counters: Arc<InputCounters>,
    contexts: Weak<DiskContexts>,
    sandboxes: Weak<Sandboxes>,
    persistent_workers: Weak<PersistentWorkerPool>,
}

impl ExecutorStatus for WorkerStatus {
    fn input_totals(&self) -> InputTotals {
        let mut totals = self.input_counters.totals();
        if let Some(contexts) = self.contexts.upgrade() {
            contexts.for_each_input_cache(|input_cache| input_cache.add_totals(&mut totals));
        }
        totals
    }

    fn sandbox_status(&self) -> (EnforcedLimits, u64) {
        let status =
            |sandboxes: Arc<Sandboxes>| (sandboxes.enforced(), sandboxes.spawner.restarts());
        self.sandboxes.upgrade().map(status).unwrap_or_default()
    }

    fn persistent_worker_counts(&self) -> PersistentWorkerCounts {
        self.persistent_workers.upgrade().map(|pool| pool.counts()).unwrap_or_default()
    }
}

fn start_workers(
    config: &ExecutionsConfig,
    store: Cas,
    sandboxes: Sandboxes,
    disks: Disks,
    channels: WorkerChannels,
    workers: &mut Workers,
) -> io::Result<LocalExecutor> {
    let WorkerChannels { reporter, jobs, follower_inbox, clock } = channels;
    let persistent_workers = PersistentWorkerPool::open(
        config.persistent_workers,
        config.scheduler.slots,
        config.scheduler.capacity.memory_bytes,
        clock,
    );
    let first_cpu = uuid::Uuid::new_v4().as_fields().0 as usize;
    let reuses = config.limits.reuses_results && sandboxes.input_sharing.can_observe();
    let start_toolchain = || {
        let (mounts, cpus) = (config.sandbox.mounts.clone(), config.cpus.clone());
        HostToolchain::start(mounts, &config.limits.images, config.reuse.is_in_cluster, cpus)
    };
    let reuse = reuses.then(|| Reuse::start(config.reuse, start_toolchain()));
    let reuse_counters = reuse.as_ref().map(|reuse| reuse.counters.clone()).unwrap_or_default();
    let node = NodeContext {
        store,
        limits: config.limits.clone(),
        sandboxes: Arc::new(sandboxes),
        sandbox_config: config.sandbox.clone(),
        node_id: config.scheduler.node_id.clone(),
        clock,
        input_counters: Arc::default(),
        learned_staging: Default::default(),
        host_files: Default::default(),
        confirmed_modules: Default::default(),
        input_sampler: InputSampler::open(&config.input_sampling, clock),
        reuse,
        oom_kills: Arc::new(MachineOomKills::new()),
        cpus: CpuPool::new(&config.cpus, &config.topology, first_cpu),
        devices: DevicePool::new(config.limits.devices.clone()),
    };
    let contexts =
        Arc::new(DiskContexts::new(node, disks, config.disk_max, config.input_cache.clone()));
    contexts.for_slot(0).map_err(io::Error::other)?;
    let pool = persistent_workers.as_ref().map(Arc::downgrade).unwrap_or_default();
    let (alive, ended) = mpsc::sync_channel(0);
    let mut threads = vec![
        start_upkeep(Arc::downgrade(&contexts), pool.clone(), ended)?,
        live_output::start_follower(follower_inbox, clock)?,
    ];
    for number in 0..config.scheduler.slots {
        let (contexts, persistent_workers) = (contexts.clone(), persistent_workers.clone());
        let (reporter, slot) = (reporter.clone(), WorkerSlot::new(number));
        let worker = Worker { contexts, context: None, persistent_workers, reporter, slot };
        threads.push(start_worker((worker, alive.clone()), config.cpus.clone(), jobs.clone())?);
    }
    *workers = Workers { threads, disk_threads: contexts.threads.clone() };
    let status = WorkerStatus {
        input_counters: contexts.node.input_counters.clone(),
        contexts: Arc::downgrade(&contexts),
        sandboxes: Arc::downgrade(&contexts.node.sandboxes),
        persistent_workers: pool,
    };
    Ok(LocalExecutor {
        status: Some(Arc::new(status)),
        reuse_counters,
        input_samples: contexts.node.input_sampler.as_ref().map(|sampler| sampler.table.clone()),
        has_persistent_workers: persistent_workers.is_some(),
    })
}

/// Starts the thread for periodic work. It ends with the last worker, which closes `ended`.
fn start_upkeep(
    contexts: Weak<DiskContexts>,
    persistent_workers: Weak<PersistentWorkerPool>,
    ended: mpsc::Receiver<Infallible>,
) -> io::Result<JoinHandle<()>> {
    thread::Builder::new().name("upkeep".to_owned()).spawn(move || {
        while let Err(mpsc::RecvTimeoutError::Timeout) = ended.recv_timeout(UPKEEP_INTERVAL)
            && let Some(contexts) = contexts.upgrade()
        {
            contexts.node.oom_kills.refresh();
            contexts.for_each_input_cache(|input_cache| input_cache.evict_unneeded());
            if let Some(persistent_workers) = persistent_workers.upgrade() {
                persistent_workers.end_idle();
            }
            contexts.node.input_sampler.iter().for_each(|sampler| sampler.table.save_if_due());
        }
    })
}

fn start_worker(
    (worker, alive): (Worker, mpsc::SyncSender<Infallible>),
    cpus: Vec<usize>,
    jobs: JobReceiver<WorkerJob>,
) -> io::Result<JoinHandle<()>> {
    let name = format!("worker-{}", worker.slot.number);
    thread::Builder::new().name(name).spawn(move || {
        if let Err(error) = cpu_placement::bind_thread(&cpus) {
            tracing::warn!(%error, "can't pin a worker to its CPUs");
        }
        runtime::executor::request_short_time_slices();
        worker.run(&jobs);
        drop(alive);
    })
}
