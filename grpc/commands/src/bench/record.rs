//! `ringforge bench record`: finds the actions that a build has executed, for the [`Recorder`].

use crate::bench::{
    order::{InferredOrder, LoggedOrder, Order},
    recorder::{ExecutedAction, Recorder},
};
use anyhow::{Context, anyhow, bail, ensure};
use base::{
    digest::{Digest, DigestFunction},
    text::{format_size, printable, shell_word},
    tier::Tier,
};
use clap::ValueHint;
use client::{
    node_client::{MESSAGE_BYTES_MAX, NodeArguments, NodeClient, call_with_timeout},
    output,
};
use load::replay::recording::RecordingWriter;
use proto::node::{ExecutionFilter, GetBuildRequest, builds_client::BuildsClient};
use reports::{
    explain::logs::{execution_log::LogTexts, read_log},
    summaries::{action_digest, gaps_text},
};
use std::{
    fs,
    path::{Path, PathBuf},
};
use tonic::{Code, Status};

/// The arguments of `ringforge bench record`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Only actions that ran remotely are recorded. For a whole build, run \
    `bazel clean`, and build with --noremote_accept_cached. The recording has your source code.",
    group = clap::ArgGroup::new("source").required(true))]
pub(crate) struct RecordArguments {
    /// New directory for the recording
    #[arg(value_name = "DIR", value_hint = ValueHint::DirPath)]
    directory: PathBuf,
    /// File of Bazel's --execution_log_compact_file or --execution_log_json_file; --node is then
    /// the REAPI server of that build
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath, group = "source")]
    log: Option<PathBuf>,
    /// ID of a build on a ringforge node, or a prefix of it
    #[arg(long, value_name = "ID", group = "source")]
    build: Option<String>,
    #[command(flatten)]
    node: NodeArguments,
}

/// The executed actions of a build, each after those that made its inputs.
struct Listing {
    actions: Vec<ExecutedAction>,
    order: Order,
    instance: String,
    /// Those that were cached, ran on the client, or have no exit code.
    others: u64,
}

pub(crate) async fn record(arguments: &RecordArguments) -> anyhow::Result<()> {
    let RecordArguments { directory, log, build, .. } = arguments;
    let mut node = NodeClient::open(&arguments.node)?;
    let Listing { actions, order, instance, others } = match (log, build) {
        (Some(log), _) => list_log(&node, log).await?,
        (None, id) => list_build(&node, id.clone().unwrap_or_default()).await?,
    };
    let Some(first) = actions.first() else {
        bail!("no action ran remotely: run `bazel clean`, and build with --noremote_accept_cached");
    };
    if instance != node.instance {
        node = NodeClient::in_instance(&arguments.node, instance)?;
    }
    let mut writer = RecordingWriter::create(directory, first.digest.function())?;
    writer.set_gaps(others, matches!(order, Order::Inferred(_)));
    let recording = match Recorder::new(&node, writer, order).record(&actions).await {
        Ok(recording) => recording,
        Err(error) => {
            // It was created above, and is of no use.
            drop(fs::remove_dir_all(directory));
            return Err(node.explain_failure(error).await);
        }
    };
    let (all, name) = (recording.actions(), shell_word(&directory.to_string_lossy()));
    let size = format_size(recording.bytes());
    let mut text = format!("Recorded {} actions and {size} in {name}.\n", all.len());
    text += &format!("Actions in the longest chain: {}\n", recording.longest_chain());
    text.extend(recording.gaps().into_iter().map(|gap| gap + "\n"));
    let outside = all.iter().filter(|it| it.reaches_outside).count();
    let only = "Replayed only with --all-actions, because they have secrets or a network";
    text.extend((outside > 0).then(|| format!("{only}: {outside}\n")));
    text += "It has your source code, and the variables of each action. Protect it like those.\n";
    output::print_text(&format!("{text}Next: ringforge bench replay {name} SERVER...\n"))
}

async fn list_log(node: &NodeClient, path: &Path) -> anyhow::Result<Listing> {
    let log = read_log(path, &mut LogTexts::default())?;
    let runs = log.actions.iter().filter_map(|it| Some((it, it.remote.as_ref()?)));
    let mut runs = Vec::from_iter(runs);
    // JSON has neither the order of the build, nor the targets of runfiles and symlinks.
    let is_json = runs.iter().all(|(action, _)| action.hash.is_empty());
    runs.sort_by_key(|(_, run)| &run.start_time);
    // A log's digests do not name their function. Another one's blob is absent.
    let mut function = DigestFunction::Sha256;
    if let Some((_, run)) = runs.first() {
        let digest = Digest::parse(DigestFunction::Blake3, &run.hash, run.size_bytes)?;
        let read = node.blobs.read_many(vec![digest]).await;
        let mut blobs = read.into_iter().flatten().flatten();
        function = blobs.find(|blob| digest.matches(blob)).map_or(function, |_| digest.function());
    }
    let mut actions = Vec::new();
    for (action, run) in &runs {
        actions.push(ExecutedAction {
            name: printable(&format!("{} {}", action.mnemonic, action.label)),
            digest: Digest::parse(function, &run.hash, run.size_bytes)?,
            exit_code: run.exit_code,
        });
    }
    let others = (log.actions.len() - actions.len()) as u64;
    let order = match is_json {
        true => Order::Inferred(InferredOrder::default()),
        false => Order::Logged(LoggedOrder::new(log).into()),
    };
    Ok(Listing { actions, order, instance: node.instance.clone(), others })
}

async fn list_build(node: &NodeClient, id: String) -> anyhow::Result<Listing> {
    let executions = Some(ExecutionFilter { count: u32::MAX, ..ExecutionFilter::default() });
    let request = GetBuildRequest { id, executions, ..GetBuildRequest::default() };
    let mut builds =
        BuildsClient::new(node.connection.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX);
    let report = call_with_timeout(&node.address, builds.get_build(request)).await?;
    let refusal = |status: Status| match status.code() {
        Code::Unimplemented => anyhow!("{} keeps no builds: use --log", node.address),
        _ => node.refusal_error(&status),
    };
    let mut report = report.map_err(refusal)?.into_inner();
    let summary = report.summary.unwrap_or_default();
    if let Some(gaps) = gaps_text(&report.gaps) {
        bail!("{gaps}");
    }
    ensure!(summary.in_progress == 0, "the build has not ended");
    let listed = report.executions.len() as u64;
    ensure!(listed == report.execution_count, "a node lists only {listed} actions: use --log");
    report.executions.sort_by_key(|it| it.action.as_ref().map(|action| action.looked_up_ms));
    let mut actions = Vec::new();
    for listed in &report.executions {
        let Some(action) =
            listed.action.as_ref().filter(|it| !it.pool.is_empty() && it.error.is_empty())
        else {
            continue;
        };
        actions.push(ExecutedAction {
            name: printable(&format!("{} {}", listed.mnemonic, listed.target)),
            digest: action_digest(action).context("the node has sent an invalid digest")?,
            exit_code: action.exit_code,
        });
    }
    let counts = summary.counts.unwrap_or_default();
    let others = (counts.hits + counts.misses).saturating_sub(actions.len() as u64);
    let order = Order::Inferred(InferredOrder::default());
    Ok(Listing { actions, order, instance: summary.instance_name, others })
}
