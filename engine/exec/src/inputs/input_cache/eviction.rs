//! Keeps the input cache within its limits. Only trees that no action uses are evicted, in LRU
//! order.

use crate::inputs::{
    input_cache::{CacheState, CachedTree, InputCache, TreeRecord, index::TreeId},
    tree::TreeSize,
};
use cache::{SpaceAllowance, SpaceUsage};
use sandbox::LayerMedium;
use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

/// A tree in memory that was used this recently is not evicted for one that fits on the disk.
const MEMORY_IDLE_MIN: Duration = Duration::from_secs(300);
/// One tree may take this part of the memory limit.
const MEMORY_SHARE_DIVISOR: u64 = 2;
/// No tree is older. This frees the memory of an idle node, and limits how long a copy is used
/// whose checksum nobody verifies.
const TREE_AGE_MAX: Duration = Duration::from_secs(3600);

/// How much has to be freed to stay within the limits.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
struct Excess {
    entries: u64,
    /// Of one medium.
    bytes: u64,
    files: u64,
}

/// What trees count toward the limits.
#[derive(Clone, Copy, Default)]
pub(super) struct Footprint {
    entries: u64,
    memory_bytes: u64,
    disk_bytes: u64,
    disk_files: u64,
}

impl Footprint {
    /// What is counted twice while an action removes `evicted`. It writes `reserved` only
    /// afterwards, so they never take this space at the same time.
    pub(super) fn overlap(evicted: &[Arc<CachedTree>], reserved: &[CachedTree]) -> Self {
        let old = Self::sum(evicted.iter().map(|tree| Self::of(tree)));
        old.combine(Self::sum(reserved.iter().map(Self::of)), u64::min)
    }

    fn of(tree: &CachedTree) -> Self {
        let (entries, bytes) = (tree.root.size.entries, tree.space());
        match tree.medium {
            LayerMedium::Memory => Self { entries, memory_bytes: bytes, ..Self::default() },
            LayerMedium::Disk => {
                Self { entries, memory_bytes: 0, disk_bytes: bytes, disk_files: entries }
            }
        }
    }

    fn sum(all: impl Iterator<Item = Self>) -> Self {
        all.fold(Self::default(), |sum, one| sum.combine(one, u64::saturating_add))
    }

    fn combine(self, other: Self, combine: fn(u64, u64) -> u64) -> Self {
        Self {
            entries: combine(self.entries, other.entries),
            memory_bytes: combine(self.memory_bytes, other.memory_bytes),
            disk_bytes: combine(self.disk_bytes, other.disk_bytes),
            disk_files: combine(self.disk_files, other.disk_files),
        }
    }
}

/// How much space the store has left. Pins keep the disk space of evicted blobs in use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum StoreSpace {
    /// The store evicts nothing.
    Enough,
    /// The store evicts blobs whose lease has ended.
    Short,
    /// The store will soon refuse writes.
    Critical,
}

impl StoreSpace {
    fn of(usage: &SpaceUsage) -> Self {
        let allowances = (0..usage.shards()).map(|shard| usage.allowance(shard));
        let unlimited = SpaceAllowance::UNLIMITED;
        allowances.fold(Self::Enough, |space, allowance| match space {
            _ if allowance.nearly_full => Self::Critical,
            Self::Enough if allowance != unlimited => Self::Short,
            space => space,
        })
    }
}

impl InputCache {
    /// Chooses the medium for a new tree, and adds the trees that have to make room to `evicted`.
    /// `None` if it fits nowhere.
    pub(super) fn make_room(
        &self,
        state: &mut CacheState,
        (size, has_memory): (&TreeSize, bool),
        evicted: &mut Vec<Arc<CachedTree>>,
    ) -> Option<LayerMedium> {
        let in_memory = size.space(self.storage.kind, LayerMedium::Memory);
        let fits_memory =
            has_memory && in_memory <= self.config.memory_bytes_max / MEMORY_SHARE_DIVISOR;
        let attempts = [
            (LayerMedium::Memory, MEMORY_IDLE_MIN),
            (LayerMedium::Disk, Duration::ZERO),
            (LayerMedium::Memory, Duration::ZERO),
        ];
        for (medium, idle_min) in attempts {
            if medium == LayerMedium::Memory && !fits_memory {
                continue;
            }
            let mut excess = self.excess(state, medium, size);
            evicted.iter().for_each(|tree| excess.subtract(tree, medium));
            if let (victims, true) = self.choose_victims(state, (medium, excess), idle_min) {
                evicted.extend(victims.into_iter().filter_map(|id| self.take_tree(state, id)));
                return Some(medium);
            }
        }
        None
    }

    /// Removes trees that are too old or above a limit, and those whose blobs the store evicts. To
    /// be called about once a second.
    pub(crate) fn evict_unneeded(&self) {
        let (config, now) = (&self.config, self.clock.now());
        let space = StoreSpace::of(&self.storage.store_usage);
        let unused_max = match space {
            StoreSpace::Enough if config.unused_max.is_zero() => Duration::MAX,
            StoreSpace::Enough => config.lease.max(config.unused_max),
            StoreSpace::Short | StoreSpace::Critical => config.lease,
        };
        let has_expired = |record: &TreeRecord| {
            let tree = &record.tree;
            let uses_disk = tree.medium == LayerMedium::Disk || tree.root.size.large_bytes > 0;
            let is_unneeded = now.saturating_sub(record.leased) > unused_max
                || space == StoreSpace::Critical && uses_disk;
            now.saturating_sub(record.created) > TREE_AGE_MAX || record.is_idle() && is_unneeded
        };
        let mut state = self.state();
        self.retire(&mut state, has_expired);
        let mut unused: Vec<_> =
            state.retired.extract_if(.., |tree| Arc::strong_count(tree) == 1).collect();
        // The store lowers the limit on disk as it fills.
        let mut excess = self.excess(&state, LayerMedium::Disk, &TreeSize::default());
        unused.iter().for_each(|tree| excess.subtract(tree, LayerMedium::Disk));
        let (victims, _) = self.choose_victims(&state, (LayerMedium::Disk, excess), Duration::ZERO);
        unused.extend(victims.into_iter().filter_map(|id| self.take_tree(&mut state, id)));
        drop(state);
        drop(unused);
    }

    /// What would be above the limits with a further tree.
    fn excess(&self, state: &CacheState, medium: LayerMedium, added: &TreeSize) -> Excess {
        let (storage, disk) = (&self.storage, self.storage.store_usage.input_cache());
        let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let counted = Footprint {
            entries: read(&storage.entries),
            memory_bytes: read(&storage.memory_bytes),
            disk_bytes: read(&disk.bytes),
            disk_files: read(&disk.files),
        };
        let overlap = Footprint::sum(state.overlaps.values().copied());
        let used = counted.combine(overlap, u64::saturating_sub);
        let above = |used, added: u64, max| added.saturating_add(used).saturating_sub(max);
        let space = added.space(storage.kind, medium);
        let (bytes, files) = match medium {
            LayerMedium::Memory => {
                (above(used.memory_bytes, space, self.config.memory_bytes_max), 0)
            }
            LayerMedium::Disk => (
                above(used.disk_bytes, space, read(&disk.bytes_max)),
                above(used.disk_files, added.entries, read(&disk.files_max)),
            ),
        };
        let entries = above(used.entries, added.entries, self.config.entries_max);
        Excess { entries, bytes, files }
    }

    /// Idle trees whose eviction reduces the excess, and whether it is gone then.
    fn choose_victims(
        &self,
        state: &CacheState,
        (medium, mut excess): (LayerMedium, Excess),
        idle_min: Duration,
    ) -> (Vec<TreeId>, bool) {
        let mut victims = Vec::new();
        if excess == Excess::default() {
            return (victims, true);
        }
        let mut idle: Vec<_> = state.trees.values().filter(|record| record.is_idle()).collect();
        idle.sort_unstable_by_key(|record| record.used);
        let now = self.clock.now();
        for TreeRecord { tree, used, .. } in idle {
            let frees_space = tree.medium == medium
                && (excess.bytes > 0 || excess.files > 0)
                && now.saturating_sub(*used) >= idle_min;
            if frees_space || excess.entries > 0 {
                excess.subtract(tree, medium);
                victims.push(tree.id);
            }
        }
        (victims, excess == Excess::default())
    }
}

impl Excess {
    fn subtract(&mut self, tree: &CachedTree, medium: LayerMedium) {
        self.entries = self.entries.saturating_sub(tree.root.size.entries);
        if tree.medium == medium {
            self.bytes = self.bytes.saturating_sub(tree.space());
            self.files = self.files.saturating_sub(tree.root.size.entries);
        }
    }
}
