//! The threads that call the upstream and other nodes, and download files for clients, so that no
//! data core waits for the network. The tier thread runs on the control CPUs. A node with several
//! data cores also has a transfer thread for each, on the helper CPUs.

use base::tier::threads;
use cache::transfer_threads;
use runtime::cpu_placement::{self, CpuPlacement};
use std::{
    io,
    thread::{self, JoinHandle},
    time::Duration,
};
use tokio::{
    runtime::{Builder, Handle},
    sync::oneshot,
};

/// How long a stopping node waits for disk writes, which cannot be cancelled.
const STOP_TIME_MAX: Duration = Duration::from_secs(5);

/// The running threads.
pub(crate) struct TierThreads {
    tiers: RuntimeThread,
    transfers: Vec<RuntimeThread>,
}

impl TierThreads {
    pub(crate) fn start(placement: &CpuPlacement) -> io::Result<Self> {
        let mut cores = placement.cores();
        // A single transfer thread would only add two changes of thread to each transfer.
        cores.truncate(if cores.len() > 1 { threads::THREADS_MAX } else { 0 });
        let transfers = cores.into_iter().enumerate().map(|(number, cpus)| {
            let set_number = move || threads::set_current_thread(number);
            RuntimeThread::start(format!("transfer-{number}"), cpus.helpers, set_number)
        });
        let transfers: Vec<RuntimeThread> = transfers.collect::<io::Result<_>>()?;
        let runtimes = transfers.iter().map(|thread| thread.runtime.clone()).collect();
        let pass_transfers = move || transfer_threads::pass_transfers_to(runtimes);
        let tiers =
            RuntimeThread::start("tiers".to_owned(), placement.control.clone(), pass_transfers)?;
        Ok(Self { tiers, transfers })
    }

    /// The runtime of the tier thread.
    pub(crate) const fn runtime(&self) -> &Handle {
        &self.tiers.runtime
    }

    /// Running calls are cancelled; the backlog stays on disk.
    pub(crate) fn stop(self) {
        self.tiers.stop();
        self.transfers.into_iter().for_each(RuntimeThread::stop);
    }
}

/// A thread with a tokio runtime of its own.
struct RuntimeThread {
    runtime: Handle,
    thread: JoinHandle<()>,
    stop: oneshot::Sender<()>,
}

impl RuntimeThread {
    /// The thread calls `prepare` before its first task.
    fn start(
        name: String,
        cpus: Vec<usize>,
        prepare: impl FnOnce() + Send + 'static,
    ) -> io::Result<Self> {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let handle = runtime.handle().clone();
        let (stop, stopped) = oneshot::channel::<()>();
        let thread = thread::Builder::new().name(name).spawn(move || {
            if let Err(error) = cpu_placement::bind_thread(&cpus) {
                tracing::warn!(%error, ?cpus, "can't pin a thread to its CPUs");
            }
            runtime::executor::request_short_time_slices();
            let _cache = allocator::ThreadCache::start();
            prepare();
            // An error means that the sender was dropped, which stops the thread too.
            let _ = runtime.block_on(stopped);
            // A repository may be unpacked for minutes yet, which ends with the process.
            runtime.shutdown_timeout(STOP_TIME_MAX);
        })?;
        Ok(Self { runtime: handle, thread, stop })
    }

    fn stop(self) {
        // An error means that the thread has ended already.
        let _ = self.stop.send(());
        if self.thread.join().is_err() {
            tracing::error!("a thread for the upstream and other nodes panicked");
        }
    }
}
