//! The node's handles to the [server](super::server) that mounts overlays.

use std::{
    fs, io,
    os::{
        fd::{AsFd, BorrowedFd, OwnedFd},
        unix::fs::{DirBuilderExt, chown},
    },
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    thread,
    time::Duration,
};

use nix::unistd::Pid;
use rustix::fs::{Mode, OFlags};

use crate::{
    MOUNTER_ARGUMENT, OVERLAY_UPPER, messages,
    node::spawner_handle::Spawner,
    overlay::{
        DIFF_ON_DISK, HostUser, IMAGE_FILE, LayerMedium, MountReply, MountRequest,
        OverlayDirectories, OverlayKind, OverlayLayers,
        erofs::{ImageNode, LayerImage},
        image_file::ImageFile,
        server,
    },
    spawner::clone_init::write_id_maps,
    spec::InsideIds,
};

/// A server that takes longer for one request hangs.
const REPLY_TIME_MAX: Duration = Duration::from_secs(60);
/// A larger buffer of an image is not kept for the next one.
const KEPT_BUFFER_BYTES_MAX: usize = 2 << 20;

/// A running server. It ends when this is dropped.
#[derive(Debug)]
pub struct OverlayService {
    kind: OverlayKind,
    exec_roots: PathBuf,
    control: OwnedFd,
    memory: Option<OwnedFd>,
    process: Option<Child>,
}

impl OverlayService {
    /// Starts a server. `user` is a user of actions; with [`OverlayKind::UserNamespace`], the only
    /// one.
    ///
    /// # Errors
    /// A step that this process may not take, or that a file system does not support.
    pub fn start(
        spawner: &Spawner,
        kind: OverlayKind,
        directories: &OverlayDirectories,
        user: HostUser,
    ) -> io::Result<OverlayService> {
        let (control, server_end) = messages::socket_pair()?;
        let exec_roots = directories.exec_roots.clone();
        let mut service = OverlayService { kind, exec_roots, control, memory: None, process: None };
        match kind {
            OverlayKind::Privileged => {
                let serve = move || server::serve(server_end.as_fd());
                thread::Builder::new().name("overlay".to_owned()).spawn(serve)?;
            }
            OverlayKind::UserNamespace => {
                service.start_process(spawner.program(), server_end, user)?;
            }
        }
        let namespace = service.user_namespace(spawner, user)?;
        let namespace: Vec<_> = namespace.iter().map(AsFd::as_fd).collect();
        let request = MountRequest::Start(kind, directories.clone());
        messages::send(service.control.as_fd(), &request, &namespace)?;
        service.memory = receive_reply(service.control.as_fd())?;
        Ok(service)
    }

    fn start_process(&mut self, program: &Path, socket: OwnedFd, user: HostUser) -> io::Result<()> {
        let mut command = Command::new(program);
        command.arg(MOUNTER_ARGUMENT).env_clear().stdin(socket).stdout(Stdio::null());
        let pid = self.process.insert(command.spawn()?).id();
        // Otherwise the socket would stay open after the server's end.
        drop(command);
        receive_reply(self.control.as_fd())?;
        let (pid, root) = (Pid::from_raw(pid.cast_signed()), InsideIds { uid: 0, gid: 0 });
        write_id_maps(pid, root, (user.uid, user.gid)).map_err(io::Error::other)
    }

    /// The user namespace by which a privileged server shows root's files as those of `user`.
    fn user_namespace(&self, spawner: &Spawner, user: HostUser) -> io::Result<Option<OwnedFd>> {
        let map_root = || spawner.map_root_to(user.uid).map_err(io::Error::other);
        (self.kind == OverlayKind::Privileged).then(map_root).transpose()
    }

    /// The directory for cached trees in memory; `None` if this kernel can't use any.
    #[must_use]
    pub fn memory_directory(&self) -> Option<BorrowedFd<'_>> {
        self.memory.as_ref().map(AsFd::as_fd)
    }

    /// Whether the server has ended. Its trees in memory can't be mounted any more.
    #[must_use]
    pub fn has_ended(&self) -> bool {
        // After its start it sends nothing on this socket.
        messages::wait_readable(self.control.as_fd(), Some(Duration::ZERO)).unwrap_or(true)
    }

    /// Starts the thread that mounts overlays for one worker slot.
    ///
    /// # Errors
    /// The server or the spawner has ended.
    pub fn add_mounter(&self, spawner: &Spawner, user: HostUser) -> io::Result<OverlayMounter> {
        let (socket, server_end) = messages::socket_pair()?;
        let namespace = self.user_namespace(spawner, user)?;
        let descriptors: Vec<_> =
            [&server_end].into_iter().chain(&namespace).map(AsFd::as_fd).collect();
        messages::send(self.control.as_fd(), &MountRequest::AddMounter, &descriptors)?;
        let exec_roots = self.exec_roots.clone();
        Ok(OverlayMounter {
            kind: self.kind,
            exec_roots,
            user,
            socket,
            diff_in_memory: None,
            image_file: None,
            image_buffer: Vec::new(),
        })
    }
}

impl Drop for OverlayService {
    fn drop(&mut self) {
        if let Some(process) = &mut self.process {
            // An error means that it has ended. Its mounts last as long as somebody has them open.
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}

/// Mounts overlays for the actions of one user, one after the other.
#[derive(Debug)]
pub struct OverlayMounter {
    kind: OverlayKind,
    exec_roots: PathBuf,
    user: HostUser,
    socket: OwnedFd,
    /// The next tmpfs, once it was received.
    diff_in_memory: Option<OwnedFd>,
    image_file: Option<ImageFile>,
    image_buffer: Vec<u8>,
}

impl OverlayMounter {
    /// Creates the exec root `name`, has `write_diff` fill its diff layer, and mounts the overlay.
    /// The mount lasts as long as somebody has it open. The action's changes go to
    /// [`OVERLAY_UPPER`] in the exec root. Drop the mounter after an error.
    ///
    /// # Errors
    /// Those of `write_diff`; as mkdir(2), fsconfig(2), fsmount(2).
    pub fn mount<E: From<io::Error>>(
        &mut self,
        name: &str,
        layers: OverlayLayers,
        write_diff: impl FnOnce(BorrowedFd<'_>) -> Result<(), E>,
    ) -> Result<OwnedFd, E> {
        let exec_root = self.exec_roots.join(name);
        self.create_exec_root(&exec_root)?;
        let in_memory = self.take_tmpfs()?;
        match layers.diff {
            LayerMedium::Memory => write_diff(in_memory.as_fd())?,
            LayerMedium::Disk => {
                self.diff_in_memory = Some(in_memory);
                let path = exec_root.join(DIFF_ON_DISK);
                create_directory(&path, 0o755, self.user)?;
                let flags = OFlags::DIRECTORY | OFlags::CLOEXEC;
                let layer =
                    rustix::fs::open(path, flags, Mode::empty()).map_err(io::Error::from)?;
                write_diff(layer.as_fd())?;
            }
        }
        messages::send(self.socket.as_fd(), &MountRequest::Mount(name.to_owned(), layers), &[])?;
        Ok(receive_created(self.socket.as_fd())?)
    }

    /// As [`Self::mount`], with an EROFS image as the diff layer. `encode_diff` returns the
    /// action's root, and `time` becomes the modification time of all entries. The previous overlay
    /// of this kind must not be read any more.
    ///
    /// # Errors
    /// Those of `encode_diff`; as mkdir(2), write(2), fsconfig(2), fsmount(2).
    pub fn mount_on_image<E: From<io::Error>>(
        &mut self,
        name: &str,
        time: Duration,
        encode_diff: impl FnOnce(&mut LayerImage) -> Result<ImageNode, E>,
    ) -> Result<OwnedFd, E> {
        let exec_root = self.exec_roots.join(name);
        self.create_exec_root(&exec_root)?;
        // The server has sent it before any reply to the requests below.
        self.diff_in_memory = Some(self.take_tmpfs()?);
        let socket = self.socket.as_fd();
        let mut file = match self.image_file.take().filter(|file| !file.is_used_up()) {
            Some(file) => file,
            None => {
                // Its name is removed with the exec root.
                let file = ImageFile::create(&exec_root.join(IMAGE_FILE))?;
                messages::send(socket, &MountRequest::MountImageFile(name.to_owned()), &[])?;
                receive_reply(socket)?;
                file
            }
        };
        let buffer = std::mem::take(&mut self.image_buffer);
        let mut image = LayerImage::new(buffer, file.next_offset(), self.user, time);
        let root = encode_diff(&mut image)?;
        let encoded = image.finish(root);
        let layer = file.write_layer(&encoded)?;
        self.image_file = Some(file);
        if encoded.capacity() <= KEPT_BUFFER_BYTES_MAX {
            self.image_buffer = encoded;
        }
        messages::send(socket, &MountRequest::MountOnImage(name.to_owned(), layer), &[])?;
        Ok(receive_created(socket)?)
    }

    /// Frees the disk space and memory of the last image. Its overlay must not be read any more.
    pub fn discard_image(&mut self) {
        self.image_buffer = Vec::new();
        self.image_file.take_if(|file| file.discard_layer().is_err());
    }

    fn take_tmpfs(&mut self) -> io::Result<OwnedFd> {
        self.diff_in_memory.take().map_or_else(|| receive_created(self.socket.as_fd()), Ok)
    }

    fn create_exec_root(&self, path: &Path) -> io::Result<()> {
        let server = match self.kind {
            OverlayKind::Privileged => HostUser::of_this_process(),
            OverlayKind::UserNamespace => self.user,
        };
        create_directory(path, 0o700, server)?;
        create_directory(&path.join("work"), 0o700, server)?;
        // The user passes through `upper`, the root of the overlay, on the way to its own root.
        create_directory(&path.join("upper"), 0o711, server)?;
        create_directory(&path.join(OVERLAY_UPPER), 0o755, self.user)
    }
}

fn create_directory(path: &Path, mode: u32, owner: HostUser) -> io::Result<()> {
    fs::DirBuilder::new().mode(mode).create(path)?;
    if owner.uid == HostUser::of_this_process().uid {
        return Ok(());
    }
    chown(path, Some(owner.uid), Some(owner.gid))
}

fn receive_created(socket: BorrowedFd<'_>) -> io::Result<OwnedFd> {
    receive_reply(socket)?.ok_or_else(|| io::ErrorKind::InvalidData.into())
}

fn receive_reply(socket: BorrowedFd<'_>) -> io::Result<Option<OwnedFd>> {
    if !messages::wait_readable(socket, Some(REPLY_TIME_MAX))? {
        return Err(io::ErrorKind::TimedOut.into());
    }
    match messages::receive(socket)? {
        Some((MountReply::Done, mut created)) => Ok(created.pop()),
        Some((MountReply::Failed { errno, message }, _)) => {
            Err(errno.map_or_else(|| io::Error::other(message), io::Error::from_raw_os_error))
        }
        None => Err(io::ErrorKind::BrokenPipe.into()),
    }
}
