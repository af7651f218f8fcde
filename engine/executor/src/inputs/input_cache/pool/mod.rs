//! The pool of input copies on one disk. An action that can't have an overlay runs in a plain
//! directory, which is assembled from copies that earlier actions have left unchanged.
//!
//! 1. An input root is divided into parts: files and directories of a minimum weight, without the
//!    parts below them ([`Tree::is_part`]). Equal directories are divided alike.
//! 2. [`assembly`] renames an equal or similar part into each place, and writes the difference.
//!    A part belongs to one action at a time.
//! 3. When all processes of the action have ended, [`release`] renames the parts into the pool.
//! 4. After it has reported the result, the worker removes from each part what the action has
//!    changed or added ([`check`]). An action that takes a part before then checks it itself.

mod assembly;
mod check;
mod index;
mod part;
mod release;

pub(crate) use release::{PooledRoot, ReleasedParts};

use crate::inputs::{
    counts::InputCounters,
    directories::{DirectoryOwner, POOL_DIRECTORY, open_directory},
    footprint::Footprint,
    input_cache::{
        InputCacheConfig, InputCacheContext,
        pool::{
            index::PartIndex,
            part::{Age, Part},
        },
    },
    reused_inodes::InodeState,
    trash::Trash,
    tree::{Node, Tree},
};
use action::ExecError;
use base::{clock::Clock, digest::Digest};
use cache::{Cas, SpaceUsage};
use parking_lot::{Mutex, MutexGuard};
use rustix::{fd::OwnedFd, fs::CWD};
use std::{
    fs,
    path::Path,
    sync::{Arc, OnceLock, atomic::Ordering},
    time::Duration,
};

/// How long a part waits for its second action, and for each further one. Most inputs that are not
/// used again soon never are.
const FIRST_IDLE_MAX: Duration = Duration::from_secs(300);
const IDLE_MAX: Duration = Duration::from_secs(3600);
/// Limits how long a copy is used whose checksum is not verified.
const AGE_MAX: Duration = Duration::from_secs(24 * 3600);
const PARTS_MAX: usize = 1 << 16;

/// Whether the file system at this path records every change of a file in its change time. A tmpfs
/// does not for writes through a mapping.
#[must_use]
pub fn can_pool_inputs(path: &Path) -> bool {
    const EXT4_XFS_BTRFS: [i64; 3] = [0xEF53, 0x5846_5342, 0x9123_683E];
    rustix::fs::statfs(path).is_ok_and(|stat| EXT4_XFS_BTRFS.contains(&stat.f_type))
}

/// The parts that no action is using.
pub(crate) struct InputPool {
    config: InputCacheConfig,
    clock: Clock,
    store: Cas,
    counters: Arc<InputCounters>,
    usage: SpaceUsage,
    /// Beside cached trees, the pool takes at most half of the limits.
    has_trees: bool,
    /// Holds the parts.
    directory: OwnedFd,
    exec_roots: OwnedFd,
    trash: Arc<Trash>,
    /// The attributes of the first directory that was created for an action.
    new_directory: OnceLock<InodeState>,
    state: Mutex<PoolState>,
}

#[derive(Default)]
pub(crate) struct PoolState {
    index: PartIndex,
    /// What the disk's usage includes for the index.
    charged: Footprint,
    /// Parts that are still to be removed from the disk.
    retired: Vec<Arc<Part>>,
    /// How often the store had lost a blob when the parts were written.
    generation: u64,
}

impl PoolState {
    /// A directory that is a part in the pool.
    pub(crate) fn decoded(&self, digest: &Digest) -> Option<&Arc<Tree>> {
        self.index.decoded(digest)
    }
}

impl InputPool {
    /// Creates an empty pool.
    ///
    /// # Errors
    /// As mkdir(2).
    pub(crate) fn open(
        config: InputCacheConfig,
        context: &InputCacheContext<'_>,
    ) -> Result<Self, ExecError> {
        let path = context.disk.root.create_directory(POOL_DIRECTORY)?;
        Ok(Self {
            config,
            clock: context.clock,
            store: context.store.clone(),
            counters: context.counters.clone(),
            usage: context.disk.usage.clone(),
            has_trees: context.has_overlays,
            directory: open_directory(CWD, &path)?,
            exec_roots: fs::File::open(&context.trash.roots_dir)?.into(),
            trash: context.trash.clone(),
            new_directory: OnceLock::new(),
            state: Mutex::default(),
        })
    }

    /// Locks the state. If the store has lost a blob, all parts are retired first: one of them may
    /// have the damaged or deleted file.
    pub(crate) fn state(&self) -> MutexGuard<'_, PoolState> {
        let mut state = self.state.lock();
        let generation = self.store.loss_generation();
        if generation != state.generation {
            state.generation = generation;
            let all = state.index.take_all(|_| true);
            state.retired.extend(all);
        }
        state
    }

    pub(crate) fn directories(&self) -> u64 {
        self.state().index.directories
    }

    /// Takes the part that is closest to `wanted`.
    fn take(&self, wanted: &Node, owner: DirectoryOwner) -> Option<Arc<Part>> {
        let mut state = self.state();
        let part = state.index.take_closest(wanted, owner);
        self.update_usage(&mut state);
        part
    }

    /// Adds parts that were staged in this generation of the store. Returns the parts to remove.
    fn insert(&self, parts: &[Arc<Part>], generation: u64, age: Age) -> Vec<Arc<Part>> {
        let mut state = self.state();
        if state.generation != generation || self.clock.now() > age.created + AGE_MAX {
            return parts.to_vec();
        }
        parts.iter().for_each(|part| state.index.insert(part.clone()));
        self.evict_excess(&mut state)
    }

    /// Removes the parts that have expired or are above a limit, or else `all`.
    pub(crate) fn evict_unneeded(&self, all: bool) {
        let now = self.clock.now();
        let mut state = self.state();
        let mut evicted = state.index.take_all(|part| {
            let idle_max = if part.is_reused { IDLE_MAX } else { FIRST_IDLE_MAX };
            all || now > part.released + idle_max
        });
        evicted.append(&mut state.retired);
        evicted.extend(self.evict_excess(&mut state));
        drop(state);
        self.remove(&evicted);
    }

    /// Takes parts out in LRU order until the pool is within its limits.
    fn evict_excess(&self, state: &mut PoolState) -> Vec<Arc<Part>> {
        let total = Footprint::limit(&self.usage, self.config.entries_max);
        let mut limit = total.minus(Footprint::used(&self.usage).minus(state.charged));
        if self.has_trees {
            limit = limit.combine(total, |left, total| left.min(total / 2));
        }
        let mut evicted = Vec::new();
        while (state.index.footprint.exceeds(limit) || state.index.len() > PARTS_MAX)
            && let Some(part) = state.index.take_oldest()
        {
            evicted.push(part);
        }
        self.update_usage(state);
        evicted
    }

    fn update_usage(&self, state: &mut PoolState) {
        let footprint = state.index.footprint;
        footprint.minus(state.charged).charge(&self.usage);
        state.charged.minus(footprint).refund(&self.usage);
        state.charged = footprint;
    }

    /// Deletes parts that are no longer in the index.
    fn remove(&self, parts: &[Arc<Part>]) {
        let directories = parts.iter().filter(|part| part.node.directory().is_some()).count();
        self.counters.evicted_directories.fetch_add(directories as u64, Ordering::Relaxed);
        parts.iter().for_each(|part| part.remove(self));
    }
}
