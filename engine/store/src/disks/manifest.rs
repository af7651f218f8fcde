//! The manifest lists the disks of a store, and the home of each part of the action results. A
//! record is valid only on its part's home, from the segment at which that became the home.
//!
//! A change counts once at least half of the listed disks have it. A start that reads more than
//! half of them has therefore seen every change. Any other start drops all action results, because
//! the missing disks may know that they were replaced or deleted.

use crate::shard::index::{
    action_result_index::ResultFloors, blob_entry::NO_SEGMENT, blob_index::INDEX_PARTS,
};
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};

/// All IDs have 16 digits, so that a manifest's length does not depend on them.
const ID_MIN: u64 = 1_000_000_000_000_000;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Manifest {
    pub(super) store_id: u64,
    /// Grows with each commit, and is at least its wall time in milliseconds.
    pub(super) generation: u64,
    /// See [`DiskList::loss_id`](crate::disks::DiskList::loss_id).
    pub(super) loss_id: u64,
    pub(super) disks: Vec<ManifestEntry>,
    /// For each part: the ID of a disk, and the first valid segment.
    pub(super) homes: Vec<Option<(u64, u32)>>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ManifestEntry {
    pub(super) id: u64,
    pub(super) path: PathBuf,
    pub(super) capacity: u64,
    pub(super) is_present: bool,
    /// A generation that the disk has stored. With an earlier one, it is an older copy.
    #[serde(default)]
    pub(super) generation_min: u64,
}

pub(super) fn new_id() -> u64 {
    ID_MIN + uuid::Uuid::new_v4().as_u64_pair().1 % (8 * ID_MIN)
}

impl Manifest {
    /// A manifest without disks.
    pub(super) fn new() -> Self {
        let homes = vec![None; INDEX_PARTS];
        Self { store_id: new_id(), generation: 0, loss_id: 0, disks: Vec::new(), homes }
    }

    pub(super) fn is_valid(&self) -> bool {
        self.homes.len() == INDEX_PARTS
    }

    /// The newest manifest of the store to which most of these belong, or else the first one's.
    /// Also returns whether two groups of its disks have run without each other.
    pub(super) fn newest(found: &[&Self]) -> Option<(Self, bool)> {
        let of_store = |id: u64| found.iter().filter(move |manifest| manifest.store_id == id);
        let store =
            found.iter().rev().map(|it| it.store_id).max_by_key(|id| of_store(*id).count())?;
        let newest = *of_store(store).max_by_key(|manifest| manifest.generation)?;
        let overlaps = |other: &Self| other.present().any(|id| newest.present().any(|it| it == id));
        Some((newest.clone(), !of_store(store).all(|other| overlaps(other))))
    }

    fn present(&self) -> impl Iterator<Item = u64> {
        self.disks.iter().filter(|entry| entry.is_present).map(|entry| entry.id)
    }

    pub(super) fn entry(&self, id: u64) -> Option<&ManifestEntry> {
        self.disks.iter().find(|entry| entry.id == id)
    }

    /// Whether a change counts that so many disks have.
    pub(super) fn is_quorum(&self, disks: usize) -> bool {
        disks > 0 && 2 * disks >= self.disks.len()
    }

    /// Whether enough disks are present to commit a change.
    pub(super) fn has_quorum(&self) -> bool {
        self.is_quorum(self.present().count())
    }

    /// Enters a present disk, and returns its ID: `id` if an absent disk has that, else a new one.
    /// A new disk replaces the absent one at its path.
    pub(super) fn admit(&mut self, id: Option<u64>, path: &Path, capacity: u64) -> u64 {
        let known = self.disks.iter().position(|entry| Some(entry.id) == id && !entry.is_present);
        let at_path = self.disks.iter().position(|entry| entry.path == path && !entry.is_present);
        let id = known.map_or_else(new_id, |at| self.disks[at].id);
        let entry = ManifestEntry {
            id,
            path: path.to_owned(),
            capacity,
            is_present: true,
            generation_min: known.map_or(0, |at| self.disks[at].generation_min),
        };
        match (known, at_path) {
            // If the disk has moved, the absent one takes its former path.
            (Some(known), Some(at_path)) => {
                self.disks[at_path].path = self.disks[known].path.clone();
                self.disks[known] = entry;
            }
            (Some(at), None) => self.disks[at] = entry,
            (None, Some(at)) => {
                self.disks[at] = entry;
                // The remaining disks may have evicted what the peers sent after the failure.
                self.loss_id = new_id();
            }
            (None, None) => self.disks.push(entry),
        }
        id
    }

    pub(super) fn mark_absent(&mut self, id: u64) {
        self.disks.iter_mut().filter(|entry| entry.id == id).for_each(|it| it.is_present = false);
    }

    /// Invalidates the results on all disks that are not present. They may have lost writes.
    pub(super) fn clear_absent_homes(&mut self) {
        let present: Vec<u64> = self.present().collect();
        self.homes.iter_mut().for_each(|home| *home = home.filter(|(id, _)| present.contains(id)));
    }

    /// Which records of results are valid on a disk.
    pub(super) fn floors_of(&self, id: u64) -> ResultFloors {
        let floor =
            |home: &Option<(u64, u32)>| home.filter(|it| it.0 == id).map_or(NO_SEGMENT, |it| it.1);
        ResultFloors { by_part: self.homes.iter().map(floor).collect(), after_damage: 0 }
    }

    pub(super) fn capacity(&self) -> u64 {
        self.disks.iter().fold(0, |sum, entry| sum.saturating_add(entry.capacity))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_replacement_has_the_peers_repair_the_store_again() {
        for (is_same_disk, path, repairs) in
            [(true, "a", false), (false, "b", false), (false, "a", true)]
        {
            let mut manifest = Manifest::new();
            let id = manifest.admit(None, Path::new("a"), 1);
            manifest.mark_absent(id);
            manifest.admit(is_same_disk.then_some(id), Path::new(path), 1);
            assert_eq!(manifest.loss_id != 0, repairs, "{is_same_disk} {path}");
        }
    }
}
