//! Reruns a sample of this node's executions (`builds.rerun_percent`), one at a time.
//!
//! 1. Wait until this node has a free slot and no action waits anywhere in the cluster.
//! 2. Run the action here as uncacheable, so that no client joins it and the cached result stays.
//! 3. Cancel it as soon as another action waits, and queue it again.
//! 4. Compare its result with the cached one. A reused one has [its own check](super::reuse_check).

use super::{difference::compare_results, reuse_check, run_of};
use crate::BuildContext;
use action::{ExecError, ExecuteOutcome, PreparedAction};
use base::{digest::Digest, reapi::requester::Requester};
use cache::{
    Access, Cas,
    action_cache::{ResultRecord, reused_run},
};
use proto::node::{NonReproducibleAction, ResultWriter, result_writer::Kind};
use scheduler::{ExecuteCall, Executions, NodeLoad, OperationWatch};
use std::{sync::Arc, time::Duration};

/// How often the queue of the cluster is checked.
const POLL: Duration = Duration::from_millis(250);

pub(super) async fn rerun_sampled_actions(context: &BuildContext) {
    let findings = &context.node.findings;
    let Some(executions) = &context.node.executions else { return };
    while let Ok((instance, action)) = findings.0.rerun_receiver.recv().await {
        while !is_idle(executions).await {
            tokio::time::sleep(POLL).await;
        }
        match rerun(context, executions, &instance, action).await {
            Ok(()) => {}
            Err(ExecError::Overloaded | ExecError::Cancelled) => {
                drop(findings.0.rerun_sender.try_send((instance, action)));
                tokio::time::sleep(POLL).await;
            }
            Err(error) => tracing::debug!(%action, %error, "can't rerun an action"),
        }
    }
}

async fn is_idle(executions: &Executions) -> bool {
    let load = *executions.load().borrow();
    load.running < load.slots && !needs_slots(&load) && !has_waiting_actions(executions).await
}

const fn needs_slots(load: &NodeLoad) -> bool {
    load.queued > 0 || load.draining || load.paused
}

async fn has_waiting_actions(executions: &Executions) -> bool {
    let summary = executions.queue_summary().await;
    !summary.is_ok_and(|summary| summary.pools.iter().all(|pool| pool.queued == 0))
}

async fn rerun(
    context: &BuildContext,
    executions: &Executions,
    instance: &str,
    action: Digest,
) -> Result<(), ExecError> {
    let findings = &context.node.findings;
    let cas = findings.0.cache.cas(instance, Access::Client);
    let cas = cas.for_other_threads().without_upstream().without_leases();
    let Some(cached) = cas.action_cache().find_record(action).await? else { return Ok(()) };
    let rerun = Rerun::prepare(executions, &cas, action, cached).await?;
    if !rerun.action.secrets.is_empty() {
        // No caller has a grant for this run, and the action may have side effects.
        return Ok(());
    }
    if let Some(original) = reused_run(&rerun.cached.result) {
        return reuse_check::check(context, &rerun, &original.action).await;
    }
    let second = rerun.run().await?;
    if second.result.exit_code != 0 {
        rerun.supersede(&action.to_string()).await?;
    }
    report_difference(context, rerun.cached, second).await;
    Ok(())
}

/// Step 4.
pub(super) async fn report_difference(
    context: &BuildContext,
    cached: ResultRecord,
    second: ResultRecord,
) {
    let findings = &context.node.findings;
    findings
        .blocking(move |state| {
            if second.result.exit_code != 0 {
                // The worker has reported the failure.
                let key = (cached.instance.clone(), cached.action.to_string());
                state.current_runs().count_cached_pass(key, run_of(&cached));
            } else if let Some(found) = compare_results(&state.cas(""), cached, second) {
                state
                    .non_reproducible
                    .lock()
                    .insert(NonReproducibleAction { is_rerun: true, ..found });
            }
        })
        .await;
}

/// An action whose cached result is compared with new runs.
pub(super) struct Rerun<'a> {
    pub(super) executions: &'a Executions,
    pub(super) action: PreparedAction,
    pub(super) cached: ResultRecord,
    /// The key of its command's observed runs.
    pub(super) command: Option<Digest>,
}

impl<'a> Rerun<'a> {
    pub(super) async fn prepare(
        executions: &'a Executions,
        cas: &Cas,
        action: Digest,
        cached: ResultRecord,
    ) -> Result<Self, ExecError> {
        let ResultWriter { target, mnemonic, .. } = cached.writer.clone().unwrap_or_default();
        // Like an action of a peer, it starts on this node immediately or is refused.
        let mut action = executions.prepare(cas, &cached.instance, action, true).await?;
        action.cacheable = false;
        action.set_requester(Requester { target, mnemonic, ..Requester::default() });
        // Otherwise each sample of an action with a timestamp would end its reuse.
        let command = action.reuse_key.take();
        Ok(Self { executions, action, cached, command })
    }

    /// Ends the reuse of the run of `original`.
    pub(super) async fn supersede(&self, original: &str) -> cache::Result<()> {
        let Some(command) = self.command else { return Ok(()) };
        let cache = self.action.blobs().action_cache();
        cache.supersede_runs(command, |run| run.action == original).await
    }

    /// Steps 2 and 3. After a timeout the exit code is not 0.
    pub(super) async fn run(&self) -> Result<ResultRecord, ExecError> {
        let Self { executions, action, .. } = self;
        let name = executions.new_operation_name();
        let call = ExecuteCall { priority: i32::MAX, forwarded: true, ..ExecuteCall::default() };
        let watch = executions.execute(name.clone(), action.clone(), call).await?;
        let outcome = tokio::select! {
            outcome = wait_for_outcome(watch.clone()) => outcome?,
            () = wait_for_other_work(executions) => {
                // If the scheduler is overloaded, the operation is abandoned instead.
                drop(executions.cancel_operation(&name).await);
                return Err(ExecError::Cancelled);
            }
        };
        if let Some(error) = outcome.error.clone().filter(|it| !matches!(it, ExecError::TimedOut)) {
            return Err(error);
        }
        let writer = ResultWriter {
            kind: Kind::Executed.into(),
            node: executions.node_id().to_owned(),
            target: action.requester.target.clone(),
            mnemonic: action.requester.mnemonic.clone(),
            ..ResultWriter::default()
        };
        Ok(ResultRecord {
            instance: action.instance.clone(),
            action: action.digest,
            result: outcome.result.clone().unwrap_or_default(),
            writer: Some(writer),
            time_ms: crate::now_ms(),
        })
    }
}

async fn wait_for_outcome(mut watch: OperationWatch) -> Result<Arc<ExecuteOutcome>, ExecError> {
    let state = watch.wait_for(|state| state.outcome.is_some()).await;
    state.ok().and_then(|state| state.outcome.clone()).ok_or(ExecError::Draining)
}

/// Returns when an action waits for a slot, or the node is drained.
async fn wait_for_other_work(executions: &Executions) {
    let mut load = executions.load();
    while tokio::time::timeout(POLL, async { drop(load.wait_for(needs_slots).await) })
        .await
        .is_err()
        && !has_waiting_actions(executions).await
    {}
}
