//! The CPU time of a node's threads, and the part of it that does not multiply with the cores.

use std::{collections::HashMap, fs};

use anyhow::{Context, Result};

/// On a small machine, these threads share the control CPUs. There is one for each action slot.
const WORKER_NAME: &str = "worker-";

/// Seconds of CPU time.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct CpuUse {
    pub total: f64,
    /// Of the threads that may only run on the control CPUs.
    pub serial: f64,
}

/// The CPU time of each thread of a process so far, by thread ID.
#[derive(Default)]
pub(super) struct ThreadTimes(HashMap<String, CpuUse>);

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
            Some((thread, CpuUse { total, serial }))
        };
        let threads = fs::read_dir(format!("/proc/{pid}/task"))?.flatten();
        Ok(Self(threads.filter_map(read_thread).collect()))
    }

    pub(super) fn since(&self, before: &Self) -> CpuUse {
        self.0.iter().fold(CpuUse::default(), |sum, (thread, now)| {
            let before = before.0.get(thread).copied().unwrap_or_default();
            CpuUse {
                total: sum.total + now.total - before.total,
                serial: sum.serial + now.serial - before.serial,
            }
        })
    }
}
