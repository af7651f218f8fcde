//! The process of a persistent worker, in its own sandbox, and the slots in which it runs actions.

use crate::{
    inputs::{directories::DirectoryOwner, trash::Trash},
    persistent_worker::{
        pipe::{RequestError, WaitLimits, WorkerPipe},
        pool::SlotNumber,
        workdir::Workdir,
    },
    run::{disk_watch::WatchGuard, process_tree::cpu_time},
};
use action::persistent_worker_request::PersistentWorkerRequest;
use base::digest::Digest;
use proto::worker::{WorkRequest, WorkResponse};
use sandbox::{SandboxedProcess, SlotCgroup};
use std::{
    fs::File,
    os::{
        fd::{AsFd, OwnedFd},
        unix::fs::FileExt,
    },
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicI32, AtomicU32, AtomicU64, Ordering},
    },
    time::Duration,
};

/// Bytes of its last stderr output that are logged when a worker fails.
const STDERR_TAIL_BYTES: u64 = 2000;

/// A running persistent worker. Dropping it ends the process and removes its root.
#[derive(Debug)]
pub(crate) struct WorkerProcess {
    /// The digest of everything that it is made of.
    pub(crate) key: Digest,
    /// How often the store had lost a blob when the worker was started. Later losses may concern
    /// its files.
    pub(crate) generation: u64,
    /// The first word of its command line, for the log.
    pub(crate) program: String,
    pub(crate) requested: PersistentWorkerRequest,
    pub(crate) child: SandboxedProcess,
    pub(crate) pipe: WorkerPipe,
    /// Its stderr.
    pub(crate) stderr: File,
    /// Actions that it has run.
    pub(crate) actions_done: AtomicU64,
    /// Whether its failure has been counted.
    pub(crate) has_failed: AtomicBool,
    /// The ID of its last request.
    pub(crate) last_request: AtomicI32,
    /// Slots that it was given, for a multiplex worker.
    pub(crate) slots_created: AtomicU64,
    /// Its memory at the end of its last action.
    pub(crate) memory_bytes: AtomicU64,
    /// How often the inputs of any of its slots were replaced.
    pub(crate) updates: AtomicU32,
    pub(crate) trash: Arc<Trash>,
    /// The name of its execution root.
    pub(crate) root_name: String,
    pub(crate) root: OwnedFd,
    pub(crate) owner: DirectoryOwner,
    pub(crate) cgroup: Option<SlotCgroup>,
    /// The CPUs to which it is pinned; empty for all.
    pub(crate) cpus: Vec<usize>,
    pub(crate) disk_watch: WatchGuard,
    /// The last field: the number may only be used again when all others are dropped.
    pub(crate) _number: SlotNumber,
}

impl WorkerProcess {
    /// Whether it can run another action.
    pub(crate) fn is_usable(&self, generation: u64) -> bool {
        self.generation == generation && self.pipe.is_open() && !self.child.has_ended()
    }

    /// Whether the kernel has ever killed one of its processes for lack of memory. Without a memory
    /// cgroup, that is `None`.
    pub(crate) fn has_lost_process(&self) -> Option<bool> {
        Some(self.cgroup.as_ref()?.oom_kills()? > 0)
    }

    /// The end of its stderr output.
    pub(crate) fn stderr_tail(&self) -> String {
        let length = self.stderr.metadata().map_or(0, |found| found.len());
        let mut bytes = vec![0; usize::try_from(length.min(STDERR_TAIL_BYTES)).unwrap_or(0)];
        // After an error the text is empty.
        let _ = self.stderr.read_exact_at(&mut bytes, length.saturating_sub(STDERR_TAIL_BYTES));
        // The file was truncated under its writer, so it may begin with zeros.
        String::from_utf8_lossy(&bytes).trim_matches('\0').to_owned()
    }
}

impl Drop for WorkerProcess {
    fn drop(&mut self) {
        // Kills it, whatever this returns.
        let _ = self.child.wait_for_sandbox(Some(Duration::ZERO), None);
        self.pipe.join_reader();
        self.trash.remover.remove(&self.trash.roots_dir, &self.root_name);
    }
}

/// A place in which a worker runs one action after the other.
#[derive(Debug)]
pub(crate) struct ProcessSlot {
    pub(crate) workdir: Workdir,
    /// The path of `workdir` from the root of the worker; empty for the root itself.
    pub(crate) directory: String,
    pub(crate) process: Arc<WorkerProcess>,
}

impl ProcessSlot {
    /// Runs the action whose inputs are in `workdir`.
    pub(crate) fn run_action(
        &self,
        arguments: Vec<String>,
        limits: WaitLimits<'_>,
    ) -> Result<WorkResponse, RequestError> {
        // Bazel uses 0 for workers that run one action at a time.
        let request_id = match &*self.directory {
            "" => 0,
            _ => self.process.last_request.fetch_add(1, Ordering::Relaxed).wrapping_add(1),
        };
        let request = WorkRequest {
            arguments,
            inputs: self.workdir.manifest().request_inputs(),
            request_id,
            sandbox_dir: self.directory.clone(),
            ..WorkRequest::default()
        };
        let cpu_time = || cpu_time(self.process.child.as_fd()).ok();
        let response = self.process.pipe.request(&request, limits, &cpu_time)?;
        // Its stderr output so far belongs to ended actions.
        let _ = self.process.stderr.set_len(0);
        Ok(response)
    }
}
