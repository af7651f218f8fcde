//! Plans the diff layer of an input root. For each directory, from the root down:
//!
//! 1. If the cached directory that its parent is merged with has an equal one, write nothing.
//! 2. Otherwise, if the cache has an equal one elsewhere, graft that: show it at this path.
//! 3. Otherwise choose the most similar cached directory as the base. Write the entries that
//!    differ, and a whiteout for each entry that only the base has.
//! 4. Without a useful base, write all entries.
//!
//! An action claims each cached directory at most once, so that no file is visible at two paths.
//! The weight of a directory is the number of its entries, because large files are only stubs.

use crate::inputs::{
    directory_plan::DirectoryPlan,
    input_cache::index::{Place, SIMILAR_WEIGHT_MIN, TreeId, TreeIndex},
    tree::{Node, Tree},
};
use foldhash::HashMap;
use sandbox::{LowerLayers, OVERLAY_ROOT};
use std::sync::Arc;

/// A smaller directory is written as quickly as a redirect is followed.
const GRAFT_WEIGHT_MIN: u64 = 4;
/// The path of a graft has to fit into an extended attribute, and into PATH_MAX.
const GRAFT_PATH_BYTES_MAX: usize = 2048;
/// The factor by which the accepted difference from a base grows while no candidate is that close.
const DIFFERENCE_GROWTH: i64 = 32;
/// Limits the time for comparing candidates: entries compared per entry of the root, and in
/// addition to those.
const COMPARISONS_PER_ENTRY: u64 = 8;
const COMPARISONS_MIN: u64 = 100_000;

/// Returns the diff layer, and the tree of each graft.
pub(super) fn plan_diff<'t>(
    index: &TreeIndex,
    root: &'t Arc<Tree>,
) -> (DirectoryPlan<'t>, Vec<TreeId>) {
    let mut planner = Planner::new(index, root);
    (planner.plan_directory(root, None), planner.grafts)
}

struct Planner<'a> {
    index: &'a TreeIndex,
    /// For each tree in use, which of its directories the overlay shows, by position.
    claimed: HashMap<TreeId, Vec<bool>>,
    /// The results of [`Self::saving`] by the addresses of both directories. Comparing a directory
    /// also compares the subdirectories that are planned next.
    savings: HashMap<(*const Tree, *const Tree), i64>,
    grafts: Vec<TreeId>,
    comparisons_left: u64,
}

impl<'a> Planner<'a> {
    fn new(index: &'a TreeIndex, root: &Tree) -> Self {
        Self {
            index,
            claimed: HashMap::default(),
            savings: HashMap::default(),
            grafts: Vec::new(),
            comparisons_left: COMPARISONS_MIN + COMPARISONS_PER_ENTRY * root.size.entries,
        }
    }

    /// `inherited` is the directory of this name in the parent's base.
    fn plan_directory<'t>(
        &mut self,
        tree: &'t Arc<Tree>,
        inherited: Option<Place>,
    ) -> DirectoryPlan<'t> {
        let (index, weight) = (self.index, tree.size.entries);
        if weight >= GRAFT_WEIGHT_MIN {
            for &place in index.equal(&tree.digest) {
                if self.is_unclaimed(place, tree.size.directories)
                    && let Some(lower) = self.graft_mark(place)
                {
                    self.graft(place, tree.size.directories);
                    return DirectoryPlan::new(tree, lower);
                }
            }
        }
        let (base, lower) = self.choose_base(tree, inherited);
        match base {
            Some(base) if Some(base) == inherited => self.claim(base, 1),
            Some(base) => self.graft(base, 1),
            None => {}
        }
        let mut plan = DirectoryPlan::new(tree, lower);
        self.plan_entries(&mut plan, base);
        plan
    }

    fn plan_entries(&mut self, plan: &mut DirectoryPlan<'_>, base: Option<Place>) {
        let index = self.index;
        let base_entries = base.map_or(&[][..], |base| &index.directory(base).entries);
        let mut next_position = base.map_or(0, |base| base.position + 1);
        for (new, old) in plan.tree.pair_with(base_entries) {
            let old_directory = old.and_then(|old| old.node.directory());
            let inherited = base.zip(old_directory).map(|(base, directory)| {
                let position = next_position;
                next_position += directory.size.directories as usize;
                Place { position, ..base }
            });
            let Some(new) = new else {
                old.inspect(|old| plan.add_whiteout(&old.name));
                continue;
            };
            let is_equal = old.is_some_and(|old| old.node == new.node);
            match (&new.node, inherited) {
                (Node::Directory(child), Some(place))
                    if is_equal && self.is_unclaimed(place, child.size.directories) =>
                {
                    self.claim(place, child.size.directories);
                }
                (Node::Directory(child), _) => {
                    plan.add_subdirectory(&new.name, self.plan_directory(child, inherited));
                }
                _ if is_equal => {}
                _ => plan.add_leaf(new),
            }
        }
    }

    fn choose_base(
        &mut self,
        tree: &Tree,
        inherited: Option<Place>,
    ) -> (Option<Place>, LowerLayers) {
        let (index, weight) = (self.index, tree.size.entries.cast_signed());
        let without_base = inherited.map_or(LowerLayers::Merged, |_| LowerLayers::Hidden);
        let unclaimed = inherited.filter(|place| self.is_unclaimed(*place, 1));
        let mut candidates = Vec::from_iter(unclaimed.map(|place| (place, LowerLayers::Merged)));
        // A candidate may only share the names of a large tree. So all are first compared up to a
        // small difference, and only if none is that close, up to a larger one.
        let mut written_max = SIMILAR_WEIGHT_MIN.cast_signed() - 1;
        let mut has_similar = false;
        loop {
            let (mut best, mut needed) = (None, (weight - written_max).max(1));
            for (position, (place, _)) in candidates.iter().enumerate() {
                if let Some(saving) = self.saving(tree, index.directory(*place), needed) {
                    (best, needed) = (Some(position), saving + 1);
                }
            }
            if let Some((place, lower)) = best.map(|best| candidates.swap_remove(best)) {
                return (Some(place), lower);
            }
            if written_max >= weight {
                return (None, without_base);
            }
            if !std::mem::replace(&mut has_similar, true) {
                let similar = index.similar(tree).into_iter();
                let free = similar.filter(|at| Some(*at) != inherited && self.is_unclaimed(*at, 1));
                candidates.extend(free.filter_map(|at| Some((at, self.graft_mark(at)?))));
            }
            written_max *= DIFFERENCE_GROWTH;
        }
    }

    /// The weight that `base` saves when `tree` is written, less its whiteouts. Returns `None` as
    /// soon as that is known to be less than `needed`.
    fn saving(&mut self, tree: &Tree, base: &Tree, needed: i64) -> Option<i64> {
        let pair = (std::ptr::from_ref(tree), std::ptr::from_ref(base));
        if let Some(&saving) = self.savings.get(&pair) {
            return (saving >= needed).then_some(saving);
        }
        let comparisons = (tree.entries.len() + base.entries.len()) as u64;
        let Some(left) = self.comparisons_left.checked_sub(comparisons) else {
            return (needed <= 0).then_some(0);
        };
        self.comparisons_left = left;
        // What the remaining entries would save if they were all equal is included.
        let mut saving = tree.size.entries.cast_signed() - 1;
        for (new, old) in tree.pair_with(&base.entries) {
            match (new.map(|new| &new.node), old.map(|old| &old.node)) {
                (None, _) => saving -= 1,
                (Some(new), Some(old)) if new == old => {}
                (Some(Node::Directory(new)), Some(Node::Directory(old))) => {
                    saving -= new.size.entries.cast_signed();
                    saving += match saving >= needed {
                        // The subdirectory can do without a base.
                        true => self.saving(new, old, 1).unwrap_or(0),
                        false => self.saving(new, old, needed - saving)?,
                    };
                }
                (Some(new), _) => saving -= new.size().entries.cast_signed(),
            }
            if saving < needed {
                return None;
            }
        }
        self.savings.insert(pair, saving);
        (saving >= needed).then_some(saving)
    }

    /// How the current directory would get the entries of `place`; `None` if it can't.
    fn graft_mark(&self, place: Place) -> Option<LowerLayers> {
        let path = format!("/{}/{OVERLAY_ROOT}{}", place.tree, self.index.path(place));
        (path.len() <= GRAFT_PATH_BYTES_MAX).then_some(LowerLayers::Redirected(path))
    }

    fn graft(&mut self, place: Place, directories: u64) {
        self.claim(place, directories);
        self.grafts.push(place.tree);
    }

    /// Whether this many directories from `place` on are not shown yet.
    fn is_unclaimed(&self, place: Place, directories: u64) -> bool {
        let claimed = self.claimed.get(&place.tree);
        claimed.is_none_or(|all| !all[place.position..][..directories as usize].contains(&true))
    }

    fn claim(&mut self, place: Place, directories: u64) {
        let unclaimed = || {
            let root = self.index.directory(Place { position: 0, ..place });
            vec![false; root.size.directories as usize]
        };
        let claimed = self.claimed.entry(place.tree).or_insert_with(unclaimed);
        claimed[place.position..][..directories as usize].fill(true);
    }
}

/// How many entries are compared to plan a root.
#[cfg(test)]
pub(super) fn count_comparisons(index: &TreeIndex, root: &Arc<Tree>) -> u64 {
    let mut planner = Planner::new(index, root);
    let before = planner.comparisons_left;
    planner.plan_directory(root, None);
    before - planner.comparisons_left
}
