//! The directory in which an action runs. It is a plain directory with copies of the inputs, or an
//! overlay that shows inputs from the cache and receives the action's changes.

use crate::inputs::{
    blob_pins::BlobPins,
    directories::{DirectoryOwner, create_directory, open_directory},
    footprint::Footprint,
    input_cache::{CachedTree, pool::PooledRoot},
    input_changes::{RerunCause, find_changed_input},
    observer::{Layers, Observer},
    python_sources::PythonSources,
    tree::{Tree, TreeSize},
    unused::Sample,
    used_inputs::UsedInputs,
};
use action::ExecError;
use rustix::{
    fd::{AsFd, AsRawFd, OwnedFd},
    fs::{CWD, Mode, OFlags, ResolveFlags},
};
use sandbox::{ActionOverlay, WriteQueue, WriteWatch};
use std::{
    fs,
    path::{Path, PathBuf},
    sync::{Arc, atomic::AtomicBool},
};

/// The execution root of an action with containers or warm state, among its own files.
pub(crate) const NESTED_ROOT: &str = "root";

/// An execution root with its inputs.
#[derive(Debug)]
pub(crate) struct ExecRoot {
    /// As the action sees it.
    pub(crate) directory: OwnedFd,
    /// Where the action's own files lie on the disk.
    pub(crate) own_files: PathBuf,
    /// The inputs among them.
    pub(crate) copied: Footprint,
    pub(crate) overlay: Option<InputOverlay>,
    /// Whether it has only new copies, so that the slot can empty it for the next action.
    pub(crate) is_reusable: bool,
    /// Its inputs and its warm state, until they go back to the pool.
    pub(crate) pooled: Vec<PooledRoot>,
    /// Set if the run is sampled for unused inputs.
    pub(crate) sample: Option<Sample>,
    /// Set if the run is observed for reuse, which then provides the sample.
    pub(crate) observer: Option<Observer>,
    /// Empty unless the run may use or save bytecode in a warm state.
    pub(crate) python_sources: PythonSources,
}

/// An overlay. It is unmounted once this is dropped and the sandbox has let it go.
#[derive(Debug)]
pub(crate) struct InputOverlay {
    /// For the sandbox.
    pub(crate) mount: OwnedFd,
    tree: Arc<Tree>,
    /// The directory on the disk that receives the action's changes.
    changes: OwnedFd,
    writes: WriteWatch,
    /// `None` once the action's outputs are stored.
    inputs: Option<OverlayInputs>,
    /// Whether the node has looked for an unchanged input in the upper layer. That caches its
    /// absence again, so the [`Observer`] may miss its use.
    pub(crate) has_missed_in_upper: AtomicBool,
}

/// Keeps the lower layers of an overlay complete.
#[derive(Debug)]
pub(crate) struct OverlayInputs {
    pub(crate) trees: Vec<Arc<CachedTree>>,
    pub(crate) pins: BlobPins,
}

impl ExecRoot {
    /// Whether the action reads files of the store. The overlay looks for each on all disks.
    pub(crate) fn reads_store_files(&self) -> bool {
        let inputs = self.overlay.as_ref().and_then(|overlay| overlay.inputs.as_ref());
        inputs.is_some_and(|inputs| {
            !inputs.pins.is_empty() || inputs.trees.iter().any(|tree| !tree.pins.is_empty())
        })
    }

    /// A directory with copies of the inputs.
    ///
    /// # Errors
    /// As open(2).
    pub(crate) fn open(path: PathBuf) -> Result<Self, ExecError> {
        Ok(Self {
            directory: open_directory(CWD, &path)?,
            own_files: path,
            copied: Footprint::default(),
            overlay: None,
            is_reusable: false,
            pooled: Vec::new(),
            sample: None,
            observer: None,
            python_sources: PythonSources::default(),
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
        create_directory(&self.directory, NESTED_ROOT, owner)?;
        self.directory = open_directory(&self.directory, NESTED_ROOT)?;
        Ok(())
    }

    /// An overlay that shows `tree`.
    ///
    /// # Errors
    /// As open(2), fanotify_mark(2).
    pub(crate) fn with_overlay(
        ActionOverlay { mount, changes }: ActionOverlay,
        tree: Arc<Tree>,
        inputs: OverlayInputs,
        write_queue: &Arc<WriteQueue>,
    ) -> Result<Self, ExecError> {
        let upper = Self::open(changes)?;
        let directory = open_directory(&mount, sandbox::OVERLAY_ROOT)?;
        let overlay = InputOverlay {
            mount,
            tree,
            changes: upper.directory,
            writes: write_queue.watch(&directory)?,
            inputs: Some(inputs),
            has_missed_in_upper: false.into(),
        };
        Ok(Self { directory, overlay: Some(overlay), ..upper })
    }

    fn layers(&self) -> Option<Layers<'_>> {
        let upper = self.overlay.as_ref()?.changes.as_fd();
        Some(Layers { merged: self.directory.as_fd(), upper })
    }

    /// Starts to observe the inputs, if they are on an overlay.
    pub(crate) fn observe(&mut self, observer: Observer) {
        let Some(layers) = self.layers() else { return };
        let started = observer.start(layers);
        let directories = observer.size().directories;
        let copied = TreeSize { entries: directories, directories, ..TreeSize::default() };
        self.copied = self.copied.plus(Footprint::of_layer(&copied));
        match started {
            Ok(()) => self.observer = Some(observer),
            Err(error) => tracing::debug!(%error, "can't observe the inputs of an action"),
        }
    }

    /// The inputs of an observed run, and those that it has used.
    pub(crate) fn end_observation(&mut self) -> Option<(Arc<Tree>, UsedInputs)> {
        let observer = self.observer.take()?;
        let used = observer.finish(self.layers()?);
        Some((observer.tree, used))
    }

    /// Lets the input cache evict the lower layers. No input must be read afterwards.
    pub(crate) fn release_layers(&mut self) {
        if let Some(overlay) = &mut self.overlay {
            overlay.inputs = None;
        }
    }
}

impl InputOverlay {
    /// Why the run may differ from one in a plain directory; see [`find_changed_input`].
    pub(crate) fn rerun_cause(&self, is_running: bool) -> Option<RerunCause> {
        find_changed_input(self.changes.as_fd(), &self.writes, &self.tree, is_running)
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
