//! Measures what an action of each shape costs a node, relative to an action with one input.
//!
//! 1. Upload the shared files, and execute the first action, for which nothing is staged yet.
//! 2. Upload and execute further actions. Their mean CPU time is the steady state.
//! 3. Time actions that list and read all their inputs, and check that an action sees all of them.
//!
//! The CPU time is read only when the node is idle, so that it includes the cleanup.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use clap::{Args, value_parser};

use crate::{
    inputs::{
        shapes::Shape,
        workload::{ActionTimes, Task, Workload},
    },
    layout::Scale,
    node_cpu::{CpuTime, NodeProcess},
};
use load::numbers::{format_count, median};

/// The one-input row has this many times more actions, because all multiples depend on it.
const BASELINE_FACTOR: usize = 10;
/// Actions that are timed for each `tar` column.
const TAR_ACTIONS: usize = 3;
/// GNU tar does not open the files if the archive is `/dev/null`.
const LIST_INPUTS: Task = Task::Script("tar cf /dev/null .");
const READ_INPUTS: Task = Task::Script("tar cf /dev/zero .");

const HEADER: &str = "\
| shape | files | actions | node CPU, ms | multiple | first action, ms | multiple \
| all processes, ms | overhead, ms | `tar cf /dev/null`, ms | `tar cf /dev/zero`, ms |
|---|---:|---:|---:|---:|---:|---:|---:|---:|---:|---:|";

/// The arguments of `reapi-load inputs`.
#[derive(Args)]
pub(crate) struct CostOptions {
    /// HOST:PORT of a node on this machine.
    server: String,
    /// The rows after the one-input row.
    #[arg(
        long,
        value_delimiter = ',',
        default_value = "toolchain,runfiles,runfiles-varied,node-modules,jars,many-outputs"
    )]
    shapes: Vec<Shape>,
    /// Actions of each shape after the first.
    #[arg(long, default_value_t = 30, value_parser = value_parser!(u16).range(1..))]
    actions: u16,
    /// Start no more of these actions after this many seconds.
    #[arg(long, default_value_t = 8, value_parser = value_parser!(u16).range(1..))]
    seconds: u16,
    #[command(flatten)]
    scale: Scale,
}

/// One row of the table.
struct ShapeCost {
    files: usize,
    actions: usize,
    first: CpuTime,
    steady: CpuTime,
    overhead_ms: f64,
    list_ms: f64,
    read_ms: f64,
}

/// Prints a Markdown table, each row as soon as it is measured.
pub(crate) async fn run(options: &CostOptions) -> Result<()> {
    let node = NodeProcess::find(&options.server)?;
    println!("{HEADER}");
    let mut baseline_ms = None;
    for &shape in [Shape::OneInput].iter().chain(&options.shapes) {
        let cost = measure(options, &node, shape).await.with_context(|| format!("row {shape}"))?;
        let baseline_ms = *baseline_ms.get_or_insert(cost.steady.node_ms);
        let figures = [
            cost.steady.node_ms,
            cost.steady.node_ms / baseline_ms,
            cost.first.node_ms,
            cost.first.node_ms / baseline_ms,
            cost.steady.tree_ms,
            cost.overhead_ms,
            cost.list_ms,
            cost.read_ms,
        ];
        let figures = figures.map(format_count).join(" | ");
        println!("| `{shape}` | {} | {} | {figures} |", cost.files, cost.actions);
    }
    Ok(())
}

async fn measure(options: &CostOptions, node: &NodeProcess, shape: Shape) -> Result<ShapeCost> {
    let mut workload = Workload::new(&options.server, shape, options.scale).await?;
    let action = workload.upload(Task::Build).await?;
    let files = action.files;
    let before_first = node.cpu_time_when_idle().await?;
    workload.execute(action).await?;
    let after_first = node.cpu_time_when_idle().await?;

    let factor = if shape == Shape::OneInput { BASELINE_FACTOR } else { 1 };
    let (count, time) = (usize::from(options.actions), Duration::from_secs(options.seconds.into()));
    let times = repeat(&mut workload, Task::Build, factor * count, time).await?;
    let steady = node.cpu_time_when_idle().await?.per_action_since(after_first, times.len());

    workload.run(Task::CountInputs).await.context("counting the inputs inside an action")?;
    let mut command_ms = async |task| {
        let times = repeat(&mut workload, task, TAR_ACTIONS, time / 2).await?;
        median(times.iter().map(|times| times.command_ms)).context("no action ran")
    };
    Ok(ShapeCost {
        files,
        actions: times.len(),
        first: after_first.per_action_since(before_first, 1),
        steady,
        overhead_ms: median(times.iter().map(|times| times.overhead_ms)).unwrap_or_default(),
        list_ms: command_ms(LIST_INPUTS).await.context("listing the inputs with tar")?,
        read_ms: command_ms(READ_INPUTS).await.context("reading the inputs with tar")?,
    })
}

/// Runs `count` actions, or as many as start within `time`.
async fn repeat(
    workload: &mut Workload,
    task: Task,
    count: usize,
    time: Duration,
) -> Result<Vec<ActionTimes>> {
    let deadline = Instant::now() + time;
    let mut times = vec![workload.run(task).await?];
    while times.len() < count && Instant::now() < deadline {
        times.push(workload.run(task).await?);
    }
    Ok(times)
}
