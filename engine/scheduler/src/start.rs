//! Starts the scheduler of a node, and connects it to the node's executor.

use crate::{
    forwarded_action::{FORWARDED_ACTIONS_MAX, ForwardedAction, NodeLoad},
    handle::Executions,
    job_queue::job_queue,
    live_output::OutputFollowers,
    local_executor::{AttemptReporter, LocalExecutor, WorkerChannels},
    node_scheduler::SchedulerConfig,
    request::REQUESTS_MAX,
    scheduler_loop::{PullImages, SchedulerChannels, SchedulerLoop, forward::PeerDispatch},
    sizes::file::SizeFile,
};
use action::{
    ExecLimits, offer::Offer, recent_images::images_to_pull, resource_limits::ComputeResources,
};
use base::clock::Clock;
use futures_util::future::BoxFuture;
use std::{io, sync::Arc};
use tokio::sync::watch;

/// What [`start_scheduler`] has started, and what its caller has to run.
pub struct StartedScheduler {
    /// The handle for clients.
    pub executions: Executions,
    /// The scheduler loop, to be run on the control core.
    pub schedule: BoxFuture<'static, ()>,
    /// Actions to be sent to peers. Each one has to be taken, and its end reported.
    pub forwarded_actions: async_channel::Receiver<ForwardedAction>,
}

/// Without `start_executor` the node runs no actions itself.
///
/// # Errors
/// Those of `start_executor`.
pub fn start_scheduler(
    mut config: SchedulerConfig,
    size_file: SizeFile,
    limits: ExecLimits,
    start_executor: Option<impl FnOnce(WorkerChannels) -> io::Result<LocalExecutor>>,
) -> io::Result<StartedScheduler> {
    let clock = Clock::start();
    let (requests, inbox) = async_channel::bounded(REQUESTS_MAX);
    let (jobs_sender, jobs) = job_queue(config.slots);
    let (followers, follower_inbox) = OutputFollowers::new();
    let mut offer = start_executor.as_ref().map(|_| Offer::encode(&limits, config.capacity));
    if offer.is_none() {
        config.slots = 0;
        config.capacity = ComputeResources::default();
    }
    let reporter = AttemptReporter(requests.clone());
    let channels = WorkerChannels { reporter, jobs, follower_inbox, clock };
    let executor = start_executor.map(|start| start(channels)).transpose()?.unwrap_or_default();
    offer.iter_mut().for_each(|offer| offer.persistent_workers = executor.has_persistent_workers);
    config.offer.clone_from(&offer);
    let (load_sender, load) = watch::channel(NodeLoad::default());
    let (forwarded_sender, forwarded_actions) = async_channel::bounded(FORWARDED_ACTIONS_MAX);
    let peers = PeerDispatch::new(forwarded_sender, requests.clone(), load_sender);
    let decode = |encoded| {
        let offer = Offer::decode(&encoded).ok_or_else(|| io::Error::other("execution.platform"));
        offer.map(|offer| Arc::new((offer, encoded)))
    };
    let offer = offer.map(decode).transpose()?;
    let pull_images = offer.clone().map(|offer| -> PullImages {
        let images = limits.images.clone();
        Box::new(move |recent| {
            images_to_pull(&offer.0, recent).into_iter().for_each(|name| images.prefetch(name));
        })
    });
    let channels = SchedulerChannels { jobs: jobs_sender, peers, followers, pull_images };
    let node_id = config.node_id.clone();
    let mut scheduler_loop = SchedulerLoop::new(config, channels, clock);
    scheduler_loop.keep_workers_on(size_file.0.clone());
    scheduler_loop.keep_sizes_in(size_file);
    scheduler_loop.publish_load();
    let executions = Executions {
        requests,
        node_id,
        limits: Arc::new(limits),
        offer,
        load,
        executor,
        disabled_worker_requests: Arc::default(),
    };
    let schedule = Box::pin(scheduler_loop.run(inbox));
    Ok(StartedScheduler { executions, schedule, forwarded_actions })
}
