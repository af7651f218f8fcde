//! Tests whether a disk can be written. A lack of space, descriptors or memory is no failure: such
//! a disk still serves reads. All tests may block.

use crate::shard::{StoreLayout, disk_layout::BLOCK_BYTES};
use runtime::{
    device::is_unreadable,
    file_system::{File, FileSystem},
};
use std::io;

const PROBE_FILE: &str = "PROBE";

/// Overwrites and syncs `PROBE`. `inode` is that of the lock file.
pub(super) fn write_probe(
    files: &FileSystem,
    layout: &StoreLayout,
    inode: (u64, u64),
) -> io::Result<()> {
    match files.open(&layout.lock_path()).and_then(|lock| lock.inode()) {
        Ok(found) if found == inode => {}
        Err(error) if error.kind() != io::ErrorKind::NotFound => only_disk_errors(Err(error))?,
        _ => return Err(io::Error::other("the disk was unmounted, or its files were removed")),
    }
    let path = layout.root().join(PROBE_FILE);
    let write = |file: File| {
        file.write_all_at(&[0; BLOCK_BYTES as usize], 0)?;
        file.fdatasync()
    };
    let opened = files.open_to_write(&path).or_else(|_| files.create(&path));
    // One damaged file does not fail the disk.
    only_disk_errors(
        opened.and_then(write).or_else(|_| files.create_unnamed(layout.root()).and_then(write)),
    )
}

/// A test of a disk that writes nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskCheck {
    /// Finds a file system that has shut down. It needs no I/O.
    Open,
    /// Also finds one that has become read-only.
    OpenToWrite,
    /// Also finds a device that has failed, by reading from it.
    Read,
}

pub(super) fn check(files: &FileSystem, layout: &StoreLayout, check: DiskCheck) -> io::Result<()> {
    only_disk_errors(match check {
        DiskCheck::Open => files.open(&layout.lock_path()).map(drop),
        DiskCheck::OpenToWrite => files.open_to_write(&layout.lock_path()).map(drop),
        DiskCheck::Read => {
            let file = files.open(&layout.root().join(PROBE_FILE));
            file.and_then(|file| files.reopen_direct(&file)?.read_exact_at(&mut [0], 0))
        }
    })
}

/// Whether the disk is to blame for the error of a write.
pub(super) fn is_disk_error(error: &io::Error) -> bool {
    is_unreadable(error) || error.kind() == io::ErrorKind::ReadOnlyFilesystem
}

fn only_disk_errors(outcome: io::Result<()>) -> io::Result<()> {
    outcome.or_else(|error| if is_disk_error(&error) { Err(error) } else { Ok(()) })
}
