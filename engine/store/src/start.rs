//! Starts the data cores: one thread with an executor for each, which runs the core's
//! shard and its connections. A core whose thread panics ends the process.

use crate::{
    core_loop::CoreLoop,
    handle::{CoreInbox, Store},
    local_core::LocalCore,
    shard::{RecoveredShard, Shard, StoreContext},
};
use base::{
    cpu_placement::CoreCpus,
    env::{
        Env,
        executor::{self, ExecutorThread, IoBackend, SchedulingClass},
    },
    limits::Limits,
};
use futures_util::future::{LocalBoxFuture, join, join5, select};
use std::{pin::pin, rc::Rc, sync::Arc};

/// What the connections of one core are given.
#[derive(Clone)]
pub struct CoreContext {
    /// The number of the core.
    pub id: u16,
    /// The handle to all shards.
    pub store: Store,
    /// The core's clock, timers and disk.
    pub env: Rc<Env>,
}

/// Serves the connections of one core, beside its shard. The future ends when the node drains.
pub type CoreFrontend = Arc<dyn Fn(CoreContext) -> LocalBoxFuture<'static, ()> + Send + Sync>;

/// Why the cores did not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The executor could not be created: io_uring, locked memory, or the CPU.
    #[error("data core {core} on CPU {cpu}: {cause}")]
    Executor {
        /// The number of the core.
        core: usize,
        /// Its CPU.
        cpu: usize,
        /// The error of the executor.
        cause: String,
    },
    /// The store could not be opened.
    #[error("store: {0}")]
    Store(#[from] std::io::Error),
}

/// The threads of the data cores.
pub struct RunningCores {
    threads: Vec<ExecutorThread<()>>,
}

impl RunningCores {
    /// Waits until the connections of every core have ended and its closed inbox is empty.
    ///
    /// # Errors
    /// The number of cores that panicked.
    pub fn join(self) -> Result<(), usize> {
        let ended = self.threads.into_iter().map(ExecutorThread::join);
        match ended.filter(Result::is_err).count() {
            0 => Ok(()),
            panics => Err(panics),
        }
    }
}

/// Cores that are not started yet. Parts of the node that use the store are built in between.
pub struct UnstartedCores {
    store: Store,
    inboxes: Vec<CoreInbox>,
}

impl UnstartedCores {
    /// The handle to all shards.
    #[must_use]
    pub fn store(&self) -> Store {
        self.store.clone()
    }
}

/// Creates the handle to `shards` cores and their inboxes.
#[must_use]
pub fn prepare_cores(shards: u16, limits: &Limits) -> UnstartedCores {
    let (store, inboxes) = Store::new(shards, limits);
    UnstartedCores { store, inboxes }
}

/// Starts a core for each recovered shard on its `cpus`. There are as many shards as unstarted
/// cores.
///
/// # Errors
/// [`StartError`]. Cores that were started end when their handle is dropped.
pub fn start_cores(
    cores: UnstartedCores,
    backend: IoBackend,
    cpus: &[CoreCpus],
    context: &StoreContext,
    limits: &Limits,
    recovered: Vec<RecoveredShard>,
    frontend: &CoreFrontend,
) -> Result<RunningCores, StartError> {
    let UnstartedCores { store, inboxes } = cores;
    let mut threads = Vec::new();
    for (id, (recovered, inbox)) in recovered.into_iter().zip(inboxes).enumerate() {
        let cpus = &cpus[id];
        let core = CoreStartup {
            id: u16::try_from(id).expect("fewer than a u16 of shards"),
            store: store.clone(),
            context: context.clone(),
            limits: limits.clone(),
            recovered,
            inbox,
            frontend: frontend.clone(),
        };
        let name = format!("core-{id}");
        let thread =
            executor::spawn_executor(&name, backend, Some(cpus.clone()), move || core.run());
        let failed = |cause: std::io::Error| StartError::Executor {
            core: id,
            cpu: cpus.own,
            cause: cause.to_string(),
        };
        threads.push(thread.map_err(failed)?);
    }
    Ok(RunningCores { threads })
}

/// What a core's thread takes with it when it starts.
struct CoreStartup {
    id: u16,
    store: Store,
    context: StoreContext,
    limits: Limits,
    recovered: RecoveredShard,
    inbox: CoreInbox,
    frontend: CoreFrontend,
}

impl CoreStartup {
    async fn run(self) {
        use SchedulingClass::{Compression, Eviction, Requests, Scrubbing};
        let env = Env::real();
        let lost_blobs = self.inbox.lost_blobs.clone();
        let shard = Shard::open(env.clone(), self.context, self.recovered, lost_blobs);
        let core_loop = CoreLoop::new(self.id, shard.clone(), env.clone(), self.limits);
        let core_loop = Rc::new(core_loop);
        let store = self.store.for_core(self.id);
        let connections = (self.frontend)(CoreContext { id: self.id, store, env: env.clone() });
        let serve = async {
            let _local_core = LocalCore::enter(core_loop.clone());
            let background = join5(
                core_loop.sync_epochs(),
                in_background(Eviction, &shard, async |shard| shard.run_eviction().await),
                in_background(Compression, &shard, async |shard| shard.run_compression().await),
                in_background(Scrubbing, &shard, async |shard| shard.scrub().await),
                in_background(Scrubbing, &shard, async |shard| shard.check_linked_files().await),
            );
            let (requests, inbox) = (core_loop.clone(), self.inbox);
            let requests = executor::in_class(Requests, async move { requests.run(inbox).await });
            select(pin!(requests), pin!(background)).await;
        };
        select(pin!(join(connections, serve)), pin!(env.timers.run())).await;
        shard.close().await;
    }
}

/// Runs a job of the shard in its own scheduling class.
async fn in_background(
    class: SchedulingClass,
    shard: &Rc<Shard>,
    job: impl AsyncFnOnce(Rc<Shard>) + 'static,
) {
    let shard = shard.clone();
    executor::in_class(class, async move { job(shard).await }).await;
}
