//! How the rest of the node reaches a disk. A path is not enough: it may come to name a bare mount
//! point, or another disk.
//!
//! The *state disk* has the node's files that are not part of the store, such as builds, images and
//! the backlog. Any disk can have that role, and it can pass to another at any time.

use crate::{disks::Disks, shard::StoreLayout};
use futures_lite::future::or;
use runtime::device::{Device, retired_error};
use std::{
    fs::{self, File},
    io,
    os::fd::AsRawFd,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};
use tokio::sync::watch;

/// Within this time, the probes retire a disk that returns errors.
const SUCCESSOR_WAIT: Duration = Duration::from_secs(5);

/// The directory of one disk, until the disk leaves service. It keeps no file open.
#[derive(Clone, Debug, PartialEq)]
pub struct DiskRoot {
    pub(super) path: Arc<Path>,
    pub(super) device: Device,
    pub(super) has_store: bool,
}

impl DiskRoot {
    /// For messages and for reading.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Whether the disk has left service.
    #[must_use]
    pub fn is_retired(&self) -> bool {
        self.device.is_retired()
    }

    /// Runs blocking work, unless the disk is retired. No other disk is opened at its path
    /// meanwhile.
    pub fn run<T>(&self, work: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        self.device.run_job(work)
    }

    /// As [`Self::run`], with a path of `name` that stays on this disk even if it is unmounted.
    pub fn with_path<T>(
        &self,
        name: &str,
        work: impl FnOnce(&Path) -> io::Result<T>,
    ) -> io::Result<T> {
        self.run(|| {
            let directory = File::open(&self.path)?;
            let pinned = PathBuf::from(format!("/proc/self/fd/{}", directory.as_raw_fd()));
            if self.has_store && !StoreLayout::new(&pinned).exists() {
                return Err(retired_error());
            }
            work(&pinned.join(name))
        })
    }

    /// Creates a directory. Its user must create no parents, so that writes fail without the disk.
    pub fn create_directory(&self, name: &str) -> io::Result<PathBuf> {
        self.with_path(name, |path| fs::create_dir_all(path))?;
        Ok(self.path.join(name))
    }
}

/// Names the current state disk. Clones share it.
#[derive(Clone, Debug)]
pub struct StateDisk {
    current: watch::Sender<DiskRoot>,
    pub(crate) disks: Disks,
}

impl StateDisk {
    /// Starts with a plain directory.
    #[must_use]
    pub fn new(directory: &Path) -> Self {
        let device = Device::new(0, Arc::default());
        let root = DiskRoot { path: directory.into(), device, has_store: false };
        Self { current: watch::Sender::new(root), disks: Disks::default() }
    }

    /// It is a retired disk if no other is in service.
    #[must_use]
    pub fn current(&self) -> DiskRoot {
        self.current.borrow().clone()
    }

    /// Gives a disk the role, and notifies the subscribers.
    pub fn set(&self, root: DiskRoot) {
        self.current.send_replace(root);
    }

    /// Follows the role, and the retirement of a disk without a successor.
    #[must_use]
    pub fn subscribe(&self) -> watch::Receiver<DiskRoot> {
        self.current.subscribe()
    }

    /// Waits for work that may hang on a disk, but not beyond its retirement.
    pub async fn unless_retired<T>(
        &self,
        root: &DiskRoot,
        work: impl Future<Output = T>,
    ) -> io::Result<T> {
        let retired = async {
            drop(self.disks.subscribe().wait_for(|_| root.is_retired()).await);
            Err(retired_error())
        };
        or(async { Ok(work.await) }, retired).await
    }

    /// After an error on `failed`: waits a while, and returns whether another disk has taken over.
    pub async fn wait_for_successor(&self, failed: &DiskRoot) -> bool {
        let mut roots = self.subscribe();
        let moved = roots.wait_for(|root| root != failed);
        self.disks.current().open_disks().any(|disk| disk.root != *failed && !disk.is_full())
            && tokio::time::timeout(SUCCESSOR_WAIT, moved).await.is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_is_written_where_the_disk_was() {
        let directory = tempfile::tempdir().unwrap();
        let [point, detached] = ["point", "detached"].map(|name| directory.path().join(name));
        StoreLayout::new(&point).lock().unwrap();
        let root = DiskRoot { has_store: true, ..StateDisk::new(&point).current() };
        let written = root.with_path("file", |path| {
            fs::rename(&point, &detached)?;
            fs::create_dir(&point)?;
            fs::write(path, "")
        });
        assert!(written.is_ok() && detached.join("file").exists());
        assert!(root.create_directory("builds").is_err());
        assert_eq!(fs::read_dir(&point).unwrap().count(), 0);
        StoreLayout::new(&point).lock().unwrap();
        root.device.retire();
        assert!(root.create_directory("builds").is_err());
    }
}
