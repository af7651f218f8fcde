//! Reports whether the node is ready, on `/readyz` and by the gRPC health service. It is ready when
//! it has joined its cluster and is not isolated, its disk responds, and it is not stopping.

use cluster::StorageView;
use net::{auth::methods::GRPC_SERVICES, transport::ConnectionBalancer};
use server::{http::health::Readiness, services::failover::Isolation};
use std::{sync::Arc, time::Duration};
use tokio::{
    sync::watch,
    time::{Instant, sleep_until},
};
use tonic_health::{ServingStatus, server::HealthReporter};

/// The time for load balancers to notice that a node is not ready, and for its clients to move.
const FAILOVER_TIME: Duration = Duration::from_secs(15);

/// What readiness depends on.
pub(crate) struct ReadinessSources {
    pub(crate) joined: watch::Receiver<bool>,
    /// Whether it knows which tokens the cluster has revoked.
    pub(crate) has_tokens: watch::Receiver<bool>,
    /// Whether it knows which results the cluster has deleted.
    pub(crate) has_deletions: watch::Receiver<bool>,
    pub(crate) isolation: watch::Receiver<Isolation>,
    pub(crate) stalled: watch::Receiver<bool>,
    pub(crate) stopping: watch::Receiver<bool>,
}

impl ReadinessSources {
    pub(crate) fn current(&mut self) -> Readiness {
        let Self { stopping, stalled, joined, has_tokens, has_deletions, isolation } = self;
        let is_isolated = *isolation.borrow_and_update() >= Isolation::Lasting;
        let sources = [stopping, stalled, joined, has_tokens, has_deletions];
        match sources.map(|source| *source.borrow_and_update()) {
            [true, ..] => Readiness::Draining,
            [_, true, ..] => Readiness::Stalled,
            _ if is_isolated => Readiness::Isolated,
            [.., true, true, true] => Readiness::Serving,
            _ => Readiness::Joining,
        }
    }

    /// Publishes every change.
    pub(crate) async fn report(mut self, http: watch::Sender<Readiness>, grpc: HealthReporter) {
        let mut reported = None;
        loop {
            let readiness = self.current();
            http.send_replace(readiness);
            let status = match readiness {
                Readiness::Serving => ServingStatus::Serving,
                _ => ServingStatus::NotServing,
            };
            if reported.replace(status) != Some(status) {
                for service in GRPC_SERVICES.iter().copied().chain([""]) {
                    grpc.set_service_status(service, status).await;
                }
            }
            tokio::select! {
                Ok(()) = self.joined.changed() => {}
                Ok(()) = self.has_tokens.changed() => {}
                Ok(()) = self.has_deletions.changed() => {}
                Ok(()) = self.isolation.changed() => {}
                Ok(()) = self.stalled.changed() => {}
                Ok(()) = self.stopping.changed() => {}
                else => return,
            }
        }
    }
}

/// Reports when the node is isolated, and then has its clients reconnect. Ends with the cluster.
pub(crate) async fn follow_isolation(
    mut joined: watch::Receiver<bool>,
    mut views: watch::Receiver<Arc<StorageView>>,
    report: watch::Sender<Isolation>,
    connections: ConnectionBalancer,
) {
    // A starting node has not seen any other yet.
    drop(joined.wait_for(|joined| *joined).await);
    let (mut absent, mut failover_ends) = (views.borrow().absent.clone(), Instant::now());
    loop {
        let view = views.borrow_and_update().clone();
        if view.absent.iter().any(|node| !absent.contains(node)) {
            failover_ends = Instant::now() + FAILOVER_TIME;
        }
        absent = view.absent.clone();
        let is_recent = Instant::now() < failover_ends && !absent.is_empty();
        let isolation = match (view.is_isolated, is_recent) {
            (true, true) => Isolation::Recent,
            (true, false) => Isolation::Lasting,
            (false, true) => Isolation::Elsewhere,
            (false, false) => Isolation::None,
        };
        let before = report.send_replace(isolation);
        if view.is_isolated && before < Isolation::Lasting {
            tracing::warn!(
                absent = absent.join(", "),
                "most storage nodes have vanished, so this node is not ready; if they are gone for \
                 good, run `ringforge decommission` here"
            );
        }
        if before != isolation {
            connections.set_shedding(isolation == Isolation::Recent);
        }
        tokio::select! {
            changed = views.changed() => if changed.is_err() { return },
            () = sleep_until(failover_ends), if is_recent => {}
        }
    }
}
