//! Mounts overlays on the node's request, on a thread of the node or in a child process.
//!
//! 1. The server moves into a mount namespace that has only the layers and the exec roots.
//! 2. For each worker slot it starts a thread with a copy of that namespace. With privileges, the
//!    cached trees appear there as files of the slot's user.
//! 3. That thread mounts an empty tmpfs, and sends it to the node, which writes the next action's
//!    diff layer into it.
//! 4. On request it mounts the overlay, sends it to the node, and goes on with step 3. The kernel
//!    frees the tmpfs together with the overlay, which is faster than deleting its files.
//!
//! If diff layers are EROFS images, the thread mounts their file once for many overlays, and the
//! tmpfs stays unused.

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
    fs::Mode,
    mount::{FsMountFlags, FsOpenFlags, MountAttrFlags, MountPropagationFlags, UnmountFlags},
};

use crate::{
    init::mounts,
    messages,
    overlay::{
        DIFF_ON_DISK, IMAGE_FILE, LayerMedium, MountReply, MountRequest, OverlayDirectories,
        OverlayKind,
    },
    sys,
};

/// Paths in the server's namespace. They are short, because a list of layers has few bytes.
const TREES_IN_MEMORY: &str = "/m";
const TREES_ON_DISK: &str = "/d";
const DIFF_IN_MEMORY: &str = "/c";
const DIFF_IMAGES: &str = "/i";
const DATA: &str = "/data";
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
    if reply(stdin.as_fd(), entered.map(|()| None)).is_ok() {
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
    if reply(control, memory).is_err() {
        return;
    }
    while let Ok(Some((MountRequest::AddMounter, descriptors))) = messages::receive(control) {
        let mut descriptors = descriptors.into_iter();
        let (Some(socket), user) = (descriptors.next(), descriptors.next()) else { return };
        let mounter = SlotMounter { kind, has_memory };
        // After an error the socket closes, which the node sees.
        let _ = thread::Builder::new().name("overlay".to_owned()).spawn(move || {
            let _ = mounter.serve(socket.as_fd(), user);
        });
    }
}

/// Sends the outcome of a request, and returns its error or that of the socket.
fn reply(socket: BorrowedFd<'_>, outcome: io::Result<Option<OwnedFd>>) -> io::Result<()> {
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

/// Moves this thread into the server's namespace. Returns the tmpfs for cached trees, or `None` if
/// they would need an idmapped mount, which tmpfs lacks before Linux 6.3.
fn enter_namespace(
    kind: OverlayKind,
    directories: &OverlayDirectories,
    root_is_user: Option<OwnedFd>,
) -> io::Result<Option<OwnedFd>> {
    unshare(CloneFlags::CLONE_NEWNS)?;
    let private = MountPropagationFlags::PRIVATE | MountPropagationFlags::REC;
    rustix::mount::mount_change("/", private)?;
    let host_mounts = [
        (TREES_ON_DISK, clone_mount(&directories.trees, libc::MOUNT_ATTR_RDONLY)?),
        (DATA, clone_mount(&directories.data, libc::MOUNT_ATTR_RDONLY)?),
        (EXEC_ROOTS, clone_mount(&directories.exec_roots, 0)?),
    ];
    if kind == OverlayKind::UserNamespace {
        // Not earlier: the user of actions may have no access to the data directory.
        let (user, group) = (Uid::from_raw(0), Gid::from_raw(0));
        setresgid(group, group, group)?;
        setresuid(user, user, user)?;
    }
    rustix::process::umask(Mode::from_raw_mode(0o022));
    mounts::switch_root(&create_tmpfs()?).map_err(io::Error::other)?;
    let memory = create_tmpfs()?;
    let host_mounts = host_mounts.iter().map(|(target, mount)| (*target, mount));
    for (target, mount) in host_mounts.chain([(TREES_IN_MEMORY, &memory)]) {
        fs::create_dir(target)?;
        mounts::attach_mount(mount.as_fd(), target.as_ref())?;
    }
    fs::create_dir(DIFF_IN_MEMORY)?;
    fs::create_dir(DIFF_IMAGES)?;
    let is_usable =
        root_is_user.is_none_or(|user| map_owner(TREES_IN_MEMORY, user.as_fd()).is_ok());
    Ok(is_usable.then_some(memory))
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
    kind: OverlayKind,
    has_memory: bool,
}

impl SlotMounter {
    fn serve(&self, socket: BorrowedFd<'_>, root_is_user: Option<OwnedFd>) -> io::Result<()> {
        let entered = self.enter_own_namespace(root_is_user);
        reply(socket, entered.and_then(|()| mount_diff_layer()).map(Some))?;
        while let Some((request, _)) = messages::receive(socket)? {
            match request {
                MountRequest::Mount(name, layers) => {
                    let diff = match layers.diff {
                        LayerMedium::Memory => DIFF_IN_MEMORY.to_owned(),
                        LayerMedium::Disk => format!("{EXEC_ROOTS}/{name}/{DIFF_ON_DISK}"),
                    };
                    reply(socket, self.mount_overlay(&name, diff, &layers.trees).map(Some))?;
                    if layers.diff == LayerMedium::Memory {
                        rustix::mount::unmount(DIFF_IN_MEMORY, UnmountFlags::DETACH)?;
                        reply(socket, mount_diff_layer().map(Some))?;
                    }
                }
                MountRequest::MountImageFile(name) => {
                    reply(socket, mount_image_file(&name).map(|()| None))?;
                }
                MountRequest::MountOnImage(name, layer) => {
                    let diff = format!("{DIFF_IMAGES}/{layer}");
                    reply(socket, self.mount_overlay(&name, diff, &[]).map(Some))?;
                }
                MountRequest::Start(..) | MountRequest::AddMounter => break,
            }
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

    /// Returns a detached mount.
    fn mount_overlay(
        &self,
        name: &str,
        diff: String,
        trees: &[(LayerMedium, String)],
    ) -> io::Result<OwnedFd> {
        let (directory, mut lower) = (format!("{EXEC_ROOTS}/{name}"), vec![diff]);
        let context = rustix::mount::fsopen("overlay", FsOpenFlags::FSOPEN_CLOEXEC)?;
        let set = |key, value: &str| rustix::mount::fsconfig_set_string(&context, key, value);
        match self.kind {
            OverlayKind::Privileged => {
                lower.extend(self.tree_layers().chain([DATA]).map(str::to_owned));
                set("redirect_dir", "on")?;
                set("metacopy", "on")?;
            }
            OverlayKind::UserNamespace => {
                lower.extend(trees.iter().map(|(medium, name)| match medium {
                    LayerMedium::Memory => format!("{TREES_IN_MEMORY}/{name}"),
                    LayerMedium::Disk => format!("{TREES_ON_DISK}/{name}"),
                }));
                rustix::mount::fsconfig_set_flag(&context, "userxattr")?;
            }
        }
        set("lowerdir", &lower.join(":"))?;
        set("upperdir", &format!("{directory}/upper"))?;
        set("workdir", &format!("{directory}/work"))?;
        // The defaults of these depend on how the kernel was built. With xino, each mount writes to
        // the kernel's log, and inode numbers no longer fit the stat(2) of old 32-bit programs.
        for key in ["index", "nfs_export", "xino"] {
            set(key, "off")?;
        }
        // Otherwise unmounting would write the whole file system back to the disk.
        rustix::mount::fsconfig_set_flag(&context, "volatile")?;
        rustix::mount::fsconfig_create(&context)?;
        Ok(rustix::mount::fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, ATTRIBUTES)?)
    }
}

fn mount_diff_layer() -> io::Result<OwnedFd> {
    let layer = create_tmpfs()?;
    mounts::attach_mount(layer.as_fd(), DIFF_IN_MEMORY.as_ref())?;
    Ok(layer)
}

fn mount_image_file(exec_root: &str) -> io::Result<()> {
    // This fails if there is no previous one.
    let _ = rustix::mount::unmount(DIFF_IMAGES, UnmountFlags::DETACH);
    let options = [("source", format!("{EXEC_ROOTS}/{exec_root}/{IMAGE_FILE}"))];
    let images = mounts::create_filesystem("erofs", &options, ATTRIBUTES)?;
    Ok(mounts::attach_mount(images.as_fd(), DIFF_IMAGES.as_ref())?)
}
