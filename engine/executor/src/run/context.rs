//! The state of workers: what all workers of a node share, and what those of one disk share.

use crate::{
    inputs::{
        counts::InputCounters,
        directories::DirectoryOwner,
        directory_remover::DirectoryRemover,
        exec_root::NESTED_ROOT,
        input_cache::{InputCache, pool::InputPool},
        input_changes::differs_from_mark,
        staging_choice::{InputSharing, LearnedStaging},
        trash::Trash,
        tree_reader::InputReader,
        unused::InputSampler,
    },
    reuse::{Reuse, ReuseContext},
    run::{
        bytecode_check::ConfirmedModules,
        cpu_pool::{ActionCpus, CpuPool},
        device_pool::{ActionDevices, DevicePool},
        disk_contexts::DiskSet,
        disk_probe::DiskProbe,
        disk_watch::DiskWatch,
        host_files::HostFiles,
        memory_watch::MachineOomKills,
        sandboxes::{SandboxConfig, Sandboxes},
        slot::WorkerSlot,
    },
};
use action::{ExecError, ExecLimits, PreparedAction};
use base::clock::Clock;
use cache::Cas;
use parking_lot::Mutex;
use sandbox::{SandboxSpec, WriteQueue};
use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

/// The queues in which the kernel reports writes on the overlays of all disks. Slots share them.
const WRITE_QUEUES: usize = 16;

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
    pub(crate) confirmed_modules: ConfirmedModules,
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
    pub(crate) fn input_reader(&self) -> InputReader<'_> {
        InputReader { limits: &self.limits, input_cache: self.input_cache.as_ref() }
    }

    pub(crate) fn for_reuse(&self) -> ReuseContext<'_> {
        ReuseContext {
            inputs: self.input_reader(),
            input_sampler: self.input_sampler.as_ref(),
            sandbox_limits: self.sandbox_config.limits,
            node_id: &self.node_id,
            clock: self.clock,
        }
    }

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

    /// Whether the store may adopt the files of an action. Over the host's network it could pass
    /// one to another action, and only root can take that file away from their user.
    pub(crate) fn may_adopt_files_of(&self, action: &PreparedAction) -> bool {
        !action.network || self.slot_owner(0).is_other_user()
    }

    /// The sandbox of the slot's next action, and the devices that it has until they are dropped.
    pub(crate) fn sandbox_with_devices(
        &self,
        slot: &WorkerSlot,
        action: &PreparedAction,
        keeps_scratch: bool,
    ) -> Result<(SandboxSpec, ActionDevices<'_>), ExecError> {
        let devices = self.devices.take(action.devices)?;
        let mut root = self.roots_dir.join(slot.root_name());
        root.extend((action.sandbox.mode.containers || keeps_scratch).then_some(NESTED_ROOT));
        let mut spec = self.sandbox_spec(&root, action, self.slot_owner(slot.number));
        spec.devices.clone_from(&devices.paths);
        spec.mode.keeps_scratch = keeps_scratch;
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
}
