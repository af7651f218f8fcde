//! The input cache of one disk. It has the [pool](super::pool), and cached trees: directories that
//! are staged once, never change, and appear in the overlays of many actions. For each overlay:
//!
//! 1. The [`planner`] finds cached directories that are equal or similar to the input root's.
//! 2. [`admission`] chooses which of the remaining directories to cache. If another action is
//!    writing a similar tree, this one waits for it. Otherwise it makes room ([`eviction`]) and
//!    writes the trees. In both cases it then plans again.
//! 3. The action holds the trees of its plan until it ends, and renews the leases of their blobs if
//!    that is due.
//!
//! A tree is retired when it may differ from the CAS: the store has lost a blob, or lacks one of
//! the tree's. Further actions don't get it, and it is removed when the last one has released it.

mod admission;
mod cached_tree;
mod eviction;
mod index;
mod planner;
pub(crate) mod pool;
mod recent_directories;
#[cfg(test)]
mod tests;

pub(crate) use crate::inputs::input_cache::cached_tree::CachedTree;

use crate::inputs::{
    blob_pins::BlobPins,
    counts::{ActionInputCounts, InputCounters},
    directory_plan::DirectoryPlan,
    directory_remover::DirectoryRemover,
    footprint::Footprint,
    input_cache::{
        admission::Admission,
        cached_tree::TreeStorage,
        index::{TreeId, TreeIndex},
        planner::plan_diff,
        pool::{InputPool, PoolState, can_pool_inputs},
        recent_directories::RecentDirectories,
    },
    sketch::Sketch,
    trash::Trash,
    tree::Tree,
    tree_reader::renew_leases,
};
use action::ExecError;
use base::{clock::Clock, digest::Digest};
use cache::{Cas, OpenDisk};
use parking_lot::{Condvar, Mutex, MutexGuard};
use sandbox::OverlayDirectories;
use scheduler::InputTotals;
use std::{
    collections::{BTreeSet, HashMap},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

/// How often, and how long each time, an action waits for trees that others are writing.
const WAITS_MAX: usize = 2;
const WAIT_TIME_MAX: Duration = Duration::from_secs(60);

/// Settings of the input cache.
#[derive(Clone, Debug)]
pub struct InputCacheConfig {
    /// Files, directories and symlinks on each disk.
    pub entries_max: u64,
    /// How long a tree is used after its files were looked up in the store.
    pub lookup_valid_for: Duration,
    /// The lease that the store gives to blobs which were looked up.
    pub lease: Duration,
    /// After this time without use the store deletes a blob; 0 = never.
    pub unused_max: Duration,
}

/// A disk whose files the input cache links.
pub(crate) struct CacheDisk {
    pub(crate) disk: Arc<OpenDisk>,
    pub(crate) remover: DirectoryRemover,
}

/// The parts of a node that the input cache works with.
pub(crate) struct InputCacheContext<'a> {
    pub(crate) disk: &'a OpenDisk,
    pub(crate) trash: Arc<Trash>,
    pub(crate) all_disks: &'a [CacheDisk],
    pub(crate) has_overlays: bool,
    pub(crate) clock: Clock,
    pub(crate) counters: Arc<InputCounters>,
    pub(crate) store: Cas,
}

/// The cached trees and the pool of a disk.
pub(crate) struct InputCache {
    config: InputCacheConfig,
    /// `None` on a file system that can't have one.
    pub(crate) pool: Option<InputPool>,
    /// Whether another cache has taken its place, because the disks have changed.
    is_replaced: AtomicBool,
    clock: Clock,
    counters: Arc<InputCounters>,
    store: Cas,
    storage: Arc<TreeStorage>,
    state: Mutex<CacheState>,
    /// Signalled when a tree is written or given up.
    written: Condvar,
}

#[derive(Default)]
struct CacheState {
    trees: HashMap<TreeId, TreeRecord>,
    index: TreeIndex,
    recent: RecentDirectories,
    admission: Admission,
    /// Trees that actions are writing.
    pending: HashMap<TreeId, Sketch>,
    /// For each action that is removing trees to make room, by the first of them.
    overlaps: HashMap<TreeId, Footprint>,
    retired: Vec<Arc<CachedTree>>,
    /// How often the store had lost a blob when the trees were written.
    generation: u64,
}

/// A tree that actions can get. The times are those of the clock.
struct TreeRecord {
    tree: Arc<CachedTree>,
    created: Duration,
    used: Duration,
    /// When its files were last looked up in the store.
    leased: Duration,
}

impl TreeRecord {
    /// Whether no action uses the tree. References are cloned only under the lock.
    fn is_idle(&self) -> bool {
        Arc::strong_count(&self.tree) == 1
    }
}

/// See [`InputCache::decoded`].
pub(crate) struct DecodedDirectories<'a> {
    cache: MutexGuard<'a, CacheState>,
    pool: Option<MutexGuard<'a, PoolState>>,
}

impl DecodedDirectories<'_> {
    pub(crate) fn get(&self, digest: &Digest) -> Option<&Arc<Tree>> {
        let cached = self.cache.index.decoded(digest).or_else(|| self.cache.recent.get(digest));
        cached.or_else(|| self.pool.as_ref()?.decoded(digest))
    }

    /// For [`Self::add_recent`]; to be taken before the messages are read.
    pub(crate) fn round(&self) -> u64 {
        self.cache.recent.round()
    }

    /// Offers complete directories to later actions.
    pub(crate) fn add_recent<'t>(
        &mut self,
        round: u64,
        trees: impl Iterator<Item = &'t Arc<Tree>>,
    ) {
        self.cache.recent.add(round, trees);
    }
}

/// How an action gets its inputs.
pub(crate) struct OverlayPlan<'a> {
    pub(crate) diff: DirectoryPlan<'a>,
    /// They stay as long as these are held.
    pub(crate) trees: Vec<Arc<CachedTree>>,
}

impl InputCache {
    /// Creates an empty cache.
    ///
    /// # Errors
    /// As mkdir(2).
    pub(crate) fn open(
        config: InputCacheConfig,
        context: InputCacheContext<'_>,
    ) -> Result<Self, ExecError> {
        let has_pool = can_pool_inputs(&context.trash.roots_dir);
        Ok(Self {
            storage: Arc::new(TreeStorage::create(&context)?),
            pool: has_pool.then(|| InputPool::open(config.clone(), &context)).transpose()?,
            config,
            is_replaced: AtomicBool::new(false),
            clock: context.clock,
            counters: context.counters,
            store: context.store,
            state: Mutex::default(),
            written: Condvar::new(),
        })
    }

    /// Locks the state. If the store has lost a blob, all trees are retired first: one of them may
    /// have the damaged or deleted file.
    fn state(&self) -> MutexGuard<'_, CacheState> {
        let mut state = self.state.lock();
        let generation = self.store.loss_generation();
        if generation != state.generation {
            state.generation = generation;
            self.retire(&mut state, |_| true);
            state.recent.restart(self.clock.now());
        }
        state.recent.expire(self.clock.now(), self.config.lookup_valid_for);
        state
    }

    pub(crate) fn overlay_directories(&self) -> OverlayDirectories {
        self.storage.directories.clone()
    }

    /// Pins for the stubs of a diff layer.
    pub(crate) fn new_pins(&self) -> BlobPins {
        self.storage.new_pins()
    }

    /// The directories of cached trees and of the pool, and recent ones. The cache is locked until
    /// this is dropped.
    pub(crate) fn decoded(&self) -> DecodedDirectories<'_> {
        DecodedDirectories { cache: self.state(), pool: self.pool.as_ref().map(InputPool::state) }
    }

    /// Plans the overlay of an input root, and caches the parts of it that are worth it.
    ///
    /// # Errors
    /// `MissingBlobs` with some missing files, `Store`, `Disk`.
    pub(crate) fn plan<'a>(
        &self,
        root: &'a Arc<Tree>,
        blobs: &Cas,
        counts: &mut ActionInputCounts,
    ) -> Result<OverlayPlan<'a>, ExecError> {
        let (mut waits_left, mut may_admit) = (WAITS_MAX, true);
        let (mut held, mut created) = (Vec::new(), BTreeSet::new());
        // Each further round follows a wait, the one admission, or the retirement of a tree.
        loop {
            let mut state = self.state();
            held.clear();
            let (diff, grafts) = plan_diff(&state.index, root);
            let CacheState { admission, index, pending, .. } = &mut *state;
            let admitted = if may_admit { admission.admit(index, &diff) } else { Vec::new() };
            let similar = pending_similar(pending, &admitted);
            if waits_left > 0 && !similar.is_empty() {
                waits_left -= 1;
                let is_pending = |state: &mut CacheState| {
                    similar.iter().any(|id| state.pending.contains_key(id))
                };
                self.written.wait_while_for(&mut state, is_pending, WAIT_TIME_MAX);
                continue;
            }
            may_admit = false;
            if !admitted.is_empty() {
                held.extend(grafts.iter().map(|id| state.trees[id].tree.clone()));
                let added = self.add_trees(state, admitted, blobs, counts)?;
                created.extend(added.iter().map(|tree| tree.id));
                held.extend(added);
                continue;
            }
            let [trees, due] = self.use_trees(&mut state, &grafts);
            drop(state);
            if self.renew_trees(&due, blobs)? {
                let reused = grafts.iter().filter(|id| !created.contains(*id));
                counts.reused_directories = reused.count() as u64;
                counts.mounted_directories = grafts.len() as u64;
                return Ok(OverlayPlan { diff, trees });
            }
        }
    }

    /// Writes those of `admitted` for which there is room, and returns them.
    fn add_trees(
        &self,
        mut state: MutexGuard<'_, CacheState>,
        admitted: Vec<Arc<Tree>>,
        blobs: &Cas,
        counts: &mut ActionInputCounts,
    ) -> Result<Vec<Arc<CachedTree>>, ExecError> {
        let (mut evicted, mut reserved) = (Vec::new(), Vec::new());
        for root in admitted {
            if self.make_room(&mut state, Footprint::of_layer(&root.size), &mut evicted) {
                let tree = CachedTree::reserve(&self.storage, root);
                state.pending.insert(tree.id, tree.root.sketch);
                reserved.push(tree);
            }
        }
        let generation = state.generation;
        self.remove_evicted(state, evicted, &reserved);
        let written = reserved.iter_mut().try_for_each(|tree| tree.write(blobs, counts));
        let trees: Vec<_> = reserved.into_iter().map(Arc::new).collect();
        let (mut state, now) = (self.state(), self.clock.now());
        let is_current = state.generation == generation;
        for tree in trees.iter().cloned() {
            state.pending.remove(&tree.id);
            if written.is_ok() && is_current {
                state.index.insert(tree.id, &tree.root);
                state
                    .trees
                    .insert(tree.id, TreeRecord { tree, created: now, used: now, leased: now });
                self.counters.created_directories.fetch_add(1, Ordering::Relaxed);
                counts.created_directories += 1;
            } else {
                state.retired.push(tree);
            }
        }
        self.written.notify_all();
        written.map(|()| trees)
    }

    /// Unlocks the state, and removes the trees that make room for `reserved`. The action does that
    /// itself, so that cleanup can't fall behind.
    fn remove_evicted(
        &self,
        mut state: MutexGuard<'_, CacheState>,
        evicted: Vec<Arc<CachedTree>>,
        reserved: &[CachedTree],
    ) {
        let Some(first) = evicted.first().map(|tree| tree.id) else { return };
        state.overlaps.insert(first, eviction::overlap(&evicted, reserved));
        drop(state);
        drop(evicted);
        self.state().overlaps.remove(&first);
    }

    /// The trees of a plan, each once, and those whose leases have to be renewed.
    fn use_trees(&self, state: &mut CacheState, grafts: &[TreeId]) -> [Vec<Arc<CachedTree>>; 2] {
        let (mut seen, mut trees, mut due) = (BTreeSet::new(), Vec::new(), Vec::new());
        let now = self.clock.now();
        for id in grafts.iter().filter(|id| seen.insert(**id)) {
            let record = state.trees.get_mut(id).expect("the index has only cached trees");
            record.used = now;
            if now.saturating_sub(record.leased) > self.config.lookup_valid_for {
                record.leased = now;
                due.push(record.tree.clone());
            }
            trees.push(record.tree.clone());
        }
        [trees, due]
    }

    /// Returns whether the CAS still has all files of these trees. The others are retired.
    fn renew_trees(&self, trees: &[Arc<CachedTree>], blobs: &Cas) -> Result<bool, ExecError> {
        let mut are_complete = true;
        for tree in trees {
            if !renew_leases(&tree.root, blobs)?.is_empty() {
                self.retire(&mut self.state(), |record| record.tree.id == tree.id);
                are_complete = false;
            }
        }
        Ok(are_complete)
    }

    fn retire(&self, state: &mut CacheState, is_retired: impl Fn(&TreeRecord) -> bool) {
        let records = state.trees.values().filter(|record| is_retired(record));
        for id in records.map(|record| record.tree.id).collect::<Vec<_>>() {
            let tree = self.take_tree(state, id);
            state.retired.extend(tree);
        }
    }

    /// Takes a tree out of the cache. Drop it without the lock.
    fn take_tree(&self, state: &mut CacheState, id: TreeId) -> Option<Arc<CachedTree>> {
        let record = state.trees.remove(&id)?;
        state.index.remove(id);
        self.counters.evicted_directories.fetch_add(1, Ordering::Relaxed);
        Some(record.tree)
    }

    /// Has the trees removed when the cache is dropped. At shutdown they stay.
    pub(crate) fn mark_replaced(&self) {
        self.is_replaced.store(true, Ordering::Relaxed);
    }

    /// Adds what the cache holds now.
    pub(crate) fn add_totals(&self, totals: &mut InputTotals) {
        let used = Footprint::used(&self.storage.usage);
        totals.cached_directories += self.state().trees.len() as u64;
        totals.cached_directories += self.pool.as_ref().map_or(0, InputPool::directories);
        totals.cached_entries += used.entries;
        totals.cached_disk_bytes += used.bytes;
    }
}

impl Drop for InputCache {
    fn drop(&mut self) {
        let is_replaced = *self.is_replaced.get_mut();
        self.storage.closing.store(!is_replaced, Ordering::Relaxed);
        if let Some(pool) = self.pool.as_ref().filter(|_| is_replaced) {
            pool.evict_unneeded(true);
        }
        let trees = self.state.get_mut().trees.len();
        self.counters.evicted_directories.fetch_add(trees as u64, Ordering::Relaxed);
    }
}

/// The pending trees that resemble one of `admitted`.
fn pending_similar(pending: &HashMap<TreeId, Sketch>, admitted: &[Arc<Tree>]) -> Vec<TreeId> {
    let is_similar = |sketch: &Sketch| admitted.iter().any(|tree| tree.sketch.resembles(sketch));
    pending.iter().filter(|(_, sketch)| is_similar(sketch)).map(|(id, _)| *id).collect()
}
