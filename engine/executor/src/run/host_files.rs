//! Which disks of the store also have the toolchain, or images of the settings.

use crate::run::context::NodeContext;
use action::{ExecError, PreparedAction};
use cache::{DiskList, DiskState, OpenDisk};
use parking_lot::RwLock;
use std::{
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

/// Entries stay when their disk fails, because the directory can't be examined then.
#[derive(Default)]
pub(crate) struct HostFiles(RwLock<Vec<HostDirectory>>);

struct HostDirectory {
    path: PathBuf,
    is_image: bool,
    /// The store's directory on the same file system.
    disk: PathBuf,
    /// If so, a failure of the store's directory says nothing about this one.
    is_on_root_file_system: bool,
}

impl HostFiles {
    /// Notes the directories on these disks. May block.
    pub(crate) fn locate(node: &NodeContext, disks: &DiskList) {
        let device = |path: &Path| path.metadata().ok().map(|it| it.dev());
        let toolchain = node.sandbox_config.mounts.get().iter().map(|it| (&it.source, false));
        let images = node.limits.images.directories().map(|path| (path, true));
        for (path, is_image) in toolchain.chain(images) {
            let is_known = node.host_files.0.read().iter().any(|known| known.path == *path);
            if !is_known
                && let Some(own) = device(path)
                && let Some(disk) = disks.open_disks().find(|disk| disk.file_system == own)
            {
                let is_on_root_file_system = device(Path::new("/")) == Some(own);
                let (path, disk) = (path.clone(), disk.root.path().to_owned());
                let directory = HostDirectory { path, is_image, disk, is_on_root_file_system };
                node.host_files.0.write().push(directory);
            }
        }
    }

    /// Whether an action has its programs on this disk.
    pub(crate) fn are_on(&self, disk: &OpenDisk, action: &PreparedAction) -> bool {
        self.0.read().iter().any(|it| it.disk == disk.root.path() && it.is_used_by(action))
    }

    /// Refuses an action whose programs are on a failed disk.
    pub(crate) fn check(&self, disks: &DiskList, action: &PreparedAction) -> Result<(), ExecError> {
        let directories = self.0.read();
        let failed = disks.disks.iter().filter(|disk| disk.state == DiskState::Failed);
        let mut lost =
            failed.flat_map(|disk| directories.iter().filter(move |it| it.disk == disk.path));
        match lost.find(|it| !it.is_on_root_file_system && it.is_used_by(action)) {
            Some(HostDirectory { path, .. }) => {
                Err(ExecError::NoWorker(format!("the disk of {} has failed", path.display())))
            }
            None => Ok(()),
        }
    }
}

impl HostDirectory {
    fn is_used_by(&self, action: &PreparedAction) -> bool {
        action.image.as_ref().map_or(!self.is_image, |image| image.root == self.path)
    }
}
