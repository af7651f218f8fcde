//! The messages between the node, the spawner and the inits. Each message is one datagram, with
//! descriptors beside it. The spec of an action travels in a memfd, which only the init reads, so
//! that a large spec does not hold up the spawner.

use std::{
    fs::File,
    io::{self, IoSlice, IoSliceMut, Write},
    mem::MaybeUninit,
    os::fd::{BorrowedFd, OwnedFd},
    time::{Duration, Instant},
};

use nix::time::{ClockId, clock_gettime};
use rustix::{
    event::{PollFd, PollFlags, Timespec, poll},
    fs::MemfdFlags,
    io::{Errno, retry_on_intr},
    net::{
        AddressFamily, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
        SendAncillaryMessage, SendFlags, SocketFlags, SocketType,
    },
};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::{
    sandbox_step::StepFailure,
    spec::{ExitReport, InsideIds, ResourceUsage, SandboxSpec, SandboxTemplate, SpaceReport},
};

/// Largest spec, in bytes. execve(2) accepts at most 6 MiB of arguments and environment.
pub(crate) const SPEC_BYTES_MAX: u64 = 16 << 20;

/// Largest template, in bytes. It is part of a message.
pub(crate) const TEMPLATE_BYTES_MAX: usize = 32 << 10;

/// Descriptors of an action: spec, stdin, stdout, stderr and report socket.
pub(crate) const ACTION_DESCRIPTORS: usize = 5;

/// Descriptors of one message: those of an action, a file of its cgroup in each of three
/// hierarchies, and its overlay.
pub(crate) const DESCRIPTORS_MAX: usize = ACTION_DESCRIPTORS + 3 + 1;

/// A message that can be sent over a socket.
pub(crate) trait Message: Serialize + DeserializeOwned {
    /// Size of the largest message of this type.
    const BYTES_MAX: usize;
}

impl Message for SpawnerRequest {
    /// A key with its template.
    const BYTES_MAX: usize = TEMPLATE_BYTES_MAX + 4096;
}

impl Message for InitCommand {
    const BYTES_MAX: usize = 8;
}

impl Message for SandboxNotice {
    /// A [`StepFailure`] with the longest subject.
    const BYTES_MAX: usize = 2048;
}

/// Messages up to this size are received on the stack.
const SHORT_MESSAGE_BYTES_MAX: usize = 2048;

/// Everything that decides how a sandbox is built. Actions with equal keys can use the same
/// sandbox. The spawner parses nothing else of a spec.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SandboxKey {
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    /// What `uid` and `gid` are mapped to in the sandbox.
    pub(crate) inside: InsideIds,
    pub(crate) network: bool,
    /// Whether the sandbox runs only one action, and shares no namespace with others.
    pub(crate) is_single_use: bool,
    /// Whether it gets a range of further IDs. No other action can use a sandbox of its kind.
    pub(crate) has_containers: bool,
    /// How to use the descriptors after the first [`ACTION_DESCRIPTORS`].
    pub(crate) cgroup: CgroupJoin,
    /// A serialised [`crate::spec::SandboxTemplate`], which only the init parses.
    pub(crate) template: Vec<u8>,
    /// Multiplies the time limits of the sandbox: 1, or more in tests, which must pass on a machine
    /// that stands still for seconds.
    pub(crate) time_factor: u32,
}

/// The user and the cgroup inode of a worker slot. Without root, all slots have the same user.
pub(crate) type SlotId = (u32, u64);

impl SandboxKey {
    pub(crate) const fn slot(&self) -> SlotId {
        match self.cgroup {
            CgroupJoin::NoCgroup => (self.uid, 0),
            CgroupJoin::V1 { inode, .. } | CgroupJoin::V2 { inode, .. } => (self.uid, inode),
        }
    }

    /// Whether a sandbox of this kind may be built before its action comes.
    pub(crate) const fn builds_ahead(&self) -> bool {
        self.cgroup.builds_ahead() && !self.has_containers
    }

    /// A time limit as it holds for this sandbox.
    pub(crate) const fn limit(&self, time: Duration) -> Duration {
        time.saturating_mul(self.time_factor)
    }
}

/// How a sandbox joins its action's cgroup. `inode` identifies the cgroup.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum CgroupJoin {
    /// The action has no cgroup.
    NoCgroup,
    /// Version 2: the init is cloned into the cgroup's directory. With `builds_ahead`, the spawner
    /// keeps the directory, and builds sandboxes in it before their actions come.
    V2 { inode: u64, builds_ahead: bool },
    /// Version 1: the init writes itself to a file in each hierarchy that it needs.
    /// `hierarchies` has a bit for each of them.
    V1 { inode: u64, hierarchies: u8 },
}

impl CgroupJoin {
    /// Whether a sandbox may be built before its action comes. In a cgroup with limits, it would
    /// count against those of the running action.
    pub(crate) const fn builds_ahead(self) -> bool {
        !matches!(self, CgroupJoin::V2 { builds_ahead: false, .. })
    }
}

/// From the node to the spawner.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum SpawnerRequest {
    /// The first message. `from_main_thread` says whether the node's main thread started the
    /// spawner. Only then does the spawner's parent-death signal mean that the node has died.
    Hello { from_main_thread: bool },
    /// Start an action. Comes with [`ACTION_DESCRIPTORS`] descriptors, those of its cgroup, and its
    /// overlay if it has one.
    Spawn { key: SandboxKey, has_overlay: bool },
    /// Hand over a sandbox for a later action. Comes with a report socket.
    Reserve(SandboxKey),
    /// Build another sandbox of this kind, because its action takes long.
    BuildAhead(SandboxKey),
    /// Make a user namespace in which root is this user. Comes with a socket for the answer.
    MapRoot { uid: u32 },
}

/// To an init, from the spawner, or from the node if it has reserved the sandbox.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum InitCommand {
    /// The user is mapped, and the init can go on.
    UserMapped,
    /// Run an action. Comes with the action's descriptors. The last one is its overlay if it has
    /// one.
    RunAction { has_overlay: bool },
    /// From the node, on the report socket of a running action. Comes with a socket for the reply.
    ReportSpace,
}

/// From the spawner or an init to the node.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum SandboxNotice {
    /// The spawner serves requests.
    Ready,
    /// The spawner cannot serve.
    Unfit(String),
    /// The sandbox has an init. Comes with its pidfd and its command socket.
    Started,
    /// The user namespace exists, and comes with this.
    RootMapped,
    /// The sandbox could not be built, or the action not started.
    Failed(StepFailure),
    /// The reply to [`InitCommand::ReportSpace`].
    Space(SpaceReport),
    /// The action has exited, and none of its processes is alive.
    Ended(ExitReport),
    /// Follows an exit: until when the sandbox can be used again. None if it cannot, because
    /// something was left in it; it then ends.
    Reusable(Option<MonotonicInstant>),
    /// The init was reaped. This is the last notice, and the only one about an action that was
    /// killed.
    Reaped(ResourceUsage),
}

/// A point in time that all processes understand: nanoseconds of the machine's monotonic clock.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct MonotonicInstant(u64);

impl MonotonicInstant {
    pub(crate) fn from_instant(instant: Instant) -> nix::Result<MonotonicInstant> {
        let time_left = instant.saturating_duration_since(Instant::now());
        Ok(MonotonicInstant(
            monotonic_nanoseconds()?
                .saturating_add(u64::try_from(time_left.as_nanos()).unwrap_or(u64::MAX)),
        ))
    }

    /// None if the time has passed.
    pub(crate) fn to_instant(self) -> Option<Instant> {
        let time_left = self.0.checked_sub(monotonic_nanoseconds().ok()?)?;
        Instant::now().checked_add(Duration::from_nanos(time_left))
    }
}

fn monotonic_nanoseconds() -> nix::Result<u64> {
    let now = Duration::from(clock_gettime(ClockId::CLOCK_MONOTONIC)?);
    Ok(u64::try_from(now.as_nanos()).unwrap_or(u64::MAX))
}

/// Makes a connected pair of sockets that keep message boundaries and show the other end's death.
pub(crate) fn socket_pair() -> io::Result<(OwnedFd, OwnedFd)> {
    let (one_end, other_end) = rustix::net::socketpair(
        AddressFamily::UNIX,
        SocketType::SEQPACKET,
        SocketFlags::CLOEXEC,
        None,
    )?;
    Ok((one_end, other_end))
}

/// Sends a message. Blocks while the other end has too many unread messages.
pub(crate) fn send<M: Message>(
    socket: BorrowedFd<'_>,
    message: &M,
    descriptors: &[BorrowedFd<'_>],
) -> io::Result<()> {
    send_bytes(socket, &postcard::to_vec(message).map_err(io::Error::other)?, descriptors)
}

/// Sends a command without allocating memory.
pub(crate) fn send_command(
    socket: BorrowedFd<'_>,
    command: &InitCommand,
    descriptors: &[BorrowedFd<'_>],
) -> io::Result<()> {
    let mut buffer = [0_u8; 8];
    send_bytes(
        socket,
        postcard::to_slice(command, &mut buffer).map_err(io::Error::other)?,
        descriptors,
    )
}

fn send_bytes(
    socket: BorrowedFd<'_>,
    bytes: &[u8],
    descriptors: &[BorrowedFd<'_>],
) -> io::Result<()> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(DESCRIPTORS_MAX))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    if !descriptors.is_empty() && !control.push(SendAncillaryMessage::ScmRights(descriptors)) {
        return Err(io::ErrorKind::InvalidInput.into());
    }
    let parts = [IoSlice::new(bytes)];
    retry_on_intr(|| rustix::net::sendmsg(socket, &parts, &mut control, SendFlags::NOSIGNAL))?;
    Ok(())
}

/// Whether sending failed because the other end has died.
pub(crate) fn is_peer_gone(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionReset)
}

/// Sends a message without blocking. It is lost if the other end has died or has too many unread
/// messages.
pub(crate) fn try_send<M: Message>(socket: BorrowedFd<'_>, message: &M) {
    let Ok(bytes) = postcard::to_vec(message) else { return };
    let flags = SendFlags::NOSIGNAL | SendFlags::DONTWAIT;
    let _ = rustix::net::send(socket, &bytes, flags);
}

/// Waits for a message; None if the other end has died.
pub(crate) fn receive<M: Message>(socket: BorrowedFd<'_>) -> io::Result<Option<(M, Vec<OwnedFd>)>> {
    receive_with(socket, RecvFlags::empty())
}

/// Takes a message that is already there; None if there is none.
pub(crate) fn try_receive<M: Message>(
    socket: BorrowedFd<'_>,
) -> io::Result<Option<(M, Vec<OwnedFd>)>> {
    match receive_with(socket, RecvFlags::DONTWAIT) {
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(None),
        outcome => outcome,
    }
}

fn receive_with<M: Message>(
    socket: BorrowedFd<'_>,
    flags: RecvFlags,
) -> io::Result<Option<(M, Vec<OwnedFd>)>> {
    // Allocate nothing before there is a message: the caller may share its memory with a running
    // process.
    let (mut short, mut long) = ([0_u8; SHORT_MESSAGE_BYTES_MAX], Vec::new());
    let bytes = if M::BYTES_MAX <= SHORT_MESSAGE_BYTES_MAX {
        &mut short[..]
    } else {
        let length = next_message_length(socket, flags)?;
        if length > M::BYTES_MAX {
            return Err(Errno::MSGSIZE.into());
        }
        long.resize(length, 0);
        &mut long[..]
    };
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(DESCRIPTORS_MAX))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let flags = flags | RecvFlags::CMSG_CLOEXEC;
    let outcome = retry_on_intr(|| {
        rustix::net::recvmsg(socket, &mut [IoSliceMut::new(bytes)], &mut control, flags)
    });
    let length = match outcome {
        Ok(received) => received.bytes,
        Err(Errno::CONNRESET) => 0,
        Err(error) => return Err(error.into()),
    };
    let mut descriptors = Vec::new();
    for message in control.drain() {
        if let RecvAncillaryMessage::ScmRights(received) = message {
            descriptors.extend(received);
        }
    }
    if length == 0 {
        return Ok(None);
    }
    let message = postcard::from_bytes(&bytes[..length]).map_err(io::Error::other)?;
    Ok(Some((message, descriptors)))
}

/// Gives the length of the next message, or 0 if the other end has died.
fn next_message_length(socket: BorrowedFd<'_>, flags: RecvFlags) -> io::Result<usize> {
    let flags = RecvFlags::PEEK | RecvFlags::TRUNC | flags;
    match retry_on_intr(|| rustix::net::recv(socket, &mut [0_u8; 0], flags)) {
        Ok((_, length)) => Ok(length),
        Err(Errno::CONNRESET) => Ok(0),
        Err(error) => Err(error.into()),
    }
}

/// Waits until `fd` is readable or its other end is closed. Gives false after `time_max`.
pub(crate) fn wait_readable(fd: BorrowedFd<'_>, time_max: Option<Duration>) -> io::Result<bool> {
    let started = Instant::now();
    loop {
        let time_left = time_max.map(|time_max| time_max.saturating_sub(started.elapsed()));
        match poll(&mut [PollFd::new(&fd, PollFlags::IN)], timespec(time_left).as_ref()) {
            Err(Errno::INTR) => {}
            Err(error) => return Err(error.into()),
            Ok(ready) => return Ok(ready > 0),
        }
    }
}

/// Waits until one of two descriptors is readable or closed at its other end, or until `time` has
/// passed. Gives whether the first one is.
pub(crate) fn wait_first_readable(
    first: BorrowedFd<'_>,
    second: BorrowedFd<'_>,
    time: Option<Duration>,
) -> io::Result<bool> {
    let mut watched = [first, second].map(|fd| PollFd::from_borrowed_fd(fd, PollFlags::IN));
    let time = timespec(time);
    loop {
        match poll(&mut watched, time.as_ref()) {
            Err(Errno::INTR) => {}
            Err(error) => return Err(error.into()),
            Ok(_) => return Ok(!watched[0].revents().is_empty()),
        }
    }
}

/// Converts the time left until a deadline. One that does not fit a timespec means no deadline.
pub(crate) fn timespec(time_left: Option<Duration>) -> Option<Timespec> {
    time_left.and_then(|time_left| Timespec::try_from(time_left).ok())
}

/// Writes a spec into a memfd.
pub(crate) fn spec_to_file(spec: &SandboxSpec) -> io::Result<OwnedFd> {
    let bytes = postcard::to_vec(spec).map_err(io::Error::other)?;
    if bytes.len() as u64 > SPEC_BYTES_MAX {
        return Err(Errno::TOOBIG.into());
    }
    let mut file = File::from(rustix::fs::memfd_create("sandbox-spec", MemfdFlags::CLOEXEC)?);
    file.write_all(&bytes)?;
    Ok(file.into())
}

/// Serialises a template.
pub(crate) fn template_to_bytes(template: &SandboxTemplate) -> io::Result<Vec<u8>> {
    let bytes = postcard::to_vec(template).map_err(io::Error::other)?;
    if bytes.len() > TEMPLATE_BYTES_MAX { Err(Errno::TOOBIG.into()) } else { Ok(bytes) }
}

/// Reads a template back.
pub(crate) fn template_from_bytes(bytes: &[u8]) -> io::Result<SandboxTemplate> {
    postcard::from_bytes(bytes).map_err(io::Error::other)
}

/// Reads a spec back.
pub(crate) fn spec_from_file(file: BorrowedFd<'_>) -> io::Result<SandboxSpec> {
    let length = u64::try_from(rustix::fs::fstat(file)?.st_size).unwrap_or(u64::MAX);
    if length > SPEC_BYTES_MAX {
        return Err(Errno::TOOBIG.into());
    }
    let mut bytes = vec![0_u8; length as usize];
    let mut read = 0;
    while read < bytes.len() {
        match retry_on_intr(|| rustix::io::pread(file, &mut bytes[read..], read as u64))? {
            0 => return Err(io::ErrorKind::UnexpectedEof.into()),
            bytes_read => read += bytes_read,
        }
    }
    postcard::from_bytes(&bytes).map_err(io::Error::other)
}
