//! Starts the data cores: one thread with an executor for each, which runs the core's
//! shards and its connections, and one for the disk manager. A core whose thread panics ends the
//! process.

use crate::{
    core_loop::CoreLoop,
    disks::{RecoveredDisks, manager::DiskManager},
    handle::{CoreInbox, Store},
    local_core::LocalCore,
    shard_set::{ShardSet, commands::CoreDisks},
};
use base::limits::Limits;
use futures_util::future::{LocalBoxFuture, join, select};
use runtime::{
    Env,
    cpu_placement::CoreCpus,
    executor::{self, ExecutorThread, IoBackend, SchedulingClass},
};
use std::{
    pin::pin,
    rc::Rc,
    sync::{Arc, mpsc},
    time::Duration,
};
use tokio::sync::oneshot;

/// How long a stop waits until the disks are unlocked. One of them may hang.
const UNLOCK_TIME_MAX: Duration = Duration::from_secs(2);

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
    /// Dropping the first stops the disk manager, which then closes the second.
    manager: (oneshot::Sender<()>, mpsc::Receiver<()>),
}

impl RunningCores {
    /// Waits until the connections of every core have ended and its closed inbox is empty.
    ///
    /// # Errors
    /// The number of cores that panicked.
    pub fn join(self) -> Result<(), usize> {
        let ended = self.threads.into_iter().map(ExecutorThread::join);
        let panics = ended.filter(Result::is_err).count();
        let (stop, stopped) = self.manager;
        drop(stop);
        let _ = stopped.recv_timeout(UNLOCK_TIME_MAX);
        match panics {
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

/// Starts a core on each of `cpus`, for which the disks were recovered.
///
/// # Errors
/// [`StartError`]. Cores that were started end when their handle is dropped.
pub fn start_cores(
    cores: UnstartedCores,
    backend: IoBackend,
    cpus: &[CoreCpus],
    limits: &Limits,
    disks: RecoveredDisks,
    frontend: &CoreFrontend,
) -> Result<RunningCores, StartError> {
    let UnstartedCores { store, inboxes } = cores;
    let mut threads = Vec::new();
    for (id, (disks, inbox)) in disks.cores.into_iter().zip(inboxes).enumerate() {
        let cpus = &cpus[id];
        let core = CoreStartup {
            id: u16::try_from(id).expect("fewer than a u16 of shards"),
            store: store.clone(),
            limits: limits.clone(),
            disks,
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
    Ok(RunningCores { threads, manager: start_manager(disks.manager, backend)? })
}

/// The manager's thread has the CPUs of the caller. Returns when it has started the threads that
/// watch the disks, so that a store that serves needs no further thread.
fn start_manager(
    manager: DiskManager,
    backend: IoBackend,
) -> std::io::Result<(oneshot::Sender<()>, mpsc::Receiver<()>)> {
    let ((stop, is_stopped), (running, stopped)) = (oneshot::channel(), mpsc::sync_channel(0));
    // It has only blocking work, for which glommio would lock memory in vain.
    let backend = if backend == IoBackend::Glommio { IoBackend::IoUring } else { backend };
    let (started, has_started) = mpsc::sync_channel(1);
    executor::spawn_executor("disks", backend, None, move || async move {
        let (env, _running) = (Env::real(), running);
        let manage = manager.run(env.clone(), async { _ = is_stopped.await });
        // This is polled after the manager, which starts those threads in its first poll.
        let run_timers = async {
            _ = started.send(());
            env.timers.run().await;
        };
        futures_lite::future::or(manage, run_timers).await;
    })?;
    has_started.recv().map_err(std::io::Error::other)?;
    Ok((stop, stopped))
}

/// What a core's thread takes with it when it starts.
struct CoreStartup {
    id: u16,
    store: Store,
    limits: Limits,
    disks: CoreDisks,
    inbox: CoreInbox,
    frontend: CoreFrontend,
}

impl CoreStartup {
    async fn run(self) {
        let (env, lost_blobs) = (Env::real(), self.inbox.lost_blobs.clone());
        let (shards, jobs, watch_retirements) =
            ShardSet::open(&env, (self.id, self.disks), lost_blobs, self.limits.in_flight_max);
        let core_loop = Rc::new(CoreLoop::new(self.id, shards.clone(), env.clone(), self.limits));
        let store = self.store.for_core(self.id);
        let connections = (self.frontend)(CoreContext { id: self.id, store, env: env.clone() });
        let serve = async {
            let _local_core = LocalCore::enter(core_loop.clone());
            let (requests, inbox) = (core_loop.clone(), self.inbox);
            let requests = async move { requests.run(inbox).await };
            select(pin!(executor::in_class(SchedulingClass::Requests, requests)), pin!(jobs)).await;
        };
        let work = async {
            join(connections, serve).await;
            shards.close().await;
        };
        select(pin!(work), pin!(join(env.timers.run(), watch_retirements))).await;
    }
}
