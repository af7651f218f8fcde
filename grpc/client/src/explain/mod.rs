//! `ringforge explain`: shows why actions miss the cache.
//!
//! * Two actions that the caller names are compared on a node (this file).
//! * The node explains the misses of a build or a target (`builds::explain`).
//! * The same analysis runs here on two logs of Bazel, where no node has the inputs.

pub(crate) mod input_differences;
pub(crate) mod report;

use crate::{
    node_client::{
        self, FieldBudget, MESSAGE_BYTES_MAX, NodeArguments, NodeClient,
        identity::{LATEST, is_url, resolve_build},
        parse_digest,
    },
    output,
};
use anyhow::{Context, anyhow, ensure};
use base::digest::Digest;
use clap::ValueHint;
use proto::{
    node::{BuildExplanation, ExplainBuildRequest, builds_client::BuildsClient},
    reapi::{self, Action, Command},
};
use reports::{
    explain::{
        differences::{ActionDifferences, DifferenceKind},
        logs,
    },
    secrets::Secrets,
};
use std::{path::PathBuf, process::ExitCode};
use tonic::Code;

/// The arguments of `ringforge explain`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  \
    ringforge explain                                       the misses of your latest build\n  \
    ringforge explain ID                                    those of any build, also by URL\n  \
    ringforge explain --target //app:main                   the misses of one target\n  \
    ringforge explain --target //app:main --logs OLD NEW    without remote execution\n  \
    ringforge explain HASH/SIZE HASH/SIZE                   two actions\n\n\
    Builds require the read permission in the build's instance. Exit status: \
    0 = identical, or no misses; 1 = different; 2 = comparison failed.")]
pub struct ExplainArguments {
    /// A build's ID or the URL of its page, or the first action as HASH/SIZE
    #[arg(
        value_name = "BUILD|DIGEST_A",
        value_parser = refuse_target,
        conflicts_with_all = ["build", "logs"]
    )]
    pub(crate) a: Option<String>,
    /// Second action, as HASH/SIZE
    #[arg(value_name = "DIGEST_B", conflicts_with = "target")]
    pub(crate) b: Option<String>,
    /// Target whose actions missed the cache, such as //app:main or //app/...
    #[arg(long, value_name = "TARGET")]
    pub(crate) target: Option<String>,
    /// ID, ID prefix or URL of the build to explain; with --target, defaults to the latest in which
    /// that target missed
    #[arg(long, value_name = "ID", conflicts_with = "logs")]
    pub(crate) build: Option<String>,
    /// Bazel logs from --execution_log_compact_file or --execution_log_json_file, earlier build
    /// first. They list all inputs, even those never uploaded
    #[arg(long, value_names = ["OLD", "NEW"], num_args = 2, value_hint = ValueHint::FilePath)]
    pub(crate) logs: Option<Vec<PathBuf>>,
    #[command(flatten)]
    pub(crate) node: NodeArguments,
    /// Print JSON
    #[arg(long)]
    pub(crate) json: bool,
}

/// What people name first is a target. Otherwise they are told that a digest is missing.
fn refuse_target(text: &str) -> anyhow::Result<String> {
    ensure!(is_url(text) || !text.contains("//"), "use --target {text}");
    Ok(text.to_owned())
}

/// The actions differ.
const EXIT_DIFFERENT: u8 = 1;
/// The actions can't be compared.
const EXIT_ERROR: u8 = 2;

/// Runs the command; errors go to standard error.
pub(crate) fn run(arguments: &ExplainArguments) -> ExitCode {
    let text = |explanation: BuildExplanation| explanation_text(arguments, &explanation);
    let explained = match (arguments.logs.as_deref(), &arguments.b) {
        (Some([old, new]), _) => {
            let target = arguments.target.as_deref().unwrap_or_default();
            logs::explain([old, new], target).map(text).map_err(anyhow::Error::from)
        }
        (_, None) => node_client::block_on(explain_build(arguments)).map(text),
        _ => node_client::block_on(compare_named_actions(arguments)),
    };
    let printed = explained.and_then(|(text, status)| {
        output::print_text(&text)?;
        Ok(status)
    });
    match printed {
        Ok(status) => ExitCode::from(status),
        Err(error) => {
            output::print_message(&format!("{error:#}"));
            ExitCode::from(EXIT_ERROR)
        }
    }
}

fn explanation_text(arguments: &ExplainArguments, explanation: &BuildExplanation) -> (String, u8) {
    let text = match (arguments.json, &arguments.target) {
        (true, _) => report::explanation_json(explanation),
        (false, Some(_)) => report::text_by_action(explanation),
        (false, None) => report::text_by_cause(explanation),
    };
    (text, if explanation.misses == 0 { 0 } else { EXIT_DIFFERENT })
}

async fn explain_build(arguments: &ExplainArguments) -> anyhow::Result<BuildExplanation> {
    let named = arguments.build.as_deref().or(arguments.a.as_deref());
    ensure!(
        arguments.a.as_deref().is_none_or(|text| parse_digest(text).is_err()),
        "a second action is required to compare with"
    );
    let node = NodeClient::open(&arguments.node)?;
    let builds = BuildsClient::new(node.connection.clone());
    // With a target, the node searches for a build in which it missed.
    let named = named.unwrap_or(if arguments.target.is_some() { "" } else { LATEST });
    let instance = Some(arguments.node.instance.clone()).filter(|name| !name.is_empty());
    let resolved = resolve_build(&node.connection, named, instance).await;
    let (id, instance_name) = resolved.map_err(|status| node.refusal_error(&status))?;
    let target = arguments.target.clone().unwrap_or_default();
    let request = ExplainBuildRequest { id, instance_name, target };
    match builds.max_decoding_message_size(MESSAGE_BYTES_MAX).explain_build(request).await {
        Ok(response) => Ok(response.into_inner()),
        Err(status) if status.code() == Code::Unimplemented => Err(anyhow!(
            "{} runs an earlier version: update it, or use the `ringforge` of its version",
            node.address
        )),
        Err(status) => Err(node.refusal_error(&status)),
    }
}

async fn compare_named_actions(arguments: &ExplainArguments) -> anyhow::Result<(String, u8)> {
    let [a, b] = [&arguments.a, &arguments.b].map(|side| side.as_deref().unwrap_or_default());
    let (digest_a, digest_b) = (parse_digest(a)?, parse_digest(b)?);
    let node = NodeClient::open(&arguments.node)?;
    let mut budget = FieldBudget::new();
    let action_a = read_action(&node, digest_a, &mut budget).await?;
    let is_same = digest_a == digest_b;
    let differences = match is_same {
        true => ActionDifferences::default(),
        false => {
            let action_b = read_action(&node, digest_b, &mut budget).await?;
            compare_actions(&node, (&action_a, &action_b), &mut budget).await?
        }
    };
    let text = match arguments.json {
        true => report::differences_json((a, b), &differences),
        false => report::differences_text(&differences, is_same),
    };
    Ok((text, if is_same { 0 } else { EXIT_DIFFERENT }))
}

/// An action and its command.
pub(crate) struct ActionAndCommand {
    pub(crate) action: Action,
    pub(crate) command: Command,
    input_root: Digest,
}

pub(crate) async fn compare_actions(
    node: &NodeClient,
    (a, b): (&ActionAndCommand, &ActionAndCommand),
    budget: &mut FieldBudget,
) -> anyhow::Result<ActionDifferences> {
    let sides = [a, b].map(|one| (&one.action, &one.command));
    let mut differences = ActionDifferences::between(sides, &Secrets::default());
    let functions = [a, b].map(|one| Some(one.input_root.function().to_string()));
    differences.add(DifferenceKind::Other, "digest_function", functions);
    let roots = (a.input_root, b.input_root);
    input_differences::compare_inputs(node, roots, &mut differences, budget).await?;
    Ok(differences)
}

pub(crate) async fn read_action(
    node: &NodeClient,
    digest: Digest,
    budget: &mut FieldBudget,
) -> anyhow::Result<ActionAndCommand> {
    let missing = |what: &str, digest: Digest| {
        anyhow!("{} does not have the {what} {digest}; it may have been evicted", node.address)
    };
    let action: Option<Action> = node.read_message(digest, budget).await?;
    let action = action.ok_or_else(|| missing("action", digest))?;
    let parse_reference = |wire: Option<&reapi::Digest>| {
        let wire = wire.ok_or_else(|| anyhow!("{digest} is not an action: it has no command"))?;
        let parsed = Digest::parse(digest.function(), &wire.hash, wire.size_bytes);
        parsed.with_context(|| format!("{digest} is not an action"))
    };
    let command_digest = parse_reference(action.command_digest.as_ref())?;
    let input_root = parse_reference(action.input_root_digest.as_ref())?;
    let command: Option<Command> = node.read_message(command_digest, budget).await?;
    let command = command.ok_or_else(|| missing("command", command_digest))?;
    ensure!(
        !command.arguments.is_empty(),
        "{command_digest} is not a command: it has no arguments"
    );
    Ok(ActionAndCommand { action, command, input_root })
}
