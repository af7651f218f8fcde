//! Which writes of a shard would survive a power failure, and the sync of all others once an epoch.

use crate::{
    blob::{BlobLocation, Result},
    shard::{
        Shard,
        durability::unsynced_marker::{UnsyncedMarker, UnsyncedRange},
    },
};
use base::{clock::unix_seconds, digest::Digest, settings::store::Durability};
use runtime::file_system::File;
use std::{
    cell::{Cell, RefCell},
    collections::HashSet,
    time::Duration,
};
use tokio::sync::Semaphore;

/// Time between syncs if durability is `epoch`: a power failure loses at most the writes of this
/// time.
const EPOCH_SYNC_INTERVAL: Duration = Duration::from_secs(1);

/// What a shard knows about syncs.
pub(crate) struct SyncState {
    /// Writes that were entered into the index.
    write_count: Cell<u64>,
    /// Those of them that are synced.
    synced_write_count: Cell<u64>,
    /// Lets one sync run at a time.
    sync_lock: Semaphore,
    /// Raised twice by each failed sync: when the recovery from it begins, and when it ends. Cached
    /// reads of an earlier epoch are verified again.
    failure_epoch: Cell<u64>,
    /// Unsynced records are in this segment and later ones.
    first_unsynced_segment: Cell<u32>,
    unsynced_files: RefCell<Vec<(Digest, BlobLocation)>>,
    /// Tells the next process what may be unsynced, if this one does not end properly.
    pub(crate) unsynced_marker: UnsyncedMarker,
    /// Open since the start, because syncfs(2) reports the failures since its file was opened.
    store_directory: File,
}

impl SyncState {
    /// The state after a start. What an earlier process wrote may be unsynced if there is any.
    /// This process writes to `first_segment` and later ones.
    pub(crate) fn new(
        store_directory: File,
        has_earlier_writes: bool,
        first_segment: u32,
        unsynced_marker: UnsyncedMarker,
    ) -> Self {
        Self {
            write_count: Cell::new(u64::from(has_earlier_writes)),
            synced_write_count: Cell::new(0),
            sync_lock: Semaphore::new(1),
            failure_epoch: Cell::new(0),
            first_unsynced_segment: Cell::new(first_segment),
            unsynced_files: RefCell::default(),
            unsynced_marker,
            store_directory,
        }
    }

    /// A number that grows with each failed sync.
    pub(crate) const fn failure_epoch(&self) -> u64 {
        self.failure_epoch.get()
    }

    /// Whether the shard recovers from a failed sync: reads may return bytes that only the page
    /// cache has.
    pub(crate) const fn is_recovering(&self) -> bool {
        self.failure_epoch.get() % 2 == 1
    }

    /// Whether bytes that were read since `epoch` are on the disk.
    pub(crate) const fn is_trusted_since(&self, epoch: u64) -> bool {
        self.failure_epoch.get() == epoch && !self.is_recovering()
    }

    pub(crate) fn advance_failure_epoch(&self) {
        self.failure_epoch.set(self.failure_epoch.get() + 1);
    }

    /// Refuses a write that began at `epoch` if a sync failed since: it may be lost, and no later
    /// sync would report that.
    pub(crate) fn check_no_failure_since(&self, epoch: u64) -> Result<()> {
        if self.failure_epoch() == epoch {
            return Ok(());
        }
        Err(std::io::Error::other("a sync failed during the write").into())
    }

    /// Remembers a file that was created and is not synced yet.
    pub(crate) fn add_unsynced_file(&self, digest: &Digest, location: BlobLocation) {
        self.unsynced_files.borrow_mut().push((*digest, location));
    }

    pub(crate) fn blobs_with_unsynced_files(&self) -> HashSet<Digest> {
        self.unsynced_files.borrow().iter().map(|(digest, _)| *digest).collect()
    }

    pub(crate) fn take_unsynced_files(&self) -> Vec<(Digest, BlobLocation)> {
        self.unsynced_files.take()
    }
}

impl Shard {
    /// Syncs what was acknowledged once an epoch; never returns.
    pub(crate) async fn sync_epochs(&self) {
        loop {
            self.env.timers.next_period(EPOCH_SYNC_INTERVAL).await;
            self.sync_epoch().await;
        }
    }

    /// Syncs what was acknowledged since the last epoch. Returns whether all of it is synced.
    pub(crate) async fn sync_epoch(&self) -> bool {
        self.context.settings.durability == Durability::Sync || self.sync_writes().await
    }

    /// Syncs all writes. Returns false if the sync failed; the shard has recovered from that then.
    pub(crate) async fn sync_writes(&self) -> bool {
        // Only one caller learns of a failure, and the next sync must know of it.
        let _lock = self.sync_state.sync_lock.acquire().await;
        let state = &self.sync_state;
        let writes = state.write_count.get();
        if state.synced_write_count.get() == writes {
            self.refresh_unsynced_marker(state.first_unsynced_segment.get()).await;
            return true;
        }
        let active_segment = self.segments.active_segment_id();
        let file_count = state.unsynced_files.borrow().len();
        let changed_since = unix_seconds(self.env.clock.wall_time());
        let synced = match state.store_directory.duplicate() {
            Ok(directory) => self.env.disk.sync_file_system(directory).await,
            Err(error) => Err(error),
        };
        if let Err(error) = synced {
            tracing::error!(%error, "can't sync the store: its blobs will be verified again");
            // The writes still count as unsynced: the next sync covers what is left of them.
            self.recover_from_failed_sync(state.first_unsynced_segment.get()).await;
            return false;
        }
        state.first_unsynced_segment.set(active_segment);
        state.unsynced_files.borrow_mut().drain(..file_count);
        state.synced_write_count.set(writes);
        self.move_unsynced_marker(UnsyncedRange { first_segment: active_segment, changed_since })
            .await;
        true
    }

    /// Counts a write that is acknowledged to a client.
    pub(crate) fn count_write(&self) {
        self.sync_state.write_count.set(self.sync_state.write_count.get() + 1);
    }

    /// Acknowledged writes that a power failure would lose.
    pub(crate) fn unsynced_writes(&self) -> u64 {
        match self.context.settings.durability {
            Durability::Sync => 0,
            Durability::Epoch => {
                self.sync_state.write_count.get() - self.sync_state.synced_write_count.get()
            }
        }
    }
}
