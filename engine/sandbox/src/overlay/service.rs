//! The node's handle to the [server](super::server) that mounts overlays.

use std::{
    io,
    os::fd::{AsFd, BorrowedFd, OwnedFd},
    path::Path,
    process::{Child, Command, Stdio},
    thread,
    time::Duration,
};

use nix::unistd::Pid;

use crate::{
    MOUNTER_ARGUMENT, messages,
    node::spawner_handle::Spawner,
    overlay::{
        HostUser, MountReply, MountRequest, OverlayDirectories, OverlayKind,
        mounter::{DiffInMemory, OverlayMounter},
        server,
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
    directories: OverlayDirectories,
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
        let mut service = OverlayService {
            kind,
            directories: directories.clone(),
            control,
            memory: None,
            process: None,
        };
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
        service.memory = receive_reply(service.control.as_fd())?.pop();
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

    /// The directory for cached trees in memory; `None` if these overlays can't use any.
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

    /// Starts the thread that mounts overlays for one worker slot, with exec roots on `disk`.
    /// With `erofs`, its diff layers in memory are images.
    ///
    /// # Errors
    /// The server or the spawner has ended.
    pub fn add_mounter(
        &self,
        spawner: &Spawner,
        user: HostUser,
        erofs: bool,
        disk: usize,
    ) -> io::Result<OverlayMounter> {
        let (socket, server_end) = messages::socket_pair()?;
        let namespace = self.user_namespace(spawner, user)?;
        let descriptors: Vec<_> =
            [&server_end].into_iter().chain(&namespace).map(AsFd::as_fd).collect();
        messages::send(self.control.as_fd(), &MountRequest::AddMounter(disk), &descriptors)?;
        drop(server_end);
        receive_reply(socket.as_fd())?;
        let diff = match (erofs, &self.memory) {
            (true, _) => DiffInMemory::Image,
            (false, Some(_)) => DiffInMemory::Tmpfs,
            (false, None) => DiffInMemory::Unavailable,
        };
        Ok(OverlayMounter::new(self.kind, diff, self.directories.disks[disk].clone(), user, socket))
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

/// Waits for a reply, and returns the descriptors that come with it.
pub(super) fn receive_reply(socket: BorrowedFd<'_>) -> io::Result<Vec<OwnedFd>> {
    if !messages::wait_readable(socket, Some(REPLY_TIME_MAX))? {
        return Err(io::ErrorKind::TimedOut.into());
    }
    match messages::receive(socket)? {
        Some((MountReply::Done, created)) => Ok(created),
        Some((MountReply::Failed { errno, message }, _)) => {
            Err(errno.map_or_else(|| io::Error::other(message), io::Error::from_raw_os_error))
        }
        None => Err(io::ErrorKind::BrokenPipe.into()),
    }
}
