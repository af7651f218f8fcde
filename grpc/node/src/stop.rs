//! Stops a node:
//!
//! 1. Report NOT_SERVING, so that load balancers send new clients elsewhere.
//! 2. Start no further action, and wait until the running ones end, at most for the grace period.
//!    Cache and results are served as before, on new connections too: the builds of these actions
//!    go on.
//! 3. Give peers time to read the outputs of the last actions. Then replicate what no peer has, for
//!    most of the remaining grace period.
//! 4. Leave the cluster. Until here peers read inputs and outputs.
//! 5. Close the listeners, and end the calls of actions that were not started. Their clients try
//!    again, and reach the next process.
//! 6. Wait for open connections, then close the shards and join all threads.
//!
//! A second signal ends the process at once.

use crate::{
    join::{self, CacheDeparture},
    systemd::Notifier,
};
use anyhow::bail;
use base::text::format_duration;
use builds::BuildContext;
use cache::{Cache, RunningCores};
use cluster::Membership;
use executor::Workers;
use net::transport::ConnectionBalancer;
use scheduler::Executions;
use std::{
    process::ExitCode,
    rc::Rc,
    time::{Duration, Instant},
};
use tokio::{
    signal::unix::{Signal, SignalKind, signal},
    sync::watch,
};

/// How long a peer may take to ask for the outputs of an action that has ended. It runs the action
/// again if they are gone.
const OUTPUT_READ_TIME: Duration = Duration::from_secs(1);
/// How long the latest builds may be sent to their replicas.
const BUILDS_HAND_OVER_TIME: Duration = Duration::from_secs(10);
/// How long the last results may be compared and the findings be saved.
const FINDINGS_SAVE_TIME: Duration = Duration::from_secs(10);
/// How often to check for open connections.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The exit code after a second signal.
const SECOND_SIGNAL_EXIT_CODE: i32 = 130;

/// The parts of a node that take part in its shutdown.
pub(crate) struct NodeShutdown {
    /// Closes listeners and connections.
    pub(crate) drain: watch::Sender<bool>,
    /// Makes the node report that it is not ready.
    pub(crate) stopping: watch::Sender<bool>,
    pub(crate) notifier: Notifier,
    pub(crate) executions: Option<Executions>,
    pub(crate) membership: Option<Rc<Membership>>,
    /// `None` where the node takes no part in a cluster's cache.
    pub(crate) cache_departure: Option<CacheDeparture>,
    pub(crate) connections: ConnectionBalancer,
    pub(crate) cache: Cache,
    pub(crate) builds: BuildContext,
}

impl NodeShutdown {
    /// Waits for the first signal and drains the node. Returns whether that took no longer than
    /// `grace`, read when the signal arrives.
    pub(crate) async fn on_signal(
        self,
        mut signals: StopSignals,
        grace: watch::Receiver<Duration>,
    ) -> bool {
        signals.next().await;
        let grace = *grace.borrow();
        tracing::info!(?grace, "draining");
        self.notifier.stopping(grace);
        tokio::select! {
            in_time = self.drain_all(grace) => in_time,
            () = signals.next() => {
                tracing::warn!("stopped immediately by a second signal");
                std::process::exit(SECOND_SIGNAL_EXIT_CODE);
            }
        }
    }

    async fn drain_all(self, grace: Duration) -> bool {
        let deadline = tokio::time::Instant::now() + grace;
        self.stopping.send_replace(true);
        let mut in_time = true;
        if let Some(executions) = &self.executions {
            let were_running =
                executions.counts().await.is_ok_and(|now| now.schedule.executing > 0);
            in_time &= tokio::time::timeout_at(deadline, executions.drain()).await.is_ok();
            if were_running && self.membership.is_some() {
                tokio::time::sleep(OUTPUT_READ_TIME.min(grace / 10)).await;
            }
        }
        // The rest is for the connections.
        let left = deadline.saturating_duration_since(tokio::time::Instant::now());
        let blobs = async {
            if let Some(departure) = &self.cache_departure
                && tokio::time::timeout(left * 3 / 4, departure.hand_over()).await.is_err()
            {
                tracing::warn!("some blobs were not replicated to peers within the grace period");
            }
        };
        // What is left is sent after the next start.
        let builds =
            tokio::time::timeout(BUILDS_HAND_OVER_TIME.min(left / 2), self.builds.hand_over());
        let _ = tokio::join!(blobs, builds);
        if let Some(membership) = &self.membership {
            // Until here peers must find this node: they read the inputs of actions it forwarded,
            // and the outputs of actions it ran for them.
            join::leave_cluster(membership).await;
        }
        // First: clients that try again must not come back on the same connection.
        self.close_listeners();
        if let Some(executions) = &self.executions {
            executions.close();
        }
        while self.connections.open_count() > 0 && tokio::time::Instant::now() < deadline {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        in_time &= self.connections.open_count() == 0;
        if let Some(departure) = self.cache_departure.as_ref().filter(|_| in_time) {
            departure.finish();
        }
        let _ = tokio::time::timeout(FINDINGS_SAVE_TIME, self.builds.node.findings.save()).await;
        self.cache.close();
        in_time
    }

    /// Closes the listeners; open connections accept no new streams.
    fn close_listeners(&self) {
        self.drain.send_replace(true);
        self.connections.close_queues();
    }
}

/// The signals that stop a node. While this value exists they no longer kill the process.
pub(crate) struct StopSignals {
    terminate: Signal,
    interrupt: Signal,
}

impl StopSignals {
    /// Call it within the control core's runtime, before clients can connect.
    pub(crate) fn new() -> std::io::Result<Self> {
        let (terminate, interrupt) = (SignalKind::terminate(), SignalKind::interrupt());
        Ok(Self { terminate: signal(terminate)?, interrupt: signal(interrupt)? })
    }

    /// Waits for the next signal.
    pub(crate) async fn next(&mut self) {
        tokio::select! {
            _ = self.terminate.recv() => {}
            _ = self.interrupt.recv() => {}
        }
    }
}

/// Waits until all workers have ended and all shards are closed. The exit code says whether the
/// node stopped within the grace period. Call it after the control core has ended, because workers
/// end with its scheduler.
pub(crate) fn join_threads(
    in_time: bool,
    workers: Option<Workers>,
    cores: RunningCores,
) -> anyhow::Result<ExitCode> {
    let started = Instant::now();
    // After the grace period an action may still run; it ends with this process.
    if in_time && let Some(workers) = workers {
        workers.join();
    }
    if let Err(faults) = cores.join() {
        bail!("{faults} data core(s) failed");
    }
    tracing::info!(took = format_duration(started.elapsed()), "shards closed");
    if in_time {
        return Ok(ExitCode::SUCCESS);
    }
    tracing::warn!("the grace period expired: running work was abandoned");
    Ok(ExitCode::FAILURE)
}
