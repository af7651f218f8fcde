//! What the build features share on one node, and the threads on which they run.
//!
//! Streams, queries and replication run on the thread `builds` and its blocking threads, at a low
//! priority. The recorder uses the control runtime's, because it has to keep up with the data
//! cores.

use crate::{
    calls::BuildLogs,
    disk_builds::{DiskBuilds, THREADS},
    findings::Findings,
    ingest::broken_streams::BrokenStreams,
    printed_actions::RecentlyChecked,
    recorder::Recorder,
    replication::Replicator,
    store::{BuildStore, Retention},
};
use backends::peers::queries::Peers;
use base::settings::store::DISKS_MAX;
use cache::{Cache, StateDisk};
use futures_util::FutureExt;
use net::protocol::connection_memory::MemoryBudget;
use parking_lot::Mutex;
use protocol::error_status::stopping_status;
use scheduler::Executions;
use std::{io, sync::Arc, time::Duration};
use tokio::{
    runtime::{self, Handle},
    sync::{OwnedSemaphorePermit, Semaphore},
    task::JoinHandle,
};
use tonic::Status;

/// Those of a former state disk may hang. Each disk has one more to adopt builds.
const BLOCKING_THREADS: usize = (THREADS + 1) * DISKS_MAX;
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
    pub state_disk: StateDisk,
    pub retention: Duration,
    pub bytes_max: u64,
    /// Replicas of each build.
    pub copies: usize,
    /// How long a node is down before its replicas are restored elsewhere.
    pub out_after: Duration,
    /// Memory for what queries and pages read.
    pub memory_bytes: usize,
    pub shown_variables: Vec<String>,
    /// How long the CAS keeps a blob that was read, at least.
    pub lease: Duration,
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
    pub(crate) shown_variables: Vec<String>,
    pub(crate) recently_checked: Mutex<RecentlyChecked>,
    pub(crate) full_streams: Arc<Semaphore>,
    pub(crate) broken_streams: BrokenStreams,
    pub(crate) kept_file_reads: Arc<Semaphore>,
    pub(crate) state_disk: StateDisk,
    pub(crate) disk_builds: Mutex<Arc<DiskBuilds>>,
    pub(crate) runtime: Handle,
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
        let store = BuildStore::new(config.state_disk.current(), node.node_id.clone(), retention);
        let context = Self(Arc::new(SharedState {
            broken_streams: BrokenStreams::default(),
            replicator: Replicator::new(config.copies, config.out_after),
            analyses: Arc::new(Semaphore::new(ANALYSES_MAX)),
            log_bytes_max: config.memory_bytes / ANALYSES_MAX,
            shown_variables: config.shown_variables,
            recently_checked: Mutex::new(RecentlyChecked::new(config.lease)),
            full_streams: Arc::new(Semaphore::new(FULL_STREAMS_MAX)),
            kept_file_reads: Arc::new(Semaphore::new(KEPT_FILE_READS_MAX)),
            state_disk: config.state_disk,
            disk_builds: Mutex::new(DiskBuilds::new(store, node.calls.clone())),
            runtime: runtime.handle().clone(),
            memory: MemoryBudget::new(config.memory_bytes),
            node,
        }));
        runtime.spawn(context.clone().replicate_builds());
        let maintained = context.clone();
        std::thread::Builder::new().name("builds".to_owned()).spawn(move || {
            // On Linux this affects one thread, and those that it starts. It fails only if the
            // node already has a lower priority.
            let _ = rustix::process::setpriority_process(None, NICENESS);
            runtime.block_on(async {
                loop {
                    let maintain = |store: &BuildStore| {
                        store.maintain();
                        Ok(())
                    };
                    let _ = maintained.with_store(maintain).await;
                    tokio::time::sleep(MAINTENANCE_INTERVAL).await;
                }
            })
        })?;
        Ok(context)
    }

    /// Collects the calls of the data cores for as long as it is polled.
    pub async fn record_calls(self) {
        let mut check: Option<JoinHandle<()>> = None;
        loop {
            let collect_when_due = async {
                loop {
                    self.node.calls.wait_until_due().await;
                    self.with_recorder(Recorder::collect).await;
                }
            };
            let _ = tokio::time::timeout(COLLECT_INTERVAL, collect_when_due).await;
            self.broken_streams.remove_expired();
            let may_check = check.as_ref().is_none_or(JoinHandle::is_finished);
            let save = move |recorder: &Recorder| {
                recorder.save_due();
                if may_check { recorder.take_printed() } else { Vec::new() }
            };
            let printed = self.with_recorder(save).await;
            if !printed.is_empty() {
                check = Some(tokio::spawn(self.clone().check_printed(printed)));
            }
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

    /// Runs a future on the thread `builds`, away from the data and control cores.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        work: impl Future<Output = Result<T, Status>> + Send + 'static,
    ) -> Result<T, Status> {
        self.runtime.spawn(work.boxed()).await.map_err(|_| stopping_status())?
    }
}
