//! One cached tree, and the places where trees are stored.
//!
//! ```text
//! DATA/trees/laid/ID/root/…  a tree on the first disk; a tmpfs has the same layout
//! DATA/trees/data/pID/N      the pins of a tree or of a diff layer
//! DATA/trees/mounts/N        the upper layer of an overlay that a slot's actions share
//! ```

use crate::{
    ExecError,
    inputs::{
        blob_pins::{BlobPins, PinLayer},
        counts::ActionInputCounts,
        directories::{DIRECTORY_MODE, DirectoryOwner, DirectoryRemoval, open_directory},
        directory_plan::DirectoryPlan,
        input_cache::{CacheDisk, footprint::Footprint, index::TreeId},
        tree::Tree,
        tree_writer::TreeWriter,
    },
};
use cache::{Cas, SpaceUsage};
use rustix::{
    fd::{AsFd, BorrowedFd, OwnedFd},
    fs::{AtFlags, CWD, Mode},
};
use sandbox::{
    FileUser, HostUser, LayerMedium, OVERLAY_ROOT, OverlayDirectories, OverlayDisk, OverlayKind,
    OverlayService,
};
use std::{
    fs, io,
    os::unix::fs::PermissionsExt,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

/// Names trees and pins. A cache's directories may outlast the creation of the next cache.
static NEXT_ID: AtomicU64 = AtomicU64::new(0);

/// What all trees of a node share.
#[derive(Debug)]
pub(super) struct TreeStorage {
    pub(super) kind: OverlayKind,
    /// The owner of the trees' files.
    owner: HostUser,
    pub(super) directories: OverlayDirectories,
    disk: OwnedFd,
    pin_layers: Arc<[PinLayer]>,
    /// Of all trees, from before they are written until they are removed.
    pub(super) entries: AtomicU64,
    pub(super) memory_bytes: AtomicU64,
    /// Has the same for trees on disk.
    pub(super) store_usage: SpaceUsage,
    /// That of every disk.
    pub(super) all_usages: Vec<SpaceUsage>,
    /// Set at shutdown. The next start removes the trees, so that nobody waits for it now.
    pub(super) closing: AtomicBool,
}

impl TreeStorage {
    /// `user` is a user of actions.
    ///
    /// # Errors
    /// As mkdir(2), chown(2).
    pub(super) fn create(
        disks: &[CacheDisk],
        kind: OverlayKind,
        user: DirectoryOwner,
    ) -> Result<Self, ExecError> {
        let create = |disk: &CacheDisk, name: &str| {
            let path = disk.disk.layout().input_cache_directory().join(name);
            fs::create_dir_all(&path)?;
            // Clears an inherited setgid bit, which would show in the inputs.
            fs::set_permissions(&path, fs::Permissions::from_mode(DIRECTORY_MODE)).map(|()| path)
        };
        let mut directories =
            OverlayDirectories { trees: create(&disks[0], "laid")?, disks: Vec::new() };
        let mut pin_layers = Vec::new();
        for disk in disks {
            let (layout, data) = (disk.disk.layout(), create(disk, "data")?);
            let (blobs_directory, remover) = (layout.blobs_directory(), disk.remover.clone());
            pin_layers.push(PinLayer { path: data.clone(), blobs_directory, remover });
            let (exec_roots, shared_mounts) = (layout.exec_directory(), create(disk, "mounts")?);
            directories.disks.push(OverlayDisk { data, exec_roots, shared_mounts });
        }
        let owner = match kind {
            OverlayKind::Privileged => DirectoryOwner::of_this_process(),
            OverlayKind::UserNamespace => user,
        };
        let disk = open_directory(CWD, &directories.trees)?;
        owner.chown(&disk)?;
        let (entries, memory_bytes, closing) = Default::default();
        Ok(Self {
            kind,
            owner: owner.host_user(),
            directories,
            disk,
            pin_layers: pin_layers.into(),
            entries,
            memory_bytes,
            store_usage: disks[0].disk.usage.clone(),
            all_usages: disks.iter().map(|disk| disk.disk.usage.clone()).collect(),
            closing,
        })
    }

    /// `None` if this kind of overlay has no stubs.
    pub(super) fn new_pins(&self) -> Option<BlobPins> {
        let pins =
            || BlobPins::new(self.pin_layers.clone(), NEXT_ID.fetch_add(1, Ordering::Relaxed));
        (self.kind == OverlayKind::Privileged).then(pins)
    }
}

/// A directory that actions share. It counts toward the limits from its creation on, and is removed
/// when it is dropped, which takes time.
#[derive(Debug)]
pub(crate) struct CachedTree {
    pub(super) id: TreeId,
    pub(super) root: Arc<Tree>,
    pub(super) medium: LayerMedium,
    storage: Arc<TreeStorage>,
    /// Owns the tmpfs.
    service: Arc<OverlayService>,
    pins: Option<BlobPins>,
}

impl CachedTree {
    /// Reserves the space. [`Self::write`] creates the files.
    pub(super) fn reserve(
        storage: &Arc<TreeStorage>,
        service: &Arc<OverlayService>,
        root: Arc<Tree>,
        medium: LayerMedium,
    ) -> Self {
        let (id, pins) = (NEXT_ID.fetch_add(1, Ordering::Relaxed), storage.new_pins());
        let tree =
            Self { id, root, medium, storage: storage.clone(), service: service.clone(), pins };
        tree.update_usage(|counter, amount| counter.fetch_add(amount, Ordering::Relaxed));
        tree
    }

    /// What it counts toward the limits.
    pub(super) fn footprint(&self) -> Footprint {
        let size = &self.root.size;
        Footprint::new(self.medium, size.entries, size.space(self.storage.kind, self.medium))
    }

    fn update_usage(&self, update: impl Fn(&AtomicU64, u64) -> u64) {
        let (storage, footprint) = (&self.storage, self.footprint());
        update(&storage.entries, footprint.entries);
        update(&storage.memory_bytes, footprint.memory_bytes);
        update(&storage.store_usage.input_cache().bytes, footprint.disk_bytes);
        update(&storage.store_usage.input_cache().files, footprint.disk_files);
    }

    fn parent(&self) -> BorrowedFd<'_> {
        let memory = self.service.memory_directory().filter(|_| self.medium == LayerMedium::Memory);
        memory.unwrap_or_else(|| self.storage.disk.as_fd())
    }

    /// Creates the files, with the root of the tree at the root of an action.
    ///
    /// # Errors
    /// As [`TreeWriter::fill`].
    pub(super) fn write(
        &mut self,
        blobs: &Cas,
        counts: &mut ActionInputCounts,
    ) -> Result<(), ExecError> {
        let (name, owner) = (self.id.to_string(), self.storage.owner);
        let user = FileUser::switch_to(owner);
        rustix::fs::mkdirat(self.parent(), &name, Mode::from_raw_mode(DIRECTORY_MODE))?;
        drop(user);
        let layer = open_directory(self.parent(), &name)?;
        let writer =
            TreeWriter { blobs, known_files: &[], owner, pins: self.pins.as_mut(), counts };
        writer.fill_layer(layer.as_fd(), &DirectoryPlan::whole(&self.root))
    }

    /// Moves the root of the tree to another path of the action's root. No action may be using the
    /// tree. The paths have a slash before each name.
    ///
    /// # Errors
    /// As renameat(2), mkdirat(2), unlinkat(2). The tree is unusable then.
    pub(super) fn relocate(&self, from: &str, to: &str) -> io::Result<()> {
        let _user = FileUser::switch_to(self.storage.owner);
        let (parent, aside) = (self.parent(), format!("{}/aside", self.id));
        let [from, to] = [from, to].map(|path| format!("{}/{OVERLAY_ROOT}{path}", self.id));
        rustix::fs::renameat(parent, &from, parent, &aside)?;
        // The first slash follows the tree's own directory, which stays.
        let ends =
            |path: &str| path.match_indices('/').skip(1).map(|(at, _)| at).collect::<Vec<_>>();
        for end in ends(&from).into_iter().rev() {
            rustix::fs::unlinkat(parent, &from[..end], AtFlags::REMOVEDIR)?;
        }
        for end in ends(&to) {
            rustix::fs::mkdirat(parent, &to[..end], Mode::from_raw_mode(DIRECTORY_MODE))?;
        }
        Ok(rustix::fs::renameat(parent, &aside, parent, &to)?)
    }

    fn remove(&self) -> Result<(), ExecError> {
        let _user = FileUser::switch_to(self.storage.owner);
        let parent = self.parent().try_clone_to_owned()?;
        DirectoryRemoval::new(parent, &self.id.to_string(), &mut || Ok(()))?.run()
    }
}

impl Drop for CachedTree {
    fn drop(&mut self) {
        if self.storage.closing.load(Ordering::Relaxed) {
            self.pins.iter_mut().for_each(BlobPins::leak);
            return;
        }
        match self.remove() {
            Err(ExecError::Disk(error)) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => tracing::warn!(tree = self.id, %error, "can't remove a cached tree"),
            Ok(()) => {}
        }
        self.update_usage(|counter, amount| counter.fetch_sub(amount, Ordering::Relaxed));
    }
}
