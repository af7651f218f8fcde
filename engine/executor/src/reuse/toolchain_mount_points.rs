//! The mounts inside the host's toolchain. inotify reports neither a new mount, nor a write to a
//! mounted file through its other path.

use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use sandbox::{MOUNT_TABLE, MountEntry, parse_mount_table};
use std::{
    collections::BTreeMap,
    fs::{self, File},
    io,
    path::{Path, PathBuf},
};

/// The mounts at each path.
type Mounts = BTreeMap<PathBuf, Vec<MountEntry>>;

/// The mounts at one moment.
#[derive(Debug)]
pub(super) struct ToolchainMountPoints {
    mounts: Mounts,
    /// The mount table, which `poll` reports once after any change. `None` once these mounts have
    /// changed.
    table: Mutex<Option<File>>,
}

impl ToolchainMountPoints {
    pub(super) fn below(roots: &[PathBuf]) -> io::Result<Self> {
        let table = Mutex::new(Some(File::open(MOUNT_TABLE)?));
        Ok(Self { mounts: read_mounts(roots)?, table })
    }

    pub(super) fn has_mount_at(&self, path: &Path) -> bool {
        self.mounts.contains_key(path)
    }

    /// Whether nothing was mounted or unmounted below `roots` since.
    pub(super) fn are_current(&self, roots: &[PathBuf]) -> bool {
        let mut table = self.table.lock();
        table.take_if(|table| {
            let changes =
                poll(&mut [PollFd::new(table, PollFlags::PRI)], Some(&Timespec::default()));
            changes != Ok(0) && !read_mounts(roots).is_ok_and(|now| now == self.mounts)
        });
        table.is_some()
    }
}

/// Each path begins with one of `roots`, which may be behind a symlink.
fn read_mounts(roots: &[PathBuf]) -> io::Result<Mounts> {
    let resolved: Vec<_> =
        roots.iter().filter_map(|root| Some((root, root.canonicalize().ok()?))).collect();
    let mut mounts = Mounts::new();
    for mount in parse_mount_table(&fs::read(MOUNT_TABLE)?) {
        for (root, resolved) in &resolved {
            if let Ok(inside) = mount.mount_point.strip_prefix(resolved) {
                mounts.entry(root.join(inside)).or_default().push(mount.clone());
            }
        }
    }
    Ok(mounts)
}
