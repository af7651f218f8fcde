//! One cached tree, and the places where trees are stored.
//!
//! ```text
//! DATA/trees/laid/ID/root/…  a tree
//! DATA/trees/data/pID/N      the pins of a tree or of a diff layer, on the disk of their blobs
//! ```

use crate::inputs::{
    blob_pins::{BlobPins, PinLayer},
    counts::ActionInputCounts,
    directories::{
        DIRECTORY_MODE, PINS_DIRECTORY, TREES_DIRECTORY, open_directory, remove_directory,
    },
    directory_plan::DirectoryPlan,
    footprint::Footprint,
    input_cache::{InputCacheContext, index::TreeId},
    tree::Tree,
    tree_writer::{InputTime, TreeWriter},
};
use action::ExecError;
use cache::{Cas, OpenDisk, SpaceUsage};
use rustix::{fd::AsFd, fs::CWD};
use sandbox::{HostUser, OVERLAY_ROOT, OverlayDirectories};
use std::{
    fs, io,
    os::unix::fs::{DirBuilderExt, PermissionsExt},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

/// Names trees and pins. A cache's directories may outlast the creation of the next cache.
static NEXT_ID: AtomicU64 = AtomicU64::new(0);

/// What all trees of a disk share.
#[derive(Debug)]
pub(super) struct TreeStorage {
    pub(super) directories: OverlayDirectories,
    pin_layers: Arc<[PinLayer]>,
    /// Counts the trees, from before they are written until they are removed.
    pub(super) usage: SpaceUsage,
    /// The usage of every disk.
    pub(super) all_usages: Vec<SpaceUsage>,
    /// Set at shutdown. The next start removes the trees, so that the shutdown does not wait.
    pub(super) closing: AtomicBool,
}

impl TreeStorage {
    /// # Errors
    /// As mkdir(2).
    pub(super) fn create(context: &InputCacheContext<'_>) -> Result<Self, ExecError> {
        let create = |disk: &OpenDisk, name: &str| {
            let path = disk.root.create_directory(name)?;
            // Clears an inherited setgid bit, which would show in the inputs.
            fs::set_permissions(&path, fs::Permissions::from_mode(DIRECTORY_MODE)).map(|()| path)
        };
        let mut pin_layers = Vec::new();
        for other in context.all_disks {
            pin_layers.push(PinLayer {
                path: create(&other.disk, PINS_DIRECTORY)?,
                blobs_directory: other.disk.layout().blobs_directory(),
                remover: other.remover.clone(),
            });
        }
        Ok(Self {
            directories: OverlayDirectories {
                exec_roots: context.disk.layout().exec_directory(),
                trees: create(context.disk, TREES_DIRECTORY)?,
                data: pin_layers.iter().map(|layer| layer.path.clone()).collect(),
            },
            pin_layers: pin_layers.into(),
            usage: context.disk.usage.clone(),
            all_usages: context.all_disks.iter().map(|other| other.disk.usage.clone()).collect(),
            closing: AtomicBool::new(false),
        })
    }

    pub(super) fn new_pins(&self) -> BlobPins {
        BlobPins::new(self.pin_layers.clone(), NEXT_ID.fetch_add(1, Ordering::Relaxed))
    }
}

/// A directory that actions share. It counts toward the limits from its creation on, and is removed
/// when it is dropped, which takes time.
#[derive(Debug)]
pub(crate) struct CachedTree {
    pub(super) id: TreeId,
    pub(super) root: Arc<Tree>,
    storage: Arc<TreeStorage>,
    pub(crate) pins: BlobPins,
}

impl CachedTree {
    /// Reserves the space. [`Self::write`] creates the files.
    pub(super) fn reserve(storage: &Arc<TreeStorage>, root: Arc<Tree>) -> Self {
        let id = NEXT_ID.fetch_add(1, Ordering::Relaxed);
        let tree = Self { id, root, storage: storage.clone(), pins: storage.new_pins() };
        tree.footprint().charge(&storage.usage);
        tree
    }

    /// What it counts toward the limits.
    pub(super) fn footprint(&self) -> Footprint {
        Footprint::of_layer(&self.root.size)
    }

    /// Creates the files.
    ///
    /// # Errors
    /// As [`TreeWriter::fill`].
    pub(super) fn write(
        &mut self,
        blobs: &Cas,
        counts: &mut ActionInputCounts,
    ) -> Result<(), ExecError> {
        let mut path = self.storage.directories.trees.clone();
        for name in [&self.id.to_string(), OVERLAY_ROOT] {
            path.push(name);
            fs::DirBuilder::new().mode(DIRECTORY_MODE).create(&path)?;
        }
        let owner = HostUser::of_this_process();
        let writer = TreeWriter {
            blobs,
            known_files: &[],
            owner,
            time: InputTime::DEFAULT,
            pins: Some(&mut self.pins),
            counts,
        };
        writer.fill(open_directory(CWD, &path)?.as_fd(), &DirectoryPlan::whole(&self.root))
    }
}

impl Drop for CachedTree {
    fn drop(&mut self) {
        if self.storage.closing.load(Ordering::Relaxed) {
            self.pins.leak();
            return;
        }
        match remove_directory(&self.storage.directories.trees, &self.id.to_string()) {
            Err(ExecError::Disk(error)) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => tracing::warn!(tree = self.id, %error, "can't remove a cached tree"),
            Ok(()) => {}
        }
        self.footprint().refund(&self.storage.usage);
    }
}
