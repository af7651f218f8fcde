//! Generates a monorepo-like Bazel workspace, and measures what building it costs a node.

pub(crate) mod build_time;
mod workspace;

use std::{
    path::{Path, PathBuf},
    process::Command,
    time::Instant,
};

use anyhow::{Context, Result, ensure};
use clap::Args;

use crate::{layout::Scale, node_cpu::NodeProcess};
use load::numbers::format_count;

const HEADER: &str = "\
| `bazel test //...` | remote actions | wall time, s | node CPU, ms per action \
| all processes, ms per action |
|---|---:|---:|---:|---:|";

/// The arguments of `reapi-load monorepo`.
#[derive(Args)]
pub(crate) struct MonorepoOptions {
    /// A new or empty directory for the workspace.
    directory: PathBuf,
    /// Also test the workspace on this local node, HOST:PORT, with the `bazel` in PATH.
    #[arg(long)]
    server: Option<String>,
    #[command(flatten)]
    scale: Scale,
}

/// Generates the workspace. With a server, it also measures and prints a Markdown table.
pub(crate) async fn run(options: &MonorepoOptions) -> Result<()> {
    workspace::generate(&options.directory, options.scale)?;
    let Some(server) = &options.server else { return Ok(()) };
    let node = NodeProcess::find(server)?;
    let measured = async {
        println!("{HEADER}");
        measure("first build", options, server, &node).await?;
        workspace::change_npm_package(&options.directory)?;
        measure("one npm package changed", options, server, &node).await
    };
    measured.await.and(bazel(&options.directory, &["shutdown"]).map(drop))
}

async fn measure(
    name: &str,
    options: &MonorepoOptions,
    server: &str,
    node: &NodeProcess,
) -> Result<()> {
    let before = node.cpu_time_when_idle().await?;
    let started = Instant::now();
    let log = bazel(
        &options.directory,
        &["test", &format!("--remote_executor=grpc://{server}"), "//..."],
    )?;
    let seconds = started.elapsed().as_secs_f64();
    let actions = remote_actions(&log).with_context(|| {
        format!("the node executed no action; use a node with an empty store:\n{log}")
    })?;
    let cpu = node.cpu_time_when_idle().await?.per_action_since(before, actions);
    let figures = [seconds, cpu.node_ms, cpu.tree_ms].map(format_count).join(" | ");
    println!("| {name} | {actions} | {figures} |");
    Ok(())
}

/// Runs Bazel in the workspace, and returns what it printed.
fn bazel(workspace: &Path, arguments: &[&str]) -> Result<String> {
    let mut command = Command::new("bazel");
    // The user's flags could send the build to another server.
    command.args(["--nohome_rc", "--nosystem_rc"]).args(arguments);
    let output = command.current_dir(workspace).output();
    let output = output.context("running bazel; add Bazel 9 to PATH")?;
    let log = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    ensure!(output.status.success(), "bazel {}: {}\n{log}", arguments.join(" "), output.status);
    Ok(log)
}

/// Reads a line such as `INFO: 9 processes: 2 remote cache hit, 3 internal, 4 remote.`
fn remote_actions(log: &str) -> Option<usize> {
    let summary = log.lines().find_map(|line| Some(line.split_once(" processes: ")?.1))?;
    let mut counts = summary.trim_end_matches('.').split(", ");
    counts.find_map(|count| count.strip_suffix(" remote")?.parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_executed_actions_count() {
        for (log, expect) in [
            ("a\nINFO: 9 processes: 2 remote cache hit, 3 internal, 4 remote.\nb", Some(4)),
            ("INFO: 5 processes: 2 remote cache hit, 3 internal.", None),
            ("ERROR: Build did NOT complete successfully", None),
        ] {
            assert_eq!(remote_actions(log), expect, "{log}");
        }
    }
}
