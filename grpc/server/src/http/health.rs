//! Health endpoints for load balancers and Kubernetes. The HTTP cache port and the metrics port
//! serve the same ones, without credentials.

use http::StatusCode;
use tokio::sync::watch;

/// Whether clients should use this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Readiness {
    /// It has not found its cluster yet.
    Joining,
    Serving,
    /// Most storage nodes have vanished.
    Isolated,
    /// Its disk does not respond.
    Stalled,
    /// It has received the signal to stop.
    Draining,
}

/// The status and body of a health endpoint; `None` for any other path.
pub fn health_response(
    path: &str,
    readiness: &watch::Receiver<Readiness>,
) -> Option<(StatusCode, &'static str)> {
    match path {
        "/healthz" => Some((StatusCode::OK, "alive\n")),
        "/readyz" => Some(match *readiness.borrow() {
            Readiness::Serving => (StatusCode::OK, "serving\n"),
            Readiness::Joining => (StatusCode::SERVICE_UNAVAILABLE, "joining\n"),
            Readiness::Isolated => (StatusCode::SERVICE_UNAVAILABLE, "isolated\n"),
            Readiness::Stalled => (StatusCode::SERVICE_UNAVAILABLE, "stalled\n"),
            Readiness::Draining => (StatusCode::SERVICE_UNAVAILABLE, "draining\n"),
        }),
        _ => None,
    }
}
