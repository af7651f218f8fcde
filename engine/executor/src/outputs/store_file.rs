//! Stores one output file. A small one is read and sent to the store. The inode of a large one
//! becomes the store's own file, without a copy.
//!
//! An inode is adopted only if no process can still write to it, and if it has no other name. In an
//! overlay, that is the inode of the file that holds the action's changes.

use crate::{inputs::exec_root::InputOverlay, outputs::collector::OutputCollector};
use action::{
    ExecError,
    secrets::{SEARCH_BYTES, SecretValues},
};
use base::{
    checksums::{BlockChecksummer, BlockChecksums},
    digest::{Digest, DigestFunction},
};
use bytes::Bytes;
use cache::{HashedFile, MODE_PLAIN};
use futures_lite::future::block_on;
use runtime::file_system::File as StoredFile;
use rustix::{
    event::{PollFd, PollFlags, Timespec, poll},
    fd::{AsFd, OwnedFd},
    fs::{AtFlags, Gid, Mode, OFlags, Stat, Uid},
    io::Errno,
};
use sandbox::HostUser;
use std::{
    fs::File,
    io::{self, Read, Seek, Write},
    sync::atomic::Ordering::Relaxed,
};

/// Files up to this size are sent as bytes, together with others.
const IN_MEMORY_BYTES_MAX: u64 = 64 << 10;
/// The mode bit that makes a file executable for REAPI.
const EXECUTABLE_MODE: u32 = 0o100;
/// Bytes that are copied before the next check for a cancellation.
const COPY_BYTES: u64 = 64 << 20;

/// What [`OutputCollector::read_or_store_file`] has done with a file.
pub(crate) enum OutputContent {
    /// All bytes of a small one, which is not stored yet.
    Read(Bytes),
    Stored(Digest),
    /// It contains a secret.
    Omitted,
}

impl OutputCollector<'_> {
    /// Whether the action has left a file executable. It may be listed again after it was stored:
    /// as a part of an output directory, or behind a symlink.
    pub(crate) fn is_executable(&self, stat: &Stat) -> bool {
        stat.st_mode & EXECUTABLE_MODE != 0 || self.adopted_executables.contains(&stat.st_ino)
    }

    /// Stores a regular file that was listed with this size. `None` if it is omitted.
    pub(crate) fn store_file(
        &mut self,
        parent: &OwnedFd,
        name: &str,
        size: u64,
    ) -> Result<Option<Digest>, ExecError> {
        match self.read_or_store_file(parent, name, size)? {
            OutputContent::Read(bytes) => self.store_bytes(bytes).map(Some),
            OutputContent::Stored(digest) => Ok(Some(digest)),
            OutputContent::Omitted => Ok(None),
        }
    }

    /// Reads a small regular file, or stores a large one.
    pub(crate) fn read_or_store_file(
        &mut self,
        parent: &OwnedFd,
        name: &str,
        size: u64,
    ) -> Result<OutputContent, ExecError> {
        self.add_file_size(name, size)?;
        let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let file = match rustix::fs::openat(parent, name, flags, Mode::empty()) {
            // The action has removed its own access. Then this process runs as its user, and can
            // restore it.
            Err(Errno::ACCESS) => {
                rustix::fs::chmodat(parent, name, Mode::RUSR, AtFlags::empty())?;
                rustix::fs::openat(parent, name, flags, Mode::empty())?
            }
            other => other?,
        };
        let mut file = File::from(file);
        if size <= IN_MEMORY_BYTES_MAX {
            // Fails if a persistent worker has shortened the file since it was listed.
            let mut bytes = vec![0; size as usize];
            file.read_exact(&mut bytes)?;
            if let Some(guard) = &mut self.secrets
                && guard.finds(name, &bytes)?
            {
                if !guard.is_report {
                    return Ok(OutputContent::Omitted);
                }
                bytes = guard.values.mask(&bytes);
            }
            return Ok(OutputContent::Read(bytes.into()));
        }
        if let Some(guard) = &mut self.secrets
            && guard.finds_in_file(name, &file, size)?
        {
            let values = guard.values.clone();
            return match guard.is_report {
                true => self.store_masked(&file, size, &values).map(OutputContent::Stored),
                false => Ok(OutputContent::Omitted),
            };
        }
        self.store_large_file(file, size, (parent, name)).map(OutputContent::Stored)
    }

    /// Each file is hashed once, whether it is adopted or copied.
    fn store_large_file(
        &mut self,
        file: File,
        size: u64,
        (parent, name): (&OwnedFd, &str),
    ) -> Result<Digest, ExecError> {
        let file = match self.overlay.map(|overlay| open_changed(overlay, parent, name)) {
            None => file,
            Some(Some(changed)) => changed,
            Some(None) => return self.store_input(file, size),
        };
        let stat = rustix::fs::fstat(&file)?;
        let is_sealed = self.may_adopt && can_adopt(&stat) && seal_file(&file, &stat)?;
        if is_sealed && stat.st_mode & EXECUTABLE_MODE != 0 {
            self.adopted_executables.insert(stat.st_ino);
            rustix::fs::fchmod(&file, Mode::from_raw_mode(MODE_PLAIN))?;
        }
        let file = StoredFile::from(if is_sealed { file } else { self.copy_file(&file, size)? });
        let (digest, checksums) = match self.hashed_files.get(&(stat.st_dev, stat.st_ino)) {
            Some(content) if is_sealed => content.clone(),
            _ => hash_with_checksums(&file, self.function, self.cancel)?,
        };
        block_on(self.store.put_file(HashedFile { digest, checksums, file }))?;
        Ok(digest)
    }

    /// Stores an output that is an unchanged input. The store nearly always has it.
    fn store_input(&self, input: File, size: u64) -> Result<Digest, ExecError> {
        let stored = input.try_clone()?.into();
        let (digest, checksums) = hash_with_checksums(&stored, self.function, self.cancel)?;
        if !block_on(self.store.find_missing(vec![digest]))?.is_empty() {
            let file = self.copy_file(&input, size)?.into();
            block_on(self.store.put_file(HashedFile { digest, checksums, file }))?;
        }
        Ok(digest)
    }

    fn store_masked(
        &self,
        file: &File,
        size: u64,
        secrets: &SecretValues,
    ) -> Result<Digest, ExecError> {
        let mut copy = self.create_unnamed_file()?;
        for offset in (0..size).step_by(SEARCH_BYTES) {
            if is_cancelled(self.cancel) {
                return Err(ExecError::Cancelled);
            }
            copy.write_all(&secrets.read_masked(file, offset, SEARCH_BYTES, false)?)?;
        }
        let file = copy.into();
        let (digest, checksums) = hash_with_checksums(&file, self.function, self.cancel)?;
        block_on(self.store.put_file(HashedFile { digest, checksums, file }))?;
        Ok(digest)
    }

    fn create_unnamed_file(&self) -> Result<File, ExecError> {
        let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC;
        Ok(rustix::fs::open(self.copy_dir, flags, Mode::from_raw_mode(MODE_PLAIN))?.into())
    }

    /// Copies a file to an unnamed one that only this process has open.
    fn copy_file(&self, mut file: &File, size: u64) -> Result<File, ExecError> {
        let mut copy = self.create_unnamed_file()?;
        file.rewind()?;
        // No more than the size that was checked: the file may still grow.
        let mut left = size;
        while left > 0 {
            if is_cancelled(self.cancel) {
                return Err(ExecError::Cancelled);
            }
            match io::copy(&mut file.take(left.min(COPY_BYTES)), &mut copy)? {
                0 => break,
                copied => left -= copied,
            }
        }
        Ok(copy)
    }
}

/// Opens the file on the disk that an overlay shows; `None` for an input with unchanged content.
fn open_changed(overlay: &InputOverlay, parent: &OwnedFd, name: &str) -> Option<File> {
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let file = rustix::fs::openat(overlay.changes_in(parent)?, name, flags, Mode::empty());
    overlay.has_missed_in_upper.fetch_or(file.is_err(), Relaxed);
    let file = file.ok()?;
    (!sandbox::is_stub(&file)).then(|| file.into())
}

/// Whether the store may adopt a file. One with another name may be declared as two outputs.
pub(crate) const fn can_adopt(stat: &Stat) -> bool {
    stat.st_nlink <= 1
}

/// Takes a file from the action, so that nobody can open it for writing. False where a process
/// already has it open for writing. An executable file stays executable.
pub(crate) fn seal_file(file: &File, stat: &Stat) -> Result<bool, ExecError> {
    let HostUser { uid, gid } = HostUser::of_this_process();
    rustix::fs::fchown(file, Some(Uid::from_raw(uid)), Some(Gid::from_raw(gid)))?;
    rustix::fs::fchmod(file, Mode::from_raw_mode(MODE_PLAIN | stat.st_mode & EXECUTABLE_MODE))?;
    Ok(sandbox::ensure_no_writer(file.as_fd()).is_ok())
}

/// The digest of a file that the store adopts, and the checksums with which it finds damage later.
pub(crate) fn hash_with_checksums(
    file: &StoredFile,
    function: DigestFunction,
    cancel: &OwnedFd,
) -> Result<(Digest, BlockChecksums), ExecError> {
    let mut checksums = BlockChecksummer::default();
    let digest = hash_file(file, function, cancel, |piece| {
        checksums.update(piece);
        Ok(())
    })?;
    Ok((digest, checksums.finish()))
}

/// Hashes a file, and gives each piece to `write`. Stops when the action is cancelled: a sparse
/// file costs the action nothing, and can take hours to read.
fn hash_file(
    file: &StoredFile,
    function: DigestFunction,
    cancel: &OwnedFd,
    mut write: impl FnMut(&[u8]) -> Result<(), ExecError>,
) -> Result<Digest, ExecError> {
    if is_cancelled(cancel) {
        return Err(ExecError::Cancelled);
    }
    file.hash_content(function, |piece| match is_cancelled(cancel) {
        true => Err(ExecError::Cancelled),
        false => write(piece),
    })
}

pub(super) fn is_cancelled(cancel: &OwnedFd) -> bool {
    let no_wait = Timespec { tv_sec: 0, tv_nsec: 0 };
    // After an error the next piece asks again.
    poll(&mut [PollFd::new(cancel, PollFlags::IN)], Some(&no_wait)).is_ok_and(|ready| ready > 0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use action::ExecLimits;
    use rustix::event::EventfdFlags;
    use std::fs;

    fn eventfd() -> OwnedFd {
        rustix::event::eventfd(0, EventfdFlags::CLOEXEC).unwrap()
    }

    #[test]
    fn a_cancelled_action_ends_while_a_huge_output_is_read() {
        let file = tempfile::tempfile().unwrap();
        // One hole, which takes an hour to hash.
        file.set_len(1 << 40).unwrap();
        let cancel = eventfd();
        let mut pieces = 0;
        let ended = hash_file(&file.into(), DigestFunction::Sha256, &cancel, |_| {
            pieces += 1;
            if pieces == 3 {
                rustix::io::write(&cancel, &1_u64.to_ne_bytes())?;
            }
            Ok(())
        });
        assert!(matches!(ended, Err(ExecError::Cancelled)), "{ended:?}");
        assert_eq!(pieces, 3);
        let empty = tempfile::tempfile().unwrap();
        let ended = hash_file(&empty.into(), DigestFunction::Sha256, &cancel, |_| Ok(()));
        assert!(matches!(ended, Err(ExecError::Cancelled)), "{ended:?}");
    }

    #[test]
    fn the_size_of_all_outputs_is_limited() {
        let directory = tempfile::tempdir().unwrap();
        for name in ["a", "b", "c"] {
            fs::write(directory.path().join(name), [7; 1000]).unwrap();
        }
        let mut limits = ExecLimits::for_tests();
        (limits.input_bytes_max, limits.output_bytes_max) = (2500, 1500);
        let store = cache::Cache::stopped().cas("", cache::Access::Local);
        let root = OwnedFd::from(File::open(directory.path()).unwrap());
        let cancel = eventfd();
        let mut collector =
            OutputCollector::new(&store, &limits, (&root, directory.path()), &cancel);
        collector.store_file(&root, "a", 1000).unwrap();
        collector.store_file(&root, "b", 1000).unwrap();
        let third = collector.store_file(&root, "c", 1000);
        assert!(matches!(third, Err(ExecError::TooLarge(_))), "{third:?}");
    }
}
