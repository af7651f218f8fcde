//! What the build features share on one node, and the threads on which they run.
//!
//! Streams, queries and replication run on the thread `builds` and its blocking threads, at a low
//! priority. The recorder uses the control runtime's, because it has to keep up with the data
//! cores.

use crate::{
    blocking::run_blocking,
    calls::BuildLogs,
    findings::Findings,
    recorder::Recorder,
    replication::Replicator,
    store::{BuildStore, Retention},
};
use backends::peers::queries::Peers;
use cache::Cache;
use exec::Executions;
use futures_util::FutureExt;
use net::protocol::{connection_memory::MemoryBudget, error_status::stopping_status};
use std::{io, path::PathBuf, sync::Arc, time::Duration};
use tokio::{
    runtime::{self, Handle},
    sync::{OwnedSemaphorePermit, Semaphore},
};
use tonic::Status;

/// Threads for file I/O. Queries may take [`QUERIES_MAX`] of them.
const BLOCKING_THREADS: usize = 4;
/// Concurrent queries that read a whole part of a build.
const QUERIES_MAX: usize = 2;
/// Builds that are explained concurrently. Further requests wait.
const ANALYSES_MAX: usize = 2;
/// Streams beyond this number record only their summary and failures.
const FULL_STREAMS_MAX: usize = 2000;
/// Files that are read from the CAS and not yet appended to their logs.
const KEPT_FILE_READS_MAX: usize = 2;
/// The nice value of the threads.
const NICENESS: i32 = 5;
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(1);
/// A data core keeps its counts for this long at most.
const COLLECT_INTERVAL: Duration = Duration::from_millis(500);

pub struct BuildsConfig {
    pub events_directory: PathBuf,
    /// For the records of calls, and the index.
    pub records_directory: PathBuf,
    pub retention: Duration,
    pub bytes_max: u64,
    /// Replicas of each build.
    pub copies: usize,
    /// How long a node is down before its replicas are restored elsewhere.
    pub out_after: Duration,
    /// Memory for what queries and pages read.
    pub memory_bytes: usize,
}

/// What the build features use of their node.
pub struct NodeParts {
    pub node_id: Arc<str>,
    pub cache: Cache,
    pub peers: Peers,
    pub executions: Option<Executions>,
    pub findings: Findings,
    pub calls: BuildLogs,
    pub control_runtime: Handle,
}

/// Clones share one state.
#[derive(Clone, derive_more::Deref)]
#[deref(forward)]
pub struct BuildContext(Arc<SharedState>);

pub struct SharedState {
    pub node: NodeParts,
    pub(crate) replicator: Replicator,
    pub(crate) analyses: Arc<Semaphore>,
    /// The memory for the execution logs of one analysis.
    pub(crate) log_bytes_max: usize,
    pub(crate) full_streams: Arc<Semaphore>,
    pub(crate) kept_file_reads: Arc<Semaphore>,
    store: Arc<BuildStore>,
    recorder: Recorder,
    runtime: Handle,
    queries: Arc<Semaphore>,
    memory: MemoryBudget,
}

impl BuildContext {
    /// Starts the thread, which inherits the caller's CPUs and runs until the process ends.
    pub fn start(config: BuildsConfig, node: NodeParts) -> io::Result<Self> {
        let runtime = runtime::Builder::new_current_thread()
            .enable_time()
            .thread_name("builds")
            .max_blocking_threads(BLOCKING_THREADS)
            .build()?;
        let retention = Retention { age_max: config.retention, bytes_max: config.bytes_max };
        let directories = [config.events_directory, config.records_directory];
        let store = Arc::new(BuildStore::new(directories, node.node_id.clone(), retention));
        let context = Self(Arc::new(SharedState {
            replicator: Replicator::new(config.copies, config.out_after),
            analyses: Arc::new(Semaphore::new(ANALYSES_MAX)),
            log_bytes_max: config.memory_bytes / ANALYSES_MAX,
            full_streams: Arc::new(Semaphore::new(FULL_STREAMS_MAX)),
            kept_file_reads: Arc::new(Semaphore::new(KEPT_FILE_READS_MAX)),
            recorder: Recorder::new(node.calls.clone(), store.clone()),
            store,
            runtime: runtime.handle().clone(),
            queries: Arc::new(Semaphore::new(QUERIES_MAX)),
            memory: MemoryBudget::new(config.memory_bytes),
            node,
        }));
        runtime.spawn(context.clone().replicate_builds());
        let store = context.store.clone();
        std::thread::Builder::new().name("builds".to_owned()).spawn(move || {
            // On Linux this affects one thread, and those that it starts. It fails only if the
            // node already has a lower priority.
            let _ = rustix::process::setpriority_process(None, NICENESS);
            runtime.block_on(async {
                loop {
                    let store = store.clone();
                    let _ = tokio::task::spawn_blocking(move || store.maintain()).await;
                    tokio::time::sleep(MAINTENANCE_INTERVAL).await;
                }
            })
        })?;
        Ok(context)
    }

    /// Collects the calls of the data cores for as long as it is polled.
    pub async fn record_calls(self) {
        loop {
            let collect_when_due = async {
                loop {
                    self.node.calls.wait_until_due().await;
                    self.with_recorder(Recorder::collect).await;
                }
            };
            let _ = tokio::time::timeout(COLLECT_INTERVAL, collect_when_due).await;
            self.with_recorder(Recorder::save_due).await;
        }
    }

    /// Writes the records that have changed.
    pub async fn save(&self) {
        self.with_recorder(Recorder::save_all).await;
    }

    /// Waits until a query or page may hold this much memory. Reserve nothing else meanwhile.
    pub async fn reserve_memory(&self, bytes: u64) -> OwnedSemaphorePermit {
        self.memory.reserve(usize::try_from(bytes).unwrap_or(usize::MAX)).await
    }

    /// Returns the default value if the node is stopping.
    pub(crate) async fn with_recorder<T: Default + Send + 'static>(
        &self,
        work: impl FnOnce(&Recorder) -> T + Send + 'static,
    ) -> T {
        let context = self.clone();
        let done = run_blocking(&self.node.control_runtime, move || work(&context.recorder));
        done.await.unwrap_or_default()
    }

    /// Runs a future on the thread `builds`, away from the data and control cores.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        work: impl Future<Output = Result<T, Status>> + Send + 'static,
    ) -> Result<T, Status> {
        self.runtime.spawn(work.boxed()).await.map_err(|_| stopping_status())?
    }

    /// Uses the local store on a blocking thread.
    pub(crate) async fn with_store<T: Send + 'static>(
        &self,
        work: impl FnOnce(&BuildStore) -> Result<T, Status> + Send + 'static,
    ) -> Result<T, Status> {
        let store = self.store.clone();
        run_blocking(&self.runtime, move || work(&store)).await.ok_or_else(stopping_status)?
    }

    /// As [`Self::with_store`] for a query, which leaves threads free for the streams.
    pub(crate) async fn query_store<T: Send + 'static>(
        &self,
        memory_bytes: u64,
        work: impl FnOnce(&BuildStore) -> Result<T, Status> + Send + 'static,
    ) -> Result<T, Status> {
        // A page that has reserved memory for a file must not wait for more to read it.
        let memory =
            if memory_bytes > 0 { Some(self.reserve_memory(memory_bytes).await) } else { None };
        let permit = self.queries.clone().acquire_owned().await.map_err(|_| stopping_status())?;
        self.with_store(move |store| {
            let _permits = (memory, permit);
            work(store)
        })
        .await
    }
}
