//! Spreads the workers over the suitable disks. Each disk has its own execution roots, so that
//! outputs can be linked into the store, and its own input cache, so that an action sees one file
//! system. All contexts are built anew when the disks change.

use crate::{
    inputs::{
        changed_files::ChangedFiles,
        directory_remover::DirectoryRemover,
        input_cache::{CacheDisk, InputCache, InputCacheConfig, InputCacheContext},
        reused_inodes::can_reuse_inodes,
        staging_choice::InputSharing,
        trash::Trash,
    },
    run::{
        context::{NodeContext, WorkerContext},
        disk_choice,
        disk_probe::DiskProbe,
        disk_watch::{DiskUse, DiskWatch},
        host_files::HostFiles,
    },
};
use action::{ExecError, PreparedAction};
use cache::{Disks, OpenDisk, best_disks};
use parking_lot::Mutex;
use scheduler::UsedDisks;
use std::{
    io,
    sync::{Arc, OnceLock},
    thread::{self, JoinHandle},
    time::Duration,
};

/// How long a worker that has found a failed disk waits for the store to retire it, and how often
/// it looks.
const RETIREMENT_WAIT: Duration = Duration::from_secs(5);
const RETIREMENT_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// The threads of the current contexts. They end with those.
pub(crate) type DiskThreads = Arc<Mutex<Vec<JoinHandle<()>>>>;

/// The contexts of one generation of the disks, or why there are none. The first user builds them.
type Generation = Arc<OnceLock<Result<Vec<Arc<WorkerContext>>, String>>>;

/// The contexts of all disks.
pub(crate) struct DiskContexts {
    pub(crate) node: Arc<NodeContext>,
    pub(crate) disks: Disks,
    disk_max: DiskUse,
    input_cache: InputCacheConfig,
    current: Mutex<(u64, Generation)>,
    pub(crate) threads: DiskThreads,
}

/// What the contexts of one generation share.
pub(crate) struct DiskSet {
    pub(crate) generation: u64,
    pub(crate) disks: Vec<Arc<OpenDisk>>,
    /// `None` where the kernel refuses to watch the store's files.
    pub(crate) changed_files: Option<ChangedFiles>,
}

impl WorkerContext {
    pub(crate) fn disk(&self) -> &OpenDisk {
        &self.disks.disks[self.disk_index]
    }

    /// Whether an action may read from a disk, apart from its inputs.
    pub(crate) fn depends_on(&self, disk: &OpenDisk, action: &PreparedAction) -> bool {
        disk.root == self.disk().root
            || action.has_image_on(disk)
            || self.host_files.are_on(disk, action)
    }
}

impl DiskContexts {
    pub(crate) fn new(
        node: NodeContext,
        disks: Disks,
        disk_max: DiskUse,
        input_cache: InputCacheConfig,
    ) -> Self {
        let (current, threads) = Default::default();
        Self { node: Arc::new(node), disks, disk_max, input_cache, current, threads }
    }

    /// The number and the contexts of the current generation. Lets go of an earlier one.
    fn current(&self) -> (u64, Generation) {
        let mut current = self.current.lock();
        let number = self.disks.current().generation;
        if current.0 != number || current.1.get().is_some_and(Result::is_err) {
            let (_, earlier) = std::mem::replace(&mut *current, (number, Generation::default()));
            if let Some(Ok(contexts)) = earlier.get() {
                contexts
                    .iter()
                    .flat_map(|context| &context.input_cache)
                    .for_each(InputCache::mark_replaced);
                drop_in_background(earlier);
            }
        }
        current.clone()
    }

    pub(crate) fn is_current(&self, context: &WorkerContext) -> bool {
        context.disks.generation == self.disks.current().generation
    }

    /// Waits a while until the next action would get other disks than `context` has.
    pub(crate) fn wait_for_change(&self, context: &WorkerContext) {
        let until = self.node.clock.now() + RETIREMENT_WAIT;
        while self.is_current(context) && self.node.clock.now() < until {
            thread::sleep(RETIREMENT_CHECK_INTERVAL);
        }
    }

    /// Visits the input caches of the current disks, if a worker has used them.
    pub(crate) fn for_each_input_cache(&self, visit: impl FnMut(&InputCache)) {
        if let Some(Ok(contexts)) = self.current().1.get() {
            contexts.iter().flat_map(|context| &context.input_cache).for_each(visit);
        }
    }

    /// The context for a worker's next action. It stays the same while the disks are healthy.
    ///
    /// # Errors
    /// `WorkerFailed` if no disk is in service, or one can't be prepared.
    pub(crate) fn for_slot(&self, slot: usize) -> Result<Arc<WorkerContext>, ExecError> {
        let (number, generation) = self.current();
        match generation.get_or_init(|| self.build(number).map_err(|error| error.to_string())) {
            Ok(contexts) => Ok(disk_choice::choose(contexts, slot).clone()),
            Err(problem) => Err(ExecError::WorkerFailed(problem.clone())),
        }
    }

    /// As [`Self::for_slot`], but only a disk that passes its probe. That may block, so `used` gets
    /// the disk first.
    pub(crate) fn probed_for_slot(
        &self,
        slot: usize,
        used: &UsedDisks,
    ) -> Result<Arc<WorkerContext>, ExecError> {
        let disks = self.disks.current().disks.len();
        let probe_best = || {
            let context = self.for_slot(slot)?;
            used.add([&context.disks.disks[context.disk_index]]);
            context.probe_disk(slot, disks == 1)?;
            Ok(context)
        };
        (1..disks).fold(probe_best(), |probed, _| probed.or_else(|_| probe_best()))
    }

    fn build(&self, generation: u64) -> Result<Vec<Arc<WorkerContext>>, ExecError> {
        let (node, list, mut threads) = (&self.node, self.disks.current(), Vec::new());
        let disks = best_disks(list.open_disks().cloned(), |disk| disk.is_draining());
        if disks.is_empty() {
            return Err(io::Error::other("no disk is in service").into());
        }
        HostFiles::locate(node, &list);
        let changed_files =
            ChangedFiles::watch(disks.iter().map(|disk| disk.layout().blobs_directory()));
        if let Err(error) = &changed_files {
            tracing::warn!(%error, "can't watch the store's files for external writes");
        }
        let mut cache_disks = Vec::new();
        for disk in &disks {
            if disk.is_noexec {
                let directory = disk.root.path().display();
                tracing::warn!(%directory, "actions avoid this disk: it is mounted with noexec");
            }
            let (remover, thread) = DirectoryRemover::start()?;
            threads.push(thread);
            cache_disks.push(CacheDisk { disk: disk.clone(), remover });
        }
        let set = Arc::new(DiskSet { generation, disks, changed_files: changed_files.ok() });
        let disk_max = self.disk_max.for_all(&set.disks)?;
        let mut contexts = Vec::new();
        for (disk_index, CacheDisk { disk, remover }) in cache_disks.iter().enumerate() {
            let roots_dir = disk.layout().exec_directory();
            let (disk_watch, thread) =
                DiskWatch::start(disk_max, &roots_dir, node.clock, disk.usage.clone())?;
            threads.push(thread);
            let trash = Arc::new(Trash { roots_dir: roots_dir.clone(), remover: remover.clone() });
            contexts.push(Arc::new(WorkerContext {
                node: node.clone(),
                disks: set.clone(),
                disk_index,
                probe: DiskProbe::default(),
                short_until: Mutex::default(),
                can_reuse_inodes: can_reuse_inodes(&roots_dir),
                input_cache: self.open_input_cache(disk, &trash, &cache_disks)?,
                trash,
                roots_dir,
                remover: remover.clone(),
                disk_watch,
                write_queues: Default::default(),
            }));
        }
        *self.threads.lock() = threads;
        Ok(contexts)
    }

    fn open_input_cache(
        &self,
        disk: &OpenDisk,
        trash: &Arc<Trash>,
        all_disks: &[CacheDisk],
    ) -> Result<Option<InputCache>, ExecError> {
        let node = &self.node;
        let sharing = node.sandboxes.input_sharing;
        let context = InputCacheContext {
            disk,
            trash: trash.clone(),
            all_disks,
            has_overlays: matches!(sharing, InputSharing::Overlays(_)),
            clock: node.clock,
            counters: node.input_counters.clone(),
            store: node.store.clone(),
        };
        let open = || InputCache::open(self.input_cache.clone(), context);
        (sharing != InputSharing::Off).then(open).transpose()
    }
}

/// Drops files of a disk that may hang.
pub(crate) fn drop_in_background(files: impl Send + 'static) {
    // If the thread can't be started, they are dropped here.
    drop(thread::Builder::new().name("sweeper".to_owned()).spawn(move || drop(files)));
}
