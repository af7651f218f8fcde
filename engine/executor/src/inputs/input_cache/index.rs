//! Finds the directories of cached trees by digest and by similarity.

use crate::inputs::tree::Tree;
use base::digest::Digest;
use foldhash::HashMap;
use std::sync::Arc;

/// A smaller directory is not looked for by similarity.
pub(super) const SIMILAR_WEIGHT_MIN: u64 = 32;
/// Places that are remembered for one digest, and for one key of a sketch; the newest first.
const EQUAL_PLACES_MAX: usize = 8;
const SIMILAR_PLACES_MAX: usize = 2;

/// Identifies a cached tree. It is also its name in its layer.
pub(super) type TreeId = u64;

/// A directory of a cached tree.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Place {
    pub(super) tree: TreeId,
    /// The position among the tree's directories in preorder. So the root is 0, and a directory is
    /// followed by all directories below it.
    pub(super) position: usize,
}

#[derive(Debug)]
struct IndexedDirectory {
    tree: Arc<Tree>,
    /// The position of its parent, and of its entry in that.
    parent: usize,
    entry: usize,
}

#[derive(Debug, Default)]
pub(super) struct TreeIndex {
    directories: HashMap<TreeId, Vec<IndexedDirectory>>,
    by_digest: HashMap<Digest, (Arc<Tree>, Vec<Place>)>,
    by_sketch: HashMap<u64, Vec<Place>>,
}

impl TreeIndex {
    pub(super) fn insert(&mut self, id: TreeId, root: &Arc<Tree>) {
        let mut directories = Vec::new();
        let mut pending = vec![IndexedDirectory { tree: root.clone(), parent: 0, entry: 0 }];
        while let Some(directory) = pending.pop() {
            let parent = directories.len();
            for (entry, child) in directory.tree.entries.iter().enumerate().rev() {
                let child = child.node.directory().cloned();
                pending.extend(child.map(|tree| IndexedDirectory { tree, parent, entry }));
            }
            directories.push(directory);
        }
        // The root last, so that it is the first place of its keys.
        for (position, IndexedDirectory { tree, .. }) in directories.iter().enumerate().rev() {
            let place = Place { tree: id, position };
            let equal =
                self.by_digest.entry(tree.digest).or_insert_with(|| (tree.clone(), Vec::new()));
            add_place(&mut equal.1, place, EQUAL_PLACES_MAX);
            if tree.size.entries >= SIMILAR_WEIGHT_MIN {
                for key in tree.sketch.keys() {
                    add_place(self.by_sketch.entry(key).or_default(), place, SIMILAR_PLACES_MAX);
                }
            }
        }
        self.directories.insert(id, directories);
    }

    pub(super) fn remove(&mut self, id: TreeId) {
        for IndexedDirectory { tree, .. } in self.directories.remove(&id).unwrap_or_default() {
            if self.by_digest.get_mut(&tree.digest).is_some_and(|(_, at)| remove_places(at, id)) {
                self.by_digest.remove(&tree.digest);
            }
            for key in tree.sketch.keys() {
                if self.by_sketch.get_mut(&key).is_some_and(|places| remove_places(places, id)) {
                    self.by_sketch.remove(&key);
                }
            }
        }
    }

    pub(super) fn directory(&self, place: Place) -> &Arc<Tree> {
        &self.directories[&place.tree][place.position].tree
    }

    /// The path from the root of its tree, with a slash before each name.
    pub(super) fn path(&self, place: Place) -> String {
        let directories = &self.directories[&place.tree];
        let (mut names, mut position) = (Vec::new(), place.position);
        while position > 0 {
            let IndexedDirectory { parent, entry, .. } = directories[position];
            names.extend([&*directories[parent].tree.entries[entry].name, "/"]);
            position = parent;
        }
        names.into_iter().rev().collect()
    }

    pub(super) fn equal(&self, digest: &Digest) -> &[Place] {
        self.by_digest.get(digest).map_or(&[], |(_, places)| places)
    }

    pub(super) fn decoded(&self, digest: &Digest) -> Option<&Arc<Tree>> {
        self.by_digest.get(digest).map(|(tree, _)| tree)
    }

    /// Directories that may be similar; those of the newest tree first.
    pub(super) fn similar(&self, tree: &Tree) -> Vec<Place> {
        let keys = tree.sketch.keys();
        let places = keys.iter().filter_map(|key| self.by_sketch.get(key)).flatten();
        let mut places: Vec<Place> = places.copied().collect();
        places.sort_unstable_by(|one, other| other.cmp(one));
        places.dedup();
        places
    }

    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        self.directories.is_empty() && self.by_digest.is_empty() && self.by_sketch.is_empty()
    }
}

fn add_place(places: &mut Vec<Place>, place: Place, max: usize) {
    places.truncate(max - 1);
    places.insert(0, place);
}

/// Returns whether no place is left.
fn remove_places(places: &mut Vec<Place>, id: TreeId) -> bool {
    places.retain(|place| place.tree != id);
    places.is_empty()
}
