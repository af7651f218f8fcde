//! Builds the file system that an action sees. Everything from the host is mounted read-only; the
//! action can write only to its exec root and to its scratch directories. After [`switch_root`] no
//! path leads to the host.

use std::{
    ffi::CString,
    fs,
    os::{
        fd::{AsFd, BorrowedFd, OwnedFd},
        unix::ffi::OsStrExt,
    },
    path::{Component, Path, PathBuf},
};

use nix::libc;
use rustix::{
    fs::{CWD, FileType, Mode, OFlags},
    io::Errno,
    mount::{
        FsMountFlags, FsOpenFlags, MountAttrFlags, MountFlags, MountPropagationFlags,
        MoveMountFlags, OpenTreeFlags, UnmountFlags,
    },
};

use crate::{
    DEFAULT_HOME, EXEC_ROOT, EXEC_ROOT_LINK, KEPT_DIRECTORIES, KEPT_SCRATCH, OVERLAY_ROOT,
    containers,
    init::{
        image,
        writable_image::{RUN_DIRECTORIES, WritableDirectories},
    },
    sandbox_step::{SandboxStep, StepContext, StepFailure},
    security_layer::{self, SecurityLayer},
    spec::{HostMount, SandboxSpec, SandboxTemplate},
    sys,
};

/// The devices that every action has. `tty` stands for the terminal of the process that opens it,
/// which can only be one of [`TERMINALS`].
const DEVICES: [&str; 6] = ["null", "zero", "full", "random", "urandom", "tty"];

/// The pseudo-terminals of the sandbox, and the device that opens one.
const TERMINALS: &str = "/dev/pts";
pub(crate) const TERMINAL_DEVICE: &str = "/dev/pts/ptmx";

const DEVICE_LINKS: [(&str, &str); 5] = [
    ("fd", "/proc/self/fd"),
    ("stdin", "/proc/self/fd/0"),
    ("stdout", "/proc/self/fd/1"),
    ("stderr", "/proc/self/fd/2"),
    ("ptmx", TERMINAL_DEVICE),
];

/// Pseudo-terminals that an action may have open. The machine has 4096 for all.
const TERMINALS_MAX: u32 = 100;

/// What runtimes read to size their threads, caches and pages.
const HARDWARE_DIRECTORIES: [&str; 4] = [
    "/sys/devices/system/cpu",
    "/sys/devices/system/node",
    "/sys/kernel/mm/hugepages",
    "/sys/kernel/mm/transparent_hugepage",
];

/// Where runtimes look for the limits of their cgroup.
pub(crate) const CGROUP: &str = "/sys/fs/cgroup";

/// Directories that an action may write besides its exec root. One tmpfs backs them all, with one
/// size limit.
pub(crate) const SCRATCH_DIRECTORIES: [&str; 4] = ["/tmp", "/var/tmp", DEFAULT_HOME, "/dev/shm"];

/// An empty directory in which nothing can be created.
pub(crate) const EMPTY_DIRECTORY: &str = "/var/empty";

/// Directories that belong to the sandbox, or (/run) that no action may see.
const RESERVED_DIRECTORIES: [&str; 9] =
    ["/dev", "/proc", "/run", "/sys", "/tmp", "/var", DEFAULT_HOME, EXEC_ROOT, EXEC_ROOT_LINK];

/// The part of a reserved directory in which toolchains have databases.
const DATABASES: &str = "/var/lib";

/// Inodes and bytes of the root itself. Each mount from the host needs one more inode.
const ROOT_INODES: u64 = 256;
const ROOT_BYTES: u64 = 1 << 20;

/// Where the tmpfs of the scratch directories is mounted until one of them covers it, and their
/// names and modes in it.
const SCRATCH_TMPFS: &str = SCRATCH_DIRECTORIES[3];
const SCRATCH_ENTRIES: [(&str, u32); 4] =
    [("tmp", 0o1777), ("var-tmp", 0o1777), ("home", 0o755), ("dev-shm", 0o1777)];

/// Detached copies of everything that comes from the host.
pub(crate) struct HostMounts {
    exec_roots: OwnedFd,
    toolchains: Vec<(PathBuf, HostEntry)>,
    devices: Vec<(PathBuf, OwnedFd)>,
    /// All of /sys, in the place of [`HARDWARE_DIRECTORIES`].
    sys: Option<OwnedFd>,
    has_image: bool,
}

/// A file, directory or symlink of the host that gets a place in the new root.
pub(crate) enum HostEntry {
    Symlink(CString),
    File(OwnedFd),
    Directory(OwnedFd),
}

/// Opens every source with the rights of the node: the action's user may have no access to the
/// parents of an exec root.
pub(crate) fn open_host_mounts(template: &SandboxTemplate) -> Result<HostMounts, StepFailure> {
    let exec_roots = clone_directory_mount(&template.exec_roots, 0)?;
    let image = template.image.as_deref().map(image::open_image).transpose()?;
    let mut toolchains = image.unwrap_or_default();
    for mount in &template.mounts {
        if let Some(source) = open_host_mount(mount)? {
            toolchains.push((mount.source.clone(), source));
        }
    }
    let sys = template
        .mode
        .containers
        .then(|| containers::create_detached_sys(template.host_network))
        .transpose()?;
    for directory in HARDWARE_DIRECTORIES.map(Path::new).into_iter().filter(|_| sys.is_none()) {
        // Which of them exist depends on the kernel and the machine.
        if let Some(source) = open_optional_entry(directory)? {
            toolchains.push((directory.to_owned(), source));
        }
    }
    let mut devices = Vec::new();
    for name in DEVICES {
        let path = Path::new("/dev").join(name);
        let device = clone_mount(&path).at_path(SandboxStep::OpenSources, &path)?;
        devices.push((path, device));
    }
    for path in &template.devices {
        devices.push((path.clone(), open_device(path)?));
    }
    if template.mode.containers && template.host_network {
        devices.extend(containers::network::open_tun_device(&template.exec_roots));
    }
    Ok(HostMounts { exec_roots, toolchains, devices, sys, has_image: template.image.is_some() })
}

/// Creates the tmpfs that becomes the root.
pub(crate) fn create_root(host_mounts: &HostMounts) -> Result<OwnedFd, StepFailure> {
    // Mounts must not propagate from here to the host, nor from the host to here.
    let private = MountPropagationFlags::PRIVATE | MountPropagationFlags::REC;
    rustix::mount::mount_change("/", private).at(SandboxStep::NewRoot)?;
    rustix::process::umask(Mode::from_raw_mode(0o022));
    let mounts = host_mounts.toolchains.len() + host_mounts.devices.len();
    let inodes = ROOT_INODES + mounts as u64;
    let options = [
        ("size", ROOT_BYTES.to_string()),
        ("nr_inodes", inodes.to_string()),
        ("mode", "755".to_owned()),
    ];
    let attributes = MountAttrFlags::MOUNT_ATTR_NOSUID | MountAttrFlags::MOUNT_ATTR_NODEV;
    create_filesystem("tmpfs", &options, attributes).at(SandboxStep::NewRoot)
}

/// Mounts a new file system with one system call. [`create_filesystem`] needs several.
pub(crate) fn mount_filesystem(
    kind: &str,
    path: &str,
    flags: MountFlags,
    options: &str,
) -> rustix::io::Result<()> {
    let options = CString::new(options).map_err(|_| Errno::INVAL)?;
    rustix::mount::mount(kind, path, kind, flags, &*options)
}

/// Creates a new file system and gives a detached mount of it.
pub(crate) fn create_filesystem(
    kind: &str,
    options: &[(&str, String)],
    attributes: MountAttrFlags,
) -> rustix::io::Result<OwnedFd> {
    let context = rustix::mount::fsopen(kind, FsOpenFlags::FSOPEN_CLOEXEC)?;
    for (key, value) in options {
        rustix::mount::fsconfig_set_string(context.as_fd(), *key, value)?;
    }
    rustix::mount::fsconfig_create(context.as_fd())?;
    rustix::mount::fsmount(context.as_fd(), FsMountFlags::FSMOUNT_CLOEXEC, attributes)
}

/// Makes `root` the root directory and unmounts the host's. Detached copies stay usable.
pub(crate) fn switch_root(root: &OwnedFd) -> Result<(), StepFailure> {
    attach_mount(root.as_fd(), Path::new("/")).at(SandboxStep::NewRoot)?;
    rustix::process::fchdir(root).at(SandboxStep::NewRoot)?;
    // See pivot_root(2): the old root is then mounted on top of the new one, and is unmounted.
    nix::unistd::pivot_root(".", ".").at(SandboxStep::NewRoot)?;
    rustix::mount::unmount(".", UnmountFlags::DETACH).at(SandboxStep::NewRoot)?;
    rustix::process::chdir("/").at(SandboxStep::NewRoot)
}

/// Mounts everything that does not depend on the action, and makes the root read-only.
pub(crate) fn place_host_mounts(host_mounts: &HostMounts) -> Result<(), StepFailure> {
    const STEP: SandboxStep = SandboxStep::PlaceMounts;
    for (target, source) in &host_mounts.toolchains {
        place_toolchain(target, source).at_path(STEP, target)?;
    }
    if let Some(sys) = &host_mounts.sys {
        place_directory("/sys".as_ref(), sys.as_fd()).at_path(STEP, "/sys".as_ref())?;
    }
    for (target, device) in &host_mounts.devices {
        // Devices can still be written. The read-only mount keeps the action from setting their
        // timestamps, which everybody would see.
        add_mount_attributes(device.as_fd(), libc::MOUNT_ATTR_RDONLY, false)
            .at_path(STEP, target)?;
        place_file(target, device.as_fd()).at_path(STEP, target)?;
    }
    for (name, target) in DEVICE_LINKS {
        let link = Path::new("/dev").join(name);
        rustix::fs::symlink(target, &link).at_path(STEP, &link)?;
    }
    for directory in SCRATCH_DIRECTORIES.into_iter().chain([EMPTY_DIRECTORY, TERMINALS, CGROUP]) {
        fs::create_dir_all(directory).at_path(STEP, directory.as_ref())?;
    }
    let run = Path::new(RUN_DIRECTORIES[0]);
    if host_mounts.has_image && run.symlink_metadata().is_err() {
        fs::create_dir(run).at_path(STEP, run)?;
    }
    // The action's own exec root will cover it. Unmounting it would be slower: the kernel waits for
    // every CPU.
    place_directory(EXEC_ROOT.as_ref(), host_mounts.exec_roots.as_fd())
        .at_path(STEP, EXEC_ROOT.as_ref())?;
    rustix::fs::symlink(EXEC_ROOT, EXEC_ROOT_LINK).at_path(STEP, EXEC_ROOT_LINK.as_ref())?;
    // Mounts on top of the root keep their attributes.
    set_root_writable(false).at(SandboxStep::MakeRootReadOnly)
}

/// Changes the file system of the root, not only this mount of it.
pub(crate) fn set_root_writable(is_writable: bool) -> rustix::io::Result<()> {
    if !SecurityLayer::ReadOnly.holds() {
        return Ok(());
    }
    let mut flags = MountFlags::NOSUID | MountFlags::NODEV;
    flags.set(MountFlags::RDONLY, !is_writable);
    rustix::mount::mount_remount("/", flags, "")
}

/// Mounts the action's scratch space, one tmpfs with one size limit: [`SCRATCH_DIRECTORIES`] and
/// the writable directories of its image. Returns the mount of each.
pub(crate) fn mount_scratch(
    template: &SandboxTemplate,
    writable: &WritableDirectories,
) -> Result<Vec<OwnedFd>, StepFailure> {
    const STEP: SandboxStep = SandboxStep::PlaceMounts;
    // For tmpfs 0 means no limit.
    let own_inodes = 1 + SCRATCH_DIRECTORIES.len() as u64 + writable.inodes();
    let inodes = template.tmp_inodes_max.saturating_add(own_inodes);
    let bytes = template.tmp_bytes_max.max(1).saturating_add(writable.bytes());
    let options = format!("size={bytes},nr_inodes={inodes},mode=755");
    let flags = MountFlags::NOSUID | MountFlags::NODEV;
    mount_filesystem("tmpfs", SCRATCH_TMPFS, flags, &options).at(STEP)?;
    rustix::process::umask(Mode::empty());
    let mut directories = writable.copy_to(SCRATCH_TMPFS.as_ref()).at(STEP)?;
    // The last one covers the tmpfs itself.
    for ((name, mode), target) in SCRATCH_ENTRIES.into_iter().zip(SCRATCH_DIRECTORIES) {
        let source = Path::new(SCRATCH_TMPFS).join(name);
        rustix::fs::mkdir(&source, Mode::from_raw_mode(mode)).at(STEP)?;
        directories.push((source, target.into()));
    }
    let mut mounts = Vec::new();
    for (source, target) in directories {
        let mount = rustix::mount::open_tree(CWD, &source, CLONE_TREE).at(STEP)?;
        attach_mount(mount.as_fd(), &target).at_path(STEP, &target)?;
        mounts.push(mount);
    }
    writable.mount_originals().at(STEP)?;
    Ok(mounts)
}

/// Covers the scratch directories with those on the disk, and returns their mounts. An image's
/// home directory has content of its own, so there only a new `.cache` is kept.
pub(crate) fn mount_kept_scratch(template: &SandboxTemplate) -> Result<Vec<OwnedFd>, StepFailure> {
    let cache = template.user.home.as_ref().map(|home| home.join(".cache"));
    let cache = cache.filter(|cache| fs::create_dir(cache).is_ok());
    let mount = |(name, target): (&str, &str)| {
        let target = cache.as_deref().filter(|_| target == DEFAULT_HOME).unwrap_or(target.as_ref());
        let source = Path::new(EXEC_ROOT).join(KEPT_SCRATCH).join(name);
        let mount = clone_directory_mount(&source, 0)?;
        attach_mount(mount.as_fd(), target).at_path(SandboxStep::PlaceMounts, target)?;
        Ok(mount)
    };
    KEPT_DIRECTORIES.into_iter().map(mount).collect()
}

/// Mounts the sandbox's own pseudo-terminals. They have the mode and the group for which old
/// versions of grantpt(3) look, so that these change nothing.
pub(crate) fn mount_terminals() -> Result<(), StepFailure> {
    let flags = MountFlags::NOSUID | MountFlags::NOEXEC | MountFlags::RDONLY;
    let options = format!("mode=620,ptmxmode=666,max={TERMINALS_MAX}");
    mount_filesystem("devpts", TERMINALS, flags, &options)
        .at_path(SandboxStep::PlaceMounts, TERMINALS.as_ref())
}

/// Mounts the cgroup of this process, of version 2, which must be the root of its cgroup namespace.
/// Actions can do without, if the kernel refuses.
pub(crate) fn mount_cgroup() {
    let flags = MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOEXEC | MountFlags::RDONLY;
    let _ = mount_filesystem("cgroup2", CGROUP, flags, "");
}

/// Mounts the action's exec root over the directory of all exec roots, or over the overlay that
/// contains it. It has the attributes of the mount that it covers. `secret` lets the calls through
/// the sandbox's seccomp filter.
pub(crate) fn mount_exec_root(
    spec: &SandboxSpec,
    overlay: Option<OwnedFd>,
    secret: u64,
) -> Result<(), StepFailure> {
    const STEP: SandboxStep = SandboxStep::MountExecRoot;
    let target = c_path(EXEC_ROOT.as_ref()).at(STEP)?;
    let name = match overlay {
        Some(overlay) => {
            let attached = sys::attach_mount(overlay.as_fd(), &target, secret);
            attached.at_path(STEP, &spec.exec_root)?;
            OVERLAY_ROOT.as_ref()
        }
        None => spec.exec_root.file_name().ok_or(Errno::INVAL).at(STEP)?,
    };
    let source = c_path(&Path::new(EXEC_ROOT).join(name)).at(STEP)?;
    sys::mount_bind(&source, &target, secret).at_path(STEP, &spec.exec_root)
}

/// Unmounts the exec root, and the overlay that contains it, when no process is left there.
pub(crate) fn unmount_exec_root(has_overlay: bool, secret: u64) -> Result<(), StepFailure> {
    const STEP: SandboxStep = SandboxStep::MountExecRoot;
    let target = c_path(EXEC_ROOT.as_ref()).at(STEP)?;
    sys::unmount(&target, secret).at(STEP)?;
    if has_overlay { sys::unmount(&target, secret).at(STEP) } else { Ok(()) }
}

fn c_path(path: &Path) -> rustix::io::Result<CString> {
    CString::new(path.as_os_str().as_bytes()).map_err(|_| Errno::INVAL)
}

/// Adds attributes to a mount, and to all mounts below it if `recursive`.
pub(crate) fn add_mount_attributes(
    mount: BorrowedFd<'_>,
    attributes: u64,
    recursive: bool,
) -> std::io::Result<()> {
    sys::add_mount_attributes(
        mount,
        security_layer::enabled_mount_attributes(attributes),
        recursive,
    )
}

/// Gives a detached copy of what lies at `path`, with all mounts below it.
pub(crate) fn clone_mount(path: &Path) -> rustix::io::Result<OwnedFd> {
    rustix::mount::open_tree(CWD, path, CLONE_TREE | OpenTreeFlags::AT_SYMLINK_NOFOLLOW)
}

/// Gives a detached copy of one directory of the host, without the mounts below it. Bind mounts
/// that are made from it later inherit its attributes.
pub(crate) fn clone_directory_mount(path: &Path, attributes: u64) -> Result<OwnedFd, StepFailure> {
    const STEP: SandboxStep = SandboxStep::OpenSources;
    let flags = OpenTreeFlags::OPEN_TREE_CLONE
        | OpenTreeFlags::OPEN_TREE_CLOEXEC
        | OpenTreeFlags::AT_SYMLINK_NOFOLLOW;
    let copy = rustix::mount::open_tree(CWD, path, flags).at_path(STEP, path)?;
    let attributes = attributes | libc::MOUNT_ATTR_NOSUID | libc::MOUNT_ATTR_NODEV;
    add_mount_attributes(copy.as_fd(), attributes, false).at_path(STEP, path)?;
    Ok(copy)
}

/// Attaches a detached mount at `target`, which exists.
pub(crate) fn attach_mount(mount: BorrowedFd<'_>, target: &Path) -> rustix::io::Result<()> {
    let flags = MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH;
    rustix::mount::move_mount(mount, "", CWD, target, flags)
}

pub(crate) const CLONE_TREE: OpenTreeFlags = OpenTreeFlags::OPEN_TREE_CLONE
    .union(OpenTreeFlags::OPEN_TREE_CLOEXEC)
    .union(OpenTreeFlags::AT_RECURSIVE);

fn open_host_mount(mount: &HostMount) -> Result<Option<HostEntry>, StepFailure> {
    let path = mount.source.as_path();
    if !is_mountable(path) {
        return Err(StepFailure::invalid(SandboxStep::OpenSources, path.to_string_lossy()));
    }
    if mount.optional {
        return open_optional_entry(path);
    }
    open_host_entry(CWD, path).map(Some).at_path(SandboxStep::OpenSources, path)
}

/// Opens a device that the action was given.
fn open_device(path: &Path) -> Result<OwnedFd, StepFailure> {
    const STEP: SandboxStep = SandboxStep::OpenSources;
    let refused = || StepFailure::invalid(STEP, path.to_string_lossy());
    if !is_grantable_device(path) {
        return Err(refused());
    }
    let device = clone_mount(path).at_path(STEP, path)?;
    let mode = rustix::fs::fstat(&device).at_path(STEP, path)?.st_mode;
    match FileType::from_raw_mode(mode) {
        FileType::CharacterDevice | FileType::BlockDevice => Ok(device),
        _ => Err(refused()),
    }
}

/// Whether an action can be given the device at this path: it lies below /dev, has no `..`, and is
/// not what the sandbox has there itself.
#[must_use]
pub fn is_grantable_device(path: &Path) -> bool {
    let Ok(inside) = path.strip_prefix("/dev") else { return false };
    let own_links = DEVICE_LINKS.iter().map(|(name, _)| *name);
    let mut own_names = DEVICES.into_iter().chain(own_links).chain(["pts", "shm"]);
    let first = inside.iter().next();
    inside.components().all(|part| matches!(part, Component::Normal(_)))
        && first.is_some_and(|first| own_names.all(|name| first != name))
}

/// As [`open_host_entry`]; None if there is nothing.
fn open_optional_entry(path: &Path) -> Result<Option<HostEntry>, StepFailure> {
    match open_host_entry(CWD, path) {
        Err(Errno::NOENT | Errno::NOTDIR) => Ok(None),
        outcome => outcome.map(Some).at_path(SandboxStep::OpenSources, path),
    }
}

/// Opens what lies at `path` now.
pub(crate) fn open_host_entry(
    at: BorrowedFd<'_>,
    path: impl rustix::path::Arg,
) -> rustix::io::Result<HostEntry> {
    let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let entry = rustix::fs::openat(at, path, flags, Mode::empty())?;
    let kind = FileType::from_raw_mode(rustix::fs::fstat(&entry)?.st_mode);
    if kind == FileType::Symlink {
        return Ok(HostEntry::Symlink(rustix::fs::readlinkat(&entry, "", Vec::new())?));
    }
    // Clone by descriptor: the path may name something else by now.
    let copy = rustix::mount::open_tree(&entry, "", CLONE_TREE | OpenTreeFlags::AT_EMPTY_PATH)?;
    Ok(if kind == FileType::Directory { HostEntry::Directory(copy) } else { HostEntry::File(copy) })
}

/// Whether a path is absolute, has no `..`, is not the whole host and does not belong to the
/// sandbox.
fn is_mountable(path: &Path) -> bool {
    let mut parts = path.components();
    let is_absolute = parts.next() == Some(Component::RootDir);
    let is_plain =
        path.parent().is_some() && parts.all(|part| matches!(part, Component::Normal(_)));
    let is_free = !RESERVED_DIRECTORIES.iter().any(|reserved| path.starts_with(reserved))
        || path.strip_prefix(DATABASES).is_ok_and(|rest| rest != Path::new(""));
    is_absolute && is_plain && is_free
}

fn place_toolchain(target: &Path, source: &HostEntry) -> std::io::Result<()> {
    let attributes = libc::MOUNT_ATTR_RDONLY | libc::MOUNT_ATTR_NOSUID | libc::MOUNT_ATTR_NODEV;
    if let HostEntry::File(copy) | HostEntry::Directory(copy) = source {
        add_mount_attributes(copy.as_fd(), attributes, true)?;
    }
    place_entry(target, source)
}

/// Creates `target`, and mounts the entry there unless it is a symlink.
pub(crate) fn place_entry(target: &Path, source: &HostEntry) -> std::io::Result<()> {
    match source {
        HostEntry::Symlink(to) => {
            make_parent(target)?;
            match rustix::fs::symlink(to.as_c_str(), target) {
                // An earlier toolchain has brought the symlink.
                Err(Errno::EXIST | Errno::ROFS) => {}
                outcome => outcome?,
            }
        }
        HostEntry::File(copy) => place_file(target, copy.as_fd())?,
        HostEntry::Directory(copy) => place_directory(target, copy.as_fd())?,
    }
    Ok(())
}

fn place_file(target: &Path, copy: BorrowedFd<'_>) -> std::io::Result<()> {
    make_parent(target)?;
    if !target.exists() {
        fs::File::create(target)?;
    }
    Ok(attach_mount(copy, target)?)
}

fn place_directory(target: &Path, copy: BorrowedFd<'_>) -> std::io::Result<()> {
    fs::create_dir_all(target)?;
    Ok(attach_mount(copy, target)?)
}

fn make_parent(target: &Path) -> std::io::Result<()> {
    target.parent().map_or(Ok(()), fs::create_dir_all)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_devices_that_the_sandbox_does_not_have_can_be_granted() {
        for path in ["/dev/kvm", "/dev/net/tun", "/dev/dri/renderD128", "/dev/nullx"] {
            assert!(is_grantable_device(Path::new(path)), "{path}");
        }
        for path in [
            "",
            "kvm",
            "/dev",
            "/dev/",
            "/etc/shadow",
            "/dev/../etc/shadow",
            "/dev/net/../../etc/shadow",
            "/dev/null",
            "/dev/tty",
            "/dev/fd/3",
            "/dev/ptmx",
            "/dev/pts/0",
            "/dev/shm/x",
        ] {
            assert!(!is_grantable_device(Path::new(path)), "{path}");
        }
    }

    #[test]
    fn only_plain_paths_outside_the_sandbox_can_be_mounted() {
        for shown in ["/usr", "/lib64", "/opt/jdk/21", "/etc/ssl", "/var/lib/ghc"] {
            assert!(is_mountable(Path::new(shown)), "{shown}");
        }
        for hidden in [
            "/",
            "",
            "usr",
            "/usr/../root",
            "/proc",
            "/proc/1",
            "/sys",
            "/run/x",
            "/dev",
            "/exec/a",
            EXEC_ROOT,
            DEFAULT_HOME,
            "/var/lib",
            "/var/tmp",
            "/var/lib/../tmp",
        ] {
            assert!(!is_mountable(Path::new(hidden)), "{hidden}");
        }
    }
}
