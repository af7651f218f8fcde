//! The state of workers: what all workers of a node share, what those of one disk share, and what
//! each one keeps from one action to the next.

use crate::{
    ExecError, ExecLimits,
    action::{prepare::PreparedAction, resource_limits},
    inputs::{
        counts::InputCounters,
        directories::{DirectoryOwner, create_directory, open_directory},
        directory_remover::DirectoryRemover,
        exec_root::{ExecRoot, ROOT_BESIDE_CONTAINERS},
        input_cache::InputCache,
        input_changes::differs_from_mark,
        pool::{InputPool, ReleasedParts},
        staging_choice::{InputSharing, LearnedStaging},
        trash::Trash,
        unused::InputSampler,
    },
    reuse::Reuse,
    run::{
        cpu_pool::{ActionCpus, CpuPool},
        device_pool::{ActionDevices, DevicePool},
        disk_contexts::{DiskSet, drop_in_background},
        disk_probe::DiskProbe,
        disk_watch::DiskWatch,
        host_files::HostFiles,
        live_output::OutputFiles,
        memory_watch::MachineOomKills,
        reused_inodes::{InodeState, renew_directory, renew_file},
    },
};
use base::env::clock::Clock;
use cache::Cas;
use parking_lot::Mutex;
use rustix::{
    fd::OwnedFd,
    fs::{CWD, Mode, OFlags},
};
use sandbox::{
    CgroupLimits, EnforcedLimits, NodeCgroups, OverlayMounter, ReservedSandbox, SandboxSpec,
    SandboxedProcess, SlotCgroup, Spawner, WriteQueue,
};
use std::{
    fs::File,
    io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

/// The queues in which the kernel reports writes on the overlays of all disks. Slots share them.
const WRITE_QUEUES: usize = 16;

/// What starts sandboxes, and the cgroups that limit them.
#[derive(Debug)]
pub struct Sandboxes {
    /// The process that starts sandboxes.
    pub spawner: Spawner,
    /// `None` where this process may not create cgroups.
    pub cgroups: Option<NodeCgroups>,
    /// How actions can share staged inputs.
    pub input_sharing: InputSharing,
}

impl Sandboxes {
    /// Which resource limits cgroups enforce on this node.
    #[must_use]
    pub fn enforced(&self) -> EnforcedLimits {
        self.cgroups.as_ref().map(NodeCgroups::enforced).unwrap_or_default()
    }

    /// The action's limits, as far as this node enforces them.
    fn limits_of(&self, action: &PreparedAction) -> CgroupLimits {
        resource_limits::enforceable_limits(action.resource_limits, self.enforced())
    }

    /// Sets `cgroup` up for an action, after creating it if need be. `None` where this node has no
    /// cgroups, or the kernel refuses one that would only measure the action.
    ///
    /// # Errors
    /// `WorkerFailed` where the kernel refuses a cgroup for an action with limits.
    pub(crate) fn prepare_cgroup<'a>(
        &self,
        cgroup: &'a mut Option<SlotCgroup>,
        action: &PreparedAction,
        create: impl FnOnce(&NodeCgroups) -> io::Result<SlotCgroup>,
    ) -> Result<Option<&'a mut SlotCgroup>, ExecError> {
        let Some(cgroups) = &self.cgroups else { return Ok(None) };
        let limits = self.limits_of(action);
        let prepared = cgroup.take().map_or_else(|| create(cgroups), Ok).and_then(|created| {
            let created = cgroup.insert(created);
            created.set_limits(&limits)?;
            created.reserve_cpus(action.reservation.cpu_millis)
        });
        match prepared {
            Ok(()) => Ok(cgroup.as_mut()),
            Err(error) if limits.is_unlimited() => {
                tracing::debug!(%error, "running an action without a cgroup");
                Ok(None)
            }
            Err(error) => Err(ExecError::WorkerFailed(format!("cgroup: {error}"))),
        }
    }
}

/// Settings of every action's sandbox.
#[derive(Clone, Debug)]
pub struct SandboxConfig {
    /// What actions see of the host, read-only.
    pub mounts: sandbox::ToolchainMounts,
    /// Limits of one action.
    pub limits: sandbox::SandboxLimits,
    /// The user ID of the first worker's actions, where this process is root. Each further worker
    /// has the next one.
    pub uid_first: u32,
}

impl SandboxConfig {
    /// The user of the worker or persistent worker with this number.
    pub(crate) fn user(&self, number: usize) -> DirectoryOwner {
        let own = DirectoryOwner::of_this_process();
        if own.uid != 0 {
            return own;
        }
        let number = u32::try_from(number).expect("slots are bounded by the configuration");
        DirectoryOwner { uid: self.uid_first + number }
    }
}

/// What the workers of a node share.
pub(crate) struct NodeContext {
    pub(crate) store: Cas,
    pub(crate) limits: ExecLimits,
    pub(crate) sandboxes: Arc<Sandboxes>,
    pub(crate) sandbox_config: SandboxConfig,
    pub(crate) node_id: Arc<str>,
    pub(crate) clock: Clock,
    pub(crate) input_counters: Arc<InputCounters>,
    pub(crate) learned_staging: LearnedStaging,
    pub(crate) host_files: HostFiles,
    /// `None` where no runs are sampled for unused inputs.
    pub(crate) input_sampler: Option<InputSampler>,
    /// `None` where reuse is off, or runs can't be observed.
    pub(crate) reuse: Option<Reuse>,
    pub(crate) oom_kills: Arc<MachineOomKills>,
    pub(crate) cpus: CpuPool,
    pub(crate) devices: DevicePool,
}

/// The same for the workers of one disk.
#[derive(derive_more::Deref)]
pub(crate) struct WorkerContext {
    #[deref(forward)]
    pub(crate) node: Arc<NodeContext>,
    pub(crate) disks: Arc<DiskSet>,
    /// The position of its own disk among those.
    pub(crate) disk_index: usize,
    pub(crate) probe: DiskProbe,
    /// Until when actions avoid the disk after a shortage, by the node's clock.
    pub(crate) short_until: Mutex<Duration>,
    /// Holds the execution roots.
    pub(crate) roots_dir: PathBuf,
    /// Whether execution roots and output files can be used again there.
    pub(crate) can_reuse_inodes: bool,
    pub(crate) remover: DirectoryRemover,
    pub(crate) trash: Arc<Trash>,
    /// `None` with [`InputSharing::Off`].
    pub(crate) input_cache: Option<InputCache>,
    pub(crate) disk_watch: Arc<DiskWatch>,
    /// Each is created for the first overlay that needs it. Reading one opens files, so a hung disk
    /// must not share it with others.
    pub(crate) write_queues: [Mutex<Option<Arc<WriteQueue>>>; WRITE_QUEUES],
}

impl WorkerContext {
    pub(crate) fn input_pool(&self) -> Option<&InputPool> {
        self.input_cache.as_ref()?.pool.as_ref()
    }

    pub(crate) fn write_queue(&self, slot: usize) -> io::Result<Arc<WriteQueue>> {
        let disks = self.disks.disks.len();
        let mut queue = self.write_queues[slot / disks % WRITE_QUEUES.div_ceil(disks)].lock();
        let created = queue.take().map_or_else(|| WriteQueue::new(differs_from_mark), Ok)?;
        Ok(queue.insert(created).clone())
    }

    /// Changes when the files of a persistent worker may be damaged or out of service.
    pub(crate) fn files_generation(&self) -> u64 {
        self.store.loss_generation() + self.disks.generation
    }

    /// Lets go of all that a worker has on these disks.
    pub(crate) fn leave_disks(self: Arc<Self>, slot: &mut WorkerSlot) {
        (slot.reserved_sandbox, slot.previous_action.child) = (None, None);
        (slot.new_output_file, slot.new_root) = (None, None);
        let root = std::mem::replace(&mut slot.prepared_root, PreparedRoot::Missing);
        self.remove_root(slot);
        let previous = std::mem::take(&mut slot.previous_action);
        drop_in_background((root, previous, slot.output_files.take(), slot.mounter.take(), self));
    }

    /// A number that grows when a stored blob is damaged, also by a write that nobody else has
    /// noticed yet.
    pub(crate) fn damage_generation(&self) -> u64 {
        if let Some(changed_files) = &self.disks.changed_files {
            changed_files.verify(&self.store);
        }
        self.store.damage_generation()
    }

    /// The user under which the actions of a worker run.
    pub(crate) fn slot_owner(&self, slot: usize) -> DirectoryOwner {
        let is_shared = self.sandboxes.input_sharing == InputSharing::Pool { has_one_user: true };
        self.sandbox_config.user(if is_shared { 0 } else { slot })
    }

    /// The sandbox of the slot's next action, and the devices that it has until they are dropped.
    pub(crate) fn sandbox_with_devices(
        &self,
        slot: &WorkerSlot,
        action: &PreparedAction,
    ) -> Result<(SandboxSpec, ActionDevices<'_>), ExecError> {
        let devices = self.devices.take(action.devices)?;
        let mut root = self.roots_dir.join(slot.root_name());
        root.extend(action.sandbox.mode.containers.then_some(ROOT_BESIDE_CONTAINERS));
        let mut spec = self.sandbox_spec(&root, action, self.slot_owner(slot.number));
        spec.devices.clone_from(&devices.paths);
        if action.sandbox.mode.containers {
            spec.relay.is_optional = !action.sandbox.needs_relay;
            spec.relay.loopback_ports = self.limits.images.loopback_ports();
            // Containers end with the action, so Testcontainers need not pull its cleaner.
            const NO_CLEANER: &str = "TESTCONTAINERS_RYUK_DISABLED";
            if spec.environment.iter().all(|(name, _)| name != NO_CLEANER) {
                spec.environment.push((NO_CLEANER.to_owned(), true.to_string()));
            }
        }
        Ok((spec, devices))
    }

    /// The CPUs that an action sees: as many as its limit, or else its reservation, allows.
    pub(crate) fn take_cpus(&self, action: &PreparedAction) -> ActionCpus<'_> {
        let reserved = action.reservation.cpu_millis;
        self.cpus.take(action.resource_limits.cpu_millis.max(reserved), reserved)
    }

    /// The sandbox of an action, without devices and not pinned to CPUs.
    pub(crate) fn sandbox_spec(
        &self,
        root: &Path,
        action: &PreparedAction,
        owner: DirectoryOwner,
    ) -> SandboxSpec {
        SandboxSpec {
            exec_root: root.to_owned(),
            exec_root_path: action.sandbox.exec_root_path.clone(),
            working_directory: action.working_directory.clone(),
            arguments: action.arguments.clone(),
            environment: action.environment.clone(),
            uid: owner.uid,
            gid: owner.host_user().gid,
            image: action.image.as_ref().map(|image| image.current().root.clone()),
            user: action.sandbox.user(action.image.as_ref().map(|image| &image.process.user)),
            // An image replaces the node's toolchain as a whole.
            mounts: match action.image {
                Some(_) => Vec::new(),
                None => self.sandbox_config.mounts.get().to_vec(),
            },
            devices: Vec::new(),
            host_network: action.network,
            relay: sandbox::RelaySpec::default(),
            limits: self.sandbox_config.limits,
            disk_margin_bytes: self.disk().margin_bytes(),
            cpus: Vec::new(),
            mode: action.sandbox.mode,
            writable_directories: action.sandbox.writable_directories.clone(),
        }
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
        if let Some((pool, released)) = self.input_pool().zip(slot.released_parts.take()) {
            pool.clean_up(&released);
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
    pub(crate) released_parts: Option<ReleasedParts>,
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
    fn renew_output_files(&mut self, new: &InodeState) -> Option<[File; 2]> {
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
            released_parts: None,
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
