//! Reports whether the node is ready, on `/readyz` and by the gRPC health service. It is ready when
//! it has joined its cluster, its disk responds, and it is not stopping.

use net::auth::methods::GRPC_SERVICES;
use server::http::health::Readiness;
use tokio::sync::watch;
use tonic_health::{ServingStatus, server::HealthReporter};

/// What readiness depends on.
pub(crate) struct ReadinessSources {
    pub(crate) joined: watch::Receiver<bool>,
    /// Whether it knows which tokens the cluster has revoked.
    pub(crate) has_tokens: watch::Receiver<bool>,
    pub(crate) stalled: watch::Receiver<bool>,
    pub(crate) stopping: watch::Receiver<bool>,
}

impl ReadinessSources {
    pub(crate) fn current(&mut self) -> Readiness {
        let sources =
            [&mut self.stopping, &mut self.stalled, &mut self.joined, &mut self.has_tokens];
        match sources.map(|source| *source.borrow_and_update()) {
            [true, ..] => Readiness::Draining,
            [_, true, ..] => Readiness::Stalled,
            [_, _, false, _] | [.., false] => Readiness::Joining,
            _ => Readiness::Serving,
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
                Ok(()) = self.stalled.changed() => {}
                Ok(()) = self.stopping.changed() => {}
                else => return,
            }
        }
    }
}
