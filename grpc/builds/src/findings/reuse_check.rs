//! Checks a reused result against real runs of its action.
//!
//! 1. Run the action. If its exit code and outputs equal the reused ones, stop.
//! 2. Run the original action, and then this one again. Only a part in which all runs of this one
//!    agree, and each run of the original differs, is due to reuse. A timestamp never passes that
//!    test, and a random part only by chance, so repeat it a few times.
//! 3. If such a part remains, turn reuse off for the command, delete the result with its original
//!    and all copies, and report it.
//! 4. Otherwise report an action that is not reproducible. If its runs fail, or agree on something
//!    else than the reused result, they supersede the original. So does a check that can't finish.

use super::{
    difference::is_test_report,
    reruns::{Rerun, report_difference},
};
use crate::{
    BuildContext,
    recall::deletion::{delete_with_copies, deletion_of},
};
use action::ExecError;
use base::digest::{digest_from_proto, parse_digest_text};
use cache::action_cache::{ResultRecord, TEST_MNEMONIC};
use proto::node::{NonReproducibleAction, OutputVersion};
use protocol::error_status::shorten_message;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::atomic::Ordering::Relaxed,
};

/// Repetitions of step 2. An output that is one of two by chance passes them in 1 of 512 checks.
const ROUNDS: usize = 4;

type Parts = BTreeMap<String, String>;

/// What the runs of step 2 have shown.
enum Verdict {
    /// Reuse has caused the difference in this part.
    Wrong(String),
    /// The runs agree with each other, but so does the original now.
    Changed,
    /// The runs agree with each other, and the original can no longer run.
    Unexplained,
    /// The runs differ from each other.
    Varies,
}

pub(super) async fn check(
    context: &BuildContext,
    rerun: &Rerun<'_>,
    original: &str,
) -> Result<(), ExecError> {
    let compared = compare(context, rerun, original).await;
    match &compared {
        Ok(()) => {}
        // The caller queues the check again.
        Err(ExecError::Overloaded | ExecError::Cancelled) => return compared,
        Err(_) => rerun.supersede(original).await?,
    }
    rerun.executions.reuse_counters().checked.fetch_add(1, Relaxed);
    compared
}

async fn compare(
    context: &BuildContext,
    rerun: &Rerun<'_>,
    original: &str,
) -> Result<(), ExecError> {
    let run = rerun.run().await?;
    let (first, reused) = (parts(&run), parts(&rerun.cached));
    if first != reused {
        if run.result.exit_code != 0 {
            rerun.supersede(original).await?;
        }
        match find_cause(rerun, &first, &reused, original).await? {
            Verdict::Wrong(part) => {
                report_wrong_reuse(context, &rerun.cached, &run, &part).await;
                exclude_command(rerun).await;
                delete_result(context, rerun).await;
                rerun.executions.reuse_counters().wrong.fetch_add(1, Relaxed);
            }
            verdict => {
                match verdict {
                    Verdict::Changed => rerun.supersede(original).await?,
                    Verdict::Unexplained => delete_result(context, rerun).await,
                    _ => {}
                }
                report_difference(context, rerun.cached.clone(), run).await;
            }
        }
    }
    Ok(())
}

/// Step 2. `first` is from the run of step 1.
async fn find_cause(
    rerun: &Rerun<'_>,
    first: &Parts,
    reused: &Parts,
    original: &str,
) -> Result<Verdict, ExecError> {
    let names = first.keys().chain(reused.keys());
    let mut stable: BTreeSet<_> = names.filter(|it| first.get(*it) != reused.get(*it)).collect();
    let mut suspects = stable.clone();
    let mut has_control = true;
    for _ in 0..ROUNDS {
        let control = run_original(rerun, original).await?;
        let again = parts(&rerun.run().await?);
        has_control &= control.is_some();
        stable.retain(|name| again.get(*name) == first.get(*name));
        let differs = |name: &String| control.iter().any(|it| it.get(name) != first.get(name));
        suspects.retain(|name| stable.contains(name) && differs(name));
        if suspects.is_empty() {
            break;
        }
    }
    Ok(match suspects.first() {
        Some(part) => Verdict::Wrong((*part).clone()),
        None if stable.is_empty() => Verdict::Varies,
        None if has_control => Verdict::Changed,
        None => Verdict::Unexplained,
    })
}

/// `None` if its inputs were evicted.
async fn run_original(rerun: &Rerun<'_>, original: &str) -> Result<Option<Parts>, ExecError> {
    let Some(original) = parse_digest_text(original) else { return Ok(None) };
    let (cas, cached) = (rerun.action.blobs(), rerun.cached.clone());
    let run = async { Rerun::prepare(rerun.executions, cas, original, cached).await?.run().await };
    match run.await {
        Ok(record) => Ok(Some(parts(&record))),
        Err(ExecError::MissingBlobs(_)) => Ok(None),
        Err(error) => Err(error),
    }
}

async fn report_wrong_reuse(
    context: &BuildContext,
    reused: &ResultRecord,
    run: &ResultRecord,
    part: &str,
) {
    let version = |record: &ResultRecord| {
        let content = shorten_message(parts(record).remove(part).unwrap_or_default());
        Some(OutputVersion { content, writer: record.writer.clone(), time_ms: record.time_ms })
    };
    let writer = run.writer.clone().unwrap_or_default();
    let found = NonReproducibleAction {
        instance_name: run.instance.clone(),
        action: run.action.to_string(),
        target: writer.target,
        mnemonic: writer.mnemonic,
        output: shorten_message(part.to_owned()),
        earlier: version(reused),
        later: version(run),
        is_rerun: true,
        is_wrong_reuse: true,
        misses: Vec::new(),
    };
    tracing::error!(
        action = found.action,
        output = found.output,
        "a reused result differs from real runs; its command is no longer reused"
    );
    let findings = &context.node.findings;
    findings.blocking(|state| state.non_reproducible.lock().insert(found)).await;
}

async fn exclude_command(Rerun { action, command, .. }: &Rerun<'_>) {
    if let Some(command) = command
        && let Err(error) = action.blobs().action_cache().exclude_from_reuse(*command).await
    {
        tracing::error!(action = %action.digest, %error, "can't turn reuse off for a command");
    }
}

/// Deletes the reused result, its original and all other copies.
async fn delete_result(context: &BuildContext, Rerun { action, .. }: &Rerun<'_>) {
    let deletion = delete_with_copies(context, deletion_of(&action.instance, action.digest)).await;
    let failures = deletion.map_or_else(|error| vec![error.message().to_owned()], |it| it.failures);
    if !failures.is_empty() {
        tracing::error!(action = %action.digest, ?failures, "a wrong reused result may remain");
    }
}

/// The parts of a result by their names. Logs contain durations, which two runs may share by
/// chance, so standard output counts only if there is nothing else.
fn parts(ResultRecord { action, result, writer, .. }: &ResultRecord) -> Parts {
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
