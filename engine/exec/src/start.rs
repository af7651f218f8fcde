//! Starts the threads that run actions, and builds what they share.

use crate::{
    ExecLimits,
    action::{offer::Offer, resource_limits::ComputeResources},
    handle::Executions,
    inputs::{
        changed_files::ChangedFiles,
        counts::InputCounters,
        directory_remover::{self, DirectoryRemover},
        input_cache::{InputCache, InputCacheConfig, InputCacheContext},
        unused::{InputSampleTable, InputSampler, InputSamplingConfig},
    },
    persistent_worker::pool::{PersistentWorkerPool, PersistentWorkersConfig},
    queue::{
        dispatcher::QueueConfig,
        forwarded_action::{FORWARDED_ACTIONS_MAX, ForwardedAction, NodeLoad},
        request::{REQUESTS_MAX, SchedulerRequest},
        scheduler::SchedulerConfig,
        scheduler_loop::{SchedulerChannels, SchedulerLoop, forward::PeerDispatch},
    },
    run::{
        attempt::WorkerJob,
        context::{SandboxConfig, Sandboxes, WorkerContext, WorkerSlot},
        cpu_pool::CpuPool,
        device_pool::DevicePool,
        disk_watch::{DiskUse, DiskWatch},
        job_queue::{JobReceiver, job_queue},
        live_output::{self, FollowerInbox, OutputFollowers},
        memory_watch::MachineOomKills,
        reused_inodes::can_reuse_inodes,
    },
    sizes::SizeFile,
    worker::Worker,
};
use base::{cpu_placement, env::clock::Clock};
use cache::{Cas, SpaceUsage};
use futures_util::future::BoxFuture;
use proto::node::ExecutorOffer;
use std::{
    io,
    path::PathBuf,
    sync::{Arc, Weak},
    thread::{self, JoinHandle},
    time::Duration,
};
use tokio::sync::watch;

/// How long the runs of a peer are left alone after gossip has dropped it, which takes 2 to 5 s.
const PEER_LOST_AFTER: Duration = Duration::from_secs(4);

/// Settings of a node's executions.
#[derive(Clone, Debug)]
pub struct ExecutionsConfig {
    /// Actions that run at the same time.
    pub slots: usize,
    /// Memory, CPUs and devices that running actions may reserve together.
    pub capacity: ComputeResources,
    /// Whether the actions of this node's clients may run on peers.
    pub forwards: bool,
    /// The settings of the cluster's queue.
    pub queue: QueueConfig,
    /// Keeps the learned sizes.
    pub size_file: SizeFile,
    /// Which runs are sampled for unused inputs.
    pub input_sampling: InputSamplingConfig,
    /// Actions that may wait.
    pub queue_max: usize,
    /// Live operations, and ended operations that are remembered.
    pub operations_max: usize,
    /// How long an operation without listeners may wait. Clients that lost their connection come
    /// back within seconds.
    pub abandon_after: Duration,
    /// Whether a running action goes on without listeners, if its result can be cached.
    pub finish_abandoned: bool,
    /// How long an ended operation is remembered.
    pub remember_operations: Duration,
    /// The first part of operation names.
    pub node_id: Arc<str>,
    /// CPUs for workers and their actions.
    pub cpus: Vec<usize>,
    /// Has their NUMA nodes.
    pub topology: cpu_placement::Topology,
    /// Holds the execution roots.
    pub roots_dir: PathBuf,
    /// Holds the store's files.
    pub blobs_dir: PathBuf,
    /// Limits of one action.
    pub limits: ExecLimits,
    /// Settings of every action's sandbox.
    pub sandbox: SandboxConfig,
    /// How much disk one action may use; 0 bytes = a quarter of the disk.
    pub disk_max: DiskUse,
    /// The cache of input directories.
    pub input_cache: InputCacheConfig,
    /// Persistent workers.
    pub persistent_workers: PersistentWorkersConfig,
}

/// The threads of a node's executions.
pub struct Workers {
    threads: Vec<JoinHandle<()>>,
}

impl Workers {
    /// Waits until every thread has ended. They end when the scheduler loop does.
    pub fn join(self) {
        for thread in self.threads {
            if thread.join().is_err() {
                tracing::error!("a worker panicked");
            }
        }
    }
}

/// What [`start_executions`] has started, and what its caller has to run.
pub struct StartedExecutions {
    /// The handle for clients.
    pub executions: Executions,
    /// The scheduler loop, to be run on the control core.
    pub schedule: BoxFuture<'static, ()>,
    /// The threads.
    pub workers: Workers,
    /// Actions to be sent to peers. Each one has to be taken, and its end reported.
    pub forwarded_actions: async_channel::Receiver<ForwardedAction>,
}

/// Starts the scheduler and the workers. Without `sandboxes` the node runs no actions itself.
/// `store_usage` says how much disk the store uses, and whether it is short of space: then cached
/// inputs have to go.
///
/// # Errors
/// Where a thread or a directory can't be created.
pub fn start_executions(
    config: ExecutionsConfig,
    store: Cas,
    sandboxes: Option<Sandboxes>,
    store_usage: SpaceUsage,
) -> io::Result<StartedExecutions> {
    let clock = Clock::start();
    let (requests, inbox) = async_channel::bounded(REQUESTS_MAX);
    let (jobs_sender, jobs) = job_queue::<WorkerJob>(config.slots);
    let (followers, follower_inbox) = OutputFollowers::new();
    let offer = sandboxes.as_ref().map(|_| Offer::encode(&config.limits, config.capacity));
    let scheduler_config = scheduler_config(&config, offer.clone());
    let channels = WorkerChannels { requests: requests.clone(), jobs, follower_inbox, clock };
    let start = |sandboxes| start_workers(&config, store, sandboxes, store_usage, channels);
    let started = sandboxes.map(start).transpose()?.unwrap_or_default();
    let (load_sender, load) =
        watch::channel(NodeLoad { slots: scheduler_config.slots, ..NodeLoad::default() });
    let (forwarded_sender, forwarded_actions) = async_channel::bounded(FORWARDED_ACTIONS_MAX);
    let peers = PeerDispatch::new(forwarded_sender, requests.clone(), load_sender);
    let channels = SchedulerChannels { jobs: jobs_sender, peers, followers };
    let mut scheduler_loop = SchedulerLoop::new(scheduler_config, channels, clock);
    scheduler_loop.keep_sizes_in(config.size_file);
    let decode = |encoded| {
        let offer = Offer::decode(&encoded).ok_or_else(|| io::Error::other("execution.platform"));
        offer.map(|offer| Arc::new((offer, encoded)))
    };
    let executions = Executions {
        requests,
        node_id: config.node_id,
        limits: Arc::new(config.limits),
        offer: offer.map(decode).transpose()?,
        forwards: config.forwards,
        load,
        input_counters: started.input_counters,
        input_cache: started.input_cache,
        input_samples: started.input_samples,
        sandboxes: started.sandboxes,
        persistent_workers: started.persistent_workers,
        disabled_worker_requests: Arc::default(),
    };
    Ok(StartedExecutions {
        executions,
        schedule: Box::pin(scheduler_loop.run(inbox)),
        workers: Workers { threads: started.threads },
        forwarded_actions,
    })
}

/// What connects the workers to the scheduler loop.
struct WorkerChannels {
    requests: async_channel::Sender<SchedulerRequest>,
    jobs: JobReceiver<WorkerJob>,
    follower_inbox: FollowerInbox,
    clock: Clock,
}

/// The threads that run actions, and what they share.
#[derive(Default)]
struct StartedWorkers {
    threads: Vec<JoinHandle<()>>,
    input_counters: Arc<InputCounters>,
    input_cache: Weak<InputCache>,
    input_samples: Option<Arc<InputSampleTable>>,
    sandboxes: Weak<Sandboxes>,
    persistent_workers: Weak<PersistentWorkerPool>,
}

#[expect(clippy::too_many_lines, reason = "one list of all that is started, in its order")]
fn start_workers(
    config: &ExecutionsConfig,
    store: Cas,
    sandboxes: Sandboxes,
    store_usage: SpaceUsage,
    channels: WorkerChannels,
) -> io::Result<StartedWorkers> {
    let WorkerChannels { requests, jobs, follower_inbox, clock } = channels;
    let input_counters = Arc::<InputCounters>::default();
    let (remover, removals) = DirectoryRemover::new();
    let open_cache = |overlays: sandbox::OverlaySupport| {
        let context = InputCacheContext {
            kind: overlays.kind,
            user: config.sandbox.user(0),
            roots_dir: config.roots_dir.clone(),
            clock,
            remover: remover.clone(),
            counters: input_counters.clone(),
            store: store.clone(),
            store_usage: store_usage.clone(),
        };
        InputCache::open(config.input_cache.clone(), context).map_err(io::Error::other)
    };
    let input_cache = sandboxes.overlays.map(open_cache).transpose()?.map(Arc::new);
    let persistent_workers = PersistentWorkerPool::open(
        config.persistent_workers,
        config.slots,
        clock,
        (config.roots_dir.clone(), remover.clone()),
    );
    let oom_kills = Arc::new(MachineOomKills::new());
    let (disk_watch, disk_thread) =
        DiskWatch::start(config.disk_max, &config.roots_dir, clock, store_usage)?;
    let sandboxes = Arc::new(sandboxes);
    let (cache_handle, pool_handle) = (
        input_cache.as_ref().map(Arc::downgrade).unwrap_or_default(),
        persistent_workers.as_ref().map(Arc::downgrade).unwrap_or_default(),
    );
    let input_sampler = InputSampler::open(&config.input_sampling, clock);
    let input_samples = input_sampler.as_ref().map(|sampler| sampler.table.clone());
    let upkeep =
        upkeep(oom_kills.clone(), cache_handle.clone(), pool_handle.clone(), input_samples.clone());
    let mut threads = vec![
        directory_remover::start_remover(removals, clock, upkeep)?,
        live_output::start_follower(follower_inbox, clock)?,
        disk_thread,
    ];
    let changed_files = ChangedFiles::watch(&config.blobs_dir);
    if let Err(error) = &changed_files {
        tracing::warn!(%error, "can't watch the store's files for external writes");
    }
    let context = Arc::new(WorkerContext {
        store,
        changed_files: changed_files.ok(),
        limits: config.limits.clone(),
        sandboxes: sandboxes.clone(),
        sandbox_config: config.sandbox.clone(),
        roots_dir: config.roots_dir.clone(),
        can_reuse_inodes: can_reuse_inodes(&config.roots_dir),
        node_id: config.node_id.clone(),
        clock,
        remover,
        input_cache,
        input_counters: input_counters.clone(),
        learned_staging: Default::default(),
        input_sampler,
        oom_kills,
        disk_watch,
        cpus: CpuPool::new(
            &config.cpus,
            &config.topology,
            uuid::Uuid::new_v4().as_fields().0 as usize,
        ),
        devices: DevicePool::new(config.limits.devices.clone()),
    });
    for number in 0..config.slots {
        let (context, persistent_workers) = (context.clone(), persistent_workers.clone());
        let (requests, slot) = (requests.clone(), WorkerSlot::new(number));
        let worker = Worker { context, persistent_workers, requests, slot };
        threads.push(start_worker(worker, config.cpus.clone(), jobs.clone())?);
    }
    Ok(StartedWorkers {
        threads,
        input_counters,
        input_cache: cache_handle,
        input_samples,
        sandboxes: Arc::downgrade(&sandboxes),
        persistent_workers: pool_handle,
    })
}

/// What the directory remover does once a second. It keeps neither the cache nor the workers alive.
fn upkeep(
    oom_kills: Arc<MachineOomKills>,
    input_cache: Weak<InputCache>,
    persistent_workers: Weak<PersistentWorkerPool>,
    input_samples: Option<Arc<InputSampleTable>>,
) -> impl Fn() + Send {
    move || {
        oom_kills.refresh();
        if let Some(input_cache) = input_cache.upgrade() {
            input_cache.evict_unneeded();
        }
        if let Some(persistent_workers) = persistent_workers.upgrade() {
            persistent_workers.end_idle();
        }
        if let Some(input_samples) = &input_samples {
            input_samples.save_if_due();
        }
    }
}

fn start_worker(
    worker: Worker,
    cpus: Vec<usize>,
    jobs: JobReceiver<WorkerJob>,
) -> io::Result<JoinHandle<()>> {
    let name = format!("worker-{}", worker.slot.number);
    thread::Builder::new().name(name).spawn(move || {
        if let Err(error) = cpu_placement::bind_thread(&cpus) {
            tracing::warn!(%error, "can't pin a worker to its CPUs");
        }
        sandbox::request_short_time_slices();
        worker.run(&jobs);
    })
}

fn scheduler_config(config: &ExecutionsConfig, offer: Option<ExecutorOffer>) -> SchedulerConfig {
    SchedulerConfig {
        node_id: config.node_id.clone(),
        slots: if offer.is_some() { config.slots } else { 0 },
        capacity: if offer.is_some() { config.capacity } else { ComputeResources::default() },
        offer,
        forwards: config.forwards,
        queue: config.queue.clone(),
        queue_max: config.queue_max,
        operations_max: config.operations_max,
        lost_after: config.queue.scaled(PEER_LOST_AFTER),
        abandon_after: config.abandon_after,
        finish_abandoned: config.finish_abandoned,
        remember_ended: config.remember_operations,
        ended_max: config.operations_max,
    }
}
