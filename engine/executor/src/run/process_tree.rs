//! Finds the processes of a running sandbox in /proc.

use rustix::fd::{AsRawFd, BorrowedFd};
use std::{collections::HashMap, fs, io, path::Path, time::Duration};

/// Processes that are listed of one sandbox: the largest `pid_max` of Linux.
const PROCESSES_MAX: usize = 1 << 22;

/// The CPU time that the running processes of a sandbox and their reaped children have used.
///
/// # Errors
/// Where /proc can't be read, or the sandbox has ended.
pub(crate) fn cpu_time(init: BorrowedFd<'_>) -> io::Result<Duration> {
    /// The unit of times in /proc on every architecture (`USER_HZ`).
    const TICK_MILLIS: u64 = 10;
    let mut ticks = 0;
    for process in sandbox_processes(init)? {
        // Empty where the process has ended.
        let stat = fs::read_to_string(format!("/proc/{process}/stat")).unwrap_or_default();
        let fields = stat.rsplit_once(") ").map_or("", |(_, fields)| fields).split(' ');
        // utime, stime, cutime and cstime.
        ticks += fields.skip(11).take(4).filter_map(|time| time.parse::<u64>().ok()).sum::<u64>();
    }
    Ok(Duration::from_millis(ticks * TICK_MILLIS))
}

/// All processes of a sandbox but its init, of which `init` is the pidfd.
///
/// # Errors
/// Where /proc can't be read, or the sandbox has ended.
pub(crate) fn sandbox_processes(init: BorrowedFd<'_>) -> io::Result<Vec<u32>> {
    let init = pid_of(init)?;
    if Path::new("/proc/thread-self/children").exists() {
        return Ok(descendants(init, listed_children));
    }
    let mut children = all_children()?;
    Ok(descendants(init, |parent| children.remove(&parent).unwrap_or_default()))
}

fn descendants(ancestor: u32, mut children_of: impl FnMut(u32) -> Vec<u32>) -> Vec<u32> {
    let (mut found, mut next) = (children_of(ancestor), 0);
    while let Some(&process) = found.get(next).filter(|_| found.len() < PROCESSES_MAX) {
        found.extend(children_of(process));
        next += 1;
    }
    found
}

/// The children that a kernel with CONFIG_PROC_CHILDREN lists; none if the process has ended.
fn listed_children(parent: u32) -> Vec<u32> {
    let mut children = Vec::new();
    for thread in fs::read_dir(format!("/proc/{parent}/task")).into_iter().flatten().flatten() {
        let list = fs::read_to_string(thread.path().join("children")).unwrap_or_default();
        children.extend(list.split_whitespace().filter_map(|pid| pid.parse::<u32>().ok()));
    }
    children
}

/// The children of every process of the machine.
fn all_children() -> io::Result<HashMap<u32, Vec<u32>>> {
    let mut children = HashMap::<u32, Vec<u32>>::new();
    for process in fs::read_dir("/proc")? {
        let process = process?;
        let Some(pid) = process.file_name().to_str().and_then(|name| name.parse().ok()) else {
            continue;
        };
        // Empty where the process has ended.
        let stat = fs::read_to_string(process.path().join("stat")).unwrap_or_default();
        if let Some(parent) = parent_pid(&stat) {
            children.entry(parent).or_default().push(pid);
        }
    }
    Ok(children)
}

/// The parent in the text of /proc/PID/stat. The program's name before it may hold anything.
fn parent_pid(stat: &str) -> Option<u32> {
    let (_, rest) = stat.rsplit_once(") ")?;
    rest.split(' ').nth(1)?.parse().ok()
}

fn pid_of(pidfd: BorrowedFd<'_>) -> io::Result<u32> {
    let text = fs::read_to_string(format!("/proc/self/fdinfo/{}", pidfd.as_raw_fd()))?;
    let pid = text.lines().find_map(|line| line.strip_prefix("Pid:")).map(str::trim);
    // -1 for a process that has ended.
    pid.and_then(|pid| pid.parse().ok()).ok_or(io::ErrorKind::NotFound.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_ways_find_a_child() {
        let mut child = std::process::Command::new("sleep").arg("600").spawn().unwrap();
        let own = std::process::id();
        let found = [listed_children(own), all_children().unwrap().remove(&own).unwrap()];
        child.kill().unwrap();
        child.wait().unwrap();
        assert!(found.iter().all(|children| children.contains(&child.id())), "{found:?}");
    }

    #[test]
    fn the_parent_is_found_after_any_program_name() {
        for (stat, found) in [
            ("7 (sh) S 3 7 7 0", Some(3)),
            ("7 (a) S 9 (b) R 4 7 7 0", Some(4)),
            ("7 (sh)", None),
            ("", None),
        ] {
            assert_eq!(parent_pid(stat), found, "{stat}");
        }
    }
}
