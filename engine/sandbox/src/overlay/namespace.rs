//! The private mount namespace in which one thread mounts overlays. It contains only the layers, so
//! nothing is mounted on the host, and no other file system is kept busy.

use std::{
    fs, io,
    os::fd::{AsFd, BorrowedFd, OwnedFd},
    path::Path,
};

use nix::{
    libc,
    sched::{CloneFlags, unshare},
};
use rustix::mount::{FsMountFlags, FsOpenFlags, MountAttrFlags, MountPropagationFlags};

use crate::{
    init::mounts,
    overlay::{DIFF, OverlayDirectories, OverlaySupport, UPPER, WORK},
    sys,
};

/// Paths in the namespace. They are short, because the list of layers is limited to 256 bytes. The
/// data layers are `/0`, `/1` and so on.
const TREES: &str = "/t";
const EXEC_ROOTS: &str = "/e";

const ATTRIBUTES: MountAttrFlags =
    MountAttrFlags::MOUNT_ATTR_NOSUID.union(MountAttrFlags::MOUNT_ATTR_NODEV);

/// The namespace of the current thread.
pub(super) struct LayerNamespace {
    /// The lower layers below the diff layer, as the option `lowerdir` lists them.
    shared_layers: String,
    needs_xino: bool,
}

impl LayerNamespace {
    /// Moves this thread into a new namespace. `root_is_user` is a user namespace that maps root to
    /// the user of the actions.
    pub(super) fn enter(
        directories: &OverlayDirectories,
        support: OverlaySupport,
        root_is_user: BorrowedFd<'_>,
    ) -> io::Result<Self> {
        unshare(CloneFlags::CLONE_NEWNS)?;
        let private = MountPropagationFlags::PRIVATE | MountPropagationFlags::REC;
        rustix::mount::mount_change("/", private)?;
        let trees = clone_mount(&directories.trees, libc::MOUNT_ATTR_RDONLY)?;
        sys::map_mount_owners(trees.as_fd(), root_is_user)?;
        let mut host_mounts = vec![
            (TREES.to_owned(), trees),
            (EXEC_ROOTS.to_owned(), clone_mount(&directories.exec_roots, 0)?),
        ];
        let mut shared_layers = TREES.to_owned();
        for (number, data) in directories.data.iter().enumerate() {
            let target = format!("/{number}");
            shared_layers.extend([if support.data_only_layers { "::" } else { ":" }, &target]);
            host_mounts.push((target, clone_mount(data, libc::MOUNT_ATTR_RDONLY)?));
        }
        let root = mounts::create_filesystem("tmpfs", &[], ATTRIBUTES)?;
        mounts::switch_root(&root).map_err(io::Error::other)?;
        for (target, mount) in &host_mounts {
            fs::create_dir(target)?;
            mounts::attach_mount(mount.as_fd(), target.as_ref())?;
        }
        // With an ordinary layer on another file system, directories keep their inode numbers only
        // with xino. It changes no number here, because that layer has no visible inode.
        let needs_xino = !support.data_only_layers && directories.data.len() > 1;
        Ok(Self { shared_layers, needs_xino })
    }

    /// Returns a detached mount of the layers in the exec root `name`.
    pub(super) fn mount(&self, name: &str) -> io::Result<OwnedFd> {
        let context = rustix::mount::fsopen("overlay", FsOpenFlags::FSOPEN_CLOEXEC)?;
        let set = |key, value: &str| rustix::mount::fsconfig_set_string(&context, key, value);
        // The defaults of these depend on how the kernel was built.
        set("redirect_dir", "on")?;
        set("metacopy", "on")?;
        set("index", "off")?;
        set("nfs_export", "off")?;
        set("xino", if self.needs_xino { "on" } else { "off" })?;
        set("lowerdir", &format!("{EXEC_ROOTS}/{name}/{DIFF}:{}", self.shared_layers))?;
        set("upperdir", &format!("{EXEC_ROOTS}/{name}/{UPPER}"))?;
        set("workdir", &format!("{EXEC_ROOTS}/{name}/{WORK}"))?;
        // Otherwise unmounting would write the whole file system back to the disk.
        rustix::mount::fsconfig_set_flag(&context, "volatile")?;
        rustix::mount::fsconfig_create(&context)?;
        Ok(rustix::mount::fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, ATTRIBUTES)?)
    }
}

fn clone_mount(path: &Path, attributes: u64) -> io::Result<OwnedFd> {
    mounts::clone_directory_mount(path, attributes).map_err(io::Error::other)
}
