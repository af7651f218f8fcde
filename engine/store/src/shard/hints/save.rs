//! Saves a shard's hints, periodically and when it closes. The first save of a process writes a new
//! file. Later ones append what was used since, until the file has doubled.

use crate::shard::{
    QuotaOwner, Shard,
    hints::{
        format::{BatchEncoder, FILE_PREFIX, Hint},
        load::RecoveredHints,
    },
    index::blob_index::INDEX_PARTS,
    verification::scrub::ScrubPosition,
};
use base::clock::unix_seconds;
use runtime::file_system::File;
use std::{
    cell::{Cell, RefCell},
    io,
    path::PathBuf,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

/// The pause between two saves is this many times as long as the last one took, within the bounds.
const PAUSE_FACTOR: u32 = 200;
const PAUSE_MIN: Duration = Duration::from_secs(10);
const PAUSE_MAX: Duration = Duration::from_secs(600);
/// A batch is written once it has this size.
const BATCH_BYTES: usize = 256 << 10;
/// A file may always grow to this size.
const FILE_BYTES_MIN: u64 = 16 << 10;

/// What a shard knows of its hint file. Times are seconds of the core's clock.
pub(crate) struct HintFile {
    shard: usize,
    changed_at: Cell<u32>,
    /// When the last successful save began.
    saved_at: Cell<u32>,
    saved_position: Cell<ScrubPosition>,
    /// The file, and the length at which it is replaced. `None` during a save, and after an error.
    open: RefCell<Option<(Arc<File>, u64)>>,
    length: Cell<u64>,
    surplus_files: RefCell<Vec<PathBuf>>,
}

impl HintFile {
    pub(crate) fn new(shard: usize, recovered: RecoveredHints, is_empty: bool) -> Self {
        let is_due = !recovered.are_current && !is_empty;
        Self {
            shard,
            changed_at: Cell::new(is_due.into()),
            saved_at: Cell::new(1),
            saved_position: Cell::new(recovered.scrub_position),
            open: RefCell::default(),
            length: Cell::new(0),
            surplus_files: RefCell::new(recovered.surplus_files),
        }
    }

    pub(crate) const fn changed_at(&self) -> u32 {
        self.changed_at.get()
    }

    /// Notes that an entry is used or written.
    #[inline]
    pub(crate) fn note_change(&self, now: u32) {
        self.changed_at.set(now);
    }
}

impl Shard {
    /// Saves the hints again and again; never returns.
    pub(crate) async fn keep_hints_saved(&self) {
        let mut pause = PAUSE_MIN;
        loop {
            self.env.timers.sleep(pause).await;
            let started_at = self.env.clock.now();
            self.save_hints().await;
            let took = self.env.clock.now().saturating_sub(started_at);
            pause = (took * PAUSE_FACTOR).clamp(PAUSE_MIN, PAUSE_MAX);
        }
    }

    pub(crate) async fn save_hints(&self) {
        let (hints, position) = (&self.hint_file, self.scrub_position.get());
        let has_changes = hints.changed_at.get() >= hints.saved_at.get();
        if !has_changes && position == hints.saved_position.get() {
            return;
        }
        let now = self.env.clock.seconds();
        let open = hints.open.take().filter(|(_, length_max)| hints.length.get() < *length_max);
        let saved = match open {
            Some(open) => self.append_hints(open, has_changes).await,
            None => self.replace_hint_file().await,
        };
        match saved {
            Ok(()) => {
                hints.saved_at.set(now);
                hints.saved_position.set(position);
            }
            Err(error) => tracing::debug!(%error, "can't save the hints"),
        }
    }

    async fn append_hints(&self, open: (Arc<File>, u64), has_changes: bool) -> io::Result<()> {
        let hints = &self.hint_file;
        let since = has_changes.then(|| hints.saved_at.get());
        let length = self.write_hints(&open.0, hints.length.get(), since).await?;
        self.keep_hint_file(open, length);
        Ok(())
    }

    async fn replace_hint_file(&self) -> io::Result<()> {
        let (disk, root) = (&self.env.disk, self.context.layout.root());
        // A bare mount point lacks this directory.
        let unnamed = disk.create_unnamed_file(self.context.layout.segments_directory()).await?;
        let length = self.write_hints(&unnamed.file, 0, Some(0)).await?;
        disk.sync_unnamed_file(&unnamed).await?;
        let file = unnamed.file.clone();
        let path = root.join(format!("{FILE_PREFIX}{}", self.hint_file.shard));
        disk.run_blocking_with_files(move |files| files.name_file_over(&file, &path)).await?;
        self.keep_hint_file((unnamed.file, FILE_BYTES_MIN.max(2 * length)), length);
        let surplus = self.hint_file.surplus_files.take();
        if surplus.is_empty() { Ok(()) } else { disk.remove_names(surplus).await }
    }

    fn keep_hint_file(&self, open: (Arc<File>, u64), length: u64) {
        let before = self.hint_file.length.replace(length);
        // The sum wraps as well, so a shorter file is counted correctly.
        self.space.usage.disk.hint_bytes.fetch_add(length.wrapping_sub(before), Ordering::Relaxed);
        self.hint_file.open.replace(Some(open));
    }

    /// Writes the scrub position and the entries that were used `since`. Returns the file's length.
    async fn write_hints(
        &self,
        file: &Arc<File>,
        mut length: u64,
        since: Option<u32>,
    ) -> io::Result<u64> {
        let (now, time) = (self.env.clock.seconds(), unix_seconds(self.env.clock.wall_time()));
        let new_batch = || BatchEncoder::new(time, self.scrub_position.get(), &self.context.quotas);
        let mut batch = new_batch();
        for part in 0..INDEX_PARTS {
            if let Some(since) = since {
                self.add_hints(&mut batch, part, since, now).await;
            }
            if batch.len() >= BATCH_BYTES || part == INDEX_PARTS - 1 {
                let (bytes, file) =
                    (std::mem::replace(&mut batch, new_batch()).finish(), file.clone());
                let position = length;
                length += bytes.len() as u64;
                self.env.disk.run_blocking(move || file.write_all_at(&bytes, position)).await?;
            }
        }
        Ok(length)
    }

    async fn add_hints(&self, batch: &mut BatchEncoder, part: usize, since: u32, now: u32) {
        self.visit_blobs(part, |blob| {
            if blob.last_use >= since {
                batch.add(Hint {
                    hash: *blob.digest().hash(),
                    age: now.saturating_sub(blob.last_use),
                    owner: blob.quota_owner(),
                    is_reused: blob.is_reused(),
                    is_result: false,
                });
            }
        })
        .await;
        for result in self.action_results.borrow().part(part).filter(|it| it.last_use >= since) {
            batch.add(Hint {
                hash: result.key,
                age: now.saturating_sub(result.last_use),
                owner: QuotaOwner::SHARED,
                is_reused: false,
                is_result: true,
            });
        }
    }
}
