//! The mounts inside the host's toolchain. inotify reports neither a new mount, nor a write to a
//! mounted file through its other path.

use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use std::{
    collections::BTreeSet,
    ffi::OsStr,
    fs::{self, File},
    io,
    os::unix::ffi::OsStrExt,
    path::{Path, PathBuf},
};

const MOUNT_TABLE: &str = "/proc/self/mountinfo";

/// The mounts at one moment.
#[derive(Debug)]
pub(super) struct ToolchainMountPoints {
    /// The path of each, and its ID, device and source.
    mounts: BTreeSet<(PathBuf, Vec<u8>)>,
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
        self.mounts.iter().any(|(mount_point, _)| mount_point == path)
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

/// See proc_pid_mountinfo(5). Each path begins with one of `roots`, which may be behind a symlink.
fn read_mounts(roots: &[PathBuf]) -> io::Result<BTreeSet<(PathBuf, Vec<u8>)>> {
    let resolved: Vec<_> =
        roots.iter().filter_map(|root| Some((root, root.canonicalize().ok()?))).collect();
    let mut mounts = BTreeSet::new();
    for line in fs::read(MOUNT_TABLE)?.split(|byte| *byte == b'\n') {
        let fields: Vec<_> = line.split(|byte| *byte == b' ').take(5).collect();
        let [source @ .., mount_point] = &fields[..] else { continue };
        let mount_point = unescape(mount_point);
        for (root, resolved) in &resolved {
            let inside = mount_point.strip_prefix(resolved).ok();
            mounts.extend(inside.map(|inside| (root.join(inside), source.join(&b' '))));
        }
    }
    Ok(mounts)
}

/// The kernel writes white space and backslashes as a backslash and three octal digits.
fn unescape(field: &[u8]) -> PathBuf {
    let mut parts = field.split(|byte| *byte == b'\\');
    let mut path = parts.next().unwrap_or_default().to_vec();
    for (digits, rest) in parts.filter_map(|part| part.split_at_checked(3)) {
        path.push(digits.iter().fold(0, |byte, digit| byte << 3 | digit & 7));
        path.extend_from_slice(rest);
    }
    OsStr::from_bytes(&path).into()
}
