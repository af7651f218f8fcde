//! A few blocks and inodes that an executor keeps for a start on a full disk. It has to probe its
//! sandbox before the store can evict anything.

use rustix::fs::statvfs;
use std::{fs, io, os::unix::fs::DirBuilderExt, path::Path};

const DIRECTORY: &str = "reserve";
/// Of one block each.
const FILES: u64 = 64;
const BLOCK_BYTES: usize = 4096;

/// Gives the reserve up if the disk is full, and creates it if there is plenty of space.
pub(crate) fn release_or_create(root: &Path) -> io::Result<()> {
    let space = statvfs(root)?;
    let blocks = space.f_bavail.saturating_mul(space.f_frsize) / BLOCK_BYTES as u64;
    let free = if space.f_files > 0 { blocks.min(space.f_favail) } else { blocks };
    let directory = root.join(DIRECTORY);
    match directory.try_exists()? {
        true if free < FILES => fs::remove_dir_all(directory),
        false if free > 32 * FILES => {
            fs::DirBuilder::new().mode(0o700).create(&directory)?;
            (0..FILES)
                .try_for_each(|at| fs::write(directory.join(at.to_string()), [1; BLOCK_BYTES]))
        }
        _ => Ok(()),
    }
}
