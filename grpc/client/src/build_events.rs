//! The parts of `ringforge build` that come from Bazel's build events.

use crate::{
    build::more_text,
    build_report::{advice_text, largest_parts, outputs_text, time_text},
    node_client::MESSAGE_BYTES_MAX,
    output::{format_millis, paragraphs, table},
};
use base::{
    clock::since_epoch,
    text::{format_count, format_duration, format_percent, printable},
};
use proto::node::{
    GetHistoryRequest, GetInvocationRequest, GetTrendsRequest, Invocation, InvocationFile,
    InvocationFilter, InvocationName, InvocationSummary, ListInvocationsRequest,
    ListOutputsRequest, ReadConsoleRequest, invocation_summary::Status,
    invocation_target::Status as TargetStatus, invocations_client::InvocationsClient,
};
use protocol::connection::GrpcConnection;
use reports::{
    message_json::message_json,
    summaries::{details, gaps_text, source, user},
    terminal::plain_text,
};
use serde_json::{Value, json};
use std::time::{Duration, SystemTime};
use tonic::Code;

const STATUSES: [&str; 5] = ["running", "succeeded", "failed", "interrupted", "disconnected"];
/// Targets that are printed as text; JSON has more.
const TARGETS_SHOWN_MAX: usize = 20;
/// Bytes at the end of the console log that `--log` prints.
const LOG_BYTES: u32 = 2 << 20;

/// The arguments of `ringforge build` that need `--bes_backend`.
#[derive(Debug, clap::Args)]
#[command(next_help_heading = "With build events")]
pub(super) struct EventArguments {
    /// List only builds with these words in their ID, user, host, command, patterns, branch or
    /// commit
    #[arg(long, value_name = "WORDS", conflicts_with = "id")]
    search: Option<String>,
    /// List only builds with this status
    #[arg(long, value_name = "STATUS", conflicts_with = "id", value_parser = STATUSES)]
    status: Option<String>,
    /// Show a target's history, or with an ID its attempts and outputs
    #[arg(long, value_name = "LABEL")]
    target: Option<String>,
    /// Show hit rate, duration and where the time went for each day
    #[arg(long, conflicts_with_all = ["id", "target"])]
    trends: bool,
    /// Print the last 2 MiB of the build's console log
    #[arg(long, requires = "id", conflicts_with = "target")]
    log: bool,
}

/// A result in both output formats.
pub(super) struct Report {
    pub json: Value,
    pub text: String,
}

pub(super) struct EventQueries<'a> {
    client: InvocationsClient<GrpcConnection>,
    arguments: &'a EventArguments,
    instance: Option<String>,
    /// The nodes that are missing from the last list.
    unreachable_nodes: Vec<String>,
}

impl<'a> EventQueries<'a> {
    pub(super) fn new(
        node: GrpcConnection,
        arguments: &'a EventArguments,
        instance: Option<String>,
    ) -> Self {
        let client = InvocationsClient::new(node).max_decoding_message_size(MESSAGE_BYTES_MAX);
        Self { client, arguments, instance, unreachable_nodes: Vec::new() }
    }

    /// The result of a query that only build events can answer; `None` for other queries.
    pub(super) async fn exclusive(
        &mut self,
        id: Option<&str>,
        count: u32,
    ) -> Result<Option<Report>, tonic::Status> {
        let EventArguments { search, status, target, trends, log } = self.arguments;
        Ok(Some(match (id, target) {
            (Some(id), Some(target)) => self.target(id, target).await?,
            (Some(id), None) if *log => self.log(id).await?,
            (None, Some(target)) => self.history(target, count).await?,
            (None, None) if *trends => self.trends().await?,
            (None, None) if search.is_some() || status.is_some() => {
                let builds = self.list(count).await?;
                let text = if builds.is_empty() {
                    "no build matches\n".to_owned()
                } else {
                    list_text(&builds)
                };
                let nodes = self.unreachable_nodes.iter();
                let gaps: Vec<_> =
                    nodes.map(|node| format!("{node}: it did not respond")).collect();
                let json = json!({ "invocations": list_json(&builds), "gaps": gaps });
                Report { json, text: with_gaps(text, &gaps) }
            }
            _ => return Ok(None),
        }))
    }

    /// Empty for a node of an earlier version.
    pub(super) async fn list(
        &mut self,
        count: u32,
    ) -> Result<Vec<InvocationSummary>, tonic::Status> {
        let request = ListInvocationsRequest { filter: self.filter(), count: all_if_zero(count) };
        match self.client.list_invocations(request).await {
            Err(status) if status.code() == Code::Unimplemented => Ok(Vec::new()),
            listed => {
                let listed = listed?.into_inner();
                self.unreachable_nodes = listed.unreachable_nodes;
                Ok(listed.invocations)
            }
        }
    }

    /// `None` for a build without events.
    pub(super) async fn get(&mut self, id: &str) -> Result<Option<Invocation>, tonic::Status> {
        let request = GetInvocationRequest {
            name: self.name(id),
            target_count: u32::MAX,
            with_report: true,
            ..Default::default()
        };
        match self.client.get_invocation(request).await {
            Err(status) if matches!(status.code(), Code::Unimplemented | Code::NotFound) => {
                Ok(None)
            }
            found => Ok(Some(found?.into_inner())),
        }
    }

    fn name(&self, id: &str) -> Option<InvocationName> {
        Some(InvocationName { id: id.to_owned(), instance_name: self.instance.clone() })
    }

    fn filter(&self) -> Option<InvocationFilter> {
        let status = self
            .arguments
            .status
            .as_ref()
            .and_then(|name| Status::from_str_name(&name.to_uppercase()));
        let search = self.arguments.search.clone().unwrap_or_default();
        Some(InvocationFilter {
            search,
            instance_name: self.instance.clone(),
            status: status.unwrap_or_default().into(),
            ..Default::default()
        })
    }

    async fn log(&mut self, id: &str) -> Result<Report, tonic::Status> {
        let request =
            ReadConsoleRequest { name: self.name(id), offset: None, bytes_max: LOG_BYTES };
        let chunk = self.client.read_console(request).await?.into_inner();
        let text = plain_text(&chunk.data);
        Ok(Report { json: json!({ "log": text, "omitted_bytes": chunk.offset }), text })
    }

    async fn target(&mut self, id: &str, label: &str) -> Result<Report, tonic::Status> {
        let request = GetInvocationRequest {
            name: self.name(id),
            target: label.to_owned(),
            ..Default::default()
        };
        let found = self.client.get_invocation(request).await?.into_inner().targets.pop();
        let target =
            found.ok_or_else(|| tonic::Status::not_found("the build has no such target"))?;
        let request = ListOutputsRequest { name: self.name(id), target: label.to_owned() };
        let outputs = self.client.list_outputs(request).await?.into_inner();
        let attempts = target.attempts.iter().map(|one| {
            let [run, shard, attempt] = [one.run, one.shard, one.attempt].map(format_count);
            let log = one.log.as_ref().map(digest_text).unwrap_or_default();
            [
                run,
                shard,
                attempt,
                target_status(one.status(), one.is_cached),
                format_millis(one.duration_ms),
                log,
            ]
        });
        let files = outputs.files.iter().map(|file| [file.name.clone(), digest_text(file)]);
        let text = paragraphs([
            format!(
                "{} {}\n",
                printable(&target.label),
                target_status(target.status(), target.is_cached)
            ),
            table(["RUN", "SHARD", "ATTEMPT", "STATUS", "TOOK", "LOG"], attempts),
            table(["OUTPUT", "DIGEST"], files),
        ]);
        Ok(Report {
            json: json!({ "target": message_json(&target), "outputs": message_json(&outputs) }),
            text,
        })
    }

    async fn history(&mut self, label: &str, count: u32) -> Result<Report, tonic::Status> {
        let request = GetHistoryRequest {
            target: label.to_owned(),
            filter: self.filter(),
            count: all_if_zero(count),
        };
        let history = self.client.get_history(request).await?.into_inner();
        let rows = history.entries.iter().filter_map(|entry| {
            let build = entry.invocation.as_ref()?;
            let (details, status) =
                (details(build), target_status(entry.status(), entry.is_cached));
            let [id, branch, commit] =
                [&source(build).id, &details.branch, &details.commit].map(String::clone);
            Some([
                id,
                ago(details.started_ms),
                status,
                format_millis(entry.duration_ms),
                branch,
                commit,
            ])
        });
        let text = table(["BUILD", "STARTED", "STATUS", "TOOK", "BRANCH", "COMMIT"], rows);
        let text =
            if text.is_empty() { "no finished build has this target\n".to_owned() } else { text };
        Ok(Report { json: message_json(&history), text: with_gaps(text, &history.gaps) })
    }

    async fn trends(&mut self) -> Result<Report, tonic::Status> {
        let trends =
            self.client.get_trends(GetTrendsRequest { filter: self.filter() }).await?.into_inner();
        let rows = trends.days.iter().map(|day| {
            let start =
                prost_types::Timestamp { seconds: day.start_ms / 1000, nanos: 0 }.to_string();
            [
                start.split('T').next().unwrap_or_default().to_owned(),
                format_count(day.invocations),
                format_count(day.failed),
                format_percent(day.cache_hits, day.cache_hits + day.cache_misses),
                format!(
                    "{} / {}",
                    format_millis(day.median_duration_ms),
                    format_millis(day.p90_duration_ms)
                ),
                largest_parts(&day.time_shares.unwrap_or_default()),
            ]
        });
        let titles = ["DAY", "BUILDS", "FAILED", "HITS", "TOOK P50 / P90", "WHERE THE TIME WENT"];
        let text = table(titles, rows);
        let text = if text.is_empty() { "no finished builds yet\n".to_owned() } else { text };
        Ok(Report { json: message_json(&trends), text: with_gaps(text, &trends.gaps) })
    }
}

fn with_gaps(text: String, gaps: &[String]) -> String {
    paragraphs([text, gaps_text(gaps).map(|warning| warning + "\n").unwrap_or_default()])
}

pub(super) fn list_json(builds: &[InvocationSummary]) -> Value {
    builds.iter().map(message_json).collect()
}

pub(super) fn list_text(builds: &[InvocationSummary]) -> String {
    let rows = builds.iter().map(|build| {
        let details = details(build);
        [
            source(build).id.clone(),
            ago(details.started_ms),
            format_millis(build.duration_ms),
            build.status().as_str_name().to_lowercase(),
            format_percent(build.cache_hits, build.cache_hits + build.cache_misses),
            user(build).to_owned(),
            details.branch.clone(),
            format!("{} {}", details.command, details.patterns),
        ]
    });
    table(["BUILD", "STARTED", "TOOK", "STATUS", "HITS", "USER", "BRANCH", "COMMAND"], rows)
}

pub(super) fn invocation_text(invocation: &Invocation, node: &str, node_flags: &str) -> String {
    let build = invocation.summary.clone().unwrap_or_default();
    let mut totals = format!(
        "targets {}, of which {} failed; tests passed {}, flaky {}, failed {}\n",
        build.targets,
        build.failed_targets,
        build.passed_tests,
        build.flaky_tests,
        build.failed_tests
    );
    if let lost @ 1.. = build.dropped_events + build.missing_events {
        totals +=
            &format!("this report is incomplete: {lost} events were dropped or are missing\n");
    }
    let failures = invocation.failures.iter().map(|failure| {
        let cause = match &*failure.message {
            "" => format!("{} exited with {}", failure.mnemonic, failure.exit_code),
            message => message.to_owned(),
        };
        [failure.label.clone(), cause]
    });
    let targets =
        invocation.targets.iter().filter(|one| one.is_test || one.status() > TargetStatus::Passed);
    let more_targets = match targets.clone().count() >= TARGETS_SHOWN_MAX {
        true => more_text(invocation.target_count, TARGETS_SHOWN_MAX as u64),
        false => String::new(),
    };
    let targets = targets.take(TARGETS_SHOWN_MAX).map(|target| {
        [
            target.label.clone(),
            target_status(target.status(), target.is_cached),
            if target.is_test { format_millis(target.duration_ms) } else { String::new() },
        ]
    });
    let steps = invocation.timeline.iter().flat_map(|timeline| &timeline.critical_path);
    let steps = steps.map(|step| {
        [step.name.clone(), format_millis(step.duration_ms), format_millis(step.queue_ms)]
    });
    paragraphs([
        list_text(std::slice::from_ref(&build)) + &totals,
        table(["FAILURE", "CAUSE"], failures)
            + &more_text(invocation.failure_count, invocation.failures.len() as u64),
        outputs_text(invocation, node_flags),
        time_text(&build),
        advice_text(invocation, node),
        table(["TARGET", "STATUS", "TOOK"], targets) + &more_targets,
        table(["CRITICAL PATH", "TOOK", "QUEUED"], steps),
    ])
}

pub(super) const fn all_if_zero(count: u32) -> u32 {
    if count == 0 { u32::MAX } else { count }
}

fn target_status(status: TargetStatus, is_cached: bool) -> String {
    status.as_str_name().to_lowercase().replace('_', " ") + if is_cached { " (cached)" } else { "" }
}

fn digest_text(file: &InvocationFile) -> String {
    let digest = file.digest.as_ref();
    digest
        .map_or_else(|| "not uploaded".to_owned(), |one| format!("{}/{}", one.hash, one.size_bytes))
}

fn ago(unix_ms: i64) -> String {
    let now = since_epoch(SystemTime::now());
    format!(
        "{} ago",
        format_duration(now.saturating_sub(Duration::from_millis(unix_ms.unsigned_abs())))
    )
}
