//! One build: its events joined with its calls, and what its events say about its actions.

use crate::{
    BuildContext, Builds,
    queries::{add_gaps, no_such_build},
};
use proto::node::{
    BuildReport, ExecutionFilter, GetBuildRequest, GetInvocationRequest, Invocation,
    InvocationFailure, InvocationFile, InvocationFilter, InvocationName, InvocationSummary,
    ListInvocationsRequest, ReadKeptFileRequest,
};
use reports::{
    secrets::{FINGERPRINTS_FILE, Secrets, fingerprints::Fingerprints},
    summaries::{action_digest, details, source},
};
use std::{sync::Arc, time::Duration};
use tonic::{Code, Status};

/// A stalled disk must not stall a stream or the page of an action.
const SECRETS_WAIT_MAX: Duration = Duration::from_secs(20);

/// A build has at least one of the two.
pub struct Build {
    pub events: Option<Invocation>,
    pub calls: Option<BuildReport>,
}

impl Builds {
    /// The build that `request` names by its ID or a prefix of it.
    pub async fn get(
        &self,
        request: GetInvocationRequest,
        executions: Option<ExecutionFilter>,
    ) -> Result<Build, Status> {
        let name = request.name.clone().unwrap_or_default();
        let find_calls = |id: &str, instance_name: Option<String>| {
            let (id, executions) = (id.to_owned(), executions.clone());
            self.calls(GetBuildRequest { id, instance_name, executions, record_id: 0 })
        };
        let events = found(self.invocation(request).await)?;
        let own = events.as_ref().and_then(|events| events.summary.as_ref()).map(source).cloned();
        if own.as_ref().is_none_or(|own| own.id != name.id) {
            // Both kinds of parts match prefixes, and an exact match in either one wins.
            match find_calls(&name.id, name.instance_name).await {
                Ok(calls) if own.is_none() || has_id(&calls, &name.id) => {
                    return Ok(Build { events: None, calls: Some(calls) });
                }
                Err(error) if own.is_none() => return Err(error),
                _ => {}
            }
        }
        let (mut events, own) = events.zip(own).ok_or_else(no_such_build)?;
        // `--bes_instance_name` may put the events in another instance than the calls.
        for instance_name in [Some(own.instance_name), None] {
            let calls = found(find_calls(&own.id, instance_name).await)?;
            if let Some(calls) = calls.filter(|calls| has_id(calls, &own.id)) {
                events.failures.iter_mut().for_each(|failure| add_action(failure, &calls));
                add_gaps(&mut events.gaps, &calls.gaps);
                return Ok(Build { events: Some(events), calls: Some(calls) });
            }
        }
        Ok(Build { events: Some(events), calls: None })
    }

    /// The execution log that a build has announced in its events.
    pub(crate) async fn execution_log(
        &self,
        instance: &str,
        id: &str,
    ) -> Result<Option<InvocationFile>, Status> {
        let Some((name, _)) = self.find_events(instance, id).await? else { return Ok(None) };
        let request =
            GetInvocationRequest { name: Some(name), target_count: 1, ..Default::default() };
        Ok(found(self.invocation(request).await)?.and_then(|events| events.execution_log))
    }

    /// Finds the events of a build whose calls are in `instance`. `--bes_instance_name` may put
    /// them in another one. Fails if only nodes that do not respond may have them.
    async fn find_events(
        &self,
        instance: &str,
        id: &str,
    ) -> Result<Option<(InvocationName, InvocationSummary)>, Status> {
        if id.is_empty() {
            return Ok(None);
        }
        let filter = Some(InvocationFilter { ids: vec![id.to_owned()], ..Default::default() });
        let list = self.list_invocations(ListInvocationsRequest { filter, count: 0 }).await?;
        let best =
            list.invocations.into_iter().min_by_key(|it| source(it).instance_name != instance);
        if best.is_none() && !list.unreachable_nodes.is_empty() {
            let nodes = list.unreachable_nodes.join(", ");
            return Err(Status::unavailable(format!("these nodes do not respond: {nodes}")));
        }
        Ok(best.map(|summary| {
            let instance_name = Some(source(&summary).instance_name.clone());
            (InvocationName { id: id.to_owned(), instance_name }, summary)
        }))
    }
}

impl BuildContext {
    /// The secret values that a build has declared in its events.
    pub async fn secrets(&self, instance: &str, id: &str) -> Result<Secrets, Status> {
        Ok(Secrets::new(&self.shown_variables, [self.fingerprints(instance, id).await?]))
    }

    /// `None` for a build without events.
    pub(crate) async fn fingerprints(
        &self,
        instance: &str,
        id: &str,
    ) -> Result<Option<Arc<Fingerprints>>, Status> {
        let read = tokio::time::timeout(SECRETS_WAIT_MAX, self.read_fingerprints(instance, id));
        read.await.map_err(|_| Status::unavailable("the store of builds does not respond"))?
    }

    async fn read_fingerprints(
        &self,
        instance: &str,
        id: &str,
    ) -> Result<Option<Arc<Fingerprints>>, Status> {
        let builds = Builds::of_node(self);
        let Some((name, summary)) = builds.find_events(instance, id).await? else {
            return Ok(None);
        };
        let request = ReadKeptFileRequest { name: Some(name), hash: FINGERPRINTS_FILE.to_owned() };
        let stored = found(builds.unmasked_kept_file(request).await)?.unwrap_or_default().data;
        let damaged = || Status::data_loss("the fingerprints of this build's secrets are damaged");
        // The first events have the options.
        let lacks_start = summary.received.first().is_some_and(|range| range.first > 1);
        if lacks_start || (stored.len() as u64) < details(&summary).fingerprint_bytes {
            return Err(damaged());
        }
        let mut fingerprints = Fingerprints::decode(&stored).ok_or_else(damaged)?;
        // A client of any other instance can publish events with this ID.
        if source(&summary).instance_name != instance {
            fingerprints.allowed_variables.clear();
        }
        Ok(Some(Arc::new(fingerprints)))
    }
}

fn found<T>(outcome: Result<T, Status>) -> Result<Option<T>, Status> {
    match outcome {
        Err(error) if error.code() == Code::NotFound => Ok(None),
        outcome => outcome.map(Some),
    }
}

fn has_id(report: &BuildReport, id: &str) -> bool {
    report.summary.as_ref().is_some_and(|summary| summary.id == id)
}

/// Bazel reports neither the digest nor the exit code of a remote action, but its node knows them.
fn add_action(failure: &mut InvocationFailure, calls: &BuildReport) {
    let failed = calls.failed.iter();
    let same = failed.filter(|one| one.target == failure.label && one.mnemonic == failure.mnemonic);
    let actions: Vec<_> = same.filter_map(|one| one.action.as_ref()).collect();
    let Some(first) = actions.first() else { return };
    if failure.exit_code == 0 && actions.iter().all(|one| one.exit_code == first.exit_code) {
        failure.exit_code = first.exit_code;
    }
    if actions.iter().all(|one| one.hash == first.hash) {
        failure.action = action_digest(first).map(|digest| digest.to_string()).unwrap_or_default();
    }
}
