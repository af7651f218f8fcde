//! The overlay that a slot's consecutive actions share with [`OverlayKind::Privileged`].
//!
//! The layers are on different file systems, so only `xino` gives every file one device number and
//! a stable inode number. The kernel logs a line for each such mount, and for each EROFS mount. So
//! one mount serves [`ACTIONS_MAX`] actions:
//!
//! 1. Action N gets the directory `action-N` in the diff layer and in the upper layer. The kernel
//!    looks a name up only on demand, and no name is used twice, so it caches nothing stale.
//! 2. The action's sandbox gets a mount of that directory alone.
//! 3. Afterwards the directory moves from the upper layer to the exec roots, to be removed there.
//! 4. Reconfiguring the overlay drops its cached inodes, which would keep deleted files on disk.
//!
//! [`OverlayKind::Privileged`]: crate::OverlayKind::Privileged

use std::{
    fs, io,
    os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd},
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use crate::overlay::{DIFF_ON_DISK, HostUser, IMAGE_FILE, LayerMedium, UPPER, WORK};

/// Actions for each mount.
pub(super) const ACTIONS_MAX: u64 = 500;

/// The longest path of an input that the overlay can rename or link. It records the old path in 256
/// bytes, which begin with `/action-N/root/`.
pub const RECORDED_PATH_BYTES_MAX: usize =
    256 - "/action-//".len() - (ACTIONS_MAX.ilog10() as usize + 1) - crate::OVERLAY_ROOT.len();

/// The directory of an action in the layers. No cached tree has such a name.
pub(super) fn action_directory(index: u64) -> String {
    format!("action-{index}")
}

/// The directories of one mount on the store's disk. They are removed when this is dropped.
#[derive(Debug)]
pub(super) struct MountDirectory {
    pub(super) name: String,
    pub(super) path: PathBuf,
}

impl MountDirectory {
    /// # Errors
    /// As mkdir(2).
    pub(super) fn create(parent: &Path) -> io::Result<Self> {
        static NEXT_NUMBER: AtomicU64 = AtomicU64::new(0);
        let name = NEXT_NUMBER.fetch_add(1, Ordering::Relaxed).to_string();
        let directory = Self { path: parent.join(&name), name };
        for name in ["", UPPER, WORK, DIFF_ON_DISK] {
            super::create_directory(
                &directory.path.join(name),
                0o700,
                HostUser::of_this_process(),
            )?;
        }
        Ok(directory)
    }
}

impl Drop for MountDirectory {
    /// After an error, the next start of the node removes what is left.
    fn drop(&mut self) {
        let _ = fs::remove_file(self.path.join(IMAGE_FILE));
        let _ = fs::remove_dir_all(self.path.join(WORK));
        for name in [UPPER, DIFF_ON_DISK, ""] {
            let _ = fs::remove_dir(self.path.join(name));
        }
    }
}

/// A mounted overlay.
#[derive(Debug)]
pub(super) struct SharedMount {
    /// From fspick(2).
    pub(super) context: OwnedFd,
    /// The diff layer in memory; `None` if that is an EROFS image.
    pub(super) tmpfs: Option<OwnedFd>,
    pub(super) directory: MountDirectory,
}

impl SharedMount {
    /// Drops all inodes that nobody uses.
    ///
    /// # Errors
    /// As fsconfig(2).
    pub(super) fn drop_cached_inodes(&self) -> io::Result<()> {
        Ok(rustix::mount::fsconfig_reconfigure(&self.context)?)
    }
}

/// The directory of one action in a shared mount.
#[derive(Debug)]
pub(super) struct ActionDirectory {
    pub(super) mount: Arc<SharedMount>,
    pub(super) name: String,
    pub(super) diff: LayerMedium,
    /// Where its files on disk go; `None` once they are there.
    pub(super) exec_root: Option<PathBuf>,
}

impl ActionDirectory {
    /// The directory in a layer on disk.
    pub(super) fn path_in(&self, layer: &str) -> PathBuf {
        self.mount.directory.path.join(layer).join(&self.name)
    }

    /// The directory in the diff layer; `None` if that is an image.
    pub(super) fn diff_path(&self) -> Option<PathBuf> {
        match self.diff {
            LayerMedium::Disk => Some(self.path_in(DIFF_ON_DISK)),
            LayerMedium::Memory => {
                let tmpfs = self.mount.tmpfs.as_ref()?.as_raw_fd();
                Some(format!("/proc/self/fd/{tmpfs}/{}", self.name).into())
            }
        }
    }

    /// After an error the files stay until the next start of the node.
    fn move_to_exec_root(&mut self) {
        let Some(exec_root) = self.exec_root.take() else { return };
        let _ = fs::rename(self.path_in(UPPER), &exec_root);
        if self.diff == LayerMedium::Disk {
            let _ = fs::rename(self.path_in(DIFF_ON_DISK), exec_root.join(DIFF_ON_DISK));
        }
    }
}

impl Drop for ActionDirectory {
    /// After an error the memory is freed with the mount.
    fn drop(&mut self) {
        self.move_to_exec_root();
        let _ = self.mount.drop_cached_inodes();
        if let Some(diff) = self.diff_path().filter(|_| self.diff == LayerMedium::Memory) {
            let _ = fs::remove_dir_all(diff);
        }
    }
}

/// The overlay of one action. As a descriptor, it is a detached mount that has the action's root
/// at [`OVERLAY_ROOT`](crate::OVERLAY_ROOT).
#[derive(Debug)]
pub struct ActionOverlay {
    pub(super) mount: OwnedFd,
    pub(super) changes: PathBuf,
    /// `None` for a mount of its own.
    pub(super) directory: Option<ActionDirectory>,
}

impl ActionOverlay {
    /// The action's root in the upper layer, on the host. What the action has removed is a
    /// character device 0/0 there.
    #[must_use]
    pub fn changes(&self) -> &Path {
        &self.changes
    }

    /// Leaves all its files on disk in the exec root that was named when it was mounted, so that
    /// the caller can remove them. Dropping the overlay does that too.
    pub fn release(&mut self) {
        self.directory.iter_mut().for_each(ActionDirectory::move_to_exec_root);
    }
}

impl AsFd for ActionOverlay {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.mount.as_fd()
    }
}
