//! The CPU time of a node on this machine, including the work that it does in the background.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use nix::{time::clock_getcpuclockid, unistd::Pid};

use load::{machine::listening_process, process_stats::process_tree_time};

/// A node is idle if it uses less than [`IDLE_CPU_MAX`] in this time.
const IDLE_INTERVAL: Duration = Duration::from_millis(250);
const IDLE_CPU_MAX: Duration = Duration::from_millis(8);
/// The longest wait for a node to become idle.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);

/// CPU time, in milliseconds.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CpuTime {
    /// All threads of the node.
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
        let mut before = process_time(self.pid)?;
        while Instant::now() < deadline {
            tokio::time::sleep(IDLE_INTERVAL).await;
            let now = process_time(self.pid)?;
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
}

/// Reads a process's CPU clock. It counts nanoseconds, and includes threads that have exited.
pub(crate) fn process_time(pid: u32) -> Result<Duration> {
    let clock = clock_getcpuclockid(Pid::from_raw(pid.cast_signed()));
    let time = clock.and_then(nix::time::clock_gettime);
    Ok(time.with_context(|| format!("reading the CPU time of process {pid}"))?.into())
}
