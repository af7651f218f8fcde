//! What a storage node remembers of its cluster across a restart.
//!
//! * `DATA/ROSTER` has the other storage nodes, the previous epochs, and the ID of this store.
//!   Each disk has a copy. Without it, or if it was restored from a backup, peers treat the
//!   store as new, and send what it lacks.
//! * `DATA/HANDED_OFF` exists between a shutdown that left nothing to replicate and the next start.
//!   Without it, the node checks its whole store against the owners.

use base::{digest::Digest, random::SeededRandom, state_file::replace_file_synced};
use cache::{DiskRoot, Disks, StateDisk, StoreContext, cluster::LocalReplica};
use cluster::ClusterPeers;
use futures_util::future::join_all;
use prost::Message;
use proto::node::{EpochMember, Roster, RosterEntry};
use std::{
    fs, io,
    io::Write,
    path::Path,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

/// How long the next save waits for a disk.
const SAVE_TIMEOUT: Duration = Duration::from_secs(10);
const CURRENT_CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// The files of one store.
#[derive(Clone)]
pub(crate) struct RosterFiles {
    /// Has `HANDED_OFF`.
    state_disk: StateDisk,
    disks: Disks,
    /// Never 0, which marks older versions.
    pub(crate) store_id: u64,
    has_old_roster: bool,
}

/// What the previous process has left.
#[derive(Default)]
pub(crate) struct SavedRoster {
    pub(crate) roster: Roster,
    pub(crate) was_handed_off: bool,
}

impl SavedRoster {
    /// A backup may be older than some storage nodes, which know of later deletions. This makes
    /// them count as absent, without a share.
    pub(crate) fn add_if_restored(&mut self, storage_nodes: impl Iterator<Item = String>) {
        let Roster { entries, file_id, .. } = &mut self.roster;
        for node_id in storage_nodes.filter(|_| *file_id != 0) {
            if entries.iter().flat_map(|entry| &entry.member).all(|it| it.node_id != node_id) {
                let member = Some(EpochMember { node_id, ..EpochMember::default() });
                let entry = RosterEntry { member, ..RosterEntry::default() };
                entries.push(RosterEntry { out: true, may_be_serving: true, ..entry });
            }
        }
    }
}

impl RosterFiles {
    /// Reads the files. A node that holds no replicas removes them, because it changes its store
    /// without the owners' knowledge.
    pub(crate) fn open(store: &StoreContext, holds_replicas: bool) -> (Self, SavedRoster) {
        let (list, mut was_handed_off) = (store.disks.current(), false);
        let directories = list.open_disks().map(|disk| disk.layout().root());
        for directory in directories.clone() {
            let was_there = fs::remove_file(directory.join("HANDED_OFF")).is_ok();
            was_handed_off |= was_there && directory == store.state_disk.current().path();
            if !holds_replicas {
                // Usually there is none.
                drop(fs::remove_file(directory.join("ROSTER")));
            }
        }
        let saved = read_roster(directories).map(|roster| SavedRoster { roster, was_handed_off });
        let new_id = || SeededRandom::unseeded().next_u64().max(1);
        let store_id = saved.as_ref().map_or_else(new_id, |saved| saved.roster.store_id);
        let (state_disk, disks) = (store.state_disk.clone(), store.disks.clone());
        (
            Self { state_disk, disks, store_id, has_old_roster: saved.is_some() },
            saved.unwrap_or_default(),
        )
    }

    /// Saves the roster whenever the members, the epochs or the disks change.
    pub(crate) async fn keep_saved(self, peers: ClusterPeers, store: LocalReplica) {
        // The old one names the stores that know what this one has missed. A new one would let a
        // second start trust peers that were restored or erased too.
        while self.has_old_roster && !store.deletions().is_current() {
            tokio::time::sleep(CURRENT_CHECK_INTERVAL).await;
        }
        let (mut views, mut disks) = (peers.storage(), self.disks.subscribe());
        loop {
            let saved = views.borrow_and_update().clone();
            let roster = Roster { store_id: self.store_id, ..peers.roster_for_restart() };
            let list = disks.borrow_and_update().clone();
            let saves = list.open_disks().map(|disk| {
                let (root, roster) = (disk.root.clone(), roster.clone());
                // Gossip runs on this thread, and must not wait for the disk.
                tokio::task::spawn_blocking(move || {
                    if let Err(error) = save(&root, roster) {
                        tracing::debug!(%error, "can't save the roster");
                    }
                })
            });
            drop(tokio::time::timeout(SAVE_TIMEOUT, join_all(saves)).await);
            let changed =
                views.wait_for(|view| view.id != saved.id || view.previous != saved.previous);
            tokio::select! {
                changed = changed => if changed.is_err() { return },
                _ = disks.wait_for(|now| now.generation != list.generation) => {}
            }
        }
    }

    /// Notes that the next process need not check the store.
    pub(crate) fn mark_handed_off(&self) {
        if let Err(error) =
            self.state_disk.current().with_path("HANDED_OFF", |path| fs::write(path, ""))
        {
            tracing::debug!(%error, "the next start will check the whole store");
        }
    }
}

/// `None` if the node has not held replicas, or the file is lost. Its `file_id` is 0 unless the
/// file is a copy.
pub(crate) fn read_roster<'a>(directories: impl Iterator<Item = &'a Path>) -> Option<Roster> {
    let read = |directory: &Path| {
        let path = directory.join("ROSTER");
        let mut roster = Roster::decode(&*fs::read(&path).ok()?).ok()?;
        if roster.file_id != 0 {
            // A copy changes the ID of the store. Its members stay: they know of later deletions.
            roster.file_id ^= file_id(&fs::metadata(&path).ok()?);
            roster.store_id ^= roster.file_id;
        }
        Some(roster)
    };
    directories.filter_map(read).find(|roster| roster.store_id != 0)
}

/// A copy of a file has another birth time. `touch` marks one that a snapshot has restored.
fn file_id(file: &fs::Metadata) -> u64 {
    let nanos = |time: io::Result<SystemTime>| {
        time.ok()
            .and_then(|time| time.duration_since(UNIX_EPOCH).ok())
            .unwrap_or_default()
            .as_nanos()
    };
    Digest::of(&(nanos(file.created()) + nanos(file.modified())).to_le_bytes()).hash_prefix()
}

/// The ID that peers see. When it changes, they send the store all that it lacks.
pub(crate) fn announced_store_id(store_id: u64, loss_id: u64) -> u64 {
    (store_id ^ loss_id).max(1)
}

/// The file is synced, because a node that knows no others serves results that they have deleted.
fn save(root: &DiskRoot, roster: Roster) -> io::Result<()> {
    let write = |file: &mut fs::File| {
        let empty = file.metadata()?;
        file.write_all(&Roster { file_id: file_id(&empty), ..roster }.encode_to_vec())?;
        file.set_modified(empty.modified()?)
    };
    root.with_path("ROSTER", |path| replace_file_synced(path, write))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_restored_roster_awaits_the_storage_nodes_that_it_lacks() {
        for (file_id, expected) in [(0, 0), (7, 2)] {
            let roster = Roster { file_id, ..Roster::default() };
            let mut saved = SavedRoster { roster, was_handed_off: false };
            saved.add_if_restored(["a", "b", "a"].map(str::to_owned).into_iter());
            let entries = saved.roster.entries.iter();
            assert_eq!(entries.filter(|it| it.out && it.may_be_serving).count(), expected);
        }
    }
}
