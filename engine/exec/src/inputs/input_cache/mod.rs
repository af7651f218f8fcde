//! The input cache: directories that are staged once, and appear in the overlays of many actions.
//! A cached tree never changes. For each action:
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
mod cost;
mod eviction;
mod footprint;
mod index;
mod planner;
mod recent_directories;
#[cfg(test)]
mod tests;

pub(crate) use crate::inputs::input_cache::cached_tree::CachedTree;

use crate::{
    ExecError,
    inputs::{
        blob_pins::BlobPins,
        counts::{ActionInputCounts, InputCounters, InputTotals},
        directories::DirectoryOwner,
        directory_plan::DirectoryPlan,
        directory_remover::DirectoryRemover,
        input_cache::{
            admission::Admission,
            cached_tree::TreeStorage,
            footprint::Footprint,
            index::{TreeId, TreeIndex},
            planner::{Graft, plan_diff},
            recent_directories::RecentDirectories,
        },
        sketch::Sketch,
        tree::Tree,
        tree_reader::renew_leases,
    },
};
use base::{digest::Digest, env::clock::Clock};
use cache::{Cas, OpenDisk};
use sandbox::{OverlayKind, OverlayLayers, OverlayService, Spawner};
use std::{
    collections::{BTreeSet, HashMap},
    io,
    sync::{
        Arc, Condvar, Mutex, MutexGuard, PoisonError,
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
    /// Files, directories and symlinks of all cached trees.
    pub entries_max: u64,
    /// Bytes of the trees in memory.
    pub memory_bytes_max: u64,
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
    pub(crate) kind: OverlayKind,
    /// A user of actions.
    pub(crate) user: DirectoryOwner,
    /// At least one.
    pub(crate) disks: &'a [CacheDisk],
    pub(crate) clock: Clock,
    pub(crate) counters: Arc<InputCounters>,
    pub(crate) store: Cas,
}

/// The cached trees of a node.
pub(crate) struct InputCache {
    config: InputCacheConfig,
    user: DirectoryOwner,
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

struct CacheState {
    /// Started for the first overlay.
    service: Option<Arc<OverlayService>>,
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

impl CacheState {
    /// Whether the trees are those that this server can mount.
    fn has_service(&self, service: &Arc<OverlayService>) -> bool {
        self.service.as_ref().is_some_and(|current| Arc::ptr_eq(current, service))
    }
}

/// A tree that actions can get. The times are those of the clock.
struct TreeRecord {
    tree: Arc<CachedTree>,
    /// In a user namespace, the path of an action's root at which the tree appears.
    path: String,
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
pub(crate) struct DecodedDirectories<'a>(MutexGuard<'a, CacheState>);

impl DecodedDirectories<'_> {
    pub(crate) fn get(&self, digest: &Digest) -> Option<&Arc<Tree>> {
        self.0.index.decoded(digest).or_else(|| self.0.recent.get(digest))
    }

    /// For [`Self::add_recent`]; to be taken before the messages are read.
    pub(crate) fn round(&self) -> u64 {
        self.0.recent.round()
    }

    /// Offers complete directories to later actions.
    pub(crate) fn add_recent<'t>(
        &mut self,
        round: u64,
        trees: impl Iterator<Item = &'t Arc<Tree>>,
    ) {
        self.0.recent.add(round, trees);
    }
}

/// How an action gets its inputs.
pub(crate) struct OverlayPlan<'a> {
    pub(crate) diff: DirectoryPlan<'a>,
    pub(crate) layers: OverlayLayers,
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
        let InputCacheContext { kind, user, disks, clock, counters, store } = context;
        let (storage, is_replaced) =
            (TreeStorage::create(disks, kind, user)?, AtomicBool::new(false));
        let state = Mutex::new(CacheState {
            service: None,
            trees: HashMap::new(),
            index: TreeIndex::new(kind),
            recent: RecentDirectories::default(),
            admission: Admission::default(),
            pending: HashMap::new(),
            overlaps: HashMap::new(),
            retired: Vec::new(),
            generation: 0,
        });
        let (storage, written) = (Arc::new(storage), Condvar::new());
        Ok(Self { config, user, is_replaced, clock, counters, store, storage, state, written })
    }

    /// Locks the state. If the store has lost a blob, all trees are retired first: one of them may
    /// have the damaged or deleted file.
    fn state(&self) -> MutexGuard<'_, CacheState> {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        let generation = self.store.loss_generation();
        if generation != state.generation {
            state.generation = generation;
            self.retire(&mut state, |_| true);
            state.recent.restart(self.clock.now());
        }
        state.recent.expire(self.clock.now(), self.config.lookup_valid_for);
        state
    }

    /// The server that mounts overlays. One that has ended is replaced, and its trees with it.
    ///
    /// # Errors
    /// As [`OverlayService::start`].
    pub(crate) fn overlay_service(&self, spawner: &Spawner) -> io::Result<Arc<OverlayService>> {
        let mut state = self.state();
        if let Some(service) = state.service.as_ref().filter(|service| !service.has_ended()) {
            return Ok(service.clone());
        }
        self.retire(&mut state, |_| true);
        let user = self.user.host_user();
        let service =
            OverlayService::start(spawner, self.storage.kind, &self.storage.directories, user)?;
        Ok(state.service.insert(Arc::new(service)).clone())
    }

    /// Pins for the stubs of a diff layer; `None` if large files have to be copied.
    pub(crate) fn new_pins(&self) -> Option<BlobPins> {
        self.storage.new_pins()
    }

    /// The directories of all cached trees, and recent ones. The cache is locked until this is
    /// dropped.
    pub(crate) fn decoded(&self) -> DecodedDirectories<'_> {
        DecodedDirectories(self.state())
    }

    /// Plans the overlay of an input root, and caches the parts of it that are worth it.
    ///
    /// # Errors
    /// `MissingBlobs` with some missing files, `Store`, `Disk`.
    pub(crate) fn plan<'a>(
        &self,
        service: &Arc<OverlayService>,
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
            if !state.has_service(service) {
                return Err(ExecError::WorkerFailed("the overlay server has ended".to_owned()));
            }
            let is_available = |id, path: &str| {
                let record: &TreeRecord = &state.trees[&id];
                record.path == path || record.is_idle()
            };
            let (diff, grafts) = plan_diff(&state.index, &is_available, root);
            let CacheState { admission, index, pending, .. } = &mut *state;
            let admitted = if may_admit { admission.admit(index, &diff) } else { Vec::new() };
            let similar = pending_similar(pending, &admitted);
            if waits_left > 0 && !similar.is_empty() {
                waits_left -= 1;
                let is_pending = |state: &mut CacheState| {
                    similar.iter().any(|id| state.pending.contains_key(id))
                };
                drop(self.written.wait_timeout_while(state, WAIT_TIME_MAX, is_pending));
                continue;
            }
            may_admit = false;
            if !admitted.is_empty() {
                held.extend(grafts.iter().map(|graft| state.trees[&graft.tree].tree.clone()));
                let added = self.add_trees(state, service, admitted, (blobs, counts))?;
                created.extend(added.iter().map(|tree| tree.id));
                held.extend(added);
                continue;
            }
            let Some([trees, due]) = self.use_trees(&mut state, &grafts) else { continue };
            drop(state);
            if self.renew_trees(&due, blobs)? {
                let reused = grafts.iter().filter(|graft| !created.contains(&graft.tree));
                counts.reused_directories = reused.count() as u64;
                counts.mounted_directories = grafts.len() as u64;
                return Ok(OverlayPlan { layers: self.layers(&diff, &trees), diff, trees });
            }
        }
    }

    /// Writes those of `admitted` for which there is room, and returns them.
    fn add_trees(
        &self,
        mut state: MutexGuard<'_, CacheState>,
        service: &Arc<OverlayService>,
        admitted: Vec<Arc<Tree>>,
        (blobs, counts): (&Cas, &mut ActionInputCounts),
    ) -> Result<Vec<Arc<CachedTree>>, ExecError> {
        let (mut evicted, mut reserved) = (Vec::new(), Vec::new());
        let has_memory = service.memory_directory().is_some();
        for root in admitted {
            if let Some(medium) = self.make_room(&mut state, (&root.size, has_memory), &mut evicted)
            {
                let tree = CachedTree::reserve(&self.storage, service, root, medium);
                state.pending.insert(tree.id, tree.root.sketch);
                reserved.push(tree);
            }
        }
        let generation = state.generation;
        self.remove_evicted(state, evicted, &reserved);
        let written = reserved.iter_mut().try_for_each(|tree| tree.write(blobs, counts));
        let trees: Vec<_> = reserved.into_iter().map(Arc::new).collect();
        let (mut state, now) = (self.state(), self.clock.now());
        let is_current = state.generation == generation && state.has_service(service);
        for tree in trees.iter().cloned() {
            state.pending.remove(&tree.id);
            if written.is_ok() && is_current {
                state.index.insert(tree.id, &tree.root);
                let (id, path) = (tree.id, String::new());
                state
                    .trees
                    .insert(id, TreeRecord { tree, path, created: now, used: now, leased: now });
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

    /// The trees of a plan, each once and at its path, and those whose leases have to be renewed.
    /// `None` if one had to be retired.
    fn use_trees(
        &self,
        state: &mut CacheState,
        grafts: &[Graft],
    ) -> Option<[Vec<Arc<CachedTree>>; 2]> {
        let (mut seen, mut trees, mut due) = (BTreeSet::new(), Vec::new(), Vec::new());
        let now = self.clock.now();
        for Graft { tree: id, path } in grafts.iter().filter(|graft| seen.insert(graft.tree)) {
            let record = state.trees.get_mut(id)?;
            if self.storage.kind == OverlayKind::UserNamespace && record.path != *path {
                if let Err(error) = record.tree.relocate(&record.path, path) {
                    tracing::warn!(tree = id, %error, "can't move a cached tree");
                    self.retire(state, |record| record.tree.id == *id);
                    return None;
                }
                record.path.clone_from(path);
            }
            record.used = now;
            if now.saturating_sub(record.leased) > self.config.lookup_valid_for {
                record.leased = now;
                due.push(record.tree.clone());
            }
            trees.push(record.tree.clone());
        }
        Some([trees, due])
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

    fn layers(&self, diff: &DirectoryPlan<'_>, trees: &[Arc<CachedTree>]) -> OverlayLayers {
        let kind = self.storage.kind;
        // A tree inside another one is above it, in case that has a file of the same name.
        let layers = trees.iter().rev().filter(|_| kind == OverlayKind::UserNamespace);
        let trees = layers.map(|tree| tree.id.to_string()).collect();
        OverlayLayers { diff: diff.written.diff_medium(kind), trees }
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
        let (storage, counters) = (&self.storage, &self.counters);
        let evicted = counters.evicted_directories.load(Ordering::Relaxed);
        totals.cached_directories =
            counters.created_directories.load(Ordering::Relaxed).saturating_sub(evicted);
        totals.cached_entries = storage.entries.load(Ordering::Relaxed);
        totals.cached_memory_bytes = storage.memory_bytes.load(Ordering::Relaxed);
        totals.cached_disk_bytes = storage.store_usage.input_cache().bytes.load(Ordering::Relaxed);
    }
}

impl Drop for InputCache {
    fn drop(&mut self) {
        self.storage.closing.store(!*self.is_replaced.get_mut(), Ordering::Relaxed);
        let trees = self.state.get_mut().unwrap_or_else(PoisonError::into_inner).trees.len();
        self.counters.evicted_directories.fetch_add(trees as u64, Ordering::Relaxed);
    }
}

/// The pending trees that resemble one of `admitted`.
fn pending_similar(pending: &HashMap<TreeId, Sketch>, admitted: &[Arc<Tree>]) -> Vec<TreeId> {
    let is_similar = |sketch: &Sketch| admitted.iter().any(|tree| tree.sketch.resembles(sketch));
    pending.iter().filter(|(_, sketch)| is_similar(sketch)).map(|(id, _)| *id).collect()
}
