//! Mounts overlays on the node's request, on a thread of the node or in a child process.
//!
//! 1. The server moves into a mount namespace that has only the layers and the exec roots.
//! 2. For each worker slot it starts a thread with a copy of that namespace. With privileges, the
//!    cached trees appear there as files of the slot's user.
//! 3. In a user namespace, that thread mounts an overlay for each action. With privileges, it keeps
//!    a [shared mount](super::shared_mount), and clones one directory of it for each action.

use std::{
    fs, io,
    os::fd::{AsFd, BorrowedFd, OwnedFd},
    path::Path,
    thread,
};

use nix::{
    libc,
    sched::{CloneFlags, unshare},
    sys::signal::{SigSet, Signal},
    unistd::{Gid, Uid, setresgid, setresuid},
};
use rustix::{
    fs::{CWD, Mode},
    mount::{
        FsMountFlags, FsOpenFlags, FsPickFlags, MountAttrFlags, MountPropagationFlags, UnmountFlags,
    },
};

use crate::{
    init::mounts,
    messages,
    overlay::{
        DIFF_ON_DISK, IMAGE_FILE, MountReply, MountRequest, OverlayDirectories, OverlayKind, UPPER,
        WORK,
    },
    sys,
};

/// Paths in the server's namespace. They are short, because a list of layers has few bytes.
const TREES_IN_MEMORY: &str = "/m";
const TREES_ON_DISK: &str = "/d";
const DIFF_IN_MEMORY: &str = "/c";
const SHARED_MOUNT: &str = "/o";
/// The number of a disk follows each of these.
const SHARED_MOUNTS: &str = "/s";
const DATA: &str = "/";
const EXEC_ROOTS: &str = "/e";

const ATTRIBUTES: MountAttrFlags =
    MountAttrFlags::MOUNT_ATTR_NOSUID.union(MountAttrFlags::MOUNT_ATTR_NODEV);

/// Runs the server in a new user namespace, and never returns. `main` calls it before anything else
/// if the first argument is [`crate::MOUNTER_ARGUMENT`]. Standard input is the control socket.
pub fn mounter_main() -> ! {
    let _ = rustix::thread::set_name(c"sandbox-mounter"); // for people who look at the process list
    // It ends with the node, which still starts actions for a while after these signals.
    let signals = [Signal::SIGINT, Signal::SIGTERM, Signal::SIGHUP, Signal::SIGQUIT];
    let _ = signals.into_iter().collect::<SigSet>().thread_block();
    let stdin = io::stdin();
    let entered = unshare(CloneFlags::CLONE_NEWUSER).map_err(io::Error::from);
    // The node maps the user before its first request.
    if reply(stdin.as_fd(), entered.map(|()| Vec::new())).is_ok() {
        serve(stdin.as_fd());
    }
    std::process::exit(0)
}

/// Serves the control socket until the node closes it.
pub(super) fn serve(control: BorrowedFd<'_>) {
    let Ok(Some((MountRequest::Start(kind, directories), user))) = messages::receive(control)
    else {
        return;
    };
    let memory = enter_namespace(kind, &directories, user.into_iter().next());
    let has_memory = matches!(memory, Ok(Some(_)));
    if reply(control, memory.map(Vec::from_iter)).is_err() {
        return;
    }
    while let Ok(Some((MountRequest::AddMounter(disk), descriptors))) = messages::receive(control) {
        let mut descriptors = descriptors.into_iter();
        let (Some(socket), user) = (descriptors.next(), descriptors.next()) else { return };
        let mounter = SlotMounter { has_memory, disk, disks: directories.disks.len() };
        // After an error the socket closes, which the node sees.
        let _ = thread::Builder::new().name("overlay".to_owned()).spawn(move || {
            let _ = mounter.serve(socket.as_fd(), user);
        });
    }
}

/// Sends the outcome of a request, and returns its error or that of the socket.
fn reply(socket: BorrowedFd<'_>, outcome: io::Result<Vec<OwnedFd>>) -> io::Result<()> {
    match outcome {
        Ok(created) => {
            let created: Vec<_> = created.iter().map(AsFd::as_fd).collect();
            messages::send(socket, &MountReply::Done, &created)
        }
        Err(error) => {
            let (errno, message) = (error.raw_os_error(), error.to_string());
            messages::send(socket, &MountReply::Failed { errno, message }, &[])?;
            Err(error)
        }
    }
}

/// Moves this thread into the server's namespace. Returns the tmpfs for cached trees, or `None` in
/// a user namespace and before Linux 6.6, whose tmpfs lacks `user.` attributes.
fn enter_namespace(
    kind: OverlayKind,
    directories: &OverlayDirectories,
    root_is_user: Option<OwnedFd>,
) -> io::Result<Option<OwnedFd>> {
    unshare(CloneFlags::CLONE_NEWNS)?;
    let private = MountPropagationFlags::PRIVATE | MountPropagationFlags::REC;
    rustix::mount::mount_change("/", private)?;
    let trees = clone_mount(&directories.trees, libc::MOUNT_ATTR_RDONLY)?;
    let mut host_mounts = vec![(TREES_ON_DISK.to_owned(), trees)];
    for (number, disk) in directories.disks.iter().enumerate() {
        host_mounts.extend([
            (format!("{DATA}{number}"), clone_mount(&disk.data, libc::MOUNT_ATTR_RDONLY)?),
            (format!("{EXEC_ROOTS}{number}"), clone_mount(&disk.exec_roots, 0)?),
            (format!("{SHARED_MOUNTS}{number}"), clone_mount(&disk.shared_mounts, 0)?),
        ]);
    }
    if kind == OverlayKind::UserNamespace {
        // Not earlier: the user of actions may have no access to the data directory.
        let (user, group) = (Uid::from_raw(0), Gid::from_raw(0));
        setresgid(group, group, group)?;
        setresuid(user, user, user)?;
    }
    rustix::process::umask(Mode::from_raw_mode(0o022));
    mounts::switch_root(&create_tmpfs()?).map_err(io::Error::other)?;
    let memory = create_tmpfs()?;
    let host_mounts = host_mounts.iter().map(|(target, mount)| (target.as_str(), mount));
    for (target, mount) in host_mounts.chain([(TREES_IN_MEMORY, &memory)]) {
        fs::create_dir(target)?;
        mounts::attach_mount(mount.as_fd(), target.as_ref())?;
    }
    fs::create_dir(DIFF_IN_MEMORY)?;
    fs::create_dir(SHARED_MOUNT)?;
    let is_usable =
        root_is_user.is_some_and(|user| map_owner(TREES_IN_MEMORY, user.as_fd()).is_ok());
    Ok((is_usable && has_user_attributes(TREES_IN_MEMORY)).then_some(memory))
}

/// Otherwise getxattr(2) on an input would fail with another error than on the store's disk.
fn has_user_attributes(path: &str) -> bool {
    rustix::fs::getxattr(path, "user.absent", &mut [0_u8; 0][..]) == Err(rustix::io::Errno::NODATA)
}

fn clone_mount(path: &Path, attributes: u64) -> io::Result<OwnedFd> {
    mounts::clone_directory_mount(path, attributes).map_err(io::Error::other)
}

/// A detached, read-only copy of a mount, in which root's files belong to another user.
fn map_owner(path: &str, root_is_user: BorrowedFd<'_>) -> io::Result<OwnedFd> {
    let mount = clone_mount(path.as_ref(), libc::MOUNT_ATTR_RDONLY)?;
    sys::map_mount_owners(mount.as_fd(), root_is_user)?;
    Ok(mount)
}

/// A tmpfs that only the node can reach. The node limits what it writes there.
fn create_tmpfs() -> io::Result<OwnedFd> {
    let options = [("size", "0"), ("nr_inodes", "0"), ("mode", "777")];
    let options = options.map(|(key, value)| (key, value.to_owned()));
    Ok(mounts::create_filesystem("tmpfs", &options, ATTRIBUTES)?)
}

/// The thread of one worker slot.
struct SlotMounter {
    has_memory: bool,
    /// The disk of its exec roots, and the number of all disks.
    disk: usize,
    disks: usize,
}

impl SlotMounter {
    fn serve(&self, socket: BorrowedFd<'_>, root_is_user: Option<OwnedFd>) -> io::Result<()> {
        reply(socket, self.enter_own_namespace(root_is_user).map(|()| Vec::new()))?;
        while let Some((request, _)) = messages::receive(socket)? {
            let created = match request {
                MountRequest::Mount(name, trees) => mount_trees(&name, &trees),
                MountRequest::MountShared { name, erofs } => self.mount_shared(&name, erofs),
                MountRequest::CloneDirectory(name) => {
                    clone_mount(&Path::new(SHARED_MOUNT).join(name), 0).map(|mount| vec![mount])
                }
                MountRequest::Start(..) | MountRequest::AddMounter(_) => break,
            };
            reply(socket, created)?;
        }
        Ok(())
    }

    fn enter_own_namespace(&self, root_is_user: Option<OwnedFd>) -> io::Result<()> {
        unshare(CloneFlags::CLONE_NEWNS)?;
        let Some(root_is_user) = root_is_user else { return Ok(()) };
        for path in self.tree_layers() {
            mounts::attach_mount(map_owner(path, root_is_user.as_fd())?.as_fd(), path.as_ref())?;
        }
        Ok(())
    }

    fn tree_layers(&self) -> impl Iterator<Item = &'static str> {
        self.has_memory.then_some(TREES_IN_MEMORY).into_iter().chain([TREES_ON_DISK])
    }

    /// See [`MountRequest::MountShared`].
    fn mount_shared(&self, name: &str, erofs: bool) -> io::Result<Vec<OwnedFd>> {
        for previous in [SHARED_MOUNT, DIFF_IN_MEMORY] {
            // This fails if there is none.
            let _ = rustix::mount::unmount(previous, UnmountFlags::DETACH);
        }
        let directory = format!("{SHARED_MOUNTS}{}/{name}", self.disk);
        let image = [("source", format!("{directory}/{IMAGE_FILE}"))];
        let diff = match erofs {
            true => mounts::create_filesystem("erofs", &image, ATTRIBUTES)?,
            false => create_tmpfs()?,
        };
        mounts::attach_mount(diff.as_fd(), DIFF_IN_MEMORY.as_ref())?;
        let mut lower = vec![DIFF_IN_MEMORY.to_owned(), format!("{directory}/{DIFF_ON_DISK}")];
        lower.extend(self.tree_layers().map(str::to_owned));
        lower.extend((0..self.disks).map(|number| format!("{DATA}{number}")));
        let overlay = mount_overlay(OverlayKind::Privileged, &directory, &lower)?;
        mounts::attach_mount(overlay.as_fd(), SHARED_MOUNT.as_ref())?;
        Ok(vec![rustix::mount::fspick(CWD, SHARED_MOUNT, FsPickFlags::FSPICK_CLOEXEC)?, diff])
    }
}

/// See [`MountRequest::Mount`].
fn mount_trees(name: &str, trees: &[String]) -> io::Result<Vec<OwnedFd>> {
    let directory = format!("{EXEC_ROOTS}0/{name}");
    let mut lower = vec![format!("{directory}/{DIFF_ON_DISK}")];
    lower.extend(trees.iter().map(|name| format!("{TREES_ON_DISK}/{name}")));
    Ok(vec![mount_overlay(OverlayKind::UserNamespace, &directory, &lower)?])
}

/// Returns a detached mount whose upper layer is in `directory`.
fn mount_overlay(kind: OverlayKind, directory: &str, lower: &[String]) -> io::Result<OwnedFd> {
    let context = rustix::mount::fsopen("overlay", FsOpenFlags::FSOPEN_CLOEXEC)?;
    let set = |key, value: &str| rustix::mount::fsconfig_set_string(&context, key, value);
    match kind {
        OverlayKind::Privileged => {
            ["redirect_dir", "metacopy", "xino"].into_iter().try_for_each(|key| set(key, "on"))?;
        }
        OverlayKind::UserNamespace => {
            rustix::mount::fsconfig_set_flag(&context, "userxattr")?;
            // Layers on one file system have stable inode numbers without it.
            set("xino", "off")?;
        }
    }
    set("lowerdir", &lower.join(":"))?;
    set("upperdir", &format!("{directory}/{UPPER}"))?;
    set("workdir", &format!("{directory}/{WORK}"))?;
    // The defaults of these depend on how the kernel was built.
    ["index", "nfs_export"].into_iter().try_for_each(|key| set(key, "off"))?;
    // Otherwise unmounting would write the whole file system back to the disk.
    rustix::mount::fsconfig_set_flag(&context, "volatile")?;
    rustix::mount::fsconfig_create(&context)?;
    Ok(rustix::mount::fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, ATTRIBUTES)?)
}
