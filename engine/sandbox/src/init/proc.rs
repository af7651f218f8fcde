//! Mounts the action's /proc. It shows the sandbox's own pid namespace, is read-only, and hides
//! what describes the machine.

use std::{
    fs::File,
    os::fd::{AsFd, BorrowedFd, OwnedFd},
    path::Path,
};

use rustix::{
    fs::{Mode, OFlags},
    io::Errno,
    mount::{MountAttrFlags, MountFlags},
};

use crate::{
    init::mounts::{EMPTY_DIRECTORY, attach_mount, create_filesystem, mount_filesystem},
    sandbox_step::{SandboxStep, StepContext, StepFailure},
    security_layer::SecurityLayer,
};

const PROC: &str = "/proc";

/// Mount flags of every /proc.
const MOUNT_FLAGS: MountFlags =
    MountFlags::NOSUID.union(MountFlags::NODEV).union(MountFlags::NOEXEC);

/// Files that read as empty.
const HIDDEN_FILES: [&str; 8] = [
    "/proc/interrupts",    // activity of the host's devices
    "/proc/kcore",         // memory of the kernel
    "/proc/kallsyms",      // addresses in the kernel
    "/proc/keys",          // keys of other users
    "/proc/key-users",     // counts of these keys
    "/proc/latency_stats", // what other processes wait for
    "/proc/sched_debug",   // every process of the host
    "/proc/timer_list",    // addresses, and every timer of the host
];

/// Directories that look empty. They describe devices of the host.
const HIDDEN_DIRECTORIES: [&str; 2] = ["/proc/acpi", "/proc/scsi"];

/// Gives a detached /proc of this process's pid namespace. The kernel allows it only while a
/// complete /proc is visible.
pub(crate) fn create_detached_proc() -> Result<OwnedFd, StepFailure> {
    let attributes = MountAttrFlags::MOUNT_ATTR_NOSUID
        | MountAttrFlags::MOUNT_ATTR_NODEV
        | MountAttrFlags::MOUNT_ATTR_NOEXEC;
    create_filesystem("proc", &[], attributes).at(SandboxStep::Proc)
}

/// Mounts a complete /proc in the new root. While it is visible, the kernel allows further ones,
/// which cover it.
pub(crate) fn attach_complete_proc(proc: &OwnedFd) -> Result<(), StepFailure> {
    std::fs::create_dir(PROC).at(SandboxStep::Proc)?;
    attach_mount(proc.as_fd(), Path::new(PROC)).at(SandboxStep::Proc)
}

/// Mounts the action's /proc and hides entries. The whole mount is read-only, because separate
/// mounts for the writable parts would take longer.
pub(crate) fn mount_proc() -> Result<(), StepFailure> {
    let read_only =
        if SecurityLayer::ReadOnly.holds() { MountFlags::RDONLY } else { MountFlags::empty() };
    mount_filesystem("proc", PROC, MOUNT_FLAGS | read_only, "").at(SandboxStep::Proc)?;
    let hidden = HIDDEN_FILES.map(|path| ("/dev/null", path));
    let emptied = HIDDEN_DIRECTORIES.map(|path| (EMPTY_DIRECTORY, path));
    for (empty, path) in hidden.into_iter().chain(emptied).filter(|_| SecurityLayer::Masks.holds())
    {
        let covered = rustix::mount::mount_bind(empty, path);
        ignore_missing(covered).at_path(SandboxStep::Proc, path.as_ref())?;
    }
    Ok(())
}

/// Opens `ns_last_pid`, by which a privileged process sets the pid of the next process. None if the
/// kernel was built without it. The file is in a /proc of its own, which is writable and which
/// nobody else can reach.
pub(crate) fn open_last_pid_file() -> Option<File> {
    let path = "sys/kernel/ns_last_pid";
    let file = rustix::fs::openat(
        create_detached_proc().ok()?,
        path,
        OFlags::WRONLY | OFlags::CLOEXEC,
        Mode::empty(),
    );
    file.ok().map(File::from)
}

/// Writes a file below `proc` with one call, as the kernel requires.
pub(crate) fn write_file(proc: BorrowedFd<'_>, path: &Path, text: &str) -> rustix::io::Result<()> {
    let file = rustix::fs::openat(proc, path, OFlags::WRONLY | OFlags::CLOEXEC, Mode::empty())?;
    rustix::io::write(file, text.as_bytes()).map(drop)
}

/// Which entries /proc has depends on how the kernel was built.
fn ignore_missing(outcome: rustix::io::Result<()>) -> rustix::io::Result<()> {
    match outcome {
        Err(Errno::NOENT) => Ok(()),
        outcome => outcome,
    }
}
