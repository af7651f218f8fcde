//! Explains why the actions of a build missed the cache, grouped by root cause.
//!
//! 1. `history` loads the actions of the build, and those of earlier builds in its instance.
//! 2. `analysis` finds the most similar earlier action for each miss, and compares the two.
//! 3. If a changed input is the output of another action, that action is compared too.
//! 4. [`reports::explain`] counts the misses that each root cause reaches.
//!
//! Actions that run on a client upload no inputs. `uploaded_logs` reads those from the execution
//! logs that Bazel has uploaded.

mod analysis;
mod history;
pub(crate) mod reader;
mod text_diff;
pub(super) mod uploaded_logs;

pub use self::text_diff::DIFF_HIDDEN;

use crate::{
    Builds,
    blocking::run_blocking,
    explain::{
        analysis::Analysis, history::ActionHistory, reader::Reader, uploaded_logs::UploadedLogs,
    },
    queries::{no_such_build, with_gaps},
};
use base::text::{format_count, format_duration, printable, shell_word};
use proto::node::{
    BuildExplanation, BuildSummary, CallFilter, ExplainBuildRequest, MissCause, StoredBuild,
    miss_cause::Kind,
};
use protocol::error_status::stopping_status;
use reports::{
    explain::{paths, subject},
    label::is_target,
    summaries::{gaps_text, times},
};
use tonic::Status;

/// Builds that are searched for one that a request names by a prefix or a target.
const NAMED_BUILDS_MAX: u32 = 500;

impl Builds {
    /// # Errors
    /// NOT_FOUND for an unknown build or target.
    pub async fn explain(&self, request: ExplainBuildRequest) -> Result<BuildExplanation, Status> {
        let permit = self.context.analyses.clone().acquire_owned().await;
        // The reader stops when the caller has gone away.
        let (reader, _caller) = Reader::new(self.clone().for_peer(false));
        let explained = run_blocking(&self.context.node.control_runtime, move || {
            let _permit = permit;
            let explained = explain_blocking(&reader, &request);
            let mut explanation = explained.map_err(|error| with_gaps(error, &reader.gaps()))?;
            explanation.notes.extend(gaps_text(&reader.gaps()));
            Ok(explanation)
        });
        explained.await.ok_or_else(stopping_status)?
    }
}

fn explain_blocking(
    reader: &Reader,
    request: &ExplainBuildRequest,
) -> Result<BuildExplanation, Status> {
    let target = &*request.target;
    let mut notes = Vec::new();
    let (build, records) = select_build(reader, request, &mut notes)?;
    let build = &build;
    let mut history = ActionHistory::of_build(build, records);
    let misses = history.misses(target);
    let counted = build.counts.as_ref().map_or(0, |counts| counts.misses);
    if target.is_empty() && counted > misses.len() as u64 {
        notes.push(format!(
            "{} more misses are counted but not explained: they repeat a lookup, name no action, \
             exceed the size of a record, or were served by a node that does not respond.",
            format_count(counted - misses.len() as u64)
        ));
    }
    if build.counts.as_ref().is_none_or(|counts| counts.hits + counts.misses == 0) {
        notes.push(
            "The build looked up no action here. Bazel makes no lookup for what its output base \
             already has, or with --noremote_accept_cached."
                .to_owned(),
        );
    }
    if !misses.is_empty() {
        history.add_earlier_builds(reader, build)?;
    }
    if history.is_partial {
        notes.push("Not all earlier builds were searched.".to_owned());
    }
    let mut explanation = analyze(reader, &mut history, &build.instance_name, target);
    text_diff::add_diffs(reader, build, &mut explanation.causes);
    if reader.is_stopped() {
        notes.push("The analysis hit its time limit, and is incomplete.".to_owned());
    }
    if explanation.causes.iter().any(needs_logs) {
        let flag = if target.is_empty() { String::new() } else { shell_word(&printable(target)) };
        let flag = if target.is_empty() { flag } else { format!(" --target {flag}") };
        notes.push(format!(
            "Actions that run on a client do not upload their inputs. To see which differ, run \
             both builds with --execution_log_compact_file=FILE and --bes_backend, which uploads \
             the log. Or compare the files (before Bazel 7.4: --execution_log_json_file=FILE): \
             ringforge explain{flag} --logs OLD NEW"
        ));
    }
    explanation.notes.extend(notes);
    let [_, ago] = times(build);
    let place = format!("build {} ({} ago)", build.id, format_duration(ago));
    let subject = subject(explanation.misses, target, &place);
    Ok(BuildExplanation { build: Some(build.clone()), subject, ..explanation })
}

/// Execution logs are large, so they are read only if the CAS leaves a question open.
fn analyze(
    reader: &Reader,
    history: &mut ActionHistory,
    instance: &str,
    target: &str,
) -> BuildExplanation {
    let run = |history: &ActionHistory, logs: &UploadedLogs| {
        Analysis::new(reader, history, instance, logs).explain(&history.misses(target))
    };
    let mut explanation = run(history, &UploadedLogs::default());
    // A generated input without a known producer may come from a local step.
    let may_be_output = |cause: &MissCause| input_path(cause).is_some_and(paths::is_generated);
    if explanation.causes.iter().any(|cause| needs_logs(cause) || may_be_output(cause)) {
        let logs = UploadedLogs::load(reader, instance, history, target);
        if !logs.is_empty() && !reader.is_stopped() {
            explanation = run(history, &logs);
        }
        explanation.notes.extend(logs.notes);
    }
    explanation
}

fn needs_logs(cause: &MissCause) -> bool {
    [analysis::INPUTS_MISSING, analysis::ACTION_MISSING].contains(&&*cause.summary)
}

fn input_path(cause: &MissCause) -> Option<&str> {
    Some(&cause.differences.first().filter(|_| cause.kind() == Kind::Input)?.name)
}

/// The build that a request names, and the records that the nodes have of it.
fn select_build(
    reader: &Reader,
    ExplainBuildRequest { id, instance_name, target }: &ExplainBuildRequest,
    notes: &mut Vec<String>,
) -> Result<(BuildSummary, Vec<StoredBuild>), Status> {
    let filter = CallFilter {
        id: id.clone(),
        instance_name: instance_name.clone(),
        ..CallFilter::default()
    };
    let mut named = reader.builds(filter, NAMED_BUILDS_MAX)?;
    if named.iter().any(|build| build.summary.id == *id) {
        named.retain(|build| build.summary.id == *id);
    }
    let latest = named.first().ok_or_else(no_such_build)?;
    if target.is_empty() {
        return Ok((latest.summary.clone(), reader.records(latest)));
    }
    let mut without_misses: Option<(BuildSummary, _)> = None;
    for build in named.into_iter().take_while(|_| reader.may_search()) {
        let records = reader.records(&build);
        let targets = records.iter().flat_map(|record| &record.targets);
        let targets = targets.filter(|stored| is_target(&stored.target, target));
        match targets.flat_map(|stored| &stored.actions).map(history::is_miss).max() {
            Some(true) => {
                let later = without_misses.map(|(later, _)| later.id);
                notes.extend(later.map(|id| format!("In the later build {id}, none missed.")));
                return Ok((build.summary, records));
            }
            Some(false) => _ = without_misses.get_or_insert((build.summary, records)),
            None => {}
        }
    }
    without_misses.ok_or_else(|| {
        Status::not_found(format!(
            "there is no record of an action of {} in the latest builds: `ringforge build` lists \
             them and, with an ID, their targets. HTTP clients and some tools report no targets",
            printable(target).chars().take(300).collect::<String>()
        ))
    })
}
