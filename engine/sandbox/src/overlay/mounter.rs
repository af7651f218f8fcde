//! The handle by which a worker slot gets an overlay for each of its actions. A thread with its own
//! [namespace](super::namespace) mounts them.

use std::{
    fs::{DirBuilder, File},
    io,
    os::{
        fd::{AsFd, BorrowedFd, OwnedFd},
        unix::fs::{DirBuilderExt, fchown},
    },
    path::{Path, PathBuf},
    sync::mpsc::{self, Receiver, SyncSender},
    thread,
    time::Duration,
};

use crate::{
    OVERLAY_ROOT, Spawner,
    overlay::{
        DIFF, HostUser, OverlayDirectories, OverlaySupport, UPPER, WORK, namespace::LayerNamespace,
    },
};

/// A mount that takes longer hangs.
const MOUNT_TIME_MAX: Duration = Duration::from_secs(60);

/// Mounts overlays for the actions of one user. Its thread ends when this is dropped.
#[derive(Debug)]
pub struct OverlayMounter {
    exec_roots: PathBuf,
    user: HostUser,
    requests: SyncSender<String>,
    mounts: Receiver<io::Result<OwnedFd>>,
}

/// The action's root in the two layers that are its own.
#[derive(Clone, Copy, Debug)]
pub struct OwnLayers<'a> {
    /// Entries here behave as if the action had created them.
    pub upper: BorrowedFd<'a>,
    /// Entries here may be redirects, whiteouts and stubs.
    pub diff: BorrowedFd<'a>,
}

/// The overlay of one action.
#[derive(Debug)]
pub struct ActionOverlay {
    /// A detached mount that has the action's root at [`OVERLAY_ROOT`].
    pub mount: OwnedFd,
    /// The action's root in the upper layer, on the host.
    pub changes: PathBuf,
}

impl OverlayMounter {
    /// Starts the thread. If it can't build its namespace, the first mount fails.
    ///
    /// # Errors
    /// The spawner has ended, or no thread can be started.
    pub fn start(
        spawner: &Spawner,
        directories: OverlayDirectories,
        support: OverlaySupport,
        user: HostUser,
    ) -> io::Result<Self> {
        let root_is_user = spawner.map_root_to(user.uid).map_err(io::Error::other)?;
        let exec_roots = directories.exec_roots.clone();
        let (requests, names) = mpsc::sync_channel::<String>(1);
        let (replies, mounts) = mpsc::sync_channel(1);
        let serve = move || match LayerNamespace::enter(&directories, support, root_is_user.as_fd())
        {
            Ok(namespace) => names.iter().try_for_each(|name| replies.send(namespace.mount(&name))),
            Err(error) => replies.send(Err(error)),
        };
        thread::Builder::new().name("overlay".to_owned()).spawn(serve)?;
        Ok(Self { exec_roots, user, requests, mounts })
    }

    /// Creates the exec root `name`, has `fill` write its layers, and mounts the overlay. The
    /// caller removes the exec root afterwards. Drop the mounter after an error.
    ///
    /// # Errors
    /// Those of `fill`; as mkdir(2), fsconfig(2), fsmount(2).
    pub fn mount<E: From<io::Error>>(
        &self,
        name: &str,
        fill: impl FnOnce(OwnLayers<'_>) -> Result<(), E>,
    ) -> Result<ActionOverlay, E> {
        let exec_root = self.exec_roots.join(name);
        DirBuilder::new().mode(0o700).create(&exec_root)?;
        DirBuilder::new().mode(0o700).create(exec_root.join(WORK))?;
        let upper = self.create_layer(&exec_root.join(UPPER))?;
        let diff = self.create_layer(&exec_root.join(DIFF))?;
        fill(OwnLayers { upper: upper.as_fd(), diff: diff.as_fd() })?;
        // If the thread has ended, its reply says why.
        let _ = self.requests.send(name.to_owned());
        let mount = self.mounts.recv_timeout(MOUNT_TIME_MAX).map_err(io::Error::other)??;
        Ok(ActionOverlay { mount, changes: exec_root.join(UPPER).join(OVERLAY_ROOT) })
    }

    /// Creates a layer, and returns the action's root in it.
    fn create_layer(&self, path: &Path) -> io::Result<File> {
        // The user passes through it on the way to its own root.
        DirBuilder::new().mode(0o711).create(path)?;
        let root = path.join(OVERLAY_ROOT);
        DirBuilder::new().mode(0o755).create(&root)?;
        let root = File::open(root)?;
        fchown(&root, Some(self.user.uid), Some(self.user.gid))?;
        Ok(root)
    }
}
