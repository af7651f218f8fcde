//! Checks the files that actions read. They read them through hard links, which bypass checksums,
//! so the shard reads these files again:
//!
//! 1. Once an hour all files become stale.
//! 2. Files that were used since and have other links are read immediately: they are in cached
//!    input directories, which later actions get without querying the store.
//! 3. Any other stale file is read when the next action needs it.

use crate::{
    blob::{BlobLocation, Result},
    shard::{Shard, index::blob_index::INDEX_PARTS, verification::scrub::ReadPacer},
};
use base::{blob_error::BlobError, digest::Digest};
use futures_lite::future::yield_now;
use std::time::Duration;

/// How often the files are read again. Until then the kernel usually has them in memory, where a
/// disk can't change them.
const FILE_CHECK_INTERVAL: Duration = Duration::from_secs(3600);

impl Shard {
    /// Checks linked files, again and again; never returns.
    pub(crate) async fn check_linked_files(&self) {
        loop {
            self.env.timers.sleep(FILE_CHECK_INTERVAL).await;
            self.check_linked_files_once().await;
        }
    }

    /// Makes all files stale, and reads those that lie in cached input directories.
    pub(crate) async fn check_linked_files_once(&self) {
        let interval = u32::try_from(FILE_CHECK_INTERVAL.as_secs()).unwrap_or(u32::MAX);
        let used_since = self.env.clock.seconds().saturating_sub(interval);
        let mut pacer = ReadPacer::new(self);
        for part in 0..INDEX_PARTS {
            let mut used = Vec::new();
            self.index.borrow_mut().change_flags(part, |entry| {
                if entry.files_and_bytes().0 > 0 {
                    entry.set_stale_files(true);
                    used.extend((entry.last_use >= used_since).then(|| entry.digest()));
                }
            });
            for digest in used {
                match self.check_if_linked(&digest, &mut pacer).await {
                    // The blob was evicted, or is damaged, which is already logged.
                    Ok(()) | Err(BlobError::NotFound(_)) => {}
                    Err(error) => {
                        tracing::warn!(%digest, %error, "can't re-read an input to verify it")
                    }
                }
            }
            yield_now().await;
        }
    }

    async fn check_if_linked(&self, digest: &Digest, pacer: &mut ReadPacer<'_>) -> Result<()> {
        if self.scrub_rate().is_none() {
            return Ok(());
        }
        for location in self.file_locations(digest) {
            if self.open_blob_file(digest, location).await?.link_count()? > 1 {
                self.check_stale_files(digest).await?;
                pacer.add_read(digest.size()).await;
                break;
            }
        }
        Ok(())
    }

    /// Reads the files of a blob again if they are stale. A damaged one is removed before this
    /// returns.
    pub(crate) async fn check_stale_files(&self, digest: &Digest) -> Result<()> {
        let is_stale = self.index.borrow().get(digest).is_some_and(|entry| entry.has_stale_files());
        if !is_stale {
            return Ok(());
        }
        for location in self.file_locations(digest) {
            self.verify_file(digest, location).await?;
        }
        if let Some(mut entry) = self.index.borrow_mut().get_mut(digest) {
            entry.set_stale_files(false);
        }
        Ok(())
    }

    fn file_locations(&self, digest: &Digest) -> Vec<BlobLocation> {
        let entry = self.index.borrow().get(digest);
        let files = [BlobLocation::PlainFile, BlobLocation::ExecutableFile].into_iter();
        files.filter(|location| entry.is_some_and(|entry| entry.is_in(*location))).collect()
    }
}
