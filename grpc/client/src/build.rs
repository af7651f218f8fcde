//! `ringforge build`: lists a running node's recent builds, or shows one build's cache hits,
//! failures, refused calls and slowest actions. `build_events.rs` adds what Bazel has reported.

use crate::{
    build_events::{self, EventArguments, EventQueries, Report},
    node_client::{
        self, ClientTlsArguments, NodeAddress,
        identity::{LATEST, LatestBuild, resolve_build},
    },
    output::{self, format_millis, paragraphs, table},
};
use base::text::{
    format_count, format_duration, format_percent, format_size, printable, shell_word,
};
use proto::node::{
    BuildAction, BuildCounts, BuildReport, BuildSummary, CallFilter, FailedDownload,
    GetBuildRequest, ListBuildsRequest, ListBuildsResponse, TargetAction,
    builds_client::BuildsClient,
};
use protocol::connection::GrpcConnection;
use reports::{
    message_json::message_json,
    summaries::{action_digest, cpu_ms, gaps_text, source, times},
};
use serde_json::{Value, json};
use std::{collections::HashSet, time::Duration};
use tonic::{Code, Status};

/// The arguments of `ringforge build`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Only tools that identify their builds over gRPC, such as Bazel and Buck2, \
        appear. Requires the read permission in the build's instance."
)]
pub struct BuildArguments {
    /// Build ID (Bazel's "Invocation ID"), a prefix of it, the URL of its page, or `latest` for
    /// your latest build; omit it to list recent builds
    #[arg(value_name = "ID")]
    id: Option<String>,
    /// Number of builds to list; 0 lists all
    #[arg(long, value_name = "NUMBER", default_value_t = 20, conflicts_with = "id")]
    count: u32,
    /// Only this instance, instead of all
    #[arg(long, value_name = "NAME")]
    instance: Option<String>,
    #[command(flatten)]
    node: NodeAddress,
    #[command(flatten)]
    tls: ClientTlsArguments,
    /// Print JSON
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    events: EventArguments,
}

/// How long the node may search.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(30);
/// Targets that are printed; JSON has more.
const TARGETS_SHOWN_MAX: usize = 20;

/// Asks the node and prints the answer, as tables or as JSON.
///
/// # Errors
/// One line: the node can't be reached, refuses, or remembers no such build.
pub(crate) fn run(arguments: &BuildArguments) -> anyhow::Result<()> {
    let report = async |node| {
        let (id, instance) = match &arguments.id {
            Some(id) => {
                let instance = arguments.instance.clone();
                let (id, instance) = match id.as_str() {
                    LATEST => {
                        let build = LatestBuild::find(&node, instance).await?.into_build()?;
                        (build.id, Some(build.instance_name))
                    }
                    _ => resolve_build(&node, id, instance).await?,
                };
                (Some(id), instance)
            }
            None => (None, arguments.instance.clone()),
        };
        let mut events = EventQueries::new(node.clone(), &arguments.events, instance.clone());
        match (events.exclusive(id.as_deref(), arguments.count).await?, &id) {
            (Some(report), _) => Ok(report),
            (None, Some(id)) => {
                show(arguments, id, instance, BuildsClient::new(node), events).await
            }
            (None, None) => list(arguments, BuildsClient::new(node), events).await,
        }
    };
    let Report { json, text } =
        node_client::call_node(&arguments.node, &arguments.tls, ANSWER_TIMEOUT, report)?;
    output::print_text(&if arguments.json { format!("{json:#}\n") } else { text })
}

async fn list(
    arguments: &BuildArguments,
    mut node: BuildsClient<GrpcConnection>,
    mut events: EventQueries<'_>,
) -> Result<Report, Status> {
    let BuildArguments { count, ref instance, .. } = *arguments;
    // Earlier versions ignore the filter, so they have to list all their builds.
    let request = ListBuildsRequest {
        count: if instance.is_some() { 0 } else { count },
        filter: Some(CallFilter { instance_name: instance.clone(), ..CallFilter::default() }),
        record_count: 0,
    };
    node = node.max_decoding_message_size(node_client::MESSAGE_BYTES_MAX);
    let ListBuildsResponse { mut builds, gaps } = node.list_builds(request).await?.into_inner();
    builds.retain(|build| instance.as_ref().is_none_or(|name| *name == build.instance_name));
    builds.truncate(build_events::all_if_zero(count) as usize);
    let invocations = events.list(count).await?;
    let json = json!({
        "builds": builds.iter().map(summary_json).collect::<Vec<_>>(),
        "invocations": build_events::list_json(&invocations),
        "gaps": gaps,
    });
    let with_events: HashSet<_> = invocations.iter().map(|one| &source(one).id).collect();
    builds.retain(|build| !with_events.contains(&build.id));
    let others = (!builds.is_empty() || invocations.is_empty()).then(|| list_text(&builds));
    let text = paragraphs([
        build_events::list_text(&invocations),
        others.unwrap_or_default(),
        gaps_text(&gaps).map(|text| text + "\n").unwrap_or_default(),
    ]);
    Ok(Report { json, text })
}

async fn show(
    arguments: &BuildArguments,
    id: &str,
    instance: Option<String>,
    mut node: BuildsClient<GrpcConnection>,
    mut events: EventQueries<'_>,
) -> Result<Report, Status> {
    let invocation = events.get(id).await?;
    // A prefix must not select different builds in the two services.
    let found = invocation.as_ref().and_then(|one| one.summary.as_ref()).map(source);
    let id = found.map_or(id, |found| &found.id).to_owned();
    let instance_name = found.map(|found| found.instance_name.clone()).or(instance);
    let calls = match node
        .get_build(GetBuildRequest { id: id.clone(), instance_name, ..Default::default() })
        .await
    {
        Err(status) if status.code() == Code::NotFound && invocation.is_some() => None,
        calls => Some(calls?.into_inner()),
    };
    let mut json = calls.as_ref().map_or_else(|| json!({ "id": id }), report_json);
    if let Some(invocation) = &invocation {
        json["events"] = message_json(invocation);
    }
    // The report of the calls names its own gaps.
    let gaps = invocation.as_ref().filter(|_| calls.is_none()).and_then(|one| gaps_text(&one.gaps));
    let node_flags = node_client::node_flags(&arguments.node, &arguments.tls);
    let calls = calls.map(|calls| report_text(&calls, &node_flags));
    let texts = [
        invocation
            .as_ref()
            .map(|it| build_events::invocation_text(it, &arguments.node, &node_flags)),
        calls,
        gaps.map(|text| text + "\n"),
    ];
    Ok(Report { json, text: paragraphs(texts.into_iter().flatten()) })
}

fn summary_json(build: &BuildSummary) -> Value {
    let counts = build.counts.clone().unwrap_or_default();
    json!({
        "id": build.id,
        "tool": build.tool,
        "client": build.client,
        "instance": build.instance_name,
        "started_ms": build.started_ms,
        "ended_ms": build.ended_ms,
        "hits": counts.hits,
        "misses": counts.misses,
        "received_bytes": counts.received_bytes,
        "sent_bytes": counts.sent_bytes,
        "failed": build.failed,
        "refused": build.refused,
        "failed_download_count": build.failed_download_count,
        "reused": build.reused,
        "saved_ms": build.saved_ms,
        "cpu_ms": cpu_ms(&build.pools),
    })
}

fn report_json(report: &BuildReport) -> Value {
    let counts = |rows: &[BuildCounts]| -> Vec<Value> {
        let row = |row: &BuildCounts| {
            json!({
                "name": row.name,
                "hits": row.hits,
                "misses": row.misses,
                "received_bytes": row.received_bytes,
                "sent_bytes": row.sent_bytes,
            })
        };
        rows.iter().map(row).collect()
    };
    let actions = |rows: &[TargetAction]| -> Vec<Value> {
        let row = |row: &TargetAction| {
            let action = row.action.clone().unwrap_or_default();
            json!({
                "action": digest_text(&action),
                "target": row.target,
                "mnemonic": row.mnemonic,
                "run_ms": action.run_ms,
                "exit_code": action.exit_code,
                "error": action.error,
            })
        };
        rows.iter().map(row).collect()
    };
    let refused = report.refused.iter().map(|refused| {
        json!({
            "method": refused.method,
            "status": refused.status,
            "message": refused.message,
            "count": refused.count,
        })
    });
    let mut value = summary_json(&report.summary.clone().unwrap_or_default());
    value["kinds"] = counts(&report.kinds).into();
    value["targets"] = counts(&report.targets).into();
    value["gaps"] = json!(report.gaps);
    value["more_targets"] = report.more_targets.into();
    value["failed_actions"] = actions(&report.failed).into();
    value["slowest_actions"] = actions(&report.slowest).into();
    value["refused_calls"] = refused.collect::<Vec<_>>().into();
    let download =
        |one: &FailedDownload| json!({ "url": one.url, "reason": one.reason, "count": one.count });
    value["failed_downloads"] = report.failed_downloads.iter().map(download).collect();
    value
}

/// The digest as other commands take it.
fn digest_text(action: &BuildAction) -> String {
    action_digest(action).map_or_else(String::new, |digest| digest.to_string())
}

fn list_text(builds: &[BuildSummary]) -> String {
    if builds.is_empty() {
        return "no builds yet\n".to_owned();
    }
    let titles =
        ["BUILD", "LAST CALL", "TOOK", "HITS", "MISSES", "FAILED", "REFUSED", "TOOL", "FROM"];
    let row = |build: &BuildSummary| {
        let counts = build.counts.clone().unwrap_or_default();
        let [took, ago] = times(build).map(format_duration);
        let numbers = [counts.hits, counts.misses, build.failed, build.refused].map(format_count);
        let [hits, misses, failed, refused] = numbers;
        let [id, tool, client] = [&build.id, &build.tool, &build.client].map(String::clone);
        [id, format!("{ago} ago"), took, hits, misses, failed, refused, tool, client]
    };
    table(titles, builds.iter().map(row))
}

/// `node_flags`: how another command reaches the same node.
fn report_text(report: &BuildReport, node_flags: &str) -> String {
    let build = report.summary.clone().unwrap_or_default();
    let counts = build.counts.clone().unwrap_or_default();
    let [took, ago] = times(&build).map(format_duration);
    let client = if build.client.is_empty() { "this machine" } else { &build.client };
    let mut text = format!(
        "build {}\n\
         {} at {}, its calls took {took}, last call {ago} ago\n\
         hits {} ({}), misses {}, {} uploaded, {} downloaded, as counted by the node\n",
        printable(&build.id),
        printable(&build.tool),
        printable(client),
        format_count(counts.hits),
        format_percent(counts.hits, counts.hits + counts.misses),
        format_count(counts.misses),
        format_size(counts.received_bytes),
        format_size(counts.sent_bytes),
    );
    text.extend(gaps_text(&report.gaps).map(|text| text + "\n"));
    let missed = report.targets.iter().find(|one| one.misses > 0 && !one.name.is_empty());
    let shown = &report.targets[..report.targets.len().min(TARGETS_SHOWN_MAX)];
    let target_count = report.targets.len() as u64 + report.more_targets;
    let targets = counts_table("TARGET", shown) + &more_text(target_count, shown.len() as u64);
    let downloads = report.failed_downloads.iter().cloned();
    let downloads = downloads.map(|one| [one.url, format_count(one.count), one.reason]);
    let refused = report.refused.iter().cloned();
    let refused = refused.map(|one| [one.method, format_count(one.count), one.status, one.message]);
    let advice = missed.map(|missed| {
        let name = shell_word(&printable(&missed.name));
        let id = shell_word(&printable(&build.id));
        let command = format!("ringforge explain --target {name} --build {id}{node_flags}");
        format!("Why was it not cached? {command}\n")
    });
    paragraphs([
        text,
        counts_table("KIND", &report.kinds),
        targets,
        actions_table("FAILED", &report.failed, |action| match &*action.error {
            "" => format!("exit {}", action.exit_code),
            error => error.to_owned(),
        }) + &more_text(build.failed, report.failed.len() as u64),
        table(["FAILED DOWNLOAD", "TIMES", "FIRST REASON"], downloads)
            + &more_text(
                build.failed_download_count,
                report.failed_downloads.iter().map(|one| one.count).sum(),
            ),
        table(["REFUSED", "TIMES", "STATUS", "FIRST REASON"], refused)
            + &more_text(build.refused, report.refused.iter().map(|one| one.count).sum()),
        actions_table("SLOWEST", &report.slowest, |action| format_millis(action.run_ms)),
        advice.unwrap_or_default(),
    ])
}

/// The last line of a list, if the list is cut.
pub(crate) fn more_text(total: u64, listed: u64) -> String {
    match total.saturating_sub(listed) {
        0 => String::new(),
        more => format!("and {} more\n", format_count(more)),
    }
}

fn counts_table(title: &str, rows: &[BuildCounts]) -> String {
    let row = |counts: &BuildCounts| {
        let name = if counts.name.is_empty() { "(no name)" } else { &counts.name };
        let [hits, misses] = [counts.hits, counts.misses].map(format_count);
        let [received, sent] = [counts.received_bytes, counts.sent_bytes].map(format_size);
        [name.to_owned(), hits, misses, received, sent]
    };
    table([title, "HITS", "MISSES", "UPLOADED", "DOWNLOADED"], rows.iter().map(row))
}

fn actions_table(title: &str, rows: &[TargetAction], cell: fn(&BuildAction) -> String) -> String {
    let row = |one: TargetAction| {
        let action = one.action.unwrap_or_default();
        [cell(&action), one.mnemonic, one.target, digest_text(&action)]
    };
    table([title, "KIND", "TARGET", "ACTION"], rows.iter().cloned().map(row))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::node::RefusedCalls;

    #[test]
    fn a_report_has_no_commands_to_the_terminal() {
        let hostile = "\u{1b}[2J\n".to_owned();
        let counts = |name: &str, hits, misses| BuildCounts {
            name: name.to_owned(),
            hits,
            misses,
            ..BuildCounts::default()
        };
        let action = BuildAction { hash: vec![0xab; 32], exit_code: 7, ..BuildAction::default() };
        let summary = BuildSummary {
            id: hostile.clone(),
            tool: "bazel 4.2.3".to_owned(),
            counts: Some(counts("", 1, 3)),
            ..BuildSummary::default()
        };
        let report = BuildReport {
            summary: Some(summary.clone()),
            kinds: vec![counts(&hostile, 1, 3)],
            targets: vec![counts("//a:b", 0, 3), counts("", 1, 0)],
            failed: vec![TargetAction {
                target: hostile.clone(),
                action: Some(action),
                ..TargetAction::default()
            }],
            refused: vec![RefusedCalls { message: hostile, count: 2, ..RefusedCalls::default() }],
            ..BuildReport::default()
        };
        let text = report_text(&report, "");
        for part in [
            "hits 1 (25.0 %), misses 3",
            "\n//a:b      0     3 ",
            "\n(no name)  1     0 ",
            "\nexit 7",
            "explain --target '//a:b'",
        ] {
            assert!(text.contains(part), "{part:?}: {text}");
        }
        for text in [text, list_text(&[summary])] {
            assert!(!text.contains('\u{1b}') && !text.contains("\n\n\n"), "{text}");
        }
    }
}
