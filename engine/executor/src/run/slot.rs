//! What one worker keeps from one action to the next, and how that is prepared.

use crate::{
    inputs::{
        directories::{DirectoryOwner, create_directory, open_directory},
        exec_root::ExecRoot,
        input_cache::pool::ReleasedParts,
        reused_inodes::{InodeState, renew_directory, renew_file},
    },
    run::{context::WorkerContext, disk_contexts::drop_in_background, sandboxes::Sandboxes},
};
use action::{ExecError, PreparedAction};
use rustix::{
    fd::OwnedFd,
    fs::{CWD, Mode, OFlags},
};
use sandbox::{OverlayMounter, ReservedSandbox, SandboxedProcess, SlotCgroup};
use scheduler::OutputFiles;
use std::{fs::File, path::PathBuf, sync::Arc};

/// What one worker keeps from one action to the next.
pub(crate) struct WorkerSlot {
    pub(crate) number: usize,
    /// Created for the first action that has resource limits.
    limited_cgroup: Option<SlotCgroup>,
    /// Created for the first action that has none.
    unlimited_cgroup: Option<SlotCgroup>,
    /// That of the current action, if it has containers.
    pub(crate) engine_cgroup: Option<SlotCgroup>,
    /// For stdout and stderr of the next action.
    output_files: Option<[File; 2]>,
    /// What new files for output and new execution roots look like. `None` where they are not used
    /// again.
    new_output_file: Option<InodeState>,
    new_root: Option<InodeState>,
    /// For the next action, if it needs the same sandbox as the last one.
    pub(crate) reserved_sandbox: Option<ReservedSandbox>,
    /// The next action's execution root.
    pub(crate) prepared_root: PreparedRoot,
    /// Started for the first action that needs it.
    pub(crate) mounter: Option<OverlayMounter>,
    /// Set from the end of an action until its result is reported.
    pub(crate) released_parts: Vec<ReleasedParts>,
    used_roots: u64,
    pub(crate) previous_action: PreviousAction,
}

/// How far the execution root of the next action is.
pub(crate) enum PreparedRoot {
    Missing,
    /// An empty directory.
    Directory,
    /// The directory of the last action, with what that has left there.
    Used(OwnedFd),
}

/// What an ended action leaves open. Closing it takes time, so the worker does that when it is
/// idle.
#[derive(Default)]
pub(crate) struct PreviousAction {
    pub(crate) child: Option<SandboxedProcess>,
    pub(crate) output: Option<Arc<OutputFiles>>,
    pub(crate) root: Option<ExecRoot>,
    /// Whether nobody can have its files open any more: its processes are dead, and without the
    /// host's network they could give them to no others.
    pub(crate) is_alone: bool,
}

impl PreviousAction {
    /// Its output files, if they can be made like `new`.
    pub(super) fn renew_output_files(&mut self, new: &InodeState) -> Option<[File; 2]> {
        // `None` also while a client follows the output.
        let output = self.output.as_mut().filter(|_| self.is_alone).and_then(Arc::get_mut)?;
        let is_new = |file: &File| matches!(renew_file(file, new), Ok(true));
        let are_new = is_new(&output.stdout) && is_new(&output.stderr);
        let output = self.output.take_if(|_| are_new).and_then(Arc::into_inner)?;
        Some([output.stdout, output.stderr])
    }
}

impl WorkerSlot {
    pub(crate) fn new(number: usize) -> Self {
        Self {
            number,
            limited_cgroup: None,
            unlimited_cgroup: None,
            engine_cgroup: None,
            output_files: None,
            new_output_file: None,
            new_root: None,
            reserved_sandbox: None,
            prepared_root: PreparedRoot::Missing,
            mounter: None,
            released_parts: Vec::new(),
            used_roots: 0,
            previous_action: PreviousAction::default(),
        }
    }

    /// The name of the current execution root. No other directory of this process has had it.
    pub(crate) fn root_name(&self) -> String {
        format!("{}-{}", self.used_roots, self.number)
    }

    const fn next_root(&mut self) {
        self.used_roots += 1;
    }

    /// The cgroup for an action, with its limits set; `None` where this node has no cgroups.
    ///
    /// # Errors
    /// As [`Sandboxes::prepare_cgroup`].
    pub(crate) fn prepare_cgroup(
        &mut self,
        sandboxes: &Sandboxes,
        action: &PreparedAction,
        owner: DirectoryOwner,
    ) -> Result<Option<&mut SlotCgroup>, ExecError> {
        let number = self.number;
        if action.sandbox.mode.containers {
            self.engine_cgroup = None;
            return sandboxes.prepare_cgroup(&mut self.engine_cgroup, action, |cgroups| {
                cgroups.create_for_containers(number, owner.host_user().gid)
            });
        }
        match sandboxes.limits_of(action).is_unlimited() {
            true => sandboxes.prepare_cgroup(&mut self.unlimited_cgroup, action, |cgroups| {
                cgroups.create_unlimited_slot(number)
            }),
            false => sandboxes.prepare_cgroup(&mut self.limited_cgroup, action, |cgroups| {
                cgroups.create_slot(number)
            }),
        }
    }
}

impl WorkerContext {
    /// Lets go of all that a worker has on these disks.
    pub(crate) fn leave_disks(self: Arc<Self>, slot: &mut WorkerSlot) {
        (slot.reserved_sandbox, slot.previous_action.child) = (None, None);
        (slot.new_output_file, slot.new_root) = (None, None);
        let root = std::mem::replace(&mut slot.prepared_root, PreparedRoot::Missing);
        self.remove_root(slot);
        let previous = std::mem::take(&mut slot.previous_action);
        drop_in_background((root, previous, slot.output_files.take(), slot.mounter.take(), self));
    }

    /// Where the worker's next command writes its stdout and stderr.
    pub(crate) fn next_output(&self, slot: &mut WorkerSlot) -> Result<Arc<OutputFiles>, ExecError> {
        let files = slot.output_files.take();
        let [stdout, stderr] = files.map_or_else(|| self.next_output_files(slot), Ok)?;
        Ok(Arc::new(OutputFiles::new(stdout, stderr, self.limits.stream_bytes_max)))
    }

    /// Unnamed files for stdout and stderr of a worker's next action: those of the last one, if
    /// they can be made like new.
    fn next_output_files(&self, slot: &mut WorkerSlot) -> Result<[File; 2], ExecError> {
        if let Some(new) = &slot.new_output_file
            && let Some(files) = slot.previous_action.renew_output_files(new)
        {
            return Ok(files);
        }
        let owner = self.slot_owner(slot.number);
        let files = [self.create_output_file(owner)?, self.create_output_file(owner)?];
        if self.can_reuse_inodes && slot.new_output_file.is_none() {
            slot.new_output_file = InodeState::of(&files[0]).ok();
        }
        Ok(files)
    }

    /// An unnamed file that the action's user may write to.
    pub(crate) fn create_output_file(&self, owner: DirectoryOwner) -> Result<File, ExecError> {
        let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC;
        let file = rustix::fs::open(&self.roots_dir, flags, Mode::from_raw_mode(0o600))?;
        owner.chown(&file)?;
        Ok(File::from(file))
    }

    /// Prepares what the worker's next action needs whatever it is: its execution root and output
    /// files. Errors are ignored: the action tries again, and reports what fails.
    pub(crate) fn prepare_next_root(&self, slot: &mut WorkerSlot) {
        // The next action most likely needs what the last one did. This also unmounts the overlay.
        let root = slot.previous_action.root.take();
        if root.is_none_or(|root| root.is_reusable) {
            match self.create_root(slot) {
                Ok(_) => slot.prepared_root = PreparedRoot::Directory,
                Err(_) => self.remove_root(slot),
            }
        }
        if slot.output_files.is_none() {
            slot.output_files = self.next_output_files(slot).ok();
        }
        slot.previous_action.output = None;
    }

    /// Gives an execution root without an overlay: the prepared one, that of the last action if it
    /// can be made like new, or a new one.
    pub(crate) fn create_root(&self, slot: &mut WorkerSlot) -> Result<PathBuf, ExecError> {
        let is_ready = match (&slot.prepared_root, &slot.new_root) {
            (PreparedRoot::Directory, _) => true,
            (PreparedRoot::Used(root), Some(new)) => matches!(renew_directory(root, new), Ok(true)),
            _ => false,
        };
        if !is_ready {
            self.discard_prepared_root(slot);
        }
        slot.prepared_root = PreparedRoot::Missing;
        let path = self.roots_dir.join(slot.root_name());
        if !is_ready {
            create_directory(CWD, &path, self.slot_owner(slot.number))?;
            if self.can_reuse_inodes && slot.new_root.is_none() {
                slot.new_root = InodeState::of(open_directory(CWD, &path)?).ok();
            }
        }
        Ok(path)
    }

    /// Keeps the execution root of an ended action for the next one, or has it removed. Checks the
    /// inputs that have gone back to the pool.
    pub(crate) fn leave_root(&self, slot: &mut WorkerSlot) {
        let previous = &mut slot.previous_action;
        let is_reusable = previous.is_alone && slot.new_root.is_some();
        match previous.root.take_if(|root| is_reusable && root.is_reusable) {
            Some(root) => slot.prepared_root = PreparedRoot::Used(root.directory),
            None => self.remove_root(slot),
        }
        for released in slot.released_parts.drain(..) {
            self.input_pool().inspect(|pool| pool.clean_up(&released));
        }
    }

    /// Offers the pooled copies of a root to other actions. No process may have any of them open.
    pub(crate) fn release_to_pool(&self, slot: &mut WorkerSlot, root: &mut ExecRoot) {
        if let Some(pool) = self.input_pool() {
            slot.released_parts.extend(root.pooled.drain(..).map(|it| pool.release(it)));
        }
    }

    /// Makes sure that no directory has the name of the next execution root.
    pub(crate) fn discard_prepared_root(&self, slot: &mut WorkerSlot) {
        if !matches!(slot.prepared_root, PreparedRoot::Missing) {
            self.remove_root(slot);
        }
    }

    /// Reserves a sandbox for the next action, built like that of the last one.
    pub(crate) fn reserve_sandbox(&self, slot: &mut WorkerSlot) {
        let child = slot.previous_action.child.take();
        slot.reserved_sandbox = child.and_then(|child| self.sandboxes.spawner.reserve(child));
    }

    /// Gives up the reserved sandbox and the prepared root.
    pub(crate) fn release_reserved(&self, slot: &mut WorkerSlot) {
        slot.reserved_sandbox = None;
        self.remove_root(slot);
    }

    /// Has the execution root removed in the background, and names a new one.
    pub(crate) fn remove_root(&self, slot: &mut WorkerSlot) {
        slot.prepared_root = PreparedRoot::Missing;
        self.remover.remove(&self.roots_dir, &slot.root_name());
        slot.next_root();
    }
}
