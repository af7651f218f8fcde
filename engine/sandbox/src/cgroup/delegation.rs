//! Where a node may create cgroups in version 2. A cgroup whose children have controllers may hold
//! no process, so its processes first move into a leaf.
//!
//! A node always moves itself. It moves other processes, such as a wrapper script or the init of a
//! container, only if the cgroup is delegated: otherwise they belong to another manager.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use rustix::fs::Access;

use crate::cgroup::{
    ATTEMPTS_MAX, CgroupError, EnforcedLimits, NODE_PREFIX, cleanup,
    mountinfo::{self, Controller},
    read, subtree_control, write,
};

/// The leaf into which the node moves.
pub(super) const NODE_LEAF: &str = "node";

/// systemd sets these attributes to 1 on the cgroup of a unit with `Delegate=yes`.
const DELEGATE_ATTRIBUTES: [&str; 2] = ["user.delegate", "trusted.delegate"];

/// The cgroup below which a process in `own` creates its cgroups. A process that an earlier node
/// moved into the leaf, and its children, use the same cgroup as that node.
pub(super) fn parent_for(own: &Path) -> &Path {
    let parent = own.parent().filter(|parent| own.ends_with(NODE_LEAF) && is_delegated(parent));
    parent.unwrap_or(own)
}

/// Enables controllers for the children of a cgroup.
pub(super) fn enable_controllers(
    parent: &Path,
    controllers: &[Controller],
) -> Result<(), CgroupError> {
    let enable = || write(&parent.join("cgroup.subtree_control"), &subtree_control(controllers));
    let mut outcome = enable();
    // A wrapper may fork while its processes are moved.
    for _ in 0..ATTEMPTS_MAX {
        if !matches!(&outcome, Err(CgroupError::Denied { source, .. })
            if source.kind() == io::ErrorKind::ResourceBusy)
        {
            break;
        }
        check_processes_may_move(parent)?;
        move_processes_to_leaf(parent)?;
        outcome = enable();
    }
    outcome
}

fn move_processes_to_leaf(parent: &Path) -> Result<(), CgroupError> {
    let leaf = parent.join(NODE_LEAF);
    match fs::create_dir(&leaf) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
        outcome => outcome.map_err(|source| CgroupError::Denied { path: leaf.clone(), source })?,
    }
    for pid in read(parent.join("cgroup.procs"))?.lines() {
        match write(&leaf.join("cgroup.procs"), pid) {
            // The process has exited.
            Err(CgroupError::Denied { source, .. })
                if source.raw_os_error() == Some(nix::libc::ESRCH) => {}
            outcome => outcome?,
        }
    }
    Ok(())
}

fn check_processes_may_move(cgroup: &Path) -> Result<(), CgroupError> {
    let own_pid = std::process::id().to_string();
    let processes = read(cgroup.join("cgroup.procs"))?;
    let Some(pid) = processes.lines().find(|pid| *pid != own_pid) else { return Ok(()) };
    if is_delegated(cgroup) {
        return Ok(());
    }
    let name = read(format!("/proc/{pid}/comm")).unwrap_or_default();
    Err(CgroupError::Shared { path: cgroup.to_owned(), process: format!("{pid} {}", name.trim()) })
}

/// Whether the cgroup was handed to its processes: by systemd, or as the root of a container.
fn is_delegated(cgroup: &Path) -> bool {
    let is_set = |name: &&str| {
        let mut value = [0_u8; 1];
        rustix::fs::getxattr(cgroup, *name, &mut value).is_ok() && value == *b"1"
    };
    let is_top = cgroup.parent().is_some_and(|parent| !parent.join("cgroup.procs").exists());
    DELEGATE_ATTRIBUTES.iter().any(is_set) || (is_top && !is_machine_root(cgroup))
}

/// The root of the whole hierarchy may hold processes beside its children. Only it has no type.
fn is_machine_root(cgroup: &Path) -> bool {
    !cgroup.join("cgroup.type").exists()
}

/// The cgroup of a process (a pid, or `self`); `None` if the controllers belong to version 1.
fn unified_cgroup_of(process: &str) -> Option<PathBuf> {
    let cgroups = read(format!("/proc/{process}/cgroup")).ok()?;
    let mounts = read("/proc/self/mountinfo").ok()?;
    mountinfo::find_v2(&cgroups, &mounts)
        .filter(|_| mountinfo::find_v1(&cgroups, &mounts).is_empty())
}

/// The limits that a node would enforce if it were started in place of this process. Changes
/// nothing. `None` unless the machine uses version 2.
#[must_use]
pub fn limits_of_new_node() -> Option<Result<EnforcedLimits, CgroupError>> {
    let own = unified_cgroup_of("self")?;
    let parent = parent_for(&own);
    Some(read(parent.join("cgroup.controllers")).and_then(|list| {
        let controllers = Controller::parse_list(&list);
        if controllers.is_empty() {
            return Err(CgroupError::Absent);
        }
        rustix::fs::access(parent, Access::WRITE_OK).map_err(|error| CgroupError::Denied {
            path: parent.to_owned(),
            source: error.into(),
        })?;
        if !is_machine_root(parent) {
            check_processes_may_move(parent)?;
        }
        Ok(EnforcedLimits::of(2, &controllers))
    }))
}

/// The limits that the running node with this pid enforces. `None` unless the machine uses version
/// 2 and shows the node's cgroup to this process.
#[must_use]
pub fn limits_of_running_node(pid: u32) -> Option<EnforcedLimits> {
    let own = unified_cgroup_of(&pid.to_string())?;
    let leaf_parent = own.parent().filter(|_| own.ends_with(NODE_LEAF));
    // In a container the node has another pid. A node in the root cgroup shares it with others.
    let is_of_node = |name: &str| match leaf_parent {
        Some(_) => cleanup::is_node_name(name),
        None => name.starts_with(&format!("{NODE_PREFIX}{pid}-")),
    };
    let mut entries = fs::read_dir(leaf_parent.unwrap_or(&own)).ok()?.flatten();
    let Some(actions) = entries.find(|entry| is_of_node(&entry.file_name().to_string_lossy()))
    else {
        return Some(EnforcedLimits::default());
    };
    let controllers = read(actions.path().join("cgroup.subtree_control")).ok()?;
    Some(EnforcedLimits::of(2, &Controller::parse_list(&controllers)))
}
