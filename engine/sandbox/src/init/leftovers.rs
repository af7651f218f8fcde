//! Checks whether an action left anything in its sandbox that the next action could see or would be
//! affected by. What cannot be checked counts as left over.

use std::{
    fs::{self, File},
    hash::{BuildHasher, Hash, Hasher, RandomState},
    io::{self, Read},
    os::unix::fs::MetadataExt,
    path::PathBuf,
    time::SystemTime,
};

use rustix::{
    fs::{CWD, IFlags, Mode, OFlags, ResolveFlags, Timespec, Timestamps, UTIME_NOW},
    io::Errno,
};

use crate::{
    ExtendedAttributes,
    init::{
        mounts::{SCRATCH_DIRECTORIES, TERMINAL_DEVICE},
        network::SocketCounts,
        writable_image::FILE_BYTES_MAX,
    },
};

/// The parts of a sandbox that an action can change, recorded before the first action.
pub(crate) struct CleanState {
    scratch: Vec<File>,
    /// State of the scratch directories.
    directories: Vec<DirectoryState>,
    /// Free blocks and inodes of the tmpfs behind the scratch directories.
    free_space: (u64, u64),
    /// Access and modification of the device that opens pseudo-terminals. The kernel sets these
    /// times when one is used.
    terminal_times: [SystemTime; 2],
    /// None if the sandbox uses the host's network.
    sockets: Option<SocketCounts>,
    /// The writable copies of the image's files, and their hash. Its key is secret.
    copies: Vec<PathBuf>,
    hash_key: RandomState,
    copies_hash: u64,
}

/// Everything that the owner of a directory can change, except timestamps.
#[derive(PartialEq, Eq, Hash)]
struct DirectoryState {
    mode: u32,
    owner: (u32, u32),
    flags: IFlags,
    /// They include access control lists, which take no space in the tmpfs.
    attributes: ExtendedAttributes,
}

impl CleanState {
    /// Records the state of this process's sandbox. /proc and the scratch space must be mounted.
    pub(crate) fn record(has_own_network: bool, copies: Vec<PathBuf>) -> io::Result<CleanState> {
        let hash_key = RandomState::new();
        let scratch = SCRATCH_DIRECTORIES.iter().map(File::open).collect::<io::Result<Vec<_>>>()?;
        Ok(CleanState {
            directories: scratch.iter().map(directory_state).collect::<io::Result<_>>()?,
            free_space: free_space(&scratch)?,
            terminal_times: terminal_times()?,
            sockets: has_own_network.then(SocketCounts::open).transpose()?,
            scratch,
            copies_hash: hash_copies(&copies, &hash_key)?,
            copies,
            hash_key,
        })
    }

    /// Whether the sandbox is still as it was recorded.
    pub(crate) fn is_clean(&self) -> bool {
        let is_unchanged = |(directory, recorded): (_, &DirectoryState)| {
            directory_state(directory).is_ok_and(|now| now == *recorded)
        };
        self.has_no_socket()
            && free_space(&self.scratch).is_ok_and(|free| free == self.free_space)
            && self.scratch.iter().zip(&self.directories).all(is_unchanged)
            && terminal_times().is_ok_and(|now| now == self.terminal_times)
            && hash_copies(&self.copies, &self.hash_key).is_ok_and(|now| now == self.copies_hash)
    }

    /// Whether no socket is left in the network namespace. The init itself has none there.
    pub(crate) fn has_no_socket(&self) -> bool {
        self.sockets.as_ref().is_none_or(SocketCounts::are_zero)
    }

    /// Gives the scratch directories new timestamps, as in a new sandbox.
    pub(crate) fn reset_times(&self) -> io::Result<()> {
        const NOW: Timespec = Timespec { tv_sec: 0, tv_nsec: UTIME_NOW };
        let times = Timestamps { last_access: NOW, last_modification: NOW };
        self.scratch.iter().try_for_each(|directory| Ok(rustix::fs::futimens(directory, &times)?))
    }
}

/// Hashes everything about these files but their access times. Contents are included, because a
/// write through a shared mapping changes no timestamp in a tmpfs.
fn hash_copies(paths: &[PathBuf], key: &RandomState) -> io::Result<u64> {
    let (mut hasher, mut content) = (key.build_hasher(), Vec::new());
    for path in paths {
        let stat = fs::symlink_metadata(path)?;
        (stat.ino(), stat.nlink(), stat.len(), stat.modified()?).hash(&mut hasher);
        (stat.ctime(), stat.ctime_nsec()).hash(&mut hasher);
        if stat.is_symlink() {
            continue;
        }
        let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let resolve = ResolveFlags::NO_SYMLINKS;
        let file = File::from(rustix::fs::openat2(CWD, path, flags, Mode::empty(), resolve)?);
        directory_state(&file)?.hash(&mut hasher);
        if stat.is_file() {
            content.clear();
            file.take(FILE_BYTES_MAX).read_to_end(&mut content)?;
            content.hash(&mut hasher);
        }
    }
    Ok(hasher.finish())
}

fn free_space(scratch: &[File]) -> io::Result<(u64, u64)> {
    let stat = scratch.first().map(rustix::fs::fstatvfs).transpose()?;
    Ok(stat.map_or((0, 0), |stat| (stat.f_bfree, stat.f_ffree)))
}

fn terminal_times() -> io::Result<[SystemTime; 2]> {
    let device = fs::metadata(TERMINAL_DEVICE)?;
    Ok([device.accessed()?, device.modified()?])
}

fn directory_state(directory: &File) -> io::Result<DirectoryState> {
    let stat = rustix::fs::fstat(directory)?;
    let flags = match rustix::fs::ioctl_getflags(directory) {
        // Before Linux 6.6 tmpfs had no inode flags.
        Err(Errno::NOTTY) => IFlags::empty(),
        outcome => outcome?,
    };
    let owner = (stat.st_uid, stat.st_gid);
    let attributes = ExtendedAttributes::of(directory)?;
    Ok(DirectoryState { mode: stat.st_mode, owner, flags, attributes })
}
