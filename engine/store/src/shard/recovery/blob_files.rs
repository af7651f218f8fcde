//! Lists the files of blobs at startup. Only names and sizes are read: a file is hashed when it is
//! first used. Files with other names are removed, and so are files that are incomplete on disk.

use crate::{
    blob::BlobLocation,
    shard::{
        StoreLayout, durability::unsynced_marker::UnsyncedRange, index::blob_entry::BlobEntry,
        recovery::progress_log::ProgressLog,
    },
};
use base::{
    digest::Digest,
    env::file_system::{BLOB_FILE_TIME, DirectoryEntry, FileSystem},
};
use std::{
    io,
    num::NonZero,
    sync::atomic::{AtomicUsize, Ordering},
    thread,
};

/// Threads that list files. Each waits for the disk, unless the directories are in memory.
const LISTING_THREADS_MAX: usize = 16;

/// A blob's file.
pub(crate) struct ListedBlobFile {
    pub(crate) digest: Digest,
    pub(crate) location: BlobLocation,
    /// Length of the file, which may be compressed.
    pub(crate) length: u64,
    /// When the blob was last used, as far as the file says it, in seconds since 1970.
    pub(crate) last_use: i64,
}

impl ListedBlobFile {
    /// The entry of the blob in the index. Nobody has read the file yet.
    pub(crate) fn index_entry(&self) -> BlobEntry {
        match self.location {
            BlobLocation::CompressedFile => {
                BlobEntry::in_compressed_file(&self.digest, self.length, false)
            }
            location => BlobEntry::in_location(&self.digest, location, false),
        }
    }
}

/// Lists the files of blobs on other threads while `work` is done on this one; each takes about
/// half of a start. Afterwards this thread lists, too. More threads than CPUs would speed up only a
/// start that has nothing in memory.
pub(crate) fn list_blob_files_during(
    files: &FileSystem,
    (layout, unsynced): (&StoreLayout, Option<UnsyncedRange>),
    progress: &ProgressLog,
    work: impl FnOnce() -> io::Result<()>,
) -> io::Result<Vec<ListedBlobFile>> {
    let prefixes: &[u8] = &(0..=u8::MAX).collect::<Vec<u8>>();
    if !files.is_real() {
        // In a simulation one thing happens after the other, so that a seed always gives the same
        // run.
        work()?;
        return list_blob_files(files, (layout, prefixes), unsynced);
    }
    let cpus = thread::available_parallelism().map_or(1, NonZero::get);
    let threads = cpus.saturating_sub(1).clamp(1, LISTING_THREADS_MAX);
    let next = &AtomicUsize::new(0);
    let list = move || -> io::Result<Vec<ListedBlobFile>> {
        let mut found = Vec::new();
        // Each directory is listed once, by the first thread that is free.
        while let Some(prefix) = prefixes.get(next.fetch_add(1, Ordering::Relaxed)) {
            found.extend(list_blob_files(files, (layout, &[*prefix]), unsynced)?);
            progress.report("blob directories", usize::from(*prefix), prefixes.len());
        }
        Ok(found)
    };
    thread::scope(|scope| {
        let threads_listing: Vec<_> = (0..threads).map(|_| scope.spawn(list)).collect();
        work()?;
        let mut found = list()?;
        for thread in threads_listing {
            found.extend(thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?);
        }
        Ok(found)
    })
}

/// The files whose hashes begin with one of these bytes.
fn list_blob_files(
    files: &FileSystem,
    (layout, prefixes): (&StoreLayout, &[u8]),
    unsynced: Option<UnsyncedRange>,
) -> io::Result<Vec<ListedBlobFile>> {
    let mut found = Vec::new();
    for &prefix in prefixes {
        let directory = layout.blob_directory(prefix);
        files.list_directory(&directory, &mut |listed| {
            let DirectoryEntry { name, length, ctime, mtime } = listed;
            let path = directory.join(&name);
            let parsed = name.to_str().and_then(|name| StoreLayout::parse_blob_file(name, length));
            let Some((digest, location)) = parsed else { return files.unlink(&path) };
            if let Some(unsynced) = unsynced
                && !unsynced.is_file_intact(files, &path, (&digest, location, ctime))?
            {
                tracing::error!(%digest, "removed a blob's file: it is incomplete on disk");
                return files.unlink(&path);
            }
            // The ctime changes whenever an action links or unlinks the file. The mtime of a
            // compressed file says when the blob was last used before, unless it has that of all
            // other files, as in stores of format 3.
            let has_last_use = location == BlobLocation::CompressedFile && mtime != BLOB_FILE_TIME;
            let last_use = if has_last_use { mtime } else { ctime };
            found.push(ListedBlobFile { digest, location, length, last_use });
            Ok(())
        })?;
    }
    Ok(found)
}
