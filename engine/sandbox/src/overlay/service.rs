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
        DIFF_ON_DISK, HostUser, LayerMedium, MountReply, MountRequest, OverlayDirectories,
        OverlayKind, OverlayLayers, server,
    },
    spawner::clone_init::write_id_maps,
    spec::InsideIds,
};

/// A server that takes longer for one request hangs.
const REPLY_TIME_MAX: Duration = Duration::from_secs(60);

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
        Ok(OverlayMounter { kind: self.kind, exec_roots, user, socket, diff_in_memory: None })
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
        let in_memory = match self.diff_in_memory.take() {
            Some(layer) => layer,
            None => receive_created(self.socket.as_fd())?,
        };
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
