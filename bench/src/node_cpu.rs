//! The CPU time of a node on this machine, including the work that it does in the background.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use nix::{time::clock_getcpuclockid, unistd::Pid};

use crate::{
    machine::listening_process,
    process_stats::{all_processes, process_tree_time},
};

/// The child process that mounts inputs for a node without root. With root, threads do this work.
const MOUNTER: &str = "sandbox-mounter";
/// A node is idle if it uses less than [`IDLE_CPU_MAX`] in this time.
const IDLE_INTERVAL: Duration = Duration::from_millis(250);
const IDLE_CPU_MAX: Duration = Duration::from_millis(8);
/// The longest wait for a node to become idle.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);

/// CPU time, in milliseconds.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CpuTime {
    /// All threads of the node and of its mounter.
    pub node_ms: f64,
    /// The node and all its descendants, including sandboxes and commands; accurate to 10 ms.
    pub tree_ms: f64,
}

impl CpuTime {
    /// The time that each of `actions` has used since `start`.
    pub(crate) fn per_action_since(self, start: Self, actions: usize) -> Self {
        Self {
            node_ms: (self.node_ms - start.node_ms) / actions as f64,
            tree_ms: (self.tree_ms - start.tree_ms) / actions as f64,
        }
    }
}

/// The process of a node.
pub(crate) struct NodeProcess {
    pub pid: u32,
}

impl NodeProcess {
    /// The node that listens on `address`, HOST:PORT.
    pub(crate) fn find(address: &str) -> Result<Self> {
        Ok(Self { pid: listening_process::require(address)? })
    }

    /// Waits until the node has finished its background work, such as deleting files, and returns
    /// its CPU time since it started.
    pub(crate) async fn cpu_time_when_idle(&self) -> Result<CpuTime> {
        let deadline = Instant::now() + IDLE_TIMEOUT;
        let mut before = self.own_time()?;
        while Instant::now() < deadline {
            tokio::time::sleep(IDLE_INTERVAL).await;
            let now = self.own_time()?;
            if now.saturating_sub(before) < IDLE_CPU_MAX {
                let tree_ms = 1e3 * process_tree_time(self.pid)?.as_secs_f64();
                return Ok(CpuTime { node_ms: 1e3 * now.as_secs_f64(), tree_ms });
            }
            before = now;
        }
        bail!(
            "the node is still busy {IDLE_TIMEOUT:?} after the last action; stop other clients, \
             and set store.scrub_bytes_per_second to 0"
        )
    }

    fn own_time(&self) -> Result<Duration> {
        let mut time = process_time(self.pid)?;
        for (pid, stat) in all_processes()? {
            if stat.parent == self.pid && listening_process::name(pid).as_deref() == Some(MOUNTER) {
                time += process_time(pid)?;
            }
        }
        Ok(time)
    }
}

/// Reads a process's CPU clock. It counts nanoseconds, and includes threads that have exited.
pub(crate) fn process_time(pid: u32) -> Result<Duration> {
    let clock = clock_getcpuclockid(Pid::from_raw(pid.cast_signed()));
    let time = clock.and_then(nix::time::clock_gettime);
    Ok(time.with_context(|| format!("reading the CPU time of process {pid}"))?.into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{
        io::{BufRead, BufReader},
        process::{Command, Stdio},
    };

    /// Whether the time of a busy child with this name counts as the time of its idle parent.
    fn child_counts(name: &str) -> bool {
        let child = format!(
            "printf {name} >/proc/$$/comm; for ((i = 0; i < 50000; i++)); do :; done; echo $$; read"
        );
        let mut parent = Command::new("bash")
            .args(["-c", "bash -c \"$0\"; exit", &child])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut child_pid = String::new();
        BufReader::new(parent.stdout.take().unwrap()).read_line(&mut child_pid).unwrap();
        let child_time = process_time(child_pid.trim().parse().unwrap()).unwrap();
        let counted = NodeProcess { pid: parent.id() }.own_time().unwrap();
        let parent_time = process_time(parent.id()).unwrap();
        // This closes stdin, which ends both processes.
        parent.wait().unwrap();
        counted.saturating_sub(parent_time) > child_time / 2
    }

    #[test]
    fn the_mounter_counts_as_the_node_and_other_children_do_not() {
        assert!(child_counts(MOUNTER));
        assert!(!child_counts("sandbox-init"));
    }
}
