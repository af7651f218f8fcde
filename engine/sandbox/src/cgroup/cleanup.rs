//! Removes cgroups: those of this node when it ends, and those of dead nodes when a node starts. A
//! live node holds a lock on its directory, which is then left alone.

use std::{fs, io, path::Path, time::Duration};

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};

use crate::cgroup::{NODE_PREFIX, lock_directory};

/// How often to try to remove a cgroup: the kernel takes a moment to empty it after its processes
/// were killed. A bound in seconds could pass while this process gets no CPU.
pub(super) const TRIES_MAX: u32 = 2000;
pub(super) const RETRY_INTERVAL: Duration = Duration::from_millis(1);

/// Removes the cgroups of dead nodes below `parent`, as far as possible.
pub(crate) fn remove_dead_nodes(parent: &Path) {
    let Ok(entries) = fs::read_dir(parent) else { return };
    for entry in entries.filter_map(Result::ok) {
        let is_node = is_node_name(&entry.file_name().to_string_lossy());
        if is_node && let Ok(_locked) = lock_directory(&entry.path()) {
            // What cannot be removed stays for the next start and does no harm.
            let _ = remove_tree(&entry.path());
        }
    }
}

/// Whether a node gives its cgroup this name, `ringforge-PID-N`. An operator's cgroup may have the
/// same prefix, and no lock protects its processes.
pub(super) fn is_node_name(name: &str) -> bool {
    let numbers = name.strip_prefix(NODE_PREFIX).and_then(|rest| rest.split_once('-'));
    numbers.is_some_and(|(pid, attempt)| [pid, attempt].iter().all(|n| n.parse::<u32>().is_ok()))
}

/// Kills every process in a cgroup and below it, and removes them. Their depth is limited.
pub(crate) fn remove_tree(directory: &Path) -> io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            remove_tree(&entry.path())?;
        }
    }
    remove_leaf(directory)
}

fn remove_leaf(directory: &Path) -> io::Result<()> {
    for _ in 0..TRIES_MAX {
        kill_processes(directory);
        match fs::remove_dir(directory) {
            Err(error) if error.kind() == io::ErrorKind::ResourceBusy => {
                std::thread::sleep(RETRY_INTERVAL);
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            outcome => return outcome,
        }
    }
    Err(io::ErrorKind::ResourceBusy.into())
}

fn kill_processes(directory: &Path) {
    let processes = fs::read_to_string(directory.join("cgroup.procs")).unwrap_or_default();
    for pid in processes.lines().filter_map(|line| line.parse().ok()) {
        // The kernel writes 0 for a process of another pid namespace. To kill(2) 0 means this
        // process's own group.
        if pid > 0 {
            let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_cgroups_of_nodes_are_removed() {
        assert!(is_node_name("ringforge-4711-0"));
        for other in ["ringforge-cache.service", "ringforge-ci-1", "ringforge-1", "node"] {
            assert!(!is_node_name(other), "{other}");
        }
    }
}
