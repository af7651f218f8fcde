//! How the store gets a disk from its machine, and how it tells a disk from an empty mount point.

use crate::shard::{StoreLayout, disk_layout::MOUNT_MARKER};
use runtime::file_system::FileSystem;
use std::{fs, io, os::unix::fs::MetadataExt, path::Path, time::Duration};

/// Keeps a disk for this process until it is dropped, which may block.
pub type DiskLock = Box<dyn Send>;

/// The machine that has the disks.
pub trait DiskHost: Send + Sync {
    /// The file system of a directory.
    fn files(&self, _directory: &Path) -> FileSystem {
        FileSystem::real()
    }

    /// Whether a node keeps files of its own on the disks.
    fn has_node_files(&self) -> bool {
        false
    }

    /// How long a start waits for a disk that was in service, and is not mounted yet.
    fn mount_timeout(&self) -> Duration {
        Duration::ZERO
    }

    /// Locks and prepares a disk. `is_only_disk`: see [`StoreLayout::check_is_mounted`]. May block.
    ///
    /// # Errors
    /// `WouldBlock` if another process has the lock; any other reason why it can't be used.
    fn lock(&self, layout: &StoreLayout, is_only_disk: bool) -> io::Result<DiskLock>;
}

/// A host that only locks its disks.
pub struct LocalDisks;

impl DiskHost for LocalDisks {
    fn lock(&self, layout: &StoreLayout, is_only_disk: bool) -> io::Result<DiskLock> {
        layout.check_is_mounted(is_only_disk)?;
        Ok(Box::new(layout.lock()?))
    }
}

impl StoreLayout {
    /// Refuses a directory without a store that may be the mount point of a missing disk. The only
    /// disk of a starting store can be any directory, unless `/etc/fstab` expects a mount there.
    ///
    /// # Errors
    /// `NotFound`, with the cause and the fix as its message.
    pub fn check_is_mounted(&self, is_only_disk: bool) -> io::Result<()> {
        let root = self.root();
        if self.exists() || root.join(MOUNT_MARKER).exists() {
            return Ok(());
        }
        let [table, mounts] = ["/etc/fstab", "/proc/self/mounts"]
            .map(|path| fs::read_to_string(path).unwrap_or_default());
        let cause = match missing_mount(root, &table, &mounts) {
            Some(point) => format!("{point} is in /etc/fstab and not mounted"),
            None if is_only_disk || is_separate_mount(root) => return Ok(()),
            None => "it has no store and is not the mount point of a disk".to_owned(),
        };
        let fix = format!("mount its disk, or create {}", root.join(MOUNT_MARKER).display());
        Err(io::Error::new(io::ErrorKind::NotFound, format!("{cause}; {fix}")))
    }
}

/// A mount point at or above `directory` that is in `table` and not in `mounts`.
fn missing_mount<'a>(directory: &Path, table: &'a str, mounts: &str) -> Option<&'a str> {
    fn points(text: &str) -> impl Iterator<Item = &str> {
        let lines = text.lines().filter(|line| !line.trim_start().starts_with('#'));
        lines.filter_map(|line| line.split_whitespace().nth(1))
    }
    let is_mounted = |point: &str| {
        let point = fs::canonicalize(point).unwrap_or_else(|_| point.into());
        mounts.is_empty()
            || point == Path::new("/")
            || points(mounts).any(|it| point == Path::new(it))
    };
    points(table).find(|point| directory.starts_with(point) && !is_mounted(point))
}

/// In a container, the mount point of a missing disk is a bind mount of the host's root file
/// system, as `/etc/hosts` is.
fn is_separate_mount(directory: &Path) -> bool {
    let device = |path: &Path| fs::metadata(path).ok().map(|metadata| metadata.dev());
    let others = [&directory.join(".."), Path::new("/"), Path::new("/etc/hosts")];
    device(directory).is_some_and(|own| others.into_iter().all(|other| device(other) != Some(own)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mount_of_the_table_that_is_missing_is_found() {
        let table = "# /dev/a /data xfs\nUUID=1 / ext4\n/dev/b\t/disk/1/  xfs\n\
                     /dev/c /disk/2 xfs\n/s none swap";
        let mounts = "/dev/c /disk/2 xfs rw 0 0\n";
        for (directory, missing) in [
            ("/data", None),
            ("/disk/1", Some("/disk/1/")),
            ("/disk/1/ringforge", Some("/disk/1/")),
            ("/disk/10", None),
            ("/disk/2", None),
        ] {
            assert_eq!(missing_mount(Path::new(directory), table, mounts), missing, "{directory}");
        }
    }

    #[test]
    fn an_empty_directory_is_a_further_disk_only_with_the_marker() {
        let directory = tempfile::tempdir().unwrap();
        let layout = StoreLayout::new(directory.path());
        layout.check_is_mounted(true).unwrap();
        assert!(LocalDisks.lock(&layout, false).is_err());
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 0);
        fs::write(directory.path().join(MOUNT_MARKER), "").unwrap();
        assert!(LocalDisks.lock(&layout, false).is_ok());
    }
}
