//! Reads the store at startup. If that takes long, the node shows its progress on the metrics port,
//! and tells its cluster that it will be back, so that its replicas are not rebalanced.

use crate::{join, stop::StopSignals, systemd::Notifier};
use anyhow::Context;
use base::clock::Clock;
use cache::{ClaimedDisks, RecoveredDisks, RecoveryProgress};
use cluster::{ClusterConfig, OwnLoad, Recovery};
use pages::{metrics_port::StatusListener, starting::serve_while_starting};
use runtime::cpu_placement::CoreCpus;
use std::{future::pending, sync::Arc, thread, time::Duration};
use tokio::{
    runtime::Runtime,
    sync::{oneshot, watch},
    time::sleep,
};

/// A shorter recovery is not announced. Requests wait for its end.
const ANNOUNCE_AFTER: Duration = Duration::from_secs(2);
/// A recovery counts as stuck if it has finished no step for so long. `cluster.out_after` counts
/// from then on.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

/// Where a long recovery is announced.
pub(crate) struct Announcements<'a> {
    pub(crate) metrics_port: Option<&'a StatusListener>,
    /// See [`join::recovering_member`].
    pub(crate) member: Option<join::RecoveringMember>,
    pub(crate) notifier: &'a Notifier,
}

/// Reads the store. A signal ends the node meanwhile: the next start does the same again.
///
/// # Errors
/// The store can't be read.
pub(crate) fn recover_disks(
    runtime: &Runtime,
    (disks, cpus, stall_timeout): (ClaimedDisks, Vec<CoreCpus>, Duration),
    announcements: Announcements<'_>,
    stop_signals: &mut StopSignals,
) -> anyhow::Result<RecoveredDisks> {
    let Announcements { metrics_port, member, notifier } = announcements;
    let progress = Arc::new(RecoveryProgress::new(disks.layouts().count()));
    let (now, counted) = (Clock::start().seconds(), progress.clone());
    let recovery =
        runtime.spawn_blocking(move || disks.recover((&cpus, now), stall_timeout, &counted));
    let (is_running, ended) = oneshot::channel::<()>();
    // The end of this runtime closes the sockets of gossip, which the node then opens again.
    let announcer = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    thread::scope(|scope| {
        let _is_running = is_running;
        let thread = thread::Builder::new().name("recovery".to_owned());
        thread.spawn_scoped(scope, move || {
            announcer.block_on(async {
                tokio::select! {
                    _ = ended => {}
                    () = announce(&progress, metrics_port, member) => {}
                }
            });
            // A name lookup may still be running.
            announcer.shutdown_background();
        })?;
        runtime.block_on(async {
            tokio::select! {
                biased;
                never = notifier.keep_starting() => match never {},
                disks = recovery => disks?.context("reading the store"),
                () = stop_signals.next() => std::process::exit(0),
            }
        })
    })
}

/// A failure here does not stop the recovery. The node's start meets and reports it again.
async fn announce(
    progress: &RecoveryProgress,
    metrics_port: Option<&StatusListener>,
    member: Option<join::RecoveringMember>,
) {
    sleep(ANNOUNCE_AFTER).await;
    let status = || format!("recovering: {progress}\n");
    let serve = async {
        let Some(port) = metrics_port else { return };
        let Err(error) = serve_while_starting(port, &status).await;
        tracing::warn!(%error, "can't serve /readyz during the recovery");
    };
    let gossip = async {
        let Some((config, load)) = member else { return };
        if let Err(error) = gossip(progress, config, load).await {
            tracing::warn!(%error, "can't join the cluster during the recovery");
        }
    };
    tokio::join!(serve, gossip);
    pending().await
}

async fn gossip(
    progress: &RecoveryProgress,
    config: ClusterConfig,
    load: OwnLoad,
) -> Result<(), cluster::ClusterError> {
    let (own_load, announced) = watch::channel(load);
    let (_peers, membership) = cluster::start_membership(config, announced).await?;
    let report_progress = async {
        loop {
            let before = progress.steps_done();
            sleep(PROGRESS_INTERVAL).await;
            let recovery = match progress.steps_done() > before {
                true => Recovery::Progressing,
                false => Recovery::Stuck,
            };
            own_load.send_modify(|load| load.recovery = Some(recovery));
        }
    };
    tokio::select! {
        () = membership.run() => Ok(()),
        () = report_progress => Ok(()),
    }
}
