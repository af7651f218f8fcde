//! Lists the files of blobs at startup. Only names and sizes are read: a file is hashed when it is
//! first used. Files with other names are removed, and so are files that are incomplete on disk.

use crate::{
    blob::BlobLocation,
    shard::{
        StoreLayout,
        index::{blob_entry::BlobEntry, blob_index::disk_bytes},
        recovery::recover::{Recovery, remove_file},
    },
};
use base::digest::{Digest, HASH_BYTES};
use runtime::{
    device::is_unreadable,
    file_system::{BLOB_FILE_TIME, DirectoryEntry},
};
use std::io;

impl Recovery<'_> {
    /// Lists the directories whose first hash belongs to `shard`.
    pub(super) fn list_blob_files(&self, shard: usize) -> io::Result<()> {
        let is_own = |prefix: &u8| {
            let mut hash = [0; HASH_BYTES];
            hash[0] = *prefix;
            self.owner_of(&hash) == shard
        };
        for prefix in (0..=u8::MAX).filter(is_own) {
            self.list_blob_directory(prefix)?;
            self.progress.count_directory();
        }
        Ok(())
    }

    fn list_blob_directory(&self, prefix: u8) -> io::Result<()> {
        let (files, directory) = (self.files, self.context.layout.blob_directory(prefix));
        let mut found = Vec::new();
        let listed = files.list_directory(&directory, &mut |listed| {
            let DirectoryEntry { name, length, ctime, mtime } = listed;
            let path = directory.join(&name);
            let parsed = name.to_str().and_then(|name| StoreLayout::parse_blob_file(name, length));
            let Some((digest, location)) = parsed else { return remove_file(files, &path) };
            if let Some(unsynced) = self.unsynced
                && !unsynced.is_file_intact(files, &path, (&digest, location, ctime))?
            {
                tracing::error!(%digest, "removed a blob's file: it is incomplete on disk");
                return remove_file(files, &path);
            }
            // The ctime changes whenever an action links or unlinks the file. The mtime of a
            // compressed file says when the blob was last used before, unless it has that of all
            // other files, as in stores of format 3.
            let has_last_use = location == BlobLocation::CompressedFile && mtime != BLOB_FILE_TIME;
            let last_use = self.clock_time(if has_last_use { mtime } else { ctime });
            found.push((index_entry(&digest, location, length).with_last_use(last_use), length));
            Ok(())
        });
        match listed {
            // The disk has logged it. The files that were listed are still of use.
            Err(error) if is_unreadable(&error) => {}
            listed => listed?,
        }
        for (entry, length) in found {
            let digest = entry.digest();
            let owner = self.owner_of(digest.hash());
            let mut shard = self.lock(owner);
            shard.index.insert(&digest, entry);
            shard.usage.add_bytes(owner, disk_bytes(length));
            shard.usage.add_files(owner, 1);
        }
        Ok(())
    }
}

/// The entry for a file of this length, which has not been read yet.
fn index_entry(digest: &Digest, location: BlobLocation, length: u64) -> BlobEntry {
    match location {
        BlobLocation::CompressedFile => BlobEntry::in_compressed_file(digest, length, false),
        location => BlobEntry::in_location(digest, location, false),
    }
}
