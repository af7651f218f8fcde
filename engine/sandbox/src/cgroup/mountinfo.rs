//! Finds this process's own cgroups in /proc/self/cgroup and /proc/self/mountinfo.

use crate::mount_table::{MountEntry, parse_mount_table};
use std::path::{Path, PathBuf};

/// A cgroup controller that can limit actions, by the kernel's name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Controller {
    Memory,
    Pids,
    Cpu,
}

impl Controller {
    pub(crate) const ALL: [Controller; 3] = [Controller::Memory, Controller::Pids, Controller::Cpu];

    pub(crate) const fn name(self) -> &'static str {
        match self {
            Controller::Memory => "memory",
            Controller::Pids => "pids",
            Controller::Cpu => "cpu",
        }
    }

    /// Parses a list such as `cgroup.controllers`.
    pub(crate) fn parse_list(list: &str) -> Vec<Controller> {
        let is_listed = |one: &Controller| list.split_whitespace().any(|name| name == one.name());
        Controller::ALL.into_iter().filter(is_listed).collect()
    }
}

/// The directory of this process's cgroup in version 2; None where that is not mounted. `own` is
/// the text of /proc/self/cgroup, `mounts` that of /proc/self/mountinfo.
pub(crate) fn find_v2(cgroups: &str, mounts: &str) -> Option<PathBuf> {
    let path = cgroups.lines().find_map(|line| line.strip_prefix("0::"))?;
    parse_mount_table(mounts.as_bytes())
        .find(|mount| mount.filesystem == "cgroup2")?
        .cgroup_directory(path)
}

/// The directories of this process's cgroups in version 1, one for each mounted controller.
pub(crate) fn find_v1(cgroups: &str, mounts: &str) -> Vec<(Controller, PathBuf)> {
    let find_one = |controller: Controller| {
        let has = |list: &str| list.split(',').any(|name| name == controller.name());
        let path = cgroups.lines().find_map(|line| {
            let (_, rest) = line.split_once(':')?;
            let (list, path) = rest.split_once(':')?;
            has(list).then_some(path)
        })?;
        let mount = parse_mount_table(mounts.as_bytes())
            .find(|mount| mount.filesystem == "cgroup" && has(&mount.options))?;
        Some((controller, mount.cgroup_directory(path)?))
    };
    Controller::ALL.into_iter().filter_map(find_one).collect()
}

impl MountEntry {
    /// The directory of the cgroup `path`; None if this mount does not show it.
    fn cgroup_directory(&self, path: &str) -> Option<PathBuf> {
        let below = Path::new(path).strip_prefix(&self.root).ok()?;
        let is_plain = below.components().all(|part| part.as_os_str() != "..");
        is_plain.then(|| self.mount_point.join(below))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HYBRID: &str = "\
        29 24 0:25 / /sys/fs/cgroup ro,nosuid - tmpfs tmpfs ro,mode=755\n\
        30 29 0:26 / /sys/fs/cgroup/unified rw,nosuid shared:10 - cgroup2 cgroup2 rw,nsdelegate\n\
        33 29 0:29 / /sys/fs/cgroup/cpu,cpuacct rw shared:15 - cgroup cgroup rw,cpu,cpuacct\n\
        34 29 0:30 /docker/a /sys/fs/cgroup/memory rw - cgroup cgroup rw,memory\n";

    #[test]
    fn version_1_has_a_cgroup_for_each_controller() {
        let own = "12:cpu,cpuacct:/system.slice/x\n4:memory:/docker/a/b\n0::/init.scope\n";
        let found = find_v1(own, HYBRID);
        let expected = [
            (Controller::Memory, PathBuf::from("/sys/fs/cgroup/memory/b")),
            (Controller::Cpu, PathBuf::from("/sys/fs/cgroup/cpu,cpuacct/system.slice/x")),
        ];
        assert_eq!(found, expected);
        let unified = find_v2(own, HYBRID).unwrap();
        assert_eq!(unified, Path::new("/sys/fs/cgroup/unified/init.scope"));
    }

    #[test]
    fn the_cgroup_of_a_systemd_unit_is_found() {
        let mounts = "30 29 0:26 / /sys/fs/cgroup rw - cgroup2 cgroup2 rw,nsdelegate\n";
        let own = "0::/system.slice/ringforge.service\n";
        let expected = Path::new("/sys/fs/cgroup/system.slice/ringforge.service");
        assert_eq!(find_v2(own, mounts).unwrap(), expected);
        assert_eq!(find_v1(own, mounts), []);
    }

    #[test]
    fn a_cgroup_that_is_not_mounted_is_not_found() {
        let mounts = "30 29 0:26 /a /sys/fs/cgroup rw - cgroup2 cgroup2 rw\n";
        for own in ["0::/b\n", "0::/a/../b\n", "0::/../x\n", "1:cpu:/a\n", ""] {
            assert_eq!(find_v2(own, mounts), None, "{own}");
        }
        for mounts in ["", "x", "1 2 3\n - cgroup2"] {
            assert_eq!(find_v2("0::/\n", mounts), None, "{mounts}");
        }
        let escaped = "1 2 0:1 / /with\\040blank rw - cgroup2 c rw\n";
        assert_eq!(find_v2("0::/\n", escaped).unwrap(), Path::new("/with blank"));
    }

    #[test]
    fn controllers_are_matched_by_whole_words() {
        assert_eq!(
            Controller::parse_list("cpuset io memory pids\n"),
            [Controller::Memory, Controller::Pids]
        );
    }
}
