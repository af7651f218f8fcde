//! `ringforge bench`: compares the servers that are named, or else measures a few rows of one node
//! once. The uploaded blobs stay on the servers, and the output says so. Its subcommands record and
//! replay a real build.

mod order;
mod quick_look;
mod record;
mod recorder;
mod replay;
mod report;

use base::text::hide_user;
use client::{
    node_client::{self, NodeArguments, node_target},
    output,
};
use load::{ComparisonOptions, ComparisonPlan, Curve, NamedServer, Server, compare, split_name};
use std::{process::ExitCode, rc::Rc, time::Duration};

/// The rows of a comparison. Those with thousands of inputs are left to `--rows`: they take minutes
/// on some servers.
const ROWS: &[&str] = &["capab", "find", "batch", "stream", "action", "true_1_input"];
/// A comparison takes no longer, unless `--seconds` or `--rounds` say so.
const TIME_MAX: Duration = Duration::from_secs(280);
/// Length of a row in the quick look, in seconds.
const QUICK_SECONDS: u32 = 3;

/// The arguments of `ringforge bench`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "With servers, prints a Markdown table per row and server: rate, \
    percentiles, CPU time of local servers, and efficiency relative to the machine's limits. \
    Otherwise, measures six rows on --node once.\n\
    Uploaded blobs stay in the cache until they are evicted.",
    args_conflicts_with_subcommands = true
)]
pub(crate) struct BenchArguments {
    #[command(subcommand)]
    command: Option<BenchCommand>,
    /// REAPI servers to compare: addresses as for --node, optionally prefixed with NAME= for the
    /// table
    #[arg(value_name = "[NAME=]SERVER", conflicts_with_all = ["node", "clients"])]
    pub(crate) servers: Vec<String>,
    #[command(flatten)]
    pub(crate) node: NodeArguments,
    /// Seconds per row [default: 3, or less to finish within five minutes]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=600))]
    pub(crate) seconds: Option<u32>,
    /// Concurrent clients, each with its own connections
    #[arg(long, value_name = "N", default_value_t = 8,
        value_parser = clap::value_parser!(u16).range(1..=256))]
    pub(crate) clients: u16,
    /// Print JSON
    #[arg(long)]
    pub(crate) json: bool,
    #[command(flatten)]
    pub(crate) comparison: ComparisonOptions,
}

#[derive(Debug, clap::Subcommand)]
enum BenchCommand {
    /// Record a remotely executed build into a directory
    Record(record::RecordArguments),
    /// Replay a recorded build on any REAPI servers
    Replay(replay::ReplayArguments),
}

impl BenchArguments {
    /// Seconds for each row of the quick look.
    pub(crate) fn quick_seconds(&self) -> u32 {
        self.seconds.unwrap_or(QUICK_SECONDS)
    }
}

/// Runs the command.
///
/// # Errors
/// One line: the node can't be reached, or is no such node.
pub(crate) fn run(arguments: &BenchArguments) -> anyhow::Result<ExitCode> {
    let runtime = node_client::new_runtime()?;
    let succeeded = match &arguments.command {
        Some(BenchCommand::Record(own)) => runtime.block_on(record::record(own)).map(|()| true)?,
        Some(BenchCommand::Replay(own)) => runtime.block_on(replay::run(own))?,
        None if arguments.servers.is_empty() => runtime.block_on(quick_look::run(arguments))?,
        None => runtime.block_on(compare_servers(arguments))?,
    };
    Ok(if succeeded { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Compares servers and prints the result; false if a row failed.
async fn compare_servers(arguments: &BenchArguments) -> anyhow::Result<bool> {
    let plan = ComparisonPlan {
        servers: named_servers(&arguments.servers, &arguments.node)?,
        default_rows: ROWS,
        seconds: arguments.seconds.map(f64::from),
        time_max: arguments.seconds.is_none().then_some(TIME_MAX),
    };
    if !arguments.comparison.rates.is_empty() {
        let curve = Curve::measure(&arguments.comparison, plan).await?;
        output::print_text(&if arguments.json { curve.json()? + "\n" } else { curve.table() })?;
        return Ok(curve.is_complete());
    }
    let comparison = compare(&arguments.comparison, plan).await?;
    let text = if arguments.json { comparison.json()? + "\n" } else { comparison.table() };
    output::print_text(&text)?;
    Ok(comparison.is_complete())
}

fn named_servers(texts: &[String], node: &NodeArguments) -> anyhow::Result<Vec<NamedServer>> {
    let named = |text: &String| {
        let (name, address) = split_name(text);
        let server = server_to_measure(address, node)?;
        Ok(NamedServer { name: name.map_or_else(|| hide_user(address), str::to_owned), server })
    };
    texts.iter().map(named).collect()
}

/// A server, with the instance name and the identity of the caller.
fn server_to_measure(address: &str, node: &NodeArguments) -> anyhow::Result<Server> {
    let (endpoint, headers) = node_target(address, &node.tls)?.endpoint_and_headers();
    Ok(Server { endpoint, headers, instance: node.instance_name(), uploaded: Rc::default() })
}
