//! `ringforge unused-inputs`: lists the inputs that the actions of each target never opened.

use base::text::{format_count, format_size, printable};
use builds::unused_inputs::{report_json, report_notes};
use client::{
    node_client::{ClientTlsArguments, MESSAGE_BYTES_MAX, NodeAddress, call_node},
    output,
};
use proto::node::{
    TargetUnusedInputs, UnusedInput, UnusedInputsReport, UnusedInputsRequest,
    unused_inputs_client::UnusedInputsClient,
};
use std::time::Duration;

/// The arguments of `ringforge unused-inputs`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Nodes watch actions only if builds.input_sample_percent is set. The report \
        covers the instances in which you have the read permission."
)]
pub(crate) struct UnusedInputsArguments {
    /// Show only targets whose label starts with this
    #[arg(value_name = "PREFIX")]
    prefix: Option<String>,
    #[command(flatten)]
    node: NodeAddress,
    #[command(flatten)]
    tls: ClientTlsArguments,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// How long the node may take to query the others.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
/// Inputs of a target that are printed; JSON has all.
const INPUTS_SHOWN_MAX: usize = 20;

/// Queries the node and prints its report.
///
/// # Errors
/// One line: the node can't be reached, or refuses.
pub(crate) fn run(arguments: &UnusedInputsArguments) -> anyhow::Result<()> {
    let target_prefix = arguments.prefix.clone().unwrap_or_default();
    let report = call_node(&arguments.node, &arguments.tls, RESPONSE_TIMEOUT, async |node| {
        let mut node = UnusedInputsClient::new(node).max_decoding_message_size(MESSAGE_BYTES_MAX);
        node.get_unused_inputs(UnusedInputsRequest { target_prefix }).await
    })?;
    output::print_text(&match arguments.json {
        true => format!("{:#}\n", report_json(report.get_ref())),
        false => report_text(report.get_ref()),
    })
}

fn report_text(report: &UnusedInputsReport) -> String {
    let mut parts: Vec<String> = report.targets.iter().map(target_text).collect();
    if parts.is_empty() && report.sampling_nodes > 0 {
        parts.push("No sampled target has unused inputs.\n".to_owned());
    }
    parts.extend(report_notes(report).into_iter().map(|note| note + "\n"));
    parts.join("\n")
}

fn target_text(target: &TargetUnusedInputs) -> String {
    let mut name = printable(&target.target);
    if !target.instance_name.is_empty() {
        name += &format!(" (instance {})", printable(&target.instance_name));
    }
    if !target.problem.is_empty() {
        return format!("{name}: not analyzed, because {}\n", printable(&target.problem));
    }
    let row = |UnusedInput { path, size_bytes, reruns }: &UnusedInput| {
        [format!("  {path}"), format_size(*size_bytes), format_count(*reruns)]
    };
    let shown = target.inputs.iter().take(INPUTS_SHOWN_MAX);
    let more = match (target.inputs.len().saturating_sub(INPUTS_SHOWN_MAX), target.is_truncated) {
        (0, false) => String::new(),
        (0, true) => "  and possibly more\n".to_owned(),
        (more, false) => format!("  and {more} more, which --json lists\n"),
        (more, true) => format!("  and at least {more} more, which --json lists\n"),
    };
    let time = match target.rerun_millis {
        0 => String::new(),
        millis => format!(" ({})", output::format_millis(millis)),
    };
    format!(
        "{name}: unused inputs caused {} of {} sampled runs{time}\n{}{more}",
        format_count(target.reruns),
        format_count(target.sampled_runs),
        output::table(["  UNUSED INPUT", "SIZE", "RERUNS"], shown.map(row)),
    )
}
