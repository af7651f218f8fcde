//! Tells whether a staged entry is still as the node has left it.

use rustix::fs::{FileType, Stat};

/// The attributes of an entry that any change to it alters, also a rename.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Stamp {
    inode: u64,
    mode: u32,
    /// Modification and change time, in nanoseconds.
    times: [i128; 2],
}

impl Stamp {
    pub(crate) fn of(stat: &Stat) -> Self {
        let time = |seconds, nanoseconds| i128::from(seconds) * 1_000_000_000 + nanoseconds;
        let times = [
            time(stat.st_mtime, i128::from(stat.st_mtime_nsec)),
            time(stat.st_ctime, i128::from(stat.st_ctime_nsec)),
        ];
        Self { inode: stat.st_ino, mode: stat.st_mode, times }
    }

    /// The same for a directory whatever happens to its entries.
    pub(crate) fn ignoring_entries(stat: &Stat) -> Self {
        let stamp = Self::of(stat);
        if stamp.is_directory() { Self { times: [0; 2], ..stamp } } else { stamp }
    }

    pub(crate) fn is_directory(&self) -> bool {
        FileType::from_raw_mode(self.mode) == FileType::Directory
    }
}
