//! Starts the threads that run actions, and builds what they share.

use crate::{
    ExecLimits,
    action::{offer::Offer, resource_limits::ComputeResources},
    handle::Executions,
    inputs::{
        counts::InputCounters,
        input_cache::InputCacheConfig,
        unused::{InputSampleTable, InputSampler, InputSamplingConfig},
    },
    persistent_worker::pool::{PersistentWorkerPool, PersistentWorkersConfig},
    queue::{
        forwarded_action::{FORWARDED_ACTIONS_MAX, ForwardedAction, NodeLoad},
        request::{REQUESTS_MAX, SchedulerRequest},
        scheduler::SchedulerConfig,
        scheduler_loop::{SchedulerChannels, SchedulerLoop, forward::PeerDispatch},
    },
    reuse::{Reuse, ReuseConfig, counts::ReuseCounters},
    run::{
        attempt::WorkerJob,
        context::{NodeContext, SandboxConfig, Sandboxes, WorkerSlot},
        cpu_pool::CpuPool,
        device_pool::DevicePool,
        disk_contexts::{DiskContexts, DiskThreads},
        disk_watch::DiskUse,
        job_queue::{JobReceiver, job_queue},
        live_output::{self, FollowerInbox, OutputFollowers},
        memory_watch::MachineOomKills,
    },
    sizes::SizeFile,
    worker::Worker,
};
use base::{cpu_placement, env::clock::Clock};
use cache::{Cas, Disks};
use futures_util::future::BoxFuture;
use std::{
    convert::Infallible,
    io,
    sync::{Arc, Weak, mpsc},
    thread::{self, JoinHandle},
    time::Duration,
};
use tokio::sync::watch;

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
///
/// # Errors
/// Where a thread or a directory can't be created.
pub fn start_executions(
    config: ExecutionsConfig,
    store: Cas,
    sandboxes: Option<Sandboxes>,
    disks: Disks,
) -> io::Result<StartedExecutions> {
    let clock = Clock::start();
    let (requests, inbox) = async_channel::bounded(REQUESTS_MAX);
    let (jobs_sender, jobs) = job_queue::<WorkerJob>(config.scheduler.slots);
    let (followers, follower_inbox) = OutputFollowers::new();
    let offer =
        sandboxes.as_ref().map(|_| Offer::encode(&config.limits, config.scheduler.capacity));
    let mut scheduler_config = SchedulerConfig { offer: offer.clone(), ..config.scheduler.clone() };
    if offer.is_none() {
        scheduler_config.slots = 0;
        scheduler_config.capacity = ComputeResources::default();
    }
    let channels = WorkerChannels { requests: requests.clone(), jobs, follower_inbox, clock };
    let start = |sandboxes| start_workers(&config, store, sandboxes, disks, channels);
    let started = sandboxes.map(start).transpose()?.unwrap_or_default();
    let (load_sender, load) = watch::channel(NodeLoad::default());
    let (forwarded_sender, forwarded_actions) = async_channel::bounded(FORWARDED_ACTIONS_MAX);
    let peers = PeerDispatch::new(forwarded_sender, requests.clone(), load_sender);
    let channels = SchedulerChannels { jobs: jobs_sender, peers, followers };
    let mut scheduler_loop = SchedulerLoop::new(scheduler_config, channels, clock);
    scheduler_loop.keep_workers_on(config.size_file.0.clone());
    scheduler_loop.keep_sizes_in(config.size_file);
    scheduler_loop.publish_load();
    let decode = |encoded| {
        let offer = Offer::decode(&encoded).ok_or_else(|| io::Error::other("execution.platform"));
        offer.map(|offer| Arc::new((offer, encoded)))
    };
    let executions = Executions {
        requests,
        node_id: config.scheduler.node_id,
        limits: Arc::new(config.limits),
        offer: offer.map(decode).transpose()?,
        load,
        input_counters: started.input_counters,
        reuse_counters: started.reuse_counters,
        contexts: started.contexts,
        input_samples: started.input_samples,
        sandboxes: started.sandboxes,
        persistent_workers: started.persistent_workers,
        disabled_worker_requests: Arc::default(),
    };
    Ok(StartedExecutions {
        executions,
        schedule: Box::pin(scheduler_loop.run(inbox)),
        workers: Workers { threads: started.threads, disk_threads: started.disk_threads },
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
    reuse_counters: Arc<ReuseCounters>,
    disk_threads: DiskThreads,
    contexts: Weak<DiskContexts>,
    input_samples: Option<Arc<InputSampleTable>>,
    sandboxes: Weak<Sandboxes>,
    persistent_workers: Weak<PersistentWorkerPool>,
}

fn start_workers(
    config: &ExecutionsConfig,
    store: Cas,
    sandboxes: Sandboxes,
    disks: Disks,
    channels: WorkerChannels,
) -> io::Result<StartedWorkers> {
    let WorkerChannels { requests, jobs, follower_inbox, clock } = channels;
    let persistent_workers =
        PersistentWorkerPool::open(config.persistent_workers, config.scheduler.slots, clock);
    let first_cpu = uuid::Uuid::new_v4().as_fields().0 as usize;
    let reuses = config.limits.reuses_results && sandboxes.input_sharing.can_observe();
    let reuse = reuses.then(|| Reuse::start(config));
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
        let (requests, slot) = (requests.clone(), WorkerSlot::new(number));
        let worker = Worker { contexts, context: None, persistent_workers, requests, slot };
        threads.push(start_worker((worker, alive.clone()), config.cpus.clone(), jobs.clone())?);
    }
    Ok(StartedWorkers {
        threads,
        disk_threads: contexts.threads.clone(),
        input_counters: contexts.node.input_counters.clone(),
        reuse_counters,
        contexts: Arc::downgrade(&contexts),
        input_samples: contexts.node.input_sampler.as_ref().map(|sampler| sampler.table.clone()),
        sandboxes: Arc::downgrade(&contexts.node.sandboxes),
        persistent_workers: pool,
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
        base::env::executor::request_short_time_slices();
        worker.run(&jobs);
        drop(alive);
    })
}
