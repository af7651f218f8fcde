//! `ringforge recall`: deletes the results of a writer, and what was built from them.

use anyhow::ensure;
use base::text::{align_columns, printable};
use clap::ArgGroup;
use client::{
    findings::{ScopeArguments, time_text, writer_text},
    output, progress,
};
use proto::node::{RecallRequest, RecallResponse};
use reports::message_json::message_json;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Results that are printed; JSON has more.
const RESULTS_SHOWN_MAX: usize = 50;

/// The arguments of `ringforge recall`.
#[derive(Debug, clap::Args)]
#[command(
    group(ArgGroup::new("conditions").required(true).multiple(true)),
    after_help = "Selects the results that meet all conditions, in the whole cluster. Requires the \
        admin permission, in all instances without --instance.\n\
        Exit status 1: something could not be checked, or may remain; the output says what."
)]
pub(crate) struct RecallArguments {
    /// Results that this caller uploaded or had executed, named as in the audit log: token:ci
    #[arg(long, value_name = "CALLER", group = "conditions", value_parser = parse_name)]
    caller: Option<String>,
    /// Results that the node with this ID executed or received
    #[arg(long, value_name = "ID", group = "conditions", value_parser = parse_name)]
    from_node: Option<String>,
    /// Results that were executed in this container image: its name, or sha256:HASH
    #[arg(long, value_name = "IMAGE", group = "conditions", value_parser = parse_name)]
    image: Option<String>,
    /// Results that the build with this full ID wrote
    #[arg(long, value_name = "ID", group = "conditions", value_parser = parse_name)]
    build: Option<String>,
    /// Results written at or after this time: UTC as in 2026-01-31T08:00:00Z, or an age as in 2h
    #[arg(long, value_name = "TIME", group = "conditions", value_parser = parse_time)]
    since: Option<i64>,
    /// Results written before this time
    #[arg(long, value_name = "TIME", group = "conditions", value_parser = parse_time)]
    until: Option<i64>,
    /// Also delete later results whose inputs the cache does not have, and so can't be checked
    #[arg(long)]
    include_unchecked: bool,
    /// Show what would be deleted, and delete nothing
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    scope: ScopeArguments,
}

/// Recalls results, and prints them and the builds that consumed them.
///
/// # Errors
/// One line: the node can't be reached or refuses, or the recall is incomplete.
pub(crate) fn run(arguments: &RecallArguments) -> anyhow::Result<()> {
    let request = RecallRequest {
        instance_name: arguments.scope.instance.clone(),
        caller: arguments.caller.clone().unwrap_or_default(),
        node: arguments.from_node.clone().unwrap_or_default(),
        image: arguments.image.clone().unwrap_or_default(),
        build: arguments.build.clone().unwrap_or_default(),
        since_ms: arguments.since,
        until_ms: arguments.until,
        include_unchecked: arguments.include_unchecked,
        dry_run: arguments.dry_run,
    };
    let response = arguments.scope.call(Duration::MAX, async |mut results| {
        let _spinner = progress::spinner("searching the results of all nodes");
        results.recall(request).await
    })?;
    let response = response.into_inner();
    output::print_text(&match arguments.scope.json {
        true => format!("{:#}\n", message_json(&response)),
        false => response_text(&response, arguments.dry_run),
    })?;
    ensure!(response.gaps.is_empty(), "the recall is incomplete: not everything could be checked");
    Ok(())
}

fn response_text(response: &RecallResponse, is_dry_run: bool) -> String {
    let RecallResponse { selected, dependent, unchecked, deleted, .. } = *response;
    let all = selected.saturating_add(dependent).saturating_add(unchecked);
    let mut text = match is_dry_run {
        true => format!("Would delete {all} results"),
        false => format!("Deleted {deleted} of {all} results"),
    };
    text +=
        &format!(": {selected} selected, {dependent} built from them, {unchecked} unchecked.\n");
    if !is_dry_run {
        text += "Actions with recycle-runner start cold again.\n";
    }
    let results = response.results.iter().take(RESULTS_SHOWN_MAX).map(|result| {
        let target =
            result.writer.as_ref().map(|writer| &writer.target).filter(|one| !one.is_empty());
        [
            format!("  {}", result.reason().as_str_name().to_lowercase()),
            printable(target.unwrap_or(&result.action)),
            writer_text(result.writer.as_ref(), result.time_ms),
        ]
    });
    text += &align_columns(&results.collect::<Vec<_>>());
    if all > RESULTS_SHOWN_MAX as u64 {
        text += &format!("  and {} more\n", all - RESULTS_SHOWN_MAX as u64);
    }
    text += &format!("Builds that had cache hits for them: {}\n", response.consumers.len());
    let builds = response.consumers.iter().map(|build| {
        [
            format!("  {}", printable(&build.id)),
            time_text(build.started_ms),
            printable(&build.caller),
            printable(&build.client),
        ]
    });
    text += &align_columns(&builds.collect::<Vec<_>>());
    if !response.results.is_empty() {
        text +=
            "Clients that wrote or hit them still have the files, and must run `bazel clean`.\n";
    }
    text.extend(response.gaps.iter().map(|gap| format!("Not checked: {}\n", printable(gap))));
    text
}

/// An empty condition would be ignored, and the recall would delete more than intended.
fn parse_name(text: &str) -> Result<String, &'static str> {
    if text.is_empty() { Err("it is empty") } else { Ok(text.to_owned()) }
}

/// Parses a time or an age into Unix milliseconds.
fn parse_time(text: &str) -> Result<i64, String> {
    let ago = || SystemTime::now().checked_sub(humantime::parse_duration(text).ok()?);
    let time = humantime::parse_rfc3339_weak(text).ok().or_else(ago);
    let millis =
        time.and_then(|time| time.duration_since(UNIX_EPOCH).ok()?.as_millis().try_into().ok());
    millis.ok_or_else(|| {
        "expected a time such as 2026-01-31T08:00:00Z, or an age such as 2h".to_owned()
    })
}
