//! CPU time and memory of processes, read from /proc.

use std::{collections::HashMap, fs, time::Duration};

use anyhow::{Context, Result, bail};

/// Clock ticks a second in /proc/PID/stat. The kernel fixes USER_HZ at 100 on every architecture
/// that a node runs on, whatever its own tick is.
const TICKS_PER_SECOND: u64 = 100;
/// The position of `utime` among the fields behind the name.
const USER_TIME_FIELD: usize = 11;

/// The fields of /proc/PID/stat that are used.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ProcessStat {
    /// The parent process.
    pub parent: u32,
    /// User and system time of the process and of children that it has waited for, in ticks.
    pub ticks: u64,
}

/// The fields of /proc/PID/stat behind the name, which may itself hold spaces and parentheses.
fn stat_fields(line: &str) -> Option<Vec<&str>> {
    Some(line.rsplit_once(')')?.1.split_ascii_whitespace().collect())
}

/// Parses /proc/PID/stat.
pub(crate) fn parse_stat(line: &str) -> Option<ProcessStat> {
    let fields = stat_fields(line)?;
    let parent = fields.get(1)?.parse().ok()?;
    // utime, stime, cutime, cstime; the last two are signed in the manual and never below zero.
    let mut ticks = 0_u64;
    for field in fields.get(USER_TIME_FIELD..USER_TIME_FIELD + 4)? {
        ticks = ticks.checked_add(field.parse().ok()?)?;
    }
    Some(ProcessStat { parent, ticks })
}

/// Adds the ticks of `root` and its descendants. A child that was waited for is in its parent's
/// sum, a running one is counted here, so nothing counts twice.
pub(crate) fn tree_ticks(root: u32, all: &HashMap<u32, ProcessStat>) -> Option<u64> {
    all.get(&root)?;
    let mut below: HashMap<u32, Vec<u32>> = HashMap::new();
    for (pid, stat) in all {
        below.entry(stat.parent).or_default().push(*pid);
    }
    let mut sum = 0;
    let mut open = vec![root];
    // Each process has one parent and is removed when visited, so the loop ends.
    while let Some(pid) = open.pop() {
        sum += all.get(&pid).map_or(0, |stat| stat.ticks);
        open.extend(below.remove(&pid).unwrap_or_default());
    }
    Some(sum)
}

/// All processes, by their ids.
fn all_processes() -> Result<HashMap<u32, ProcessStat>> {
    let mut all = HashMap::new();
    for entry in fs::read_dir("/proc").context("reading /proc")? {
        let name = entry.context("reading /proc")?.file_name();
        let Some(pid) = name.to_str().and_then(|name| name.parse::<u32>().ok()) else {
            continue;
        };
        // A process that has ended since has no file; its parent has its time.
        if let Ok(line) = fs::read_to_string(format!("/proc/{pid}/stat"))
            && let Some(stat) = parse_stat(&line)
        {
            all.insert(pid, stat);
        }
    }
    Ok(all)
}

/// CPU time of the process tree under `pid` since it started, to 10 ms.
pub fn process_tree_time(pid: u32) -> Result<Duration> {
    match tree_ticks(pid, &all_processes()?) {
        Some(ticks) => Ok(from_ticks(ticks)),
        None => bail!("the server's process {pid} is gone"),
    }
}

/// CPU time of the process `pid` outside the kernel, to 10 ms.
pub fn user_time(pid: u32) -> Result<Duration> {
    let line = fs::read_to_string(format!("/proc/{pid}/stat"))
        .with_context(|| format!("the server's process {pid} is gone"))?;
    let ticks = stat_fields(&line).and_then(|fields| fields.get(USER_TIME_FIELD)?.parse().ok());
    ticks.map(from_ticks).context("/proc/PID/stat has an unknown format")
}

/// CPU time of this program, to 10 ms.
pub(crate) fn own_cpu_time() -> Result<Duration> {
    let line = fs::read_to_string("/proc/self/stat").context("reading /proc/self/stat")?;
    let stat = parse_stat(&line).context("/proc/self/stat has an unknown format")?;
    Ok(from_ticks(stat.ticks))
}

/// Parses a line such as `VmRSS:   1234 kB` of /proc/PID/status, to bytes.
fn parse_memory(status: &str, key: &str) -> Option<u64> {
    let line = status.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix(':'))?;
    let kib: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
    kib.checked_mul(1024)
}

fn memory_bytes(pid: u32, key: &str) -> Result<u64> {
    let status = fs::read_to_string(format!("/proc/{pid}/status"))
        .with_context(|| format!("the server's process {pid} is gone"))?;
    parse_memory(&status, key).with_context(|| format!("/proc/PID/status has no {key}"))
}

/// Resident memory of the process `pid` alone, in bytes: children share its pages.
pub fn resident_bytes(pid: u32) -> Result<u64> {
    memory_bytes(pid, "VmRSS")
}

/// The highest value that [`resident_bytes`] has had.
pub fn peak_resident_bytes(pid: u32) -> Result<u64> {
    memory_bytes(pid, "VmHWM")
}

/// A time in the ticks of /proc/stat.
pub(crate) fn to_ticks(time: Duration) -> u64 {
    time.as_millis() as u64 * TICKS_PER_SECOND / 1000
}

fn from_ticks(ticks: u64) -> Duration {
    Duration::from_millis(ticks * (1000 / TICKS_PER_SECOND))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stat_line_gives_parent_and_all_four_times() {
        let tail = "S 7 7 7 0 -1 4194304 10 20 0 0 30 4 500 6000 20 0 1 0 99 1000 200";
        let table = [
            ("1 (bash) ", Some((7, 6534))),
            ("1 (a b) ", Some((7, 6534))),
            ("1 (a) S 9 (b)) ", Some((7, 6534))),
            ("1 no parentheses ", None),
        ];
        for (head, expect) in table {
            let got = parse_stat(&format!("{head}{tail}"));
            let expect = expect.map(|(parent, ticks)| ProcessStat { parent, ticks });
            assert_eq!(got, expect, "{head}");
        }
    }

    #[test]
    fn a_cut_or_odd_stat_line_is_no_stat() {
        for line in ["", "1 (a)", "1 (a) S 7 7 7 0", "1 (a) S x 7 7 0 -1 4 1 2 0 0 30 4 5 6 2"] {
            assert_eq!(parse_stat(line), None, "{line}");
        }
        let negative = "1 (a) S 7 7 7 0 -1 4 1 2 0 0 30 -4 5 6 2";
        assert_eq!(parse_stat(negative), None);
    }

    #[test]
    fn a_tree_is_its_root_and_everything_below() {
        let stat = |parent, ticks| ProcessStat { parent, ticks };
        let all = HashMap::from([
            (1, stat(0, 1_000)),
            (2, stat(1, 100)),
            (3, stat(2, 10)),
            (4, stat(3, 1)),
            (5, stat(1, 5_000)),
        ]);
        assert_eq!(tree_ticks(2, &all), Some(111));
        assert_eq!(tree_ticks(1, &all), Some(6_111));
        assert_eq!(tree_ticks(9, &all), None);
    }

    #[test]
    fn a_loop_of_parents_ends() {
        let stat = |parent| ProcessStat { parent, ticks: 1 };
        let all = HashMap::from([(2, stat(3)), (3, stat(2))]);
        assert!(tree_ticks(2, &all).is_some(), "reused ids may look like a loop for a moment");
    }

    #[test]
    fn resident_memory_is_read_in_bytes() {
        assert_eq!(parse_memory("Name:\ta\nVmRSS:\t   12 kB\nVmX: 1 kB\n", "VmRSS"), Some(12_288));
        assert_eq!(parse_memory("Name:\ta\n", "VmRSS"), None);
        assert_eq!(parse_memory("VmRSS:\tmany kB\n", "VmRSS"), None);
    }

    #[test]
    fn this_program_has_a_stat_of_its_own() {
        assert!(user_time(std::process::id()).unwrap() <= own_cpu_time().unwrap());
        assert!(process_tree_time(std::process::id()).is_ok());
        assert!(resident_bytes(std::process::id()).unwrap() > 0);
    }
}
