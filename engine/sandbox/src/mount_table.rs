//! Parses /proc/self/mountinfo; see proc_pid_mountinfo(5).

use std::{ffi::OsStr, os::unix::ffi::OsStrExt, path::PathBuf};

/// The path of this process's mount table.
pub const MOUNT_TABLE: &str = "/proc/self/mountinfo";

/// A line of the mount table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MountEntry {
    /// Where it is mounted.
    pub mount_point: PathBuf,
    /// The IDs of the mount, its parent and its device.
    ids: Vec<u8>,
    /// The directory of the file system that is mounted.
    pub(crate) root: PathBuf,
    pub(crate) filesystem: String,
    pub(crate) options: String,
}

/// The well-formed lines of a mount table.
pub fn parse_mount_table(table: &[u8]) -> impl Iterator<Item = MountEntry> {
    table.split(|byte| *byte == b'\n').filter_map(|line| {
        let fields: Vec<_> = line.split(|byte| *byte == b' ').collect();
        let [ids @ .., root, mount_point] = fields.get(..5)? else { return None };
        let mut source = fields[5..].iter().skip_while(|field| **field != b"-");
        let text = |field: &&[u8]| String::from_utf8_lossy(field).into_owned();
        Some(MountEntry {
            mount_point: unescape(mount_point),
            ids: ids.join(&b' '),
            root: unescape(root),
            filesystem: source.nth(1).map(text)?,
            options: source.nth(1).map(text)?,
        })
    })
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
