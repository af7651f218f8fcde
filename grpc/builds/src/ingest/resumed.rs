//! What a stream that resumes has to know about its earlier events, which Bazel does not repeat.

use crate::{BuildContext, events::summary::source, secrets::Secrets};
use proto::node::{InvocationName, InvocationSource};
use std::time::Duration;

/// How long a stream waits for the fingerprints. A stalled disk must not stall a build.
const SECRETS_WAIT_MAX: Duration = Duration::from_secs(20);

/// The instance in which an earlier stream began this invocation; empty if no node knows.
pub(super) async fn instance(context: &BuildContext, own: &InvocationSource) -> String {
    let name = InvocationName { id: own.id.clone(), instance_name: None };
    let is_same = |known: &InvocationSource| {
        (&known.id, &known.caller, &known.build_id) == (&own.id, &own.caller, &own.build_id)
    };
    let replicas = context.find_replicas(name, false, is_same).await;
    let replicas = replicas.map(|found| found.responses).unwrap_or_default();
    replicas.first().map(|(_, summary)| source(summary).instance_name.clone()).unwrap_or_default()
}

/// The values that the build has declared; none if no replica responds.
pub(super) async fn secrets(context: &BuildContext, own: &InvocationSource) -> Secrets {
    let found = context.secrets(&own.instance_name, &own.id);
    let found = tokio::time::timeout(SECRETS_WAIT_MAX, found).await;
    found.ok().and_then(Result::ok).unwrap_or_else(|| {
        tracing::warn!(build = own.id, "a resumed build's secrets are masked only by their names");
        Secrets::default()
    })
}
