//! The CPU time of a node's threads, and the part of it that does not multiply with the cores.

use std::{collections::HashMap, fs};

use anyhow::{Context, Result};

/// On a small machine, these threads share the control CPUs. There is one for each action slot.
const WORKER_NAME: &str = "worker-";
/// Threads whose number grows with the machine, and which should share their work evenly.
const POOLS: [&str; 2] = ["core-", "transfer-"];
/// A thread's time beyond this multiple of its pool's mean is serial.
const IMBALANCE_MAX: f64 = 2.0;

/// Seconds of CPU time.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct CpuUse {
    pub total: f64,
    /// Of the threads that may only run on the control CPUs, or of one overloaded thread.
    pub serial: f64,
}

/// The name and the CPU time of each thread of a process so far, by thread ID.
#[derive(Default)]
pub(super) struct ThreadTimes(HashMap<String, (String, CpuUse)>);

impl ThreadTimes {
    /// The main thread runs on the control CPUs.
    pub(super) fn read(pid: u32) -> Result<Self> {
        let cpus_of = |thread: &str| {
            let status = fs::read_to_string(format!("/proc/{pid}/task/{thread}/status")).ok()?;
            status.lines().find(|line| line.starts_with("Cpus_allowed_list")).map(str::to_owned)
        };
        let control = cpus_of(&pid.to_string()).context("the node is gone")?;
        let read_thread = |entry: fs::DirEntry| {
            let statistics = fs::read_to_string(entry.path().join("schedstat")).ok()?;
            let total = statistics.split(' ').next()?.parse::<f64>().ok()? / 1e9;
            let thread = entry.file_name().into_string().ok()?;
            let name = fs::read_to_string(entry.path().join("comm")).ok()?;
            let is_serial = cpus_of(&thread)? == control && !name.starts_with(WORKER_NAME);
            let serial = if is_serial { total } else { 0.0 };
            Some((thread, (name, CpuUse { total, serial })))
        };
        let threads = fs::read_dir(format!("/proc/{pid}/task"))?.flatten();
        Ok(Self(threads.filter_map(read_thread).collect()))
    }

    pub(super) fn since(&self, before: &Self) -> CpuUse {
        let (mut sum, mut by_name) = (CpuUse::default(), HashMap::<&str, f64>::new());
        for (thread, (name, now)) in &self.0 {
            let before = before.0.get(thread).map(|(_, used)| *used).unwrap_or_default();
            sum.total += now.total - before.total;
            sum.serial += now.serial - before.serial;
            *by_name.entry(name).or_default() += now.total - before.total;
        }
        for pool in POOLS {
            let times = by_name.iter().filter(|(name, _)| name.starts_with(pool));
            let times: Vec<f64> = times.map(|(_, time)| *time).collect();
            let mean = times.iter().sum::<f64>() / times.len() as f64;
            let excesses = times.iter().map(|time| time - IMBALANCE_MAX * mean);
            sum.serial = excesses.fold(sum.serial, f64::max);
        }
        sum
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn work_that_one_thread_of_a_pool_does_alone_is_serial() {
        for (times, serial) in [([2.0, 1.0, 1.0, 4.0], 0.0), ([8.0, 0.0, 0.0, 0.0], 4.0)] {
            let threads = times.iter().enumerate().map(|(number, &total)| {
                (number.to_string(), (format!("transfer-{number}"), CpuUse { total, serial: 0.0 }))
            });
            let used = ThreadTimes(threads.collect()).since(&ThreadTimes::default());
            assert_eq!(used, CpuUse { total: 8.0, serial });
        }
    }
}
