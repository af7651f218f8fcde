//! The handle by which a worker slot gets an overlay for each of its actions.

use std::{
    io,
    os::fd::{AsFd, BorrowedFd, OwnedFd},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use rustix::fs::{Mode, OFlags};

use crate::{
    OVERLAY_ROOT, messages,
    overlay::{
        DIFF_ON_DISK, HostUser, IMAGE_FILE, LayerMedium, LowerLayers, MountRequest, OverlayDisk,
        OverlayKind, OverlayLayers, UPPER, WORK, create_directory,
        erofs::{ImageNode, LayerImage},
        image_file::ImageFile,
        service::receive_reply,
        shared_mount::{
            ACTIONS_MAX, ActionDirectory, ActionOverlay, MountDirectory, SharedMount,
            action_directory,
        },
    },
};

/// A larger buffer of an image is not kept for the next one.
const KEPT_BUFFER_BYTES_MAX: usize = 2 << 20;

/// What holds a diff layer for which [`LayerMedium::Memory`] was requested.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DiffInMemory {
    /// An EROFS image.
    Image,
    Tmpfs,
    /// The layer is written to the disk.
    Unavailable,
}

/// Mounts overlays for the actions of one user, one after the other.
#[derive(Debug)]
pub struct OverlayMounter {
    kind: OverlayKind,
    diff_in_memory: DiffInMemory,
    directories: OverlayDisk,
    user: HostUser,
    socket: OwnedFd,
    shared: Option<Arc<SharedMount>>,
    /// Actions that `shared` has served.
    used: u64,
    image_file: Option<ImageFile>,
    image_buffer: Vec<u8>,
}

impl OverlayMounter {
    pub(super) const fn new(
        kind: OverlayKind,
        diff_in_memory: DiffInMemory,
        directories: OverlayDisk,
        user: HostUser,
        socket: OwnedFd,
    ) -> Self {
        let image_buffer = Vec::new();
        Self {
            kind,
            diff_in_memory,
            directories,
            user,
            socket,
            shared: None,
            used: 0,
            image_file: None,
            image_buffer,
        }
    }

    /// Has `write_diff` fill a diff layer, and mounts an overlay of it. The caller removes the exec
    /// root `name` afterwards. The previous overlay must not be read any more. Drop the mounter
    /// after an error.
    ///
    /// # Errors
    /// Those of `write_diff`; as mkdir(2), fsconfig(2), fsmount(2).
    pub fn mount<E: From<io::Error>>(
        &mut self,
        name: &str,
        layers: OverlayLayers,
        write_diff: impl FnOnce(BorrowedFd<'_>) -> Result<(), E>,
    ) -> Result<ActionOverlay, E> {
        if self.kind == OverlayKind::UserNamespace {
            let exec_root = self.directories.exec_roots.join(name);
            create_directory(&exec_root, 0o700, self.user)?;
            create_directory(&exec_root.join(WORK), 0o700, self.user)?;
            let changes = self.create_upper(&exec_root.join(UPPER), self.user)?;
            write_diff(self.create_diff(&exec_root.join(DIFF_ON_DISK))?.as_fd())?;
            let [mount] = self.request(&MountRequest::Mount(name.to_owned(), layers.trees))?;
            return Ok(ActionOverlay { mount, changes, directory: None });
        }
        let medium = match self.diff_in_memory {
            DiffInMemory::Tmpfs => layers.diff,
            DiffInMemory::Image | DiffInMemory::Unavailable => LayerMedium::Disk,
        };
        let (directory, changes) = self.next_directory(name, medium)?;
        if self.diff_in_memory == DiffInMemory::Image {
            // The image lists the directory, so it has to exist there.
            self.write_image(Duration::ZERO, |image| {
                io::Result::Ok(image.add_directory(&LowerLayers::Merged, Vec::new()))
            })?;
        }
        let diff = directory.diff_path().ok_or(io::Error::from(io::ErrorKind::NotFound))?;
        write_diff(self.create_diff(&diff)?.as_fd())?;
        Ok(self.mount_directory(directory, changes)?)
    }

    /// As [`Self::mount`], with an EROFS image as the diff layer. `encode_diff` returns the
    /// action's root, and `time` becomes the modification time of all entries.
    ///
    /// # Errors
    /// Those of `encode_diff`; as mkdir(2), write(2), fsconfig(2), fsmount(2).
    pub fn mount_on_image<E: From<io::Error>>(
        &mut self,
        name: &str,
        time: Duration,
        encode_diff: impl FnOnce(&mut LayerImage) -> Result<ImageNode, E>,
    ) -> Result<ActionOverlay, E> {
        let (directory, changes) = self.next_directory(name, LayerMedium::Memory)?;
        self.write_image(time, encode_diff)?;
        Ok(self.mount_directory(directory, changes)?)
    }

    /// Frees the disk space and memory of the last image. Its overlay must not be read any more.
    pub fn discard_image(&mut self) {
        self.image_buffer = Vec::new();
        if self.image_file.take_if(|file| file.discard_layer().is_err()).is_some() {
            self.shared = None;
        }
    }

    /// Creates the next action's directory in the upper layer. Also returns its root there.
    fn next_directory(
        &mut self,
        name: &str,
        diff: LayerMedium,
    ) -> io::Result<(ActionDirectory, PathBuf)> {
        let mount = match self.shared.take().filter(|_| self.used < ACTIONS_MAX) {
            Some(mount) => mount,
            None => self.mount_shared()?,
        };
        self.shared = Some(mount.clone());
        let exec_root = Some(self.directories.exec_roots.join(name));
        let directory =
            ActionDirectory { mount, name: action_directory(self.used), diff, exec_root };
        self.used += 1;
        let changes = self.create_upper(&directory.path_in(UPPER), HostUser::of_this_process())?;
        Ok((directory, changes))
    }

    fn mount_shared(&mut self) -> io::Result<Arc<SharedMount>> {
        let directory = MountDirectory::create(&self.directories.shared_mounts)?;
        let create_image = || ImageFile::create(&directory.path.join(IMAGE_FILE));
        let erofs = self.diff_in_memory == DiffInMemory::Image;
        self.image_file = erofs.then(create_image).transpose()?;
        self.used = 0;
        let request = MountRequest::MountShared { name: directory.name.clone(), erofs };
        let [context, diff] = self.request(&request)?;
        let mount = SharedMount { context, tmpfs: (!erofs).then_some(diff), directory };
        // Later calls have nobody to report an error to.
        mount.drop_cached_inodes()?;
        Ok(Arc::new(mount))
    }

    /// Writes the layer of the newest directory.
    fn write_image<E: From<io::Error>>(
        &mut self,
        time: Duration,
        encode: impl FnOnce(&mut LayerImage) -> Result<ImageNode, E>,
    ) -> Result<(), E> {
        let file = self.image_file.as_mut().ok_or(io::Error::from(io::ErrorKind::Unsupported))?;
        let offset = ImageFile::layer_offset(self.used - 1);
        let buffer = std::mem::take(&mut self.image_buffer);
        let mut image = LayerImage::new(buffer, offset, self.user, time);
        let root = encode(&mut image)?;
        let encoded = image.finish(root);
        file.write_layer(offset, &encoded)?;
        if encoded.capacity() <= KEPT_BUFFER_BYTES_MAX {
            self.image_buffer = encoded;
        }
        Ok(())
    }

    fn mount_directory(
        &self,
        directory: ActionDirectory,
        changes: PathBuf,
    ) -> io::Result<ActionOverlay> {
        let [mount] = self.request(&MountRequest::CloneDirectory(directory.name.clone()))?;
        Ok(ActionOverlay { mount, changes, directory: Some(directory) })
    }

    /// Creates the top of an action's mount in the upper layer, and returns the root below it.
    fn create_upper(&self, path: &Path, owner: HostUser) -> io::Result<PathBuf> {
        // The user passes through it on the way to its own root.
        create_directory(path, 0o711, owner)?;
        let root = path.join(OVERLAY_ROOT);
        create_directory(&root, 0o755, self.user).map(|()| root)
    }

    fn create_diff(&self, path: &Path) -> io::Result<OwnedFd> {
        create_directory(path, 0o755, self.user)?;
        Ok(rustix::fs::open(path, OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?)
    }

    /// Sends a request whose reply has `N` descriptors.
    fn request<const N: usize>(&self, request: &MountRequest) -> io::Result<[OwnedFd; N]> {
        messages::send(self.socket.as_fd(), request, &[])?;
        let created = receive_reply(self.socket.as_fd())?;
        created.try_into().map_err(|_| io::ErrorKind::InvalidData.into())
    }
}
