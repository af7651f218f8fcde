//! Checks a reused result against real runs of its action.
//!
//! 1. Run the action. If its exit code and outputs equal the reused ones, stop.
//! 2. Run it again. What differs between the two runs says nothing about reuse.
//! 3. If they agree on something else than the reused result, turn reuse off for the command,
//!    delete the result with its original and all copies, and report it.

use super::{difference::is_test_report, reruns::Rerun};
use crate::{
    BuildContext,
    recall::deletion::{delete_with_copies, deletion_of},
};
use base::digest::digest_from_proto;
use cache::action_cache::{ResultRecord, TEST_MNEMONIC};
use exec::ExecError;
use net::protocol::error_status::shorten_message;
use proto::node::{NonReproducibleAction, OutputVersion};
use std::{collections::BTreeMap, sync::atomic::Ordering::Relaxed};

pub(super) async fn check(context: &BuildContext, rerun: &Rerun<'_>) -> Result<(), ExecError> {
    let counters = rerun.executions.reuse_counters();
    let reused = parts(&rerun.cached);
    let run = rerun.run().await?;
    let first = parts(&run);
    let second = if first == reused { first.clone() } else { parts(&rerun.run().await?) };
    let differs = |name: &&String| {
        first.get(*name) == second.get(*name) && first.get(*name) != reused.get(*name)
    };
    if let Some(name) = first.keys().chain(reused.keys()).find(differs) {
        let version = |parts: &BTreeMap<String, String>, record: &ResultRecord| {
            let content = shorten_message(parts.get(name).cloned().unwrap_or_default());
            Some(OutputVersion { content, writer: record.writer.clone(), time_ms: record.time_ms })
        };
        let writer = run.writer.clone().unwrap_or_default();
        let found = NonReproducibleAction {
            instance_name: run.instance.clone(),
            action: run.action.to_string(),
            target: writer.target,
            mnemonic: writer.mnemonic,
            output: shorten_message(name.clone()),
            earlier: version(&reused, &rerun.cached),
            later: version(&first, &run),
            is_rerun: true,
            is_wrong_reuse: true,
            misses: Vec::new(),
        };
        tracing::error!(
            action = found.action,
            output = found.output,
            "a reused result differs from two real runs; its command is no longer reused"
        );
        let findings = &context.node.findings;
        findings.blocking(|state| state.non_reproducible.lock().insert(found)).await;
        withdraw(context, rerun).await;
        counters.wrong.fetch_add(1, Relaxed);
    }
    counters.checked.fetch_add(1, Relaxed);
    Ok(())
}

async fn withdraw(context: &BuildContext, Rerun { action, .. }: &Rerun<'_>) {
    let mut failures = Vec::new();
    if let Some(command) = action.reuse_key {
        let excluded = action.blobs().action_cache().exclude_from_reuse(command).await;
        failures.extend(excluded.err().map(|error| error.to_string()));
    }
    match delete_with_copies(context, deletion_of(&action.instance, action.digest)).await {
        Ok(deletion) => failures.extend(deletion.failures),
        Err(error) => failures.push(error.message().to_owned()),
    }
    if !failures.is_empty() {
        tracing::error!(action = %action.digest, ?failures, "a wrong reused result may remain");
    }
}

/// The parts of a result by their names. Logs contain durations, which two runs may share by
/// chance, so standard output counts only if there is nothing else.
fn parts(ResultRecord { action, result, writer, .. }: &ResultRecord) -> BTreeMap<String, String> {
    let mnemonic = writer.as_ref().map_or("", |writer| &writer.mnemonic);
    let text = |wire: &Option<_>| {
        let digest = digest_from_proto(action.function(), wire.as_ref());
        digest.map(|digest| digest.to_string()).unwrap_or_default()
    };
    let files = result.output_files.iter().map(|it| (it.path.clone(), text(&it.digest)));
    let directories = result.output_directories.iter().map(|it| {
        let digest = it.tree_digest.clone().or_else(|| it.root_directory_digest.clone());
        (it.path.clone(), text(&digest))
    });
    let links =
        result.output_symlinks.iter().map(|it| (it.path.clone(), format!("-> {}", it.target)));
    let mut parts: BTreeMap<_, _> = files.chain(directories).chain(links).collect();
    if parts.is_empty() && mnemonic != TEST_MNEMONIC {
        parts.insert("(stdout)".to_owned(), text(&result.stdout_digest));
    }
    parts.retain(|path, _| !is_test_report(path, mnemonic));
    for file in result.output_files.iter().filter(|file| !is_test_report(&file.path, mnemonic)) {
        let mode = if file.is_executable { "executable" } else { "not executable" };
        parts.insert(format!("{} (mode)", file.path), mode.to_owned());
    }
    parts.insert("(exit code)".to_owned(), result.exit_code.to_string());
    parts
}
