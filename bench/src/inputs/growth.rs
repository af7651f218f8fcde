//! Shows whether a node's use of disk space, inodes and memory levels off over many actions.

use std::{
    collections::HashSet,
    fs, io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result};
use clap::{Args, value_parser};

use crate::{
    inputs::{
        shapes::Shape,
        workload::{Task, Workload},
    },
    layout::Scale,
    node_cpu::NodeProcess,
};
use load::{numbers::format_count, process_stats::resident_bytes};

const MIB: f64 = (1 << 20) as f64;

const HEADER: &str = "\
| actions | disk, MiB | inodes | resident, MiB | kernel memory, MiB | node CPU, ms per action |
|---:|---:|---:|---:|---:|---:|";

/// The arguments of `reapi-load inputs-growth`.
#[derive(Args)]
pub(crate) struct GrowthOptions {
    /// HOST:PORT of a node on this machine.
    server: String,
    /// The node's data directory.
    #[arg(long, value_name = "DIR")]
    data: PathBuf,
    /// The shape of the actions.
    #[arg(long, default_value = "node-modules")]
    shape: Shape,
    /// Number of actions.
    #[arg(long, default_value_t = 2_000, value_parser = value_parser!(u16).range(1..))]
    actions: u16,
    /// Print a row after the first action, and then at this interval.
    #[arg(long, default_value_t = 200, value_parser = value_parser!(u16).range(1..))]
    every: u16,
    #[command(flatten)]
    scale: Scale,
}

/// Prints a Markdown table, each row as soon as it is measured.
pub(crate) async fn run(options: &GrowthOptions) -> Result<()> {
    fs::read_dir(&options.data).with_context(|| format!("reading {}", options.data.display()))?;
    let node = NodeProcess::find(&options.server)?;
    let mut workload = Workload::new(&options.server, options.shape, options.scale).await?;
    let kernel_at_start = unreclaimable_kernel_mib()?;
    let (mut last_cpu, mut last_row) = (node.cpu_time_when_idle().await?, 0);
    println!("{HEADER}");
    for done in 1..=options.actions {
        workload.run(Task::Build).await.with_context(|| format!("action {done}"))?;
        if done != 1 && done != options.actions && !done.is_multiple_of(options.every) {
            continue;
        }
        // Measure the disk before the node is idle, so that a backlog of cleanup shows.
        let disk = DiskUsage::of(&options.data)?;
        let cpu = node.cpu_time_when_idle().await?;
        println!(
            "| {done} | {:.0} | {} | {:.0} | {:+.0} | {} |",
            disk.bytes as f64 / MIB,
            disk.inodes.len(),
            resident_bytes(node.pid)? as f64 / MIB,
            unreclaimable_kernel_mib()? - kernel_at_start,
            format_count(cpu.per_action_since(last_cpu, (done - last_row).into()).node_ms),
        );
        (last_cpu, last_row) = (cpu, done);
    }
    Ok(())
}

/// The files below a directory. A file with several hard links counts once.
#[derive(Default)]
struct DiskUsage {
    bytes: u64,
    /// Device and inode numbers.
    inodes: HashSet<(u64, u64)>,
}

impl DiskUsage {
    fn of(root: &Path) -> Result<Self> {
        let (mut usage, mut pending) = (Self::default(), vec![root.to_owned()]);
        while let Some(path) = pending.pop() {
            match usage.add(&path, &mut pending) {
                // The node deletes files concurrently.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                other => other.with_context(|| format!("reading {}", path.display()))?,
            }
        }
        Ok(usage)
    }

    fn add(&mut self, path: &Path, children: &mut Vec<PathBuf>) -> io::Result<()> {
        let metadata = fs::symlink_metadata(path)?;
        if self.inodes.insert((metadata.dev(), metadata.ino())) {
            self.bytes += 512 * metadata.blocks();
        }
        if metadata.is_dir() {
            for entry in fs::read_dir(path)? {
                children.push(entry?.path());
            }
        }
        Ok(())
    }
}

/// The machine's tmpfs pages and unreclaimable slabs, which include the inodes of tmpfs. Trees that
/// a node stages in memory show here, and not in its resident size.
fn unreclaimable_kernel_mib() -> Result<f64> {
    let text = fs::read_to_string("/proc/meminfo").context("reading /proc/meminfo")?;
    let kib = |name: &str| {
        let value = text.lines().find_map(|line| line.strip_prefix(name)?.strip_suffix("kB"));
        let value = value.and_then(|value| value.trim().parse::<f64>().ok());
        value.with_context(|| format!("/proc/meminfo has no {name}"))
    };
    Ok((kib("Shmem:")? + kib("SUnreclaim:")?) / 1024.0)
}
