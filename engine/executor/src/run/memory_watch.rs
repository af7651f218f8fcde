//! Measures the memory of a running action, and finds out whether the kernel killed one of its
//! processes for lack of memory.
//!
//! The peaks that the kernel records include file pages, so the worker takes samples:
//!
//! 1. Each sample reads the anonymous and shared memory of the action's cgroup, or without one adds
//!    up its processes. Actions of less than 40 ms are not sampled.
//! 2. The peak of the largest process, less the file pages that the samples saw, covers spikes
//!    between two samples. It counts only as far as the action's page faults explain it: a fault
//!    allocates one page, but maps at least 16 of a file.
//!
//! A memory cgroup counts the kills of its own processes. Without one there is only the count of
//! the whole node, and a kill is attributed to an action in these cases:
//!
//! * Its largest process vanished between the same two samples, whatever the exit code.
//! * It was large and failed, and the kill happened while it ran.
//! * It died of SIGKILL, and the kill happened while it ran or up to a second before.
//!
//! A wrong attribution costs one more run. A missed one could put a wrong result in the cache.

use crate::run::process_tree;
use rustix::fd::BorrowedFd;
use sandbox::KILLED_EXIT_CODE;
use sandbox::{OomKillCounter, ResourceUsage, SlotCgroup};
use std::{
    fs,
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

/// The pause between samples is a quarter of the run time so far, within these limits.
const PAUSE_MIN: Duration = Duration::from_millis(40);
const PAUSE_MAX: Duration = Duration::from_millis(500);
/// The pause is also at least this many times as long as the last sample took.
const PAUSE_FACTOR: u32 = 50;
/// The kernel kills the largest process, so one that is smaller than this is no suspect.
const VICTIM_BYTES_MIN: u64 = 16 << 20;
/// Signal 9 in a mask of /proc/PID/status.
const SIGKILL_MASK: u64 = 1 << 8;

/// Counts processes that the kernel killed because the machine, not a cgroup, ran out of memory.
/// Asking the kernel is slower than most of what is done for an action, so the count is cached.
#[derive(Debug)]
pub(crate) struct MachineOomKills {
    counter: OomKillCounter,
    last: AtomicU64,
}

impl MachineOomKills {
    pub(crate) fn new() -> Self {
        let counter = OomKillCounter::of_this_process();
        Self { last: AtomicU64::new(counter.count()), counter }
    }

    /// Asks the kernel. To be called about once a second.
    pub(crate) fn refresh(&self) -> u64 {
        let kills = self.counter.count();
        self.last.store(kills, Ordering::Relaxed);
        kills
    }

    /// The count of the last refresh.
    pub(crate) fn last_count(&self) -> u64 {
        self.last.load(Ordering::Relaxed)
    }
}

/// The memory of an action at one moment, in bytes.
#[derive(Clone, Debug, Default)]
pub(crate) struct MemorySample {
    anonymous: u64,
    /// Shared memory. A cgroup also counts the files in /tmp here.
    shared: u64,
    /// The most file pages that one process has mapped.
    mapped_files: u64,
    /// The IDs of the processes that the kernel might choose to kill, largest first.
    suspects: Vec<u32>,
}

impl MemorySample {
    /// Samples the sandbox whose init has this pidfd. It is empty once the sandbox has ended.
    pub(crate) fn take(init: BorrowedFd<'_>, cgroup: Option<&SlotCgroup>) -> Self {
        let (mut sample, mut suspects) = (Self::default(), Vec::new());
        for pid in process_tree::sandbox_processes(init).unwrap_or_default() {
            // Empty if the process has ended.
            let status = fs::read(format!("/proc/{pid}/status")).unwrap_or_default();
            let status = String::from_utf8_lossy(&status);
            let [anonymous, shared, files] =
                ["RssAnon:", "RssShmem:", "RssFile:"].map(|name| status_bytes(&status, name));
            sample.anonymous += anonymous;
            sample.shared = sample.shared.max(shared);
            sample.mapped_files = sample.mapped_files.max(files);
            if anonymous + shared >= VICTIM_BYTES_MIN && !is_dying(&status) {
                suspects.push((anonymous + shared, pid));
            }
        }
        suspects.sort_unstable();
        sample.suspects = suspects.into_iter().rev().map(|(_, pid)| pid).collect();
        // The sum above counts pages that forked processes share once for each of them.
        if let Some(memory) = cgroup.and_then(SlotCgroup::memory) {
            (sample.anonymous, sample.shared) = (memory.anonymous_bytes, memory.shared_bytes);
        }
        sample
    }

    pub(crate) const fn bytes(&self) -> u64 {
        self.anonymous + self.shared
    }
}

/// Whether /proc/PID/status shows a pending SIGKILL.
fn is_dying(status: &str) -> bool {
    let mask = status.lines().find_map(|line| line.strip_prefix("ShdPnd:"));
    let mask = mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok());
    mask.is_some_and(|mask| mask & SIGKILL_MASK != 0)
}

/// A field of /proc/PID/status; 0 if it is absent.
fn status_bytes(status: &str, name: &str) -> u64 {
    let value = status.lines().find_map(|line| line.strip_prefix(name)?.strip_suffix("kB"));
    value.and_then(|kibibytes| kibibytes.trim().parse::<u64>().ok()).unwrap_or(0) << 10
}

/// What the samples of one action have shown so far.
#[derive(Debug, Default)]
pub(crate) struct MemoryWatch {
    peak_bytes: u64,
    mapped_files_max: u64,
    /// The /tmp of the slot's previous action may not have been freed yet. It is part of this.
    shared_min: Option<u64>,
    /// Set if no cgroup counts the action's kills.
    kills: Option<KillEvidence>,
}

/// What relates the kills of the whole node to one action.
#[derive(Debug, Default)]
struct KillEvidence {
    /// The cached count when the action started.
    count_at_start: u64,
    /// The count just before the last sample.
    count: Option<u64>,
    /// Whether the count rose between any two samples.
    has_risen: bool,
    largest_process: Option<u32>,
    has_lost_process: bool,
}

impl MemoryWatch {
    /// `machine_kills` is the node's count of kills, for an action without a memory cgroup.
    pub(crate) fn new(machine_kills: Option<u64>) -> Self {
        let evidence = |count_at_start| KillEvidence { count_at_start, ..KillEvidence::default() };
        Self { kills: machine_kills.map(evidence), ..Self::default() }
    }

    /// The time until the next sample.
    pub(crate) fn pause(run_time: Duration, last_sample_time: Duration) -> Duration {
        (run_time / 4).clamp(PAUSE_MIN, PAUSE_MAX).max(last_sample_time * PAUSE_FACTOR)
    }

    /// Takes a sample. `count_kills` returns the node's current count.
    pub(crate) fn add(
        &mut self,
        take: impl FnOnce() -> MemorySample,
        count_kills: impl Fn() -> u64,
    ) {
        let count_before = self.kills.is_some().then(&count_kills);
        let sample = take();
        let shared_min = self.shared_min.unwrap_or(u64::MAX).min(sample.shared);
        self.shared_min = Some(shared_min);
        self.peak_bytes = self.peak_bytes.max(sample.bytes() - shared_min);
        self.mapped_files_max = self.mapped_files_max.max(sample.mapped_files);
        if let Some(kills) = &mut self.kills {
            kills.add(&sample.suspects, count_kills());
            // A kill during this sample may show only in the next one.
            kills.count = count_before;
        }
    }

    /// The action's peak, given what the kernel has counted for its processes.
    pub(crate) fn peak_bytes(&self, usage: ResourceUsage) -> u64 {
        let resident = usage.memory_bytes_max.saturating_sub(self.mapped_files_max);
        let faulted = usage.minor_faults.saturating_mul(rustix::param::page_size() as u64);
        self.peak_bytes.max(resident.min(faulted))
    }

    /// Whether an ended action without a memory cgroup seems to have lost a process to the kernel.
    /// `exit_code` is `None` if it did not exit by itself.
    pub(crate) fn was_killed(
        self,
        exit_code: Option<i32>,
        peak_bytes: u64,
        count_kills: impl FnOnce() -> u64,
    ) -> bool {
        let Some(mut kills) = self.kills else { return false };
        let is_killed = exit_code == Some(KILLED_EXIT_CODE);
        if kills.count.is_none() && !is_killed {
            return false;
        }
        let count = count_kills();
        kills.add(&[], count);
        kills.has_lost_process
            || (kills.has_risen && exit_code != Some(0) && peak_bytes >= VICTIM_BYTES_MIN)
            || (is_killed && count > kills.count_at_start)
    }
}

impl KillEvidence {
    fn add(&mut self, suspects: &[u32], count: u64) {
        let rises = self.count.is_some_and(|before| count > before);
        let has_vanished = self.largest_process.is_some_and(|pid| !suspects.contains(&pid));
        self.has_lost_process |= has_vanished && rises;
        self.has_risen |= rises;
        self.largest_process = suspects.first().copied();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn the_peak_has_neither_file_pages_nor_what_an_earlier_action_left() {
        for (samples, resident, expected) in [
            (&[][..], 9, 9),
            (&[(100, 0, 5), (300, 0, 5), (10, 0, 5)], 105, 300),
            (&[(100, 0, 5)], 505, 500),
            (&[(10, 0, 900)], 910, 10),
            (&[(10, 700, 0), (10, 0, 0), (10, 50, 0)], 10, 60),
        ] {
            let mut watch = MemoryWatch::new(None);
            for &(anonymous, shared, mapped_files) in samples {
                watch.add(
                    || MemorySample { anonymous, shared, mapped_files, suspects: vec![] },
                    || 0,
                );
            }
            let usage =
                ResourceUsage { memory_bytes_max: resident, minor_faults: 1, ..Default::default() };
            assert_eq!(watch.peak_bytes(usage), expected, "{samples:?}");
        }
    }

    #[test]
    fn a_file_that_was_mapped_between_two_samples_is_no_peak() {
        let memory_bytes_max = 320 * MIB;
        let pages = memory_bytes_max / rustix::param::page_size() as u64;
        for (minor_faults, expected) in [(pages, 320 * MIB), (pages / 16, 20 * MIB)] {
            let usage = ResourceUsage { memory_bytes_max, minor_faults, ..Default::default() };
            assert_eq!(MemoryWatch::new(None).peak_bytes(usage), expected);
        }
    }

    #[test]
    fn without_a_cgroup_a_kill_is_attributed_by_its_circumstances() {
        // Each sample has the large process, or 0, and the node's count of kills.
        for (samples, (exit_code, mebibytes, count), expected) in [
            (&[][..], (137, 1, 1), true),
            (&[], (137, 1, 0), false),
            (&[], (1, 1, 1), false),
            (&[(7, 0), (0, 1), (0, 1), (0, 1)], (0, 300, 1), true),
            (&[(7, 0), (7, 1), (0, 1), (0, 1)], (0, 300, 1), false),
            (&[(7, 0)], (0, 300, 1), true),
            (&[(7, 0), (7, 1), (7, 1)], (0, 300, 1), false),
            (&[(7, 0), (0, 0), (0, 1)], (0, 300, 1), false),
            (&[(0, 0), (0, 1)], (1, 300, 1), true),
            (&[(0, 0), (0, 1)], (1, 2, 1), false),
            (&[(7, 1), (7, 1)], (1, 300, 1), false),
        ] {
            let mut watch = MemoryWatch::new(Some(0));
            for &(pid, count) in samples {
                let suspects = Vec::from_iter((pid > 0).then_some(pid));
                watch.add(|| MemorySample { suspects, ..MemorySample::default() }, || count);
            }
            let found = watch.was_killed(Some(exit_code), mebibytes * MIB, || count);
            assert_eq!(found, expected, "{samples:?} {exit_code} {mebibytes}");
        }
        assert!(!MemoryWatch::new(None).was_killed(Some(137), 300 * MIB, || 1));
    }

    #[test]
    fn a_kill_during_a_sample_is_not_missed() {
        let (mut watch, count) = (MemoryWatch::new(Some(0)), std::cell::Cell::new(0));
        let take = || {
            count.set(1);
            MemorySample { suspects: vec![7], ..MemorySample::default() }
        };
        watch.add(take, || count.get());
        assert!(watch.was_killed(Some(0), 300 * MIB, || 1));
        assert!(is_dying("SigPnd:\t0000000000000000\nShdPnd:\t0000000000000100\n"));
        assert!(!is_dying("ShdPnd:\t0000000000004000\n"));
    }
}
