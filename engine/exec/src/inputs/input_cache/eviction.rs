//! Keeps the input cache within its limits. Only trees that no action uses are evicted, in LRU
//! order.

use crate::inputs::{
    input_cache::{
        CacheState, CachedTree, InputCache, TreeRecord, footprint::Footprint, index::TreeId,
    },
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

/// What is counted twice while an action removes `evicted`. It writes `reserved` only afterwards,
/// so they never take this space at the same time.
pub(super) fn overlap(evicted: &[Arc<CachedTree>], reserved: &[CachedTree]) -> Footprint {
    let old = Footprint::sum(evicted.iter().map(|tree| tree.footprint()));
    old.combine(Footprint::sum(reserved.iter().map(CachedTree::footprint)), u64::min)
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
    fn of(disks: &[SpaceUsage]) -> Self {
        let allowances =
            disks.iter().flat_map(|usage| (0..usage.shards()).map(|shard| usage.allowance(shard)));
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
            let excess = self.excess(state, medium, size, evicted);
            if let (victims, true) = self.choose_victims(state, excess, idle_min) {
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
        let space = StoreSpace::of(&self.storage.all_usages);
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
        let excess = self.excess(&state, LayerMedium::Disk, &TreeSize::default(), &unused);
        let (victims, _) = self.choose_victims(&state, excess, Duration::ZERO);
        unused.extend(victims.into_iter().filter_map(|id| self.take_tree(&mut state, id)));
        drop(state);
        drop(unused);
    }

    /// What would be above the limits of `medium` with a further tree, once `removed` are gone.
    fn excess(
        &self,
        state: &CacheState,
        medium: LayerMedium,
        added: &TreeSize,
        removed: &[Arc<CachedTree>],
    ) -> Footprint {
        let (storage, disk) = (&self.storage, self.storage.store_usage.input_cache());
        let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let counted = Footprint {
            entries: read(&storage.entries),
            memory_bytes: read(&storage.memory_bytes),
            disk_bytes: read(&disk.bytes),
            disk_files: read(&disk.files),
        };
        let overlap = Footprint::sum(state.overlaps.values().copied());
        let limits = Footprint {
            entries: self.config.entries_max,
            memory_bytes: self.config.memory_bytes_max,
            disk_bytes: read(&disk.bytes_max),
            disk_files: read(&disk.files_max),
        };
        let added = Footprint::new(medium, added.entries, added.space(storage.kind, medium));
        let removed = Footprint::sum(removed.iter().map(|tree| tree.footprint()));
        let needed = counted.minus(overlap).combine(added, u64::saturating_add);
        needed.minus(limits).minus(removed).in_medium(medium)
    }

    /// Idle trees whose eviction reduces the excess, and whether it is gone then.
    fn choose_victims(
        &self,
        state: &CacheState,
        mut excess: Footprint,
        idle_min: Duration,
    ) -> (Vec<TreeId>, bool) {
        let mut victims = Vec::new();
        if excess == Footprint::default() {
            return (victims, true);
        }
        let mut idle: Vec<_> = state.trees.values().filter(|record| record.is_idle()).collect();
        idle.sort_unstable_by_key(|record| record.used);
        let now = self.clock.now();
        for TreeRecord { tree, used, .. } in idle {
            let left = excess.minus(tree.footprint());
            let frees_space = left != excess && now.saturating_sub(*used) >= idle_min;
            if frees_space || excess.entries > 0 {
                excess = left;
                victims.push(tree.id);
            }
        }
        (victims, excess == Footprint::default())
    }
}
