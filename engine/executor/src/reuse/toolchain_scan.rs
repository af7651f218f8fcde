//! Hashes the host's files that actions see, and notices when one of them changes.

use crate::{inputs::used_inputs::Hash, reuse::toolchain_mount_points::ToolchainMountPoints};
use base::digest::{DigestFunction, Hasher};
use runtime::file_system::File as StoredFile;
use rustix::{
    fd::OwnedFd,
    fs::inotify::{self, CreateFlags, WatchFlags},
};
use std::{
    fs::{self, File, Metadata},
    io,
    os::unix::{ffi::OsStrExt, fs::MetadataExt},
    path::{Path, PathBuf},
    sync::{LazyLock, OnceLock},
};

const ENTRIES_MAX: usize = 5_000_000;
const CHANGES: WatchFlags = WatchFlags::MODIFY
    .union(WatchFlags::CLOSE_WRITE)
    .union(WatchFlags::ATTRIB)
    .union(WatchFlags::CREATE)
    .union(WatchFlags::DELETE)
    .union(WatchFlags::MOVE);
/// ext4, XFS, btrfs, ZFS, overlayfs, tmpfs, SquashFS and EROFS. On a network file system, inotify
/// misses the changes of other machines.
const LOCAL_FILE_SYSTEMS: [u32; 8] = [
    0xef53,
    0x5846_5342,
    0x9123_683e,
    0x2fc1_2fc1,
    0x794c_7630,
    0x0102_1994,
    0x7371_7368,
    0xe0f5_e1e2,
];

/// Device numbers are valid until the machine restarts.
static BOOT: LazyLock<Vec<u8>> = LazyLock::new(|| {
    fs::read("/proc/sys/kernel/random/boot_id").unwrap_or_else(|_| uuid::Uuid::new_v4().into())
});

/// One state of the files.
#[derive(Debug)]
pub struct ToolchainScan {
    roots: Vec<PathBuf>,
    /// No watched directory reports that a root was replaced.
    root_inodes: Hash,
    mounts: ToolchainMountPoints,
    /// It is never read, so the first event ends this state for good.
    events: OwnedFd,
    /// Covers inode numbers and change times, so other machines have another one.
    pub(super) inodes: Hash,
    /// Equal on all machines with the same files.
    pub(super) contents: OnceLock<Hash>,
}

impl ToolchainScan {
    /// Watches and examines everything below these paths, as far as they exist.
    ///
    /// # Errors
    /// Why a change could go unnoticed.
    pub fn new(roots: Vec<PathBuf>) -> io::Result<Self> {
        let events = inotify::init(CreateFlags::CLOEXEC)?;
        let root_inodes = hash_roots(&roots);
        let mounts = ToolchainMountPoints::below(&roots)?;
        let limit = fs::read_to_string("/proc/sys/fs/inotify/max_user_watches")?;
        // The other half is left to the machine's other programs.
        let mut watches_left = limit.trim().parse::<u64>().map_err(io::Error::other)? / 2;
        let inodes = hash_all(&roots, |path, metadata, hasher| {
            // A directory reports only the changes that are made through it.
            let has_other_paths = || metadata.nlink() > 1 || mounts.has_mount_at(path);
            if !(metadata.is_dir() || metadata.is_file() && has_other_paths()) {
                add_inode(metadata, hasher);
                return Ok(());
            }
            if !LOCAL_FILE_SYSTEMS.contains(&(rustix::fs::statfs(path)?.f_type as u32)) {
                return Err(io::Error::other("it is not on a local file system"));
            }
            let too_many = || io::Error::other("it exceeds half of fs.inotify.max_user_watches");
            watches_left = watches_left.checked_sub(1).ok_or_else(too_many)?;
            inotify::add_watch(&events, path, CHANGES | WatchFlags::ONESHOT)?;
            // It may have changed before the watch began.
            add_inode(&path.symlink_metadata()?, hasher);
            Ok(())
        })?;
        Ok(Self { roots, root_inodes, mounts, events, inodes, contents: OnceLock::new() })
    }

    /// Whether nothing has changed since the scan began.
    pub(super) fn is_current(&self) -> bool {
        rustix::io::ioctl_fionread(&self.events) == Ok(0)
            && hash_roots(&self.roots) == self.root_inodes
            && self.mounts.are_current(&self.roots)
    }

    /// Reads all files, and sets [`Self::contents`]. Stops if one changes meanwhile.
    pub(super) fn hash_contents(&self) -> io::Result<()> {
        let contents = hash_all(&self.roots, |path, metadata, hasher| {
            if rustix::io::ioctl_fionread(&self.events)? > 0 {
                return Err(io::Error::other("the toolchain is being changed"));
            }
            if metadata.is_file() {
                let file = StoredFile::from(File::open(path)?);
                let digest = file.hash_content(DigestFunction::Blake3, |_| io::Result::Ok(()))?;
                hasher.update(digest.hash());
            } else if metadata.is_symlink() {
                add_path(&fs::read_link(path)?, hasher);
            }
            Ok(())
        })?;
        if self.is_current() {
            self.contents.get_or_init(|| contents);
        }
        Ok(())
    }
}

/// Hashes all paths and modes, and what `visit` adds. It gets a directory before that is listed.
fn hash_all(
    roots: &[PathBuf],
    mut visit: impl FnMut(&Path, &Metadata, &mut Hasher) -> io::Result<()>,
) -> io::Result<Hash> {
    let mut hasher = Hasher::new(DigestFunction::Sha256);
    let mut pending: Vec<_> = roots
        .iter()
        .filter_map(|root| Some((root.clone(), root.symlink_metadata().ok()?)))
        .collect();
    for _ in 0..ENTRIES_MAX {
        let Some((path, metadata)) = pending.pop() else { return Ok(*hasher.finish().hash()) };
        let with_path = |error| io::Error::other(format!("{}: {error}", path.display()));
        add_path(&path, &mut hasher);
        hasher.update(&metadata.mode().to_le_bytes());
        visit(&path, &metadata, &mut hasher).map_err(with_path)?;
        if metadata.is_dir() {
            pending.extend(sorted_entries(&path).map_err(with_path)?);
        }
    }
    Err(io::Error::other(format!("it has more than {ENTRIES_MAX} files")))
}

fn sorted_entries(directory: &Path) -> io::Result<Vec<(PathBuf, Metadata)>> {
    let mut entries = Vec::new();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        entries.push((entry.path(), entry.metadata()?));
    }
    entries.sort_unstable_by(|one, other| one.0.as_os_str().cmp(other.0.as_os_str()));
    Ok(entries)
}

fn hash_roots(roots: &[PathBuf]) -> Hash {
    let mut hasher = Hasher::new(DigestFunction::Sha256);
    for metadata in roots.iter().flat_map(fs::symlink_metadata) {
        add_inode(&metadata, &mut hasher);
    }
    *hasher.finish().hash()
}

fn add_inode(metadata: &Metadata, hasher: &mut Hasher) {
    let [seconds, nanoseconds] = [metadata.ctime(), metadata.ctime_nsec()].map(i64::cast_unsigned);
    let numbers = [metadata.ino(), metadata.size(), seconds, nanoseconds];
    hasher.update(numbers.map(u64::to_le_bytes).as_flattened());
    // Images such as SquashFS have no real change times, so only the device tells two apart.
    if nanoseconds == 0 {
        hasher.update(&BOOT);
        hasher.update(&metadata.dev().to_le_bytes());
    }
}

fn add_path(path: &Path, hasher: &mut Hasher) {
    hasher.update(path.as_os_str().as_bytes());
    hasher.update(&[0]);
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::Command;

    #[test]
    fn every_change_ends_a_scan_and_equal_files_have_equal_contents() {
        for (script, is_current, has_same_contents) in [
            ("cat t/d/f t/l; ls -lR t", true, true),
            ("cp -a t new; mv t old; mv new t", false, true),
            ("cp -p t/d/f old; echo 2 >t/d/f; touch -r old t/d/f", false, false),
            ("chmod +x t/d/f", false, false),
            ("mv t/d/f t/d/g", false, false),
            ("ln -sfn d t/l", false, false),
            ("touch optional", false, false),
            ("echo 2 >outside", false, false),
        ] {
            let directory = tempfile::tempdir().unwrap();
            let scan_after = |script| {
                let shell =
                    Command::new("sh").args(["-ec", script]).current_dir(&directory).output();
                assert!(shell.unwrap().status.success());
                let roots = ["t", "optional"].map(|name| directory.path().join(name));
                let scan = ToolchainScan::new(roots.into()).unwrap();
                scan.hash_contents().unwrap();
                scan
            };
            let before = scan_after(
                "mkdir -p t/d; echo 1 >t/d/f; ln -s d/f t/l; touch outside; ln outside t/h",
            );
            let after = scan_after(script);
            assert_eq!(before.is_current(), is_current, "{script}");
            assert_eq!(before.contents == after.contents, has_same_contents, "{script}");
        }
    }
}
