//! What a stream that resumes has to know about its earlier events, which Bazel does not repeat.

use crate::BuildContext;
use proto::node::{InvocationName, InvocationSource};
use reports::{
    secrets::{Secrets, fingerprints::Fingerprints},
    summaries::source,
};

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

/// The values that the build has declared.
pub(super) async fn secrets(context: &BuildContext, own: &InvocationSource) -> Secrets {
    let stored = context.fingerprints(&own.instance_name, &own.id).await;
    let error = stored.as_ref().err().map_or("its first events are lost", |it| it.message());
    let stored = stored.clone().ok().flatten().unwrap_or_else(|| {
        tracing::warn!(build = own.id, error, "the rest of a console log is withheld");
        Fingerprints::unknown().into()
    });
    Secrets::new(&context.shown_variables, [Some(stored)])
}
