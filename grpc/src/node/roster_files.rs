//! What a storage node remembers of its cluster across a restart.
//!
//! * `DATA/ROSTER` has the other storage nodes, the previous epochs, and the ID of this store.
//!   Without it, peers treat the store as new.
//! * `DATA/HANDED_OFF` exists between a shutdown that left nothing to replicate and the next start.
//!   Without it, the node checks its whole store against the owners.

use base::random::SeededRandom;
use cluster::ClusterPeers;
use prost::Message;
use proto::node::Roster;
use std::{
    fs, io,
    path::{Path, PathBuf},
};

/// The files of one data directory.
#[derive(Clone)]
pub(crate) struct RosterFiles {
    directory: PathBuf,
    /// Never 0, which marks older versions.
    pub(crate) store_id: u64,
}

/// What the previous process has left.
#[derive(Default)]
pub(crate) struct SavedRoster {
    pub(crate) roster: Roster,
    pub(crate) was_handed_off: bool,
}

impl RosterFiles {
    /// Reads the files. A node that holds no replicas removes them, because it changes its store
    /// without the owners' knowledge.
    pub(crate) fn open(directory: &Path, holds_replicas: bool) -> (Self, SavedRoster) {
        let was_handed_off = fs::remove_file(directory.join("HANDED_OFF")).is_ok();
        if !holds_replicas {
            // Usually there is none.
            drop(fs::remove_file(directory.join("ROSTER")));
        }
        let saved = read_roster(directory).map(|roster| SavedRoster { roster, was_handed_off });
        let new_id = || SeededRandom::unseeded().next_u64().max(1);
        let store_id = saved.as_ref().map_or_else(new_id, |saved| saved.roster.store_id);
        (Self { directory: directory.to_owned(), store_id }, saved.unwrap_or_default())
    }

    /// Saves the roster whenever the members or the epochs change.
    pub(crate) async fn keep_saved(self, peers: ClusterPeers) {
        let mut views = peers.storage();
        loop {
            let saved = views.borrow_and_update().clone();
            let roster = Roster { store_id: self.store_id, ..peers.roster_for_restart() };
            let directory = self.directory.clone();
            // Gossip runs on this thread, and must not wait for the disk.
            let written = tokio::task::spawn_blocking(move || save(&directory, &roster)).await;
            if let Ok(Err(error)) = written {
                tracing::debug!(%error, "can't save the roster");
            }
            let changed =
                views.wait_for(|view| view.id != saved.id || view.previous != saved.previous);
            if changed.await.is_err() {
                return;
            }
        }
    }

    /// Notes that the next process need not check the store.
    pub(crate) fn mark_handed_off(&self) {
        if let Err(error) = fs::write(self.directory.join("HANDED_OFF"), "") {
            tracing::debug!(%error, "the next start will check the whole store");
        }
    }
}

/// `None` if the node has not held replicas, or the file is lost.
pub(crate) fn read_roster(directory: &Path) -> Option<Roster> {
    let roster = Roster::decode(&*fs::read(directory.join("ROSTER")).ok()?).ok()?;
    (roster.store_id != 0).then_some(roster)
}

/// The file is not synced: losing it in a crash only costs a check of the store.
fn save(directory: &Path, roster: &Roster) -> io::Result<()> {
    let new = directory.join("ROSTER.new");
    fs::write(&new, roster.encode_to_vec())?;
    fs::rename(new, directory.join("ROSTER"))
}
