//! Reruns a sample of this node's executions (`builds.rerun_percent`), one at a time.
//!
//! 1. Wait until this node has a free slot and no action waits anywhere in the cluster.
//! 2. Run the action here as uncacheable, so that no client joins it and the cached result stays.
//! 3. Cancel it as soon as another action waits, and queue it again.
//! 4. Compare its result with the cached one.

use super::{Findings, difference::compare_results, run_of};
use base::digest::Digest;
use cache::{Access, action_cache::ResultRecord};
use exec::{
    ExecError, ExecuteCall, ExecuteOutcome, Executions, NodeLoad, OperationWatch, Requester,
};
use proto::node::{NonReproducibleAction, ResultWriter, result_writer::Kind};
use std::{sync::Arc, time::Duration};

/// How often the queue of the cluster is checked.
const POLL: Duration = Duration::from_millis(250);

pub(super) async fn rerun_sampled_actions(findings: &Findings, executions: Option<Executions>) {
    let Some(executions) = executions else { return };
    while let Ok((instance, action)) = findings.0.rerun_receiver.recv().await {
        while !is_idle(&executions).await {
            tokio::time::sleep(POLL).await;
        }
        match rerun(findings, &executions, &instance, action).await {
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
    findings: &Findings,
    executions: &Executions,
    instance: &str,
    action: Digest,
) -> Result<(), ExecError> {
    let cas = findings.0.cache.cas(instance, Access::Client);
    let cas = cas.for_other_threads().without_upstream().without_leases();
    let Some(cached) = cas.action_cache().find_record(action).await? else { return Ok(()) };
    let ResultWriter { target, mnemonic, .. } = cached.writer.clone().unwrap_or_default();
    // Like an action of a peer, it starts on this node immediately or is refused.
    let mut prepared = executions.prepare(&cas, instance, action, true).await?;
    if !prepared.secrets.is_empty() {
        // No caller has a grant for this run, and the action may have side effects.
        return Ok(());
    }
    prepared.cacheable = false;
    prepared.set_requester(Requester {
        target: target.clone(),
        mnemonic: mnemonic.clone(),
        ..Requester::default()
    });
    let name = executions.new_operation_name();
    let call = ExecuteCall { priority: i32::MAX, forwarded: true, ..ExecuteCall::default() };
    let watch = executions.execute(name.clone(), prepared, call).await?;
    let outcome = tokio::select! {
        outcome = wait_for_outcome(watch.clone()) => outcome?,
        () = wait_for_other_work(executions) => {
            // If the scheduler is overloaded, the operation is abandoned instead.
            drop(executions.cancel_operation(&name).await);
            return Err(ExecError::Cancelled);
        }
    };
    if let Some(error) = outcome.error.clone().filter(|error| !matches!(error, ExecError::TimedOut))
    {
        return Err(error);
    }
    let (kind, node) = (Kind::Executed.into(), executions.node_id().to_owned());
    let second = ResultRecord {
        instance: instance.to_owned(),
        action,
        result: outcome.result.clone().unwrap_or_default(),
        writer: Some(ResultWriter { kind, node, target, mnemonic, ..ResultWriter::default() }),
        time_ms: crate::now_ms(),
    };
    let has_failed = outcome.error.is_some() || second.result.exit_code != 0;
    findings
        .blocking(move |state| {
            if has_failed {
                // The worker has reported the failure.
                let key = (cached.instance.clone(), action.to_string());
                state.current_runs().count_cached_pass(key, run_of(&cached));
            } else if let Some(found) = compare_results(&state.cas(""), cached, second) {
                state
                    .non_reproducible
                    .lock()
                    .insert(NonReproducibleAction { is_rerun: true, ..found });
            }
        })
        .await;
    Ok(())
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
