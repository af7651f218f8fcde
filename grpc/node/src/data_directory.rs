//! Prepares each disk when it enters service: locks it, moves the leftovers of an earlier process
//! aside, and closes its directory to other users.

use crate::start_reserve;
use cache::{DiskHost, DiskLock, StoreLayout};
use config::NodeSettings;
use executor::LeftoverRemover;
use std::{io, time::Duration};

/// The disks of a node.
pub(crate) struct DataDirectories {
    keeps_images: bool,
    executes: bool,
    mount_timeout: Duration,
}

impl DataDirectories {
    pub(crate) fn new(settings: &NodeSettings) -> Self {
        Self {
            keeps_images: !settings.sandbox.image_registries.is_empty(),
            executes: settings.execution_off_reason().is_none(),
            mount_timeout: settings.server.stall_timeout,
        }
    }

    fn prepare(&self, layout: &StoreLayout, is_only_disk: bool) -> io::Result<DiskLock> {
        layout.check_is_mounted(is_only_disk)?;
        let lock = layout.lock()?;
        if self.executes
            && let Err(error) = start_reserve::release_or_create(layout.root())
        {
            tracing::debug!(%error, "can't change the reserve for a start on a full disk");
        }
        let mut leftovers = vec![layout.exec_directory(), layout.input_cache_directory()];
        if !self.keeps_images {
            leftovers.push(layout.images_directory());
        }
        let leftover_remover = LeftoverRemover::start(&leftovers, &layout.trash_directory());
        let leftover_remover = leftover_remover.map_err(|error| {
            io::Error::other(format!("moving the directories of a previous process aside: {error}"))
        })?;
        if let Some(user) = layout.make_private()? {
            let root = layout.root().display();
            tracing::info!("{root} belonged to user {user} and now belongs to root");
        }
        // Only the actions of root run as other users, which have to pass through this directory.
        match rustix::process::geteuid().is_root() {
            true => executor::create_execution_roots(&layout.exec_directory())?,
            false => std::fs::create_dir_all(layout.exec_directory())?,
        }
        if self.executes {
            executor::create_input_cache(layout.root())?;
        }
        Ok(Box::new((leftover_remover, lock)))
    }
}

impl DiskHost for DataDirectories {
    fn has_node_files(&self) -> bool {
        true
    }

    fn mount_timeout(&self) -> Duration {
        self.mount_timeout
    }

    /// An error is one line with the directory, the cause and, where there is one, the fix.
    fn lock(&self, layout: &StoreLayout, is_only_disk: bool) -> io::Result<DiskLock> {
        self.prepare(layout, is_only_disk).map_err(|error| {
            let root = layout.root().display();
            let message = match error.kind() {
                io::ErrorKind::WouldBlock => format!("{root} is in use by another process"),
                _ if layout.root().is_file() => format!("{root} is a file, not a directory"),
                _ => format!("{root} can't be used: {error}"),
            };
            io::Error::new(error.kind(), message)
        })
    }
}
