//! Detects external writes to the store's files. Actions read them through hard links, which bypass
//! checksums, and get cached input directories without querying the store.
//!
//! inotify reports such files as soon as they are written. A worker checks for them before an
//! action, so that it gets no modified input, and afterwards, so that a result based on a modified
//! input is discarded. Corruption without a write is found by
//! `store/shard/verification/linked_files.rs`.

use cache::{Cas, StoreLayout};
use futures_lite::future::block_on;
use parking_lot::Mutex;
use rustix::{
    fd::OwnedFd,
    fs::inotify::{self, CreateFlags, ReadFlags, Reader, WatchFlags},
    io::Errno,
};
use std::{io, mem::MaybeUninit, path::PathBuf};

/// Room for the events of one read, a few dozen.
const EVENT_BYTES: usize = 4096;

/// The files of a store that somebody has written to.
#[derive(Debug)]
pub(crate) struct ChangedFiles {
    /// Locked while its events are handled: another worker that finds none must know that the store
    /// has verified those files.
    events: Mutex<OwnedFd>,
}

impl ChangedFiles {
    /// Watches the files below these directories.
    ///
    /// # Errors
    /// As inotify_init1(2), inotify_add_watch(2).
    pub(crate) fn watch(blob_directories: impl IntoIterator<Item = PathBuf>) -> io::Result<Self> {
        let events = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK)?;
        // The store writes to a file only before it has its name.
        let flags = WatchFlags::MODIFY | WatchFlags::EXCL_UNLINK | WatchFlags::ONLYDIR;
        for blobs in blob_directories {
            for directory in std::fs::read_dir(blobs)? {
                inotify::add_watch(&events, directory?.path(), flags)?;
            }
        }
        Ok(Self { events: Mutex::new(events) })
    }

    /// Has the store verify the files that somebody has written to since the last call.
    pub(crate) fn verify(&self, store: &Cas) {
        let events = self.events.lock();
        let mut buffer = [MaybeUninit::uninit(); EVENT_BYTES];
        let mut reader = Reader::new(&*events, &mut buffer);
        loop {
            let name = match reader.next() {
                Ok(event) if event.events().contains(ReadFlags::QUEUE_OVERFLOW) => {
                    tracing::error!(
                        "too many stored files were modified externally: restart the node"
                    );
                    continue;
                }
                Ok(event) => {
                    event.file_name().and_then(|name| name.to_str().ok().map(str::to_owned))
                }
                Err(Errno::INTR) => continue,
                // There are no more.
                Err(_) => return,
            };
            let name = name.as_deref().and_then(StoreLayout::parse_blob_name);
            let Some((function, hash, executable)) = name else { continue };
            tracing::warn!(%hash, "a stored file was modified externally");
            let verified = block_on(store.verify_file(function, hash, executable));
            if let Err(error) = verified {
                tracing::warn!(%hash, %error, "the modified file is no longer used");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::fs::{AtFlags, CWD, Mode, OFlags};
    use std::{fs, io::Write, os::fd::AsRawFd};

    /// Whether there are events.
    fn has_events(files: &ChangedFiles) -> bool {
        let mut buffer = [MaybeUninit::uninit(); EVENT_BYTES];
        Reader::new(&*files.events.lock(), &mut buffer).next().is_ok()
    }

    #[test]
    fn only_writes_to_named_files_are_noticed() {
        let directory = tempfile::tempdir().unwrap();
        let blobs = directory.path().join("ab");
        fs::create_dir(&blobs).unwrap();
        let files = ChangedFiles::watch([PathBuf::from(directory.path())]).unwrap();
        // As the store does it.
        let flags = OFlags::TMPFILE | OFlags::WRONLY;
        let file = rustix::fs::open(&blobs, flags, Mode::from_raw_mode(0o600)).unwrap();
        let mut file = fs::File::from(file);
        file.write_all(b"blob").unwrap();
        let open = format!("/proc/self/fd/{}", file.as_raw_fd());
        let path = blobs.join("a".repeat(64));
        rustix::fs::linkat(CWD, open, CWD, &path, AtFlags::SYMLINK_FOLLOW).unwrap();
        drop(file);
        let input = directory.path().join("input");
        fs::hard_link(&path, &input).unwrap();
        fs::remove_file(input).unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"blob");
        assert!(!has_events(&files));
        fs::write(&path, b"b1ob").unwrap();
        assert!(has_events(&files));
    }
}
