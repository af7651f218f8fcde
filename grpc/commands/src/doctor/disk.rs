//! Checks each disk of the store: its owner, the features of the file system, and free space.
//! Tests use a directory of their own, which is removed.

use base::{
    settings::store::{DiskSetting, StoreSettings},
    text::format_duration,
};
use cache::{Retention, StoreContext, retention_problem};
use client::doctor::findings::Findings;
use config::NodeSettings;
use node::check::machine;
use rustix::fs::{AtFlags, CWD, FlockOperation, Mode, OFlags, StatVfs, StatVfsMountFlags};
use std::{
    fs::{self, File},
    io,
    os::{fd::AsRawFd, unix::fs::MetadataExt},
    path::{Path, PathBuf},
};

/// Hard links to try for one file: as many actions may use it as an input at once.
const LINKS_TRIED_MAX: usize = 2048;
/// Fewer free inodes than this get a warning: a small store soon has as many files.
const FREE_FILES_MIN: u64 = 100_000;
const FILE_SYSTEM_REMEDY: &str =
    "put store.directory on a local ext4, XFS or btrfs, mounted read-write";

/// The disk of a store.
pub(crate) struct StoreDisk {
    store: StoreContext,
    /// The store's directory, or the first directory above it that exists.
    existing_path: PathBuf,
    in_use: bool,
    /// Why a node would refuse the directory.
    refusal: Option<io::Error>,
    /// The directory for tests, or why it can't be created.
    scratch: io::Result<ScratchDirectory>,
    /// One beside the store, if that belongs to another user. Root's sandboxes can't enter the
    /// store until a node has taken it over.
    outer_scratch: Option<ScratchDirectory>,
}

/// A directory that is removed when this value is dropped.
struct ScratchDirectory {
    path: PathBuf,
}

impl ScratchDirectory {
    fn create_in(directory: &Path) -> io::Result<Self> {
        let path = directory.join(format!(".ringforge-doctor-{}", std::process::id()));
        fs::create_dir(&path)?;
        Ok(Self { path })
    }
}

impl Drop for ScratchDirectory {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir_all(&self.path) {
            eprintln!("ringforge: {} can't be removed: {error}", self.path.display());
        }
    }
}

impl StoreDisk {
    /// All disks, the first of which is `store.directory`.
    pub(crate) fn open_all(config: &NodeSettings) -> Vec<Self> {
        let disks = config.store.all_disks();
        disks.iter().map(|disk| Self::open(config, disk, disks.len() == 1)).collect()
    }

    /// Warns of disks that share a file system: they fail together, and count its space twice.
    pub(crate) fn check_are_separate(disks: &[Self], findings: &mut Findings) {
        let device = |disk: &Self| {
            disk.store
                .layout
                .root()
                .metadata()
                .ok()
                .filter(|_| disk.refusal.is_none())
                .map(|it| it.dev())
        };
        for (at, disk) in disks.iter().enumerate() {
            if let Some(other) =
                disks[..at].iter().find(|it| device(it).is_some() && device(it) == device(disk))
            {
                let [one, other] = [other, disk].map(|disk| disk.store.layout.root().display());
                let remedy =
                    "list each file system once, or give each directory a size (PATH=SIZE)";
                findings.warning("disks", format!("{one} and {other} share a file system"), remedy);
            }
        }
    }

    fn open(config: &NodeSettings, disk: &DiskSetting, is_only_disk: bool) -> Self {
        let bytes_max = if disk.bytes_max > 0 { disk.bytes_max } else { config.store.bytes_max };
        let store = StoreContext::new(StoreSettings {
            directory: disk.path.clone(),
            bytes_max,
            ..config.store.clone()
        });
        let root = std::path::absolute(store.layout.root());
        let root = root.unwrap_or_else(|_| store.layout.root().to_owned());
        let existing_path = root.ancestors().find(|path| path.exists()).unwrap_or(Path::new("/"));
        let (existing_path, in_use) = (existing_path.to_owned(), is_store_locked(&root));
        let usable =
            store.layout.check_is_mounted(is_only_disk).and_then(|()| store.layout.check_access());
        let refusal = usable.and_then(|()| match root.exists() {
            true => store.layout.check_is_store(),
            false => Ok(()),
        });
        let is_foreign = rustix::process::geteuid().is_root()
            && root.metadata().is_ok_and(|metadata| metadata.uid() != 0);
        let parent = root.parent().filter(|_| is_foreign);
        let outer_scratch = parent.and_then(|parent| {
            let scratch = ScratchDirectory::create_in(parent);
            scratch.or_else(|_| ScratchDirectory::create_in(&std::env::temp_dir())).ok()
        });
        let scratch = ScratchDirectory::create_in(&existing_path);
        Self { store, existing_path, in_use, refusal: refusal.err(), scratch, outer_scratch }
    }

    /// Whether a node uses the store now.
    pub(crate) const fn is_in_use(&self) -> bool {
        self.in_use
    }

    /// The pid of the node that uses the store, if this process may see it.
    pub(crate) fn running_node(&self) -> Option<u32> {
        find_lock_holder(&self.store.layout.root().join("LOCK")).filter(|_| self.in_use)
    }

    /// The directory in which a sandbox can be tried, if there is one.
    pub(crate) fn sandbox_scratch(&self) -> Option<&Path> {
        let scratch = self.outer_scratch.as_ref().or(self.scratch.as_ref().ok());
        scratch.map(|scratch| scratch.path.as_path())
    }

    pub(crate) fn check(&self, findings: &mut Findings) {
        let root = self.store.layout.root().display();
        if let Some(error) = &self.refusal {
            let error = error.to_string();
            let (cause, remedy) = error
                .split_once("; ")
                .unwrap_or((&error, "set store.directory to an empty directory"));
            findings.error("data", format!("{root} can't be used: {cause}"), remedy);
        } else if self.in_use {
            findings.ok("data", format!("{root}, in use by a node"));
        } else if self.store.layout.exists() {
            findings.ok("data", format!("{root}, a store that is not in use"));
        } else if self.existing_path.ends_with(self.store.layout.root()) {
            findings.ok("data", format!("{root}, empty; the first start formats it"));
        } else {
            findings.ok("data", format!("{root} does not exist; the first start creates it"));
        }
        self.check_file_system(findings);
        match &self.scratch {
            Ok(trial) => check_file_system_features(findings, &trial.path),
            Err(error) => {
                let remedy = match error.raw_os_error().map(rustix::io::Errno::from_raw_os_error) {
                    Some(rustix::io::Errno::ROFS) => FILE_SYSTEM_REMEDY,
                    _ => "make it writable for the node's user (chown), or set store.directory",
                };
                let text = format!("{} can't be written: {error}", self.existing_path.display());
                findings.error("write", text, remedy);
            }
        }
        self.check_retention(findings);
        match rustix::fs::statvfs(&self.existing_path) {
            Ok(stat) => self.check_free_space(findings, &stat),
            Err(error) => findings.error("room", error.to_string(), FILE_SYSTEM_REMEDY),
        }
    }

    pub(crate) fn check_allows_programs(&self, findings: &mut Findings) {
        let mount = rustix::fs::statvfs(&self.existing_path);
        if mount.is_ok_and(|mount| mount.f_flag.contains(StatVfsMountFlags::NOEXEC)) {
            let root = self.store.layout.root().display();
            let text = format!("no action runs on {root}: it is mounted with noexec");
            findings.warning("disks", text, "remount it with exec");
        }
    }

    /// Checks whether blobs stay as long as clients rely on them.
    fn check_retention(&self, findings: &mut Findings) {
        let goal = self.store.live_settings.lease_goal();
        match Retention::load(&self.store.layout) {
            Some(retention) if retention.time < goal => {
                let remedy = "raise store.bytes_max or use a larger disk; until then, builds that \
                    rely on older blobs rerun actions or fail";
                let mut text = retention_problem(&retention, goal);
                if retention.time <= self.store.settings.lease {
                    text.push_str(" or more, and writes are sometimes refused");
                }
                findings.warning("lease", text, remedy);
            }
            Some(retention) => {
                let time = format_duration(retention.time);
                findings.ok("lease", format!("unused blobs are retained for {time}"));
            }
            None => findings.ok("lease", "no blobs have been evicted"),
        }
    }

    fn check_file_system(&self, findings: &mut Findings) {
        let Ok(stat) = rustix::fs::statfs(&self.existing_path) else { return };
        // Some headers declare the number signed; none has more than 32 bits.
        let name = match stat.f_type as u32 {
            0xEF53 => "ext4",
            0x5846_5342 => "XFS",
            0x9123_683E => "btrfs",
            0x2FC1_2FC1 => "ZFS",
            0xF2F5_2010 => "F2FS",
            0xCA45_1A4E => "bcachefs",
            0x0102_1994 => "tmpfs",
            0x794C_7630 => "overlayfs",
            0x6969 => "NFS",
            0x6573_5546 => "FUSE",
            0xFF53_4D42 | 0xFE53_4D42 => "SMB",
            _ => "unknown type",
        };
        let text = format!("{name} at {}", self.existing_path.display());
        match name {
            "NFS" | "FUSE" | "SMB" => {
                let remedy = format!(
                    "{FILE_SYSTEM_REMEDY}: on a network file system, each file costs a \
                        round trip"
                );
                findings.warning("filesystem", text, &remedy);
            }
            "tmpfs" => {
                let remedy = "its data is lost on reboot and consumes memory: set store.directory \
                    to a disk";
                findings.warning("filesystem", text, remedy);
            }
            "overlayfs" => {
                let remedy = "this is the container's writable layer, which is deleted with the \
                    container: mount a volume at store.directory";
                findings.warning("filesystem", text, remedy);
            }
            _ => findings.ok("filesystem", text),
        }
    }

    fn check_free_space(&self, findings: &mut Findings, stat: &StatVfs) {
        let free = stat.f_bavail.saturating_mul(stat.f_frsize);
        let total = stat.f_blocks.saturating_mul(stat.f_frsize);
        let [shown_free, shown_all] = [free, total].map(bytesize::ByteSize::b);
        let text = format!("{shown_free} of {shown_all} are free");
        let bytes_max = self.store.live_settings.bytes_max();
        if free < self.store.live_settings.free_bytes_min() {
            let remedy =
                "free disk space, or lower store.free_bytes_min: below it, everything is evicted";
            findings.error("room", format!("{text}, less than store.free_bytes_min"), remedy);
        } else if bytes_max > total {
            let remedy =
                "lower store.bytes_max, or use a larger disk: the disk limits the store's size";
            findings.warning("room", format!("{text}, less than store.bytes_max"), remedy);
        } else {
            findings.ok("room", text);
        }
        // 0 means that the file system creates inodes as needed.
        if stat.f_files == 0 {
            findings.ok("inodes", "created as needed");
        } else if stat.f_favail < FREE_FILES_MIN {
            let text = format!("{} of {} are free", stat.f_favail, stat.f_files);
            let remedy = "format the file system with more inodes (mkfs.ext4 -i 16384), or use XFS";
            findings.warning("inodes", text, remedy);
        } else {
            findings.ok("inodes", format!("{} of {} are free", stat.f_favail, stat.f_files));
        }
    }
}

/// Whether a node holds the lock of the store. This takes a shared lock for a moment, which other
/// checks may do too; only a node excludes them.
fn is_store_locked(root: &Path) -> bool {
    let Ok(lock) = File::open(root.join("LOCK")) else { return false };
    let result = rustix::fs::flock(&lock, FlockOperation::NonBlockingLockShared);
    result == Err(rustix::io::Errno::WOULDBLOCK)
}

/// The process that holds an exclusive flock(2) on a file.
fn find_lock_holder(file: &Path) -> Option<u32> {
    let identity = |path: &Path| fs::metadata(path).ok().map(|file| (file.dev(), file.ino()));
    let locked = identity(file)?;
    let inode_suffix = format!(":{}", locked.1);
    fs::read_to_string("/proc/locks").ok()?.lines().find_map(|line| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let [_, "FLOCK", _, "WRITE", pid, inode, ..] = fields[..] else { return None };
        // On btrfs the device in that list differs from that of stat(2).
        inode.strip_suffix(&inode_suffix)?;
        let mut open = fs::read_dir(format!("/proc/{pid}/fd")).ok()?.flatten();
        open.any(|open| identity(&open.path()) == Some(locked)).then(|| pid.parse().ok())?
    })
}

/// Tests the features of the file system.
fn check_file_system_features(findings: &mut Findings, directory: &Path) {
    match try_unnamed_file(directory) {
        Ok(()) => findings.ok("tmpfile", "complete files are linked into place (O_TMPFILE)"),
        Err(error) => {
            let text = format!("unnamed files (O_TMPFILE) can't be created or linked: {error}");
            findings.error("tmpfile", text, FILE_SYSTEM_REMEDY);
        }
    }
    match machine::probe_link_support(directory) {
        Ok(support) if support.hard_links => {
            findings.ok("links", format!("{support}; {}", count_links(directory)));
        }
        Ok(support) => findings.warning("links", support.to_string(), FILE_SYSTEM_REMEDY),
        Err(error) => findings.error("links", error.to_string(), FILE_SYSTEM_REMEDY),
    }
}

/// Creates a file without a name and links it, as the store does.
fn try_unnamed_file(directory: &Path) -> io::Result<()> {
    let flags = OFlags::TMPFILE | OFlags::WRONLY | OFlags::CLOEXEC;
    let file = rustix::fs::open(directory, flags, Mode::from_raw_mode(0o444))?;
    let open = format!("/proc/self/fd/{}", file.as_raw_fd());
    let path = directory.join("named");
    rustix::fs::linkat(CWD, open, CWD, &path, AtFlags::SYMLINK_FOLLOW)?;
    fs::remove_file(path)
}

/// Counts how many hard links one file can have, up to a limit.
fn count_links(directory: &Path) -> String {
    let first = directory.join("0");
    let name = |n: usize| directory.join(n.to_string());
    if let Err(error) = fs::write(&first, b"x") {
        return error.to_string();
    }
    let count =
        (1..LINKS_TRIED_MAX).take_while(|&n| fs::hard_link(&first, name(n)).is_ok()).count();
    if count + 1 == LINKS_TRIED_MAX {
        return format!("at least {LINKS_TRIED_MAX} hard links to one file");
    }
    format!("at most {} hard links to one file; beyond that, it is copied", count + 1)
}
