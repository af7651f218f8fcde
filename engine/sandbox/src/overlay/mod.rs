//! Exec roots in which an action may change every input, while the files that it shares with others
//! stay as they are. Each is an overlay file system (overlayfs) of these layers, from the top:
//!
//! 1. The upper layer, on the store's disk, receives the action's changes.
//! 2. The diff layer holds what this action's inputs do not share with cached trees. It is an
//!    [`erofs`] image where the kernel can mount one, and otherwise a directory.
//! 3. Cached trees, in memory or on disk.
//! 4. With [`OverlayKind::Privileged`], hard links to the store's large files, in a layer for each
//!    disk. Actions never see them: they are the data of stubs in the layers above ([`marks`]).
//!
//! The action's root is [`OVERLAY_ROOT`](crate::OVERLAY_ROOT) in each layer. Overlays are mounted
//! in private mount namespaces ([`server`]), so nothing is mounted on the host. With privileges,
//! consecutive actions get directories of one mount ([`shared_mount`]).
//!
//! Overlayfs identifies a file or directory by its inode in the highest layer that has it. So no
//! inode of a layer may be visible at two paths.

pub(crate) mod erofs;
pub(crate) mod file_user;
mod image_file;
pub(crate) mod marks;
pub(crate) mod mounter;
pub(crate) mod probe;
pub(crate) mod server;
pub(crate) mod service;
pub(crate) mod shared_mount;

use std::{
    fs, io,
    os::unix::fs::{DirBuilderExt, chown},
    path::{Path, PathBuf},
};

use serde::{Deserialize, Serialize};

use crate::{messages::Message, overlay::marks::LowerLayers};

/// Cached trees in one overlay of [`OverlayKind::UserNamespace`]. Their names have to fit into the
/// 256 bytes of one fsconfig(2) value.
pub const OVERLAY_TREES_MAX: usize = 16;

/// The entries that a mount has on disk: in its exec root, or in a directory of its own if actions
/// share it.
const UPPER: &str = "upper";
const WORK: &str = "work";
const DIFF_ON_DISK: &str = "diff";
const IMAGE_FILE: &str = "image";

/// The overlays that work on a machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OverlaySupport {
    /// Who mounts them.
    pub kind: OverlayKind,
    /// Whether a diff layer can be an EROFS image. That needs [`OverlayKind::Privileged`] and
    /// Linux 6.12.
    pub erofs: bool,
    /// Whether `O_TMPFILE` works in them, which needs Linux 6.10.
    pub unnamed_files: bool,
}

/// Who mounts overlays, which decides what they can do.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum OverlayKind {
    /// Threads of the node, with `CAP_SYS_ADMIN`. Layers may contain redirects and stubs. Cached
    /// trees belong to root, and appear to belong to the action's user.
    Privileged,
    /// A child process with its own user namespace. The kernel follows no redirects there, so each
    /// cached tree is a layer of its own. All actions run as one user, who owns the cached trees.
    /// All layers are on the store's disk, so that files have one device number.
    UserNamespace,
}

/// A user and a group of the host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostUser {
    /// The user ID.
    pub uid: u32,
    /// The group ID.
    pub gid: u32,
}

/// Where a layer is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LayerMedium {
    /// A tmpfs.
    Memory,
    /// The store's file system.
    Disk,
}

/// The directories of the host from which overlays are built.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct OverlayDirectories {
    /// Holds the cached trees that are on disk. It is on the first disk.
    pub trees: PathBuf,
    /// At most 24. [`OverlayKind::UserNamespace`] can use only the first.
    pub disks: Vec<OverlayDisk>,
}

/// The directories on one file system.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct OverlayDisk {
    /// Holds the data of stubs.
    pub data: PathBuf,
    /// Holds the exec roots.
    pub exec_roots: PathBuf,
    /// Holds the layers of the mounts that actions share.
    pub shared_mounts: PathBuf,
}

/// The lower layers of one overlay.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct OverlayLayers {
    /// Where the diff layer should be.
    pub diff: LayerMedium,
    /// The names of cached trees, from the top. Only [`OverlayKind::UserNamespace`] needs them.
    pub trees: Vec<String>,
}

/// From the node to the server.
#[derive(Debug, Serialize, Deserialize)]
enum MountRequest {
    /// Build the namespace. A privileged server gets a user namespace with it, to find out whether
    /// tmpfs supports idmapped mounts.
    Start(OverlayKind, OverlayDirectories),
    /// Start a thread that serves the socket which comes with this, for exec roots on this disk. A
    /// privileged server also gets the user namespace in which root is the user of the actions.
    AddMounter(usize),
    /// To such a thread in a user namespace: mount an overlay of these trees for this exec root.
    Mount(String, Vec<String>),
    /// To a privileged one: replace the shared mount by one with its layers in this directory. The
    /// reply has its context for fsconfig(2), and its diff layer in memory.
    MountShared { name: String, erofs: bool },
    /// To a privileged one: make a mount of this directory of the shared mount.
    CloneDirectory(String),
}

/// From the server to the node.
#[derive(Debug, Serialize, Deserialize)]
enum MountReply {
    /// The request has succeeded. What it has created comes with this.
    Done,
    Failed {
        errno: Option<i32>,
        message: String,
    },
}

impl Message for MountRequest {
    /// Three paths for each disk.
    const BYTES_MAX: usize = 32 << 10;
}

impl Message for MountReply {
    const BYTES_MAX: usize = 16 << 10;
}

fn create_directory(path: &Path, mode: u32, owner: HostUser) -> io::Result<()> {
    fs::DirBuilder::new().mode(mode).create(path)?;
    if owner.uid == HostUser::of_this_process().uid {
        return Ok(());
    }
    chown(path, Some(owner.uid), Some(owner.gid))
}
