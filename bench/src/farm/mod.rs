//! Measures a build farm as a black box: how well it schedules, how much data it moves, and what
//! its clients notice when it changes. Each row starts its own nodes on loopback.

mod actions;
mod disks;
mod eviction;
mod index_size;
mod loop_disks;
mod membership;
mod metrics;
mod mixed_sizes;
mod nodes;
mod scaling;
mod scheduling;
mod thread_times;
mod traffic;

use std::{fmt::Write as _, path::PathBuf, time::Duration};

use anyhow::{Context, Result};
use clap::{Args, ValueEnum};
use tokio::time::timeout;

use load::payload::Seed;

/// Timeout of one row, for each run that `--runs` asks for.
const RUN_TIMEOUT: Duration = Duration::from_secs(120);

/// The arguments of `reapi-load farm`.
#[derive(Args, Clone)]
pub(crate) struct FarmOptions {
    /// The ringforge binary to measure.
    #[arg(value_name = "BINARY")]
    binary: PathBuf,
    /// An existing directory for the nodes' data and logs.
    #[arg(long, value_name = "DIRECTORY")]
    data: PathBuf,
    /// The first of 150 free ports on 127.0.0.1.
    #[arg(long, default_value_t = 18_980, value_parser = clap::value_parser!(u16).range(1..65_000))]
    port: u16,
    /// Rows to run; by default those before scaling.
    #[arg(long, value_delimiter = ',', value_name = "ROW,…")]
    rows: Vec<FarmRow>,
    /// Runs of the row makespan, and up to three of mixed-sizes.
    #[arg(long, default_value_t = 9, value_parser = clap::value_parser!(u32).range(1..=1000))]
    runs: u32,
    /// Seed of all payloads and of the order of actions; random if absent.
    #[arg(long)]
    seed: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum FarmRow {
    /// Long actions among short ones.
    Makespan,
    /// Actions that need most of a node's memory among small ones.
    MixedSizes,
    /// A small build beside a large one.
    FairShare,
    /// Bytes between nodes for each output.
    Outputs,
    /// The load on the busiest source of a new toolchain.
    Toolchain,
    /// Cache misses while the cluster grows.
    Growth,
    /// Data moved by a rolling restart.
    Restart,
    /// The share of a node's CPU time that does not spread over its cores.
    Scaling,
    /// Only the last line of scaling, which varies most.
    Rebalancing,
    /// That share for a start with ten million blobs.
    Start,
    /// The memory of ten million blobs, and the longest turn of their core.
    Index,
    /// The CPU time with four disks, beside one. This row and the next three need root.
    DiskCpu,
    /// How evenly four disks are used.
    DiskBalance,
    /// What the loss of one disk costs a node and a cluster.
    DiskLoss,
    /// Reads while one disk hangs.
    DiskHang,
    /// The hit rate of a full store with restarts.
    HitRate,
    /// The bytes that quotas and age limits copy.
    Wear,
}

/// A line of the table. Lower values are better.
struct Line {
    name: String,
    value: f64,
    target: f64,
    unit: Unit,
    /// The measurements behind the value.
    details: String,
}

#[derive(Clone, Copy)]
enum Unit {
    Ratio,
    Percent,
    /// With this symbol.
    Count(&'static str),
}

impl Unit {
    fn format(self, value: f64) -> String {
        match self {
            Self::Ratio => format!("{value:.2} ×"),
            Self::Percent => format!("{:.1} %", 100.0 * value),
            Self::Count(symbol) => format!("{value:.1} {symbol}"),
        }
    }
}

/// Runs the selected rows and prints a table; false if a row could not be measured.
pub(crate) async fn run(options: &FarmOptions) -> Result<bool> {
    let seed = options.seed.map_or_else(Seed::random, Seed);
    let mut rows = options.rows.clone();
    if rows.is_empty() {
        rows.extend(FarmRow::value_variants().iter().take_while(|row| **row != FarmRow::Scaling));
    }
    let (mut lines, mut is_complete) = (Vec::new(), true);
    for row in rows {
        eprintln!("measuring {row:?}, seed {}", seed.0);
        let measured = timeout(RUN_TIMEOUT * options.runs, measure(row, options, seed)).await;
        match measured.context("timed out").and_then(|lines| lines) {
            Ok(more) => lines.extend(more),
            Err(error) => {
                eprintln!("reapi-load: {row:?} failed: {error:#}");
                is_complete = false;
            }
        }
    }
    print!("{}", table(&lines));
    Ok(is_complete)
}

async fn measure(row: FarmRow, options: &FarmOptions, seed: Seed) -> Result<Vec<Line>> {
    Ok(match row {
        FarmRow::Makespan => scheduling::makespan(options, seed).await?.into(),
        FarmRow::MixedSizes => mixed_sizes::measure(options, seed).await?.into(),
        FarmRow::FairShare => vec![scheduling::fair_share(options, seed).await?],
        FarmRow::Outputs => vec![traffic::outputs(options, seed).await?],
        FarmRow::Toolchain => vec![traffic::toolchain(options, seed).await?],
        FarmRow::Growth => vec![membership::growth(options, seed).await?],
        FarmRow::Restart => vec![membership::rolling_restart(options, seed).await?],
        FarmRow::Scaling => scaling::measure(options, seed).await?,
        FarmRow::Rebalancing => vec![scaling::measure_rebalancing(options, seed).await?],
        FarmRow::Start => vec![scaling::measure_start(options, seed).await?],
        FarmRow::Index => index_size::measure(options, seed).await?,
        FarmRow::DiskCpu => disks::cpu_time(options, seed).await?,
        FarmRow::DiskBalance => vec![disks::balance(options, seed).await?],
        FarmRow::DiskLoss => disks::loss(options, seed).await?,
        FarmRow::DiskHang => vec![disks::hang(options, seed).await?],
        FarmRow::HitRate => vec![eviction::hit_rate(options, seed).await?],
        FarmRow::Wear => eviction::wear(options, seed).await?.into(),
    })
}

fn table(lines: &[Line]) -> String {
    let mut out = "| figure | measured | target | details |\n|---|---:|---:|---|\n".to_owned();
    for Line { name, value, target, unit, details } in lines {
        let missed = if value > target { " (missed)" } else { "" };
        let (value, target) = (unit.format(*value), unit.format(*target));
        // Writing to a string can't fail.
        let _ = writeln!(out, "| {name} | {value} | {target}{missed} | {details} |");
    }
    out
}

/// The lowest and the highest value.
fn range(values: &[f64]) -> (f64, f64) {
    let extend = |(low, high): (f64, f64), value: &f64| (low.min(*value), high.max(*value));
    values.iter().fold((f64::INFINITY, f64::NEG_INFINITY), extend)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_marks_a_missed_target() {
        let line = |value, target, unit| Line {
            name: "a".to_owned(),
            value,
            target,
            unit,
            details: "b".to_owned(),
        };
        let table = table(&[line(1.7, 1.15, Unit::Ratio), line(0.0, 0.0, Unit::Percent)]);
        let rows = "| a | 1.70 × | 1.15 × (missed) | b |\n| a | 0.0 % | 0.0 % | b |\n";
        assert!(table.ends_with(rows), "{table}");
    }
}
