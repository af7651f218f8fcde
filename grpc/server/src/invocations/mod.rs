//! Bazel's build events. An invocation is one Bazel command.
//!
//! 1. `ingest.rs` receives a stream on any node and acknowledges its events in batches.
//! 2. `convert.rs` keeps what the pages show, and `redact.rs` removes secrets from it.
//! 3. `replicas.rs` sends each batch to the invocation's replicas. They are chosen by its ID, so a
//!    stream that resumes at another node continues the same logs.
//! 4. `store.rs` appends the events that a replica lacks to its log (`log.rs`), and keeps a summary
//!    (`summary.rs`) in memory for lists and search.
//! 5. When the stream has ended, `timeline.rs` and `target_index.rs` derive files from the log.
//! 6. `view.rs` answers a query about one invocation with one pass over its log.
//! 7. `retention.rs` removes old invocations, and `repair.rs` restores lost replicas.
//!
//! All of it runs on the thread `builds` and its blocking threads, at a low priority.

mod convert;
pub(crate) mod ingest;
mod log;
mod ranges;
mod redact;
mod repair;
pub(crate) mod replicas;
mod retention;
pub(crate) mod store;
pub mod summary;
mod target_index;
mod timeline;
pub(crate) mod trends;
pub(crate) mod view;

pub(crate) use crate::invocations::retention::INVOCATIONS_MAX;

use crate::{
    invocations::{retention::Retention, store::InvocationStore},
    services::stopping_status,
};
use backends::peers::PeerNetwork;
use std::{io, path::PathBuf, sync::Arc, time::Duration};
use tokio::{runtime, sync::Semaphore};
use tonic::Status;

/// Threads for file I/O. Queries may take [`QUERIES_MAX`] of them.
const BLOCKING_THREADS: usize = 4;
/// Concurrent queries. Each needs memory for all targets of an invocation.
const QUERIES_MAX: usize = 2;
/// Streams beyond this number record only their summary and failures.
const FULL_STREAMS_MAX: usize = 2000;
/// Files that are read from the CAS and not yet appended to their logs.
const KEPT_FILE_READS_MAX: usize = 2;
/// The nice value of the threads.
const NICENESS: i32 = 5;
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(1);
/// The largest event of a client, and the largest message between nodes. Bazel announces all
/// targets of a pattern in one event.
pub const MESSAGE_BYTES_MAX: usize = 64 << 20;

pub struct InvocationsConfig {
    pub directory: PathBuf,
    pub retention: Duration,
    pub bytes_max: u64,
    /// `None` outside of a cluster.
    pub peering: Option<Arc<PeerNetwork>>,
    /// Replicas of each invocation.
    pub copies: usize,
    /// How long a node is down before its replicas are restored elsewhere.
    pub out_after: Duration,
}

/// The invocations of this node and its cluster. Clones share them.
#[derive(Clone)]
pub struct Invocations {
    store: Arc<InvocationStore>,
    runtime: runtime::Handle,
    peering: Option<Arc<PeerNetwork>>,
    copies: usize,
    queries: Arc<Semaphore>,
    full_streams: Arc<Semaphore>,
    kept_file_reads: Arc<Semaphore>,
}

impl Invocations {
    /// Starts the thread, which inherits the caller's CPUs and runs until the process ends.
    pub fn start(config: InvocationsConfig) -> io::Result<Self> {
        let runtime = runtime::Builder::new_current_thread()
            .enable_time()
            .thread_name("builds")
            .max_blocking_threads(BLOCKING_THREADS)
            .build()?;
        let retention = Retention { age_max: config.retention, bytes_max: config.bytes_max };
        let invocations = Self {
            store: Arc::new(InvocationStore::new(config.directory, retention)),
            runtime: runtime.handle().clone(),
            peering: config.peering,
            copies: config.copies,
            queries: Arc::new(Semaphore::new(QUERIES_MAX)),
            full_streams: Arc::new(Semaphore::new(FULL_STREAMS_MAX)),
            kept_file_reads: Arc::new(Semaphore::new(KEPT_FILE_READS_MAX)),
        };
        runtime.spawn(repair::repair_replicas(invocations.clone(), config.out_after));
        let maintained = invocations.clone();
        std::thread::Builder::new().name("builds".to_owned()).spawn(move || {
            // On Linux this affects one thread, and those that it starts. It fails only if the
            // node already has a lower priority.
            let _ = rustix::process::setpriority_process(None, NICENESS);
            runtime.block_on(async {
                loop {
                    let _ = maintained.with_store(InvocationStore::maintain).await;
                    tokio::time::sleep(MAINTENANCE_INTERVAL).await;
                }
            })
        })?;
        Ok(invocations)
    }

    /// Runs a future on the thread of the invocations, away from the data and control cores.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        work: impl Future<Output = Result<T, Status>> + Send + 'static,
    ) -> Result<T, Status> {
        self.runtime.spawn(work).await.map_err(|_| stopping_status())?
    }

    /// Uses the local store on a blocking thread. Call it within [`Self::run`], because a new
    /// thread inherits the CPUs and the priority of the one that starts it.
    pub(crate) async fn with_store<T: Send + 'static>(
        &self,
        work: impl FnOnce(&InvocationStore) -> Result<T, Status> + Send + 'static,
    ) -> Result<T, Status> {
        let store = self.store.clone();
        self.runtime.spawn_blocking(move || work(&store)).await.map_err(|_| stopping_status())?
    }

    /// As [`Self::with_store`] for a query, which leaves threads free for the streams.
    pub(crate) async fn query_store<T: Send + 'static>(
        &self,
        work: impl FnOnce(&InvocationStore) -> Result<T, Status> + Send + 'static,
    ) -> Result<T, Status> {
        let permit = self.queries.clone().acquire_owned().await.map_err(|_| stopping_status())?;
        self.with_store(move |store| {
            let _permit = permit;
            work(store)
        })
        .await
    }
}

fn now_ms() -> i64 {
    crate::metrics::unix_ms(std::time::SystemTime::now())
}

fn io_status(error: io::Error) -> Status {
    Status::internal(format!("the events of the build can't be read or written: {error}"))
}
