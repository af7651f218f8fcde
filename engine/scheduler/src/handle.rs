//! [`Executions`]: the handle with which services use the node's executions, from any thread.

use crate::{
    forwarded_action::NodeLoad,
    history::{Activity, RefusedAction},
    input_samples::table::InputSampleTable,
    live_output::{OperationOutput, OutputRange},
    local_executor::{InputTotals, LocalExecutor, PersistentWorkerCounts, ReuseCounters},
    node_scheduler::SchedulerCounts,
    operation::{OperationName, OperationState, OperationWatch},
    peer::PeerInfo,
    request::{ExecuteCall, ExecutionCounts, REQUESTS_MAX, SchedulerRequest},
    scheduler_loop::SchedulerLoop,
};
use action::{
    ExecError, ExecLimits, PreparedAction,
    offer::Offer,
    prepare::{Placement, prepare_action},
};
use base::{digest::Digest, reapi::output_stream::OutputStream};
use cache::Cas;
use proto::node::{ExecutorOffer, QueueSummary};
use sandbox::EnforcedLimits;
use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};
use tokio::sync::{oneshot, watch};

/// The executions of a node. Cheap to clone.
///
/// All async methods fail with `Overloaded` while too many requests wait for the scheduler loop,
/// and with `Draining` once it has ended.
#[derive(Clone)]
pub struct Executions {
    pub(crate) requests: async_channel::Sender<SchedulerRequest>,
    pub(crate) node_id: Arc<str>,
    pub(crate) limits: Arc<ExecLimits>,
    /// What this node can run; `None` if it executes no actions.
    pub(crate) offer: Option<Arc<(Offer, ExecutorOffer)>>,
    pub(crate) load: watch::Receiver<NodeLoad>,
    pub(crate) executor: LocalExecutor,
    /// Actions that asked for a persistent worker while there is no pool.
    pub(crate) disabled_worker_requests: Arc<AtomicU64>,
}

impl Executions {
    /// The node's name, which begins the names of its operations.
    #[must_use]
    pub fn node_id(&self) -> &str {
        &self.node_id
    }

    /// Which inputs the node's actions have opened; `None` if it samples none.
    #[must_use]
    pub fn input_samples(&self) -> Option<Arc<InputSampleTable>> {
        self.executor.input_samples.clone()
    }

    /// How often results were reused.
    #[must_use]
    pub fn reuse_counters(&self) -> &ReuseCounters {
        &self.executor.reuse_counters
    }

    /// The limits of one action.
    #[must_use]
    pub fn limits(&self) -> &ExecLimits {
        &self.limits
    }

    /// What this node can run; `None` if it only passes actions on to other nodes.
    #[must_use]
    pub fn offer(&self) -> Option<&ExecutorOffer> {
        self.offer.as_deref().map(|(_, encoded)| encoded)
    }

    /// Whether neither this node nor any other can run the actions of its clients. `None` while a
    /// node that has not reported yet may be the only executor.
    #[must_use]
    pub fn is_cache_only(&self) -> Option<bool> {
        self.load.borrow().is_cache_only
    }

    /// Reads and checks an action. One that this node can't run is accepted if a peer may run it.
    ///
    /// # Errors
    /// `MissingBlobs`, `Invalid`, `NoWorker`, `ImageUnavailable`.
    pub async fn prepare(
        &self,
        blobs: &Cas,
        instance: &str,
        digest: Digest,
        forwarded: bool,
    ) -> Result<PreparedAction, ExecError> {
        let offer = self.offer.as_deref().map(|(offer, _)| offer);
        let placement = Placement { offer, may_forward: !forwarded && self.load.borrow().forwards };
        let prepared = prepare_action(blobs, instance, digest, &self.limits, placement).await;
        let peers_can_help = placement.may_forward && self.load.borrow().has_executing_peers;
        let Err(ExecError::ImageUnavailable(why)) = &prepared else { return prepared };
        if !peers_can_help {
            return prepared;
        }
        let placement = Placement { offer: None, ..placement };
        let elsewhere = Box::pin(prepare_action(blobs, instance, digest, &self.limits, placement));
        let image_error = Some(format!("{}: {why}", self.node_id));
        Ok(PreparedAction { image_error, ..elsewhere.await? })
    }

    /// The name for a new operation. Its client may be told it before the action is queued.
    #[must_use]
    pub fn new_operation_name(&self) -> OperationName {
        format!("{}:{}", self.node_id, uuid::Uuid::new_v4()).into()
    }

    /// Queues an action as the operation `name`, or joins an execution of the same action.
    ///
    /// Returns once the action waits for a worker, has run for a moment, or has ended; at once for
    /// an action with [`PreparedAction::immediate_updates`].
    pub async fn execute(
        &self,
        name: OperationName,
        action: PreparedAction,
        call: ExecuteCall,
    ) -> Result<OperationWatch, ExecError> {
        if action.persistent_worker.is_some() && !self.executor.has_persistent_workers {
            self.record_disabled_worker_request();
        }
        let action = Arc::new(action);
        self.send_request(move |queue, reply| queue.submit(name, action, call, reply)).await?
    }

    /// The client does not learn that its actions run without a worker, so tell the operator.
    fn record_disabled_worker_request(&self) {
        if self.disabled_worker_requests.fetch_add(1, Ordering::Relaxed) == 0 {
            tracing::warn!(
                "a client asks for persistent workers, but they are off, so each action starts \
                 its tool again; they need execution.persistent_workers_max and a node that runs \
                 as root"
            );
        }
    }

    /// How many actions asked for a persistent worker while persistent workers were off.
    #[must_use]
    pub fn disabled_worker_requests(&self) -> u64 {
        self.disabled_worker_requests.load(Ordering::Relaxed)
    }

    /// Records an action that was refused, for the log and the status page.
    pub fn record_refusal(&self, refused: RefusedAction) {
        // A full inbox loses it: the client has its answer.
        drop(self.requests.try_send(Box::new(|queue| queue.record_refusal(refused))));
    }

    /// Follows the load of this node.
    #[must_use]
    pub fn load(&self) -> watch::Receiver<NodeLoad> {
        self.load.clone()
    }

    /// Reports all peers, in the order in which they would own the queue, and whether this node's
    /// disk hangs. To be called a few times a second.
    pub fn update_peers(&self, peers: Vec<PeerInfo>, is_stalled: bool) {
        // A full inbox loses the report: the next one is newer.
        drop(self.requests.try_send(Box::new(move |queue| {
            queue.update_peers(peers);
            queue.set_stalled(is_stalled);
        })));
    }

    /// Starts the actions again that use a disk which has left service. They may hang on it.
    pub async fn restart_after_lost_disk(&self) {
        // An error means that the node stops.
        drop(self.requests.send(Box::new(SchedulerLoop::restart_after_lost_disk)).await);
    }

    /// Demand and capacity of the whole cluster, by pool.
    pub async fn queue_summary(&self) -> Result<QueueSummary, ExecError> {
        self.query(|queue| queue.scheduler.summary()).await
    }

    /// Stops or resumes starting actions on this node. It still accepts them for other nodes.
    pub async fn set_paused(&self, is_paused: bool) -> Result<SchedulerCounts, ExecError> {
        self.query(move |queue| queue.set_paused(is_paused)).await
    }

    /// Applies a change of `cluster.pools`.
    pub async fn set_pools(&self, pools: Vec<String>) {
        // An error means that the node stops.
        drop(self.query(move |queue| queue.set_pools(pools)).await);
    }

    /// Follows an operation by its name.
    pub async fn watch_operation(&self, name: &str) -> Result<OperationWatch, ExecError> {
        let wanted = name.to_owned();
        let operation = self.query(move |queue| queue.watch_operation(&wanted)).await?;
        operation.ok_or_else(|| ExecError::UnknownOperation(name.to_owned()))
    }

    /// Reports that a client has dropped its [`OperationWatch`], so that nothing starts for it.
    /// `has_cancelled`: it has ended the call itself, and has not lost its connection.
    pub fn note_listener_left(&self, name: OperationName, has_cancelled: bool) {
        // A cancelled build drops thousands, which must not fill the inbox. A tick finds the rest.
        if self.requests.len() < REQUESTS_MAX / 2 {
            drop(
                self.requests.try_send(Box::new(move |queue| {
                    queue.note_listener_left(&name, has_cancelled)
                })),
            );
        }
    }

    /// Reads what the action of an operation writes or has written.
    ///
    /// # Errors
    /// `UnknownOperation` where the action does not run here, or belongs to another instance.
    pub async fn read_output(
        &self,
        operation: &str,
        instance: &str,
        stream: OutputStream,
        range: OutputRange,
    ) -> Result<OperationOutput, ExecError> {
        let (operation, instance) = (operation.to_owned(), instance.to_owned());
        self.query(move |queue| queue.read_output(&operation, &instance, stream, range)).await?
    }

    /// Every live or remembered operation.
    pub async fn list_operations(&self) -> Result<Vec<OperationState>, ExecError> {
        self.query(|queue| queue.list_operations()).await
    }

    /// Cancels an operation. One that has ended stays as it is.
    pub async fn cancel_operation(&self, name: &str) -> Result<(), ExecError> {
        let name = name.to_owned();
        self.query(|queue| queue.cancel_operation(name)).await?
    }

    /// How many requests wait for the scheduler loop, and how many may.
    #[must_use]
    pub fn inbox_usage(&self) -> (usize, usize) {
        (self.requests.len(), REQUESTS_MAX)
    }

    /// Counts waiting, running and ended actions.
    pub async fn counts(&self) -> Result<ExecutionCounts, ExecError> {
        self.query(|queue| queue.counts()).await
    }

    /// Lists the first waiting and running actions, and the last that ended.
    pub async fn activity(&self) -> Result<Activity, ExecError> {
        self.query(|queue| queue.activity()).await
    }

    /// How actions got their inputs, and what the input cache holds.
    #[must_use]
    pub fn input_totals(&self) -> InputTotals {
        self.executor.status.as_ref().map(|status| status.input_totals()).unwrap_or_default()
    }

    /// Which resource limits are enforced, and how often the spawner was restarted.
    #[must_use]
    pub fn sandbox_status(&self) -> (EnforcedLimits, u64) {
        self.executor.status.as_ref().map(|status| status.sandbox_status()).unwrap_or_default()
    }

    /// Counts persistent workers, and the actions that they ran.
    #[must_use]
    pub fn persistent_worker_counts(&self) -> PersistentWorkerCounts {
        self.executor
            .status
            .as_ref()
            .map(|status| status.persistent_worker_counts())
            .unwrap_or_default()
    }

    /// Has the scheduler loop check its time limits. To be called about once a second.
    pub fn tick(&self) {
        // A full inbox loses it: the next one does the same.
        drop(self.requests.try_send(Box::new(SchedulerLoop::tick)));
    }

    /// Shuts down: accepts nothing more, ends what waits, and returns once no action runs.
    pub async fn drain(&self) {
        self.limits.images.stop_fetching();
        let (idle, is_idle) = oneshot::channel();
        if self.requests.send(Box::new(|queue| queue.drain(idle))).await.is_ok() {
            // An error means that the scheduler loop has ended, and all actions with it.
            drop(is_idle.await);
        }
    }

    /// Ends the scheduler loop, and with it the workers.
    pub fn close(&self) {
        self.requests.close();
    }

    /// Runs a function in the scheduler loop, and returns its output.
    pub(crate) async fn query<T: Send + 'static>(
        &self,
        query: impl FnOnce(&mut SchedulerLoop) -> T + Send + 'static,
    ) -> Result<T, ExecError> {
        // The caller may be gone.
        self.send_request(|queue, reply| drop(reply.send(query(queue)))).await
    }

    /// As [`Self::query`], for a function that may reply later.
    pub(crate) async fn send_request<T: Send + 'static>(
        &self,
        request: impl FnOnce(&mut SchedulerLoop, oneshot::Sender<T>) + Send + 'static,
    ) -> Result<T, ExecError> {
        let (reply, response) = oneshot::channel();
        let sent = self.requests.try_send(Box::new(|queue| request(queue, reply)));
        sent.map_err(|error| match error {
            async_channel::TrySendError::Full(_) => ExecError::Overloaded,
            async_channel::TrySendError::Closed(_) => ExecError::Draining,
        })?;
        response.await.map_err(|_| ExecError::Draining)
    }
}
