//! Exec roots in which an action may change every input, while the files that it shares with others
//! stay as they are. Each is an overlay file system (overlayfs) of these layers, from the top:
//!
//! 1. The upper layer receives the action's changes.
//! 2. The diff layer holds what this action's inputs do not share with cached trees.
//! 3. Cached trees. They belong to root, and appear to belong to the action's user.
//! 4. Hard links to the store's large files, in a layer for each disk. Actions never see them: they
//!    are the data of stubs in the layers above ([`marks`]).
//!
//! The first three are on one file system, so an action sees that file system's inode numbers and
//! features. Its root is [`OVERLAY_ROOT`](crate::OVERLAY_ROOT) in each layer. Mounting needs
//! `CAP_SYS_ADMIN` on the host.
//!
//! Overlayfs identifies a file or directory by its inode in the highest layer that has it. So no
//! inode of a layer may be visible at two paths.

pub(crate) mod file_user;
pub(crate) mod lookups;
pub(crate) mod marks;
pub(crate) mod mounter;
mod namespace;
pub(crate) mod probe;
pub(crate) mod writes;

use std::path::PathBuf;

/// The directories of an overlay in its exec root.
const UPPER: &str = "upper";
const WORK: &str = "work";
const DIFF: &str = "diff";

/// What overlays can do on a machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OverlaySupport {
    /// Whether the kernel has data-only layers, which came with Linux 6.5.
    pub data_only_layers: bool,
    /// The longest path in a lower layer that an action can rename or link, from its root and with
    /// a slash before each name. For a longer one these calls fail with `EXDEV`.
    pub path_bytes_max: usize,
    /// Whether [`was_never_looked_up`](crate::was_never_looked_up) works on this kernel.
    pub reveals_lookups: bool,
}

/// A user and a group of the host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HostUser {
    /// The user ID.
    pub uid: u32,
    /// The group ID.
    pub gid: u32,
}

/// The directories of the host from which overlays are built.
#[derive(Clone, Debug)]
pub struct OverlayDirectories {
    /// Holds the exec roots.
    pub exec_roots: PathBuf,
    /// Holds the cached trees, on the same file system.
    pub trees: PathBuf,
    /// Hold the data of stubs, on any file systems; at most 24.
    pub data: Vec<PathBuf>,
}
