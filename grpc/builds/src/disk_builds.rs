//! The builds on one state disk, with every lock and permit that a thread holds while it uses that
//! disk. All of them are replaced with the disk, so threads that hang on it block nobody.

use crate::{
    BuildContext, blocking::run_blocking, calls::BuildLogs, io_status, recorder::Recorder,
    store::BuildStore,
};
use cache::DiskRoot;
use protocol::error_status::stopping_status;
use std::{io, sync::Arc};
use tokio::sync::Semaphore;
use tonic::Status;

/// Threads for file I/O. Queries may take [`QUERIES_MAX`] of them.
pub(crate) const THREADS: usize = 4;
/// Concurrent queries that read a whole part of a build.
const QUERIES_MAX: usize = 2;

pub(crate) struct DiskBuilds {
    store: Arc<BuildStore>,
    recorder: Recorder,
    /// Both are closed once another disk has taken over.
    threads: Arc<Semaphore>,
    queries: Arc<Semaphore>,
}

impl DiskBuilds {
    pub(crate) fn new(store: BuildStore, calls: BuildLogs) -> Arc<Self> {
        let store = Arc::new(store);
        Arc::new(Self {
            recorder: Recorder::new(calls, store.clone()),
            store,
            threads: Arc::new(Semaphore::new(THREADS)),
            queries: Arc::new(Semaphore::new(QUERIES_MAX)),
        })
    }
}

impl BuildContext {
    fn on_disk(&self) -> Arc<DiskBuilds> {
        self.disk_builds.lock().clone()
    }

    /// Continues on another disk, and lets go of the present one. It must not be cancelled.
    pub async fn move_to(&self, root: DiskRoot) {
        let former = self.on_disk();
        let next = DiskBuilds::new(former.store.successor(root), self.node.calls.clone());
        let (context, from) = (self.clone(), former.clone());
        let replace = move || {
            next.recorder.take_over(&from.recorder);
            *context.disk_builds.lock() = next;
        };
        run_blocking(&self.node.control_runtime, replace).await;
        let idle = former.threads.acquire_many(THREADS as u32);
        let idle = self.state_disk.unless_retired(&former.store.root, idle).await;
        former.threads.close();
        former.queries.close();
        drop(idle);
        drop(self.node.control_runtime.spawn_blocking(move || former.store.close()));
    }

    /// Copies the builds of a former state disk, which can then be removed there.
    pub async fn adopt(&self, from: DiskRoot) -> io::Result<()> {
        // A record that is saved first is not replaced by an earlier one of its build.
        self.save().await;
        let builds = self.on_disk();
        let adopted = run_blocking(&self.runtime, move || builds.store.adopt(&from)).await;
        adopted.unwrap_or_else(|| Err(io::ErrorKind::Interrupted.into()))
    }

    /// Returns the default value if the node is stopping, or the disk is lost.
    pub(crate) async fn with_recorder<T: Default + Send + 'static>(
        &self,
        work: impl FnOnce(&Recorder) -> T + Send + 'static,
    ) -> T {
        let builds = self.on_disk();
        let root = builds.store.root.clone();
        let done = run_blocking(&self.node.control_runtime, move || work(&builds.recorder));
        self.state_disk.unless_retired(&root, done).await.ok().flatten().unwrap_or_default()
    }

    /// Uses the local store on a blocking thread.
    pub(crate) async fn with_store<T: Send + 'static>(
        &self,
        work: impl FnOnce(&BuildStore) -> Result<T, Status> + Send + 'static,
    ) -> Result<T, Status> {
        // Each further turn follows a change of the disk.
        let (store, thread) = loop {
            let builds = self.on_disk();
            if let Ok(thread) = builds.threads.clone().acquire_owned().await {
                break (builds.store.clone(), thread);
            }
        };
        let root = store.root.clone();
        let done = run_blocking(&self.runtime, move || {
            let _thread = thread;
            store.root.run(|| Ok(work(&store))).map_err(io_status)?
        });
        let done = self.state_disk.unless_retired(&root, done).await.map_err(io_status)?;
        done.ok_or_else(stopping_status)?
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
        let permit = self.on_disk().queries.clone().acquire_owned().await;
        self.with_store(move |store| {
            let _permits = (memory, permit);
            work(store)
        })
        .await
    }
}
