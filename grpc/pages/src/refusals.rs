//! What the node refuses, and why: requests by method and status.

use serde_json::{Value, json};
use server::metrics::{RefusedRequests, RequestMetrics};

/// Rows; the most frequent ones are listed.
const LISTED_MAX: usize = 12;

/// What a status of gRPC or HTTP means on this node, and what helps.
const REASONS: [(&[&str], &str); 9] = [
    (&["UNAUTHENTICATED", "401"], "missing or invalid token, password or certificate"),
    (&["PERMISSION_DENIED", "403"], "the caller lacks the permission (auth.grants)"),
    (
        &["RESOURCE_EXHAUSTED", "429", "507"],
        "a store, queue or caller limit was reached (limits, auth, store.bytes_max)",
    ),
    (&["FAILED_PRECONDITION"], "inputs are missing, or no worker has the platform properties"),
    (
        &["INVALID_ARGUMENT", "400", "413"],
        "malformed, too large, or for an instance that is not served (server.instances)",
    ),
    (&["UNIMPLEMENTED", "405", "415"], "the node does not support this request"),
    (
        &["UNAVAILABLE", "503"],
        "the node was shutting down or temporarily unavailable; clients retry",
    ),
    (&["DEADLINE_EXCEEDED", "408"], "a client or node timeout expired"),
    (&["INTERNAL", "DATA_LOSS", "UNKNOWN", "500"], "internal error: see the node's log"),
];

pub(crate) fn refusals_view(requests: &RequestMetrics) -> Value {
    let mut refused = requests.grpc.refused();
    refused.append(&mut requests.http.refused());
    refused.sort_by_key(|row| std::cmp::Reverse(row.count));
    let row = |refusal: &RefusedRequests| {
        let RefusedRequests { request, status, count } = refusal;
        json!({"request": request, "status": status, "count": count, "reason": reason(status)})
    };
    json!({
        "count": refused.iter().map(|row| row.count).sum::<u64>(),
        "kinds": refused.iter().take(LISTED_MAX).map(row).collect::<Vec<_>>(),
    })
}

fn reason(status: &str) -> &'static str {
    let matching = REASONS.iter().find(|(statuses, _)| statuses.contains(&status));
    matching.map_or("see the node's log", |(_, reason)| reason)
}
