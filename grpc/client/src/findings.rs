//! `ringforge nonreproducible` and `ringforge flaky`: list the actions whose runs disagree.

use crate::{
    explain::read_action,
    node_client::{
        self, ClientTlsArguments, FieldBudget, MESSAGE_BYTES_MAX, NodeAddress, NodeArguments,
        NodeClient, parse_digest,
    },
    output,
};
use base::text::{format_percent, printable, shell_word};
use proto::{
    bytestream::{ReadRequest, byte_stream_client::ByteStreamClient},
    node::{
        ActionRun, ActionRuns, CausedMisses, ListFindingsRequest, NonReproducibleAction,
        ResultWriter, results_client::ResultsClient,
    },
};
use protocol::connection::GrpcConnection;
use reports::{
    message_json::message_json,
    secrets::{self, Secrets},
};
use std::time::{Duration, UNIX_EPOCH};

/// How long the node may take to respond.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(120);
/// The end of a log that is printed.
const LOG_BYTES_MAX: usize = 16 << 10;
/// A secret may begin before that end.
const READ_BYTES_MAX: u64 = (LOG_BYTES_MAX + secrets::PIECE_BYTES_MAX) as u64;

/// The node to call, one instance or all, and the format of the output.
#[derive(Debug, clap::Args)]
pub struct ScopeArguments {
    #[command(flatten)]
    node: NodeAddress,
    /// Only this instance, instead of all
    #[arg(long, value_name = "NAME")]
    pub instance: Option<String>,
    #[command(flatten)]
    tls: ClientTlsArguments,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}

impl ScopeArguments {
    fn open(&self, instance: &str) -> anyhow::Result<NodeClient> {
        let (node, tls) = (self.node.clone(), self.tls.clone());
        NodeClient::open(&NodeArguments { node, instance: instance.to_owned(), tls })
    }

    /// See [`node_client::call_node`].
    pub fn call<T>(
        &self,
        timeout: Duration,
        calls: impl AsyncFnOnce(ResultsClient<GrpcConnection>) -> tonic::Result<T>,
    ) -> anyhow::Result<T> {
        node_client::call_node(&self.node, &self.tls, timeout, async |node| {
            calls(ResultsClient::new(node).max_decoding_message_size(MESSAGE_BYTES_MAX)).await
        })
    }
}

/// The arguments of `ringforge nonreproducible`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Covers the whole cluster, and the instances that you may read.")]
pub struct FindingsArguments {
    /// Only this target
    #[arg(long, value_name = "LABEL")]
    target: Option<String>,
    /// Number of findings to list; 0 lists up to 1,000
    #[arg(long, value_name = "NUMBER", default_value_t = 20)]
    count: u32,
    #[command(flatten)]
    scope: ScopeArguments,
}

/// The arguments of `ringforge flaky`.
#[derive(Debug, clap::Args)]
pub struct FlakyArguments {
    /// Also print the end of the log of each test's last failure and last pass
    #[arg(long, conflicts_with = "json")]
    logs: bool,
    #[command(flatten)]
    findings: FindingsArguments,
}

impl FindingsArguments {
    fn request(&self) -> ListFindingsRequest {
        ListFindingsRequest {
            instance_name: self.scope.instance.clone(),
            target: self.target.clone().unwrap_or_default(),
            count: self.count,
            count_misses: true,
        }
    }
}

/// Prints the non-reproducible actions.
///
/// # Errors
/// One line: the node can't be reached, or refuses.
pub(crate) fn run_non_reproducible(arguments: &FindingsArguments) -> anyhow::Result<()> {
    output::print_text(&arguments.scope.call(RESPONSE_TIMEOUT, async |mut results| {
        let response = results.list_non_reproducible(arguments.request()).await?.into_inner();
        if arguments.scope.json {
            return Ok(format!("{:#}\n", message_json(&response)));
        }
        let flags = node_client::node_flags(&arguments.scope.node, &arguments.scope.tls);
        let texts = response.actions.iter().map(|action| non_reproducible_text(action, &flags));
        let none = "No action produced different outputs from the same inputs.";
        Ok(list_text(texts.collect(), none, response.more, &response.gaps))
    })?)
}

/// Prints the flaky tests.
///
/// # Errors
/// One line: the node can't be reached, or refuses.
pub(crate) fn run_flaky(FlakyArguments { logs, findings }: &FlakyArguments) -> anyhow::Result<()> {
    output::print_text(&findings.scope.call(RESPONSE_TIMEOUT, async |mut results| {
        let response = results.list_flaky_tests(findings.request()).await?.into_inner();
        if findings.scope.json {
            return Ok(format!("{:#}\n", message_json(&response)));
        }
        let mut texts = Vec::new();
        for test in &response.tests {
            let reader = logs.then(|| findings.scope.open(&test.instance_name).ok()).flatten();
            texts.push(flaky_text(test, reader.as_ref()).await);
        }
        texts.extend(response.reported.iter().map(|test| {
            format!(
                "{}: FLAKY by Bazel's verdict in {} of the latest builds\n  last in build {}\n",
                title(&test.target, "", &test.instance_name),
                test.builds,
                printable(&test.last_build)
            )
        }));
        let none = "No test both passed and failed with the same inputs.";
        Ok(list_text(texts, none, response.more, &response.gaps))
    })?)
}

fn list_text(findings: Vec<String>, none: &str, more: u64, gaps: &[String]) -> String {
    let mut text = if findings.is_empty() { format!("{none}\n") } else { findings.join("\n") };
    if more > 0 {
        text += &format!("\n{more} more are not listed (--count, --target).\n");
    }
    text.extend(gaps.iter().map(|gap| format!("Not checked: {}\n", printable(gap))));
    text
}

fn title(target: &str, mnemonic: &str, instance: &str) -> String {
    let mut text = if target.is_empty() { "An action without a target" } else { target }.to_owned();
    if !mnemonic.is_empty() {
        text += &format!(" ({mnemonic})");
    }
    if !instance.is_empty() {
        text += &format!(" in instance {instance}");
    }
    printable(&text)
}

fn non_reproducible_text(action: &NonReproducibleAction, node_flags: &str) -> String {
    let title = title(&action.target, &action.mnemonic, &action.instance_name);
    let mut text = format!(
        "{title}: {} differs\n  action   {}\n",
        printable(&action.output),
        printable(&action.action)
    );
    let later = if action.is_rerun { "rerun" } else { "later" };
    let earlier = if action.is_wrong_reuse { "reused" } else { "earlier" };
    for (name, version) in [(earlier, &action.earlier), (later, &action.later)] {
        let version = version.clone().unwrap_or_default();
        let content = if version.content.is_empty() { "missing" } else { &version.content };
        let writer = writer_text(version.writer.as_ref(), version.time_ms);
        text += &format!("  {name:8} {}\n           {writer}\n", printable(content));
    }
    for CausedMisses { build, count } in &action.misses {
        let build = shell_word(&printable(build));
        text +=
            &format!("  misses   {count}, see `ringforge explain --build {build}{node_flags}`\n");
    }
    text
}

async fn flaky_text(test: &ActionRuns, node_with_logs: Option<&NodeClient>) -> String {
    // A node of an earlier version counts only one digest.
    let failed = test.target_flakes.max(test.failed);
    let runs = test.target_runs.max(test.failed.saturating_add(test.passed));
    let mut text = format!(
        "{}: failed in {failed} of {runs} runs ({})\n  action   {}\n",
        title(&test.target, &test.mnemonic, &test.instance_name),
        format_percent(failed, runs),
        printable(&test.action)
    );
    for (name, run) in [("failed", &test.last_failure), ("passed", &test.last_pass)] {
        let ActionRun { writer, time_ms, exit_code, timed_out, log, stderr } =
            run.clone().unwrap_or_default();
        let end = if timed_out { "timeout".to_owned() } else { format!("exit code {exit_code}") };
        text += &format!("  {name:8} {end}, {}\n", writer_text(writer.as_ref(), time_ms));
        for (name, digest) in
            [("log", log), ("stderr", stderr)].into_iter().filter(|one| !one.1.is_empty())
        {
            text += &format!("           {name} {}\n", printable(&digest));
            if let Some(node) = node_with_logs {
                let log = read_log_end(node, &test.action, &digest).await;
                let log =
                    log.unwrap_or_else(|error| format!("(the log is not available: {error})"));
                text.extend(log.lines().map(|line| format!("           | {line}\n")));
            }
        }
    }
    text
}

/// The values that the action's command passes under secret names are masked.
async fn read_log_end(node: &NodeClient, action: &str, digest: &str) -> anyhow::Result<String> {
    // Some clients upload results without their actions.
    let action = read_action(node, parse_digest(action)?, &mut FieldBudget::new()).await.ok();
    let secrets = Secrets::default().with_commands(action.as_ref().map(|one| &one.command));
    let instance = &node.instance;
    let digest = parse_digest(digest)?;
    let request = ReadRequest {
        resource_name: format!("{instance}/blobs/{digest}").trim_start_matches('/').to_owned(),
        read_offset: digest.size().saturating_sub(READ_BYTES_MAX).cast_signed(),
        read_limit: 0,
    };
    let refused = |status| node.refusal_error(&status);
    let mut client = ByteStreamClient::new(node.connection.clone());
    let (mut stream, mut log) =
        (client.read(request).await.map_err(refused)?.into_inner(), Vec::new());
    while log.len() as u64 <= READ_BYTES_MAX
        && let Some(piece) = stream.message().await.map_err(refused)?
    {
        log.extend(piece.data);
    }
    Ok(secrets.mask_end(&log, LOG_BYTES_MAX))
}

/// When, where and for whom a result was produced, as far as that is known.
pub fn writer_text(writer: Option<&ResultWriter>, time_ms: i64) -> String {
    let Some(writer) = writer else { return format!("{}, writer unknown", time_text(time_ms)) };
    let parts = [
        ("caller", &writer.caller),
        ("node", &writer.node),
        ("image", &writer.image),
        ("build", &writer.build),
    ];
    let mut text = time_text(time_ms);
    text.extend(
        parts
            .iter()
            .filter(|part| !part.1.is_empty())
            .map(|(name, value)| format!(", {name} {}", printable(value))),
    );
    if writer.kind() == proto::node::result_writer::Kind::Uploaded {
        text += ", ran on a client";
    }
    text
}

/// Unix milliseconds in RFC 3339.
pub fn time_text(time_ms: i64) -> String {
    /// The format ends with the year 9999.
    const MS_MAX: i64 = 253_402_300_799_000;
    if !(1..=MS_MAX).contains(&time_ms) {
        return "time unknown".to_owned();
    }
    humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_millis(time_ms.unsigned_abs()))
        .to_string()
}
