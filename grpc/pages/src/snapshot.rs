//! Samples the state of the node's cores, store and scheduler for one page.

use crate::StatusPages;
use proto::node::QueueSummary;
use scheduler::{Activity, ExecutionCounts};
use server::metrics::{CoreSample, StoreDiskUsage};
use std::time::{Duration, Instant};
use tokio::time::timeout;

/// How long a page waits for the scheduler.
const ANSWER_WAIT: Duration = Duration::from_millis(500);
/// Shortest time over which the load of the cores is measured.
const BUSY_INTERVAL: Duration = Duration::from_millis(500);

pub(crate) struct NodeSnapshot {
    pub cores: Vec<CoreSample>,
    /// For each core, from 0 to 1.
    pub core_shares: Vec<f64>,
    pub connections: Vec<usize>,
    pub store_space: StoreDiskUsage,
    pub counts: Option<ExecutionCounts>,
    pub activity: Activity,
    pub queue: Option<QueueSummary>,
}

/// The load of each core between the last two measurements.
pub(crate) struct CoreLoad {
    measured_at: Instant,
    busy_time: Vec<Duration>,
    shares: Vec<f64>,
}

impl Default for CoreLoad {
    fn default() -> Self {
        Self { measured_at: Instant::now(), busy_time: Vec::new(), shares: Vec::new() }
    }
}

impl CoreLoad {
    /// The load of each core, from 0 to 1.
    fn measure(&mut self, cores: &[CoreSample]) -> Vec<f64> {
        let elapsed = self.measured_at.elapsed();
        if self.shares.len() != cores.len() || elapsed >= BUSY_INTERVAL {
            let before = |core: usize| self.busy_time.get(core).copied().unwrap_or_default();
            let share = |(core, answer): (usize, &CoreSample)| {
                let busy = answer.counts.busy_time.saturating_sub(before(core));
                (busy.as_secs_f64() / elapsed.as_secs_f64().max(1e-3)).clamp(0.0, 1.0)
            };
            self.shares = cores.iter().enumerate().map(share).collect();
            self.busy_time = cores.iter().map(|core| core.counts.busy_time).collect();
            self.measured_at = Instant::now();
        }
        self.shares.clone()
    }
}

impl StatusPages {
    pub(crate) async fn take_snapshot(&self) -> NodeSnapshot {
        let cores = self.store.sample_cores().await;
        let executions = self.executions.as_ref().filter(|_| self.context.executions().is_ok());
        let (counts, queue) = match executions {
            Some(executions) => (executions.sample_counts().await, executions.sample_queue().await),
            None => (None, None),
        };
        let busy = self.core_load.borrow_mut().measure(&cores);
        NodeSnapshot {
            core_shares: busy,
            connections: self.balancer.open_on_cores(),
            store_space: self.store.store_space(&cores),
            cores,
            counts,
            queue,
            activity: self.activity().await,
        }
    }

    /// Empty if the scheduler does not answer in time.
    pub(crate) async fn activity(&self) -> Activity {
        let Some(executions) = &self.executions else { return Activity::default() };
        let activity = timeout(ANSWER_WAIT, executions.executions().activity()).await;
        activity.ok().and_then(Result::ok).unwrap_or_default()
    }
}
