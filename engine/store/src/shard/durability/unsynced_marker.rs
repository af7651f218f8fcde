//! A marker file that tells the next process which writes may be unsynced.
//!
//! If a process is killed, the pages that it wrote stay in the page cache, and a later sync may
//! fail to write them without reporting it. The next start therefore reads those blobs again from
//! the disk. To know which, each shard keeps an empty file `UNSYNCED.SHARD.SEGMENT.TIME` in the
//! store: segments from that number on and files that changed since that time may be unsynced. Each
//! sync renames it, and a clean shutdown removes it.

use crate::{
    blob::BlobLocation,
    shard::{Shard, StoreLayout},
};
use base::{clock::unix_seconds, digest::Digest};
use runtime::{
    device::{is_damage, is_unreadable},
    file_system::FileSystem,
};
use std::{
    cell::{Cell, RefCell},
    io,
    path::{Path, PathBuf},
};

/// The names begin with this.
const MARKER_NAME: &str = "UNSYNCED";
/// How often the marker is moved when nothing is written. Files change all the same: their ctime
/// changes when actions link and unlink them.
const MARKER_REFRESH_SECONDS: i64 = 10;
/// The same once no entry has been used for a while. Only expiring inputs are unlinked then.
const IDLE_REFRESH_SECONDS: i64 = 600;
const IDLE_AFTER_SECONDS: u32 = 20;
/// A file is in the index at most this long after it got its name.
const INDEXED_WITHIN_SECONDS: i64 = 5;

/// What may be unsynced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct UnsyncedRange {
    /// This segment and later ones.
    pub(crate) first_segment: u32,
    /// Files whose ctime is this or later, in seconds since 1970.
    pub(crate) changed_since: i64,
}

/// The marker of one shard.
pub(crate) struct UnsyncedMarker {
    shard: usize,
    /// `None` if durability is `sync`, which needs no marker.
    path: RefCell<Option<PathBuf>>,
    /// The time in the name.
    since: Cell<i64>,
}

impl UnsyncedRange {
    fn marker_path(self, layout: &StoreLayout, shard: usize) -> PathBuf {
        layout.root().join(format!(
            "{MARKER_NAME}.{shard}.{:08x}.{}",
            self.first_segment, self.changed_since
        ))
    }

    fn parse_marker_name(name: &str) -> Option<Self> {
        let (_, said) = name.strip_prefix(MARKER_NAME)?.strip_prefix('.')?.split_once('.')?;
        let (segment, since) = said.split_once('.')?;
        let segment = u32::from_str_radix(segment, 16).ok()?;
        Some(Self { first_segment: segment, changed_since: since.parse().ok()? })
    }

    /// What the last process may have left unsynced, and the markers that say so.
    pub(crate) fn find_markers(
        files: &FileSystem,
        layout: &StoreLayout,
    ) -> io::Result<(Option<Self>, Vec<PathBuf>)> {
        let (mut range, mut paths) = (None::<Self>, Vec::new());
        files.list_directory(layout.root(), &mut |listed| {
            if let Some(found) = listed.name.to_str().and_then(Self::parse_marker_name) {
                paths.push(layout.root().join(&listed.name));
                range = Some(range.map_or(found, |other| Self {
                    first_segment: other.first_segment.min(found.first_segment),
                    changed_since: other.changed_since.min(found.changed_since),
                }));
            }
            Ok(())
        })?;
        Ok((range, paths))
    }

    /// Whether the disk has all bytes of a blob's file. Files that did not change since the marker
    /// are not read.
    pub(crate) fn is_file_intact(
        self,
        files: &FileSystem,
        path: &Path,
        (digest, location, ctime): (&Digest, BlobLocation, i64),
    ) -> io::Result<bool> {
        // The kernel takes the ctime from its last tick, which may lie before.
        if ctime < self.changed_since - 1 {
            return Ok(true);
        }
        let file = match files.open(path) {
            Err(error) if is_unreadable(&error) => return Ok(false),
            opened => opened?,
        };
        file.advise(0, rustix::fs::Advice::DontNeed);
        let content = match location {
            BlobLocation::CompressedFile => file.decompressed(),
            _ => Ok(file),
        };
        match content.and_then(|content| content.hash_content(digest.function(), |_| Ok(()))) {
            Ok(hashed) => Ok(hashed == *digest),
            Err(error) if is_damage(&error) => Ok(false),
            Err(error) => {
                // The file stays, and whoever reads it first verifies it.
                tracing::error!(%digest, %error, "can't verify a blob after an unclean shutdown");
                Ok(true)
            }
        }
    }
}

impl UnsyncedMarker {
    /// The state of a shard without a marker.
    pub(crate) const fn absent(shard: usize) -> Self {
        Self { shard, path: RefCell::new(None), since: Cell::new(0) }
    }

    /// Creates the marker. If the disk is too full for it, the store works without.
    pub(crate) fn create(&self, files: &FileSystem, layout: &StoreLayout, range: UnsyncedRange) {
        let path = range.marker_path(layout, self.shard);
        match files.create_empty_file(&path) {
            Ok(()) => {
                self.path.replace(Some(path));
                self.since.set(range.changed_since);
            }
            Err(error) => {
                tracing::warn!(%error, "can't create the unsynced-writes marker")
            }
        }
    }

    pub(crate) fn path(&self) -> Option<PathBuf> {
        self.path.borrow().clone()
    }
}

impl Shard {
    /// Moves the marker after a sync: only `range` may be unsynced now.
    pub(crate) async fn move_unsynced_marker(&self, range: UnsyncedRange) {
        let marker = &self.sync_state.unsynced_marker;
        let Some(path) = marker.path() else { return };
        marker.since.set(range.changed_since);
        let next = range.marker_path(&self.context.layout, marker.shard);
        if next == path {
            return;
        }
        match self.env.disk.rename(path, next.clone()).await {
            Ok(()) => drop(marker.path.replace(Some(next))),
            // The next start reads more than it has to.
            Err(error) => {
                tracing::warn!(%error, "can't advance the unsynced-writes marker")
            }
        }
    }

    /// Moves the marker if nothing was written for a while.
    pub(crate) async fn refresh_unsynced_marker(&self, segment: u32) {
        let since = unix_seconds(self.env.clock.wall_time()) - INDEXED_WITHIN_SECONDS;
        let is_idle = self.env.clock.seconds() > self.hint_file.changed_at() + IDLE_AFTER_SECONDS;
        let interval = if is_idle { IDLE_REFRESH_SECONDS } else { MARKER_REFRESH_SECONDS };
        if since - self.sync_state.unsynced_marker.since.get() >= interval {
            self.move_unsynced_marker(UnsyncedRange {
                first_segment: segment,
                changed_since: since,
            })
            .await;
        }
    }

    /// Removes the marker after the last sync.
    pub(crate) async fn remove_unsynced_marker(&self) {
        let Some(path) = self.sync_state.unsynced_marker.path.take() else { return };
        if let Err(error) = self.env.disk.remove_name(path).await {
            tracing::warn!(%error, "can't remove the unsynced-writes marker");
        }
    }
}
