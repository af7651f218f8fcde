//! Keeps the input cache within its limits. Only trees that no action uses are evicted, in LRU
//! order.

use crate::inputs::{
    footprint::Footprint,
    input_cache::{CacheState, CachedTree, InputCache, TreeRecord, index::TreeId},
};
use cache::{SpaceAllowance, SpaceUsage};
use std::{slice, sync::Arc, time::Duration};

/// No tree is older. This frees the disk of an idle node, and limits how long a copy is used whose
/// checksum is not verified.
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
    /// Returns whether a new tree fits, and adds the trees that have to make room to `evicted`.
    pub(super) fn make_room(
        &self,
        state: &mut CacheState,
        added: Footprint,
        evicted: &mut Vec<Arc<CachedTree>>,
    ) -> bool {
        let (victims, fits) = choose_victims(state, self.excess(state, added, evicted));
        if fits {
            evicted.extend(victims.into_iter().filter_map(|id| self.take_tree(state, id)));
        }
        fits
    }

    /// Removes trees that are too old or above a limit, and those whose blobs the store evicts. To
    /// be called about once a second.
    pub(crate) fn evict_unneeded(&self) {
        let (config, now) = (&self.config, self.clock.now());
        let space = StoreSpace::of(&self.storage.all_usages);
        let is_full = StoreSpace::of(slice::from_ref(&self.storage.usage)) == StoreSpace::Critical;
        self.pool.iter().for_each(|pool| pool.evict_unneeded(is_full));
        let unused_max = match space {
            StoreSpace::Enough if config.unused_max.is_zero() => Duration::MAX,
            StoreSpace::Enough => config.lease.max(config.unused_max),
            StoreSpace::Short | StoreSpace::Critical => config.lease,
        };
        let has_expired = |record: &TreeRecord| {
            let has_pins = record.tree.root.size.large_bytes > 0;
            let is_unneeded = now.saturating_sub(record.leased) > unused_max
                || is_full
                || space == StoreSpace::Critical && has_pins;
            now.saturating_sub(record.created) > TREE_AGE_MAX || record.is_idle() && is_unneeded
        };
        let mut state = self.state();
        self.retire(&mut state, has_expired);
        let mut unused: Vec<_> =
            state.retired.extract_if(.., |tree| Arc::strong_count(tree) == 1).collect();
        // The store lowers the limit on disk as it fills.
        let excess = self.excess(&state, Footprint::default(), &unused);
        let (victims, _) = choose_victims(&state, excess);
        unused.extend(victims.into_iter().filter_map(|id| self.take_tree(&mut state, id)));
        drop(state);
        drop(unused);
    }

    /// What would be above the limits with a further tree, once `removed` are gone.
    fn excess(
        &self,
        state: &CacheState,
        added: Footprint,
        removed: &[Arc<CachedTree>],
    ) -> Footprint {
        let usage = &self.storage.usage;
        let overlap = Footprint::sum(state.overlaps.values().copied());
        let removed = Footprint::sum(removed.iter().map(|tree| tree.footprint()));
        let needed = Footprint::used(usage).minus(overlap).plus(added).minus(removed);
        needed.minus(Footprint::limit(usage, self.config.entries_max))
    }
}

/// Idle trees whose eviction reduces the excess, and whether it is gone then.
fn choose_victims(state: &CacheState, mut excess: Footprint) -> (Vec<TreeId>, bool) {
    if excess == Footprint::default() {
        return (Vec::new(), true);
    }
    let mut idle: Vec<_> = state.trees.values().filter(|record| record.is_idle()).collect();
    idle.sort_unstable_by_key(|record| record.used);
    let mut victims = Vec::new();
    for TreeRecord { tree, .. } in idle {
        if excess == Footprint::default() {
            break;
        }
        excess = excess.minus(tree.footprint());
        victims.push(tree.id);
    }
    (victims, excess == Footprint::default())
}
