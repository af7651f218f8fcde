//! The directory in which an action runs. It is a plain directory with copies of the inputs, or an
//! overlay that shows inputs from the cache and receives the action's changes.

use crate::{
    ExecError,
    inputs::{
        blob_pins::BlobPins,
        counts::FileTotals,
        directories::{DirectoryOwner, create_directory, open_directory},
        input_cache::CachedTree,
        input_changes::find_changed_inputs,
        tree::{SMALL_FILE_BYTES_MAX, Tree},
        tree_writer::INPUT_TIMES,
        unused::Sample,
    },
};
use rustix::{
    fd::{AsFd, AsRawFd, OwnedFd},
    fs::{CWD, Mode, OFlags, ResolveFlags},
};
use sandbox::{ActionOverlay, SandboxSpec, WatchedOverlay};
use std::{
    fs,
    path::{Path, PathBuf},
    sync::Arc,
};

/// The execution root of an action with containers, in the directory of its own files.
pub(crate) const ROOT_BESIDE_CONTAINERS: &str = "root";

/// An execution root with its inputs.
#[derive(Debug)]
pub(crate) struct ExecRoot {
    /// As the action sees it.
    pub(crate) directory: OwnedFd,
    /// Where the action's own files lie on the disk.
    pub(crate) own_files: PathBuf,
    /// The inputs among them.
    pub(crate) copied: FileTotals,
    pub(crate) overlay: Option<InputOverlay>,
    /// Set if the run is sampled for unused inputs.
    pub(crate) sample: Option<Sample>,
}

/// An overlay. It is unmounted once this is dropped and the sandbox has let it go.
#[derive(Debug)]
pub(crate) struct InputOverlay {
    /// For the sandbox.
    pub(crate) mount: ActionOverlay,
    tree: Arc<Tree>,
    /// The device number of its files.
    device: u64,
    /// The directory on the disk that receives the action's changes.
    changes: Arc<OwnedFd>,
    /// `None` once the action's outputs are stored.
    inputs: Option<OverlayInputs>,
}

/// Keeps the lower layers of an overlay complete.
#[derive(Debug)]
pub(crate) struct OverlayInputs {
    pub(crate) _trees: Vec<Arc<CachedTree>>,
    pub(crate) _pins: Option<BlobPins>,
}

impl ExecRoot {
    /// A directory with copies of the inputs.
    ///
    /// # Errors
    /// As open(2).
    pub(crate) fn open(path: PathBuf) -> Result<Self, ExecError> {
        Ok(Self {
            directory: open_directory(CWD, &path)?,
            own_files: path,
            copied: FileTotals::default(),
            overlay: None,
            sample: None,
        })
    }

    /// Moves the still empty root one level down, beside the files of a container engine. Those are
    /// then measured and removed with the action's own.
    ///
    /// # Errors
    /// As mkdir(2), chown(2), open(2).
    pub(crate) fn make_room_for_containers(
        &mut self,
        owner: DirectoryOwner,
    ) -> Result<(), ExecError> {
        create_directory(&self.directory, sandbox::CONTAINER_SCRATCH, owner)?;
        create_directory(&self.directory, ROOT_BESIDE_CONTAINERS, owner)?;
        self.directory = open_directory(&self.directory, ROOT_BESIDE_CONTAINERS)?;
        Ok(())
    }

    /// An overlay that shows `tree`.
    ///
    /// # Errors
    /// As open(2), utimensat(2).
    pub(crate) fn with_overlay(
        mount: ActionOverlay,
        tree: Arc<Tree>,
        inputs: OverlayInputs,
    ) -> Result<Self, ExecError> {
        let own_files = mount.changes().to_owned();
        let changes = Arc::new(open_directory(CWD, &own_files)?);
        rustix::fs::futimens(&changes, &INPUT_TIMES)?;
        let directory = open_directory(&mount, sandbox::OVERLAY_ROOT)?;
        let device = rustix::fs::fstat(&directory)?.st_dev;
        let overlay = Some(InputOverlay { mount, tree, device, changes, inputs: Some(inputs) });
        Ok(Self { directory, own_files, copied: FileTotals::default(), overlay, sample: None })
    }

    /// Lets the input cache move or evict the inputs, and leaves the action's files in the slot's
    /// exec root. None of them must be read afterwards.
    pub(crate) fn release_inputs(&mut self) {
        if let Some(overlay) = &mut self.overlay {
            overlay.inputs = None;
            overlay.mount.release();
        }
    }
}

impl InputOverlay {
    /// What the node needs to examine the system calls of the action of `spec`.
    pub(crate) fn watched(&self, spec: &SandboxSpec) -> WatchedOverlay {
        let tree = self.tree.clone();
        WatchedOverlay {
            device: self.device,
            exec_root: spec.visible_exec_root().to_owned(),
            changes: self.changes.clone(),
            is_input_directory: Box::new(move |path| Tree::directory_at(&tree, path).is_some()),
            small_file_bytes_max: SMALL_FILE_BYTES_MAX,
            file_bytes_max: spec.limits.file_bytes_max,
        }
    }

    /// The inputs whose changes the overlay may have shown differently than a plain directory.
    pub(crate) fn changed_inputs(&self) -> Vec<PathBuf> {
        find_changed_inputs(self.changes.as_fd(), &self.tree)
    }

    /// The directory on the disk that has the changes in `directory`, an open directory of the
    /// overlay. `None` where nothing has changed. A file in it can be linked, but not one of the
    /// overlay.
    pub(crate) fn changes_in(&self, directory: &OwnedFd) -> Option<OwnedFd> {
        let path = fs::read_link(format!("/proc/self/fd/{}", directory.as_raw_fd())).ok()?;
        // As long as the overlay is mounted in the sandbox, the path begins there.
        let path = path.strip_prefix(sandbox::EXEC_ROOT).unwrap_or(&path);
        let path = path.strip_prefix("/").unwrap_or(path).strip_prefix(sandbox::OVERLAY_ROOT);
        let path = Path::new(".").join(path.ok()?);
        let flags = OFlags::DIRECTORY | OFlags::CLOEXEC;
        let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_XDEV;
        rustix::fs::openat2(&self.changes, path, flags, Mode::empty(), resolve).ok()
    }
}
