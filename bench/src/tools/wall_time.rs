//! Measures the median wall time of real tools in a plain directory and on each server.

use std::time::Duration;

use anyhow::{Context, Result, bail};
use clap::{Args, builder::PossibleValuesParser, value_parser};

use super::{TOOLS, Tool, ToolOutcome, ToolWorkload};
use load::{
    comparison::split_name,
    numbers::{format_count, median},
};

/// The arguments of `reapi-load tools`.
#[derive(Args)]
pub(crate) struct ToolsOptions {
    /// Servers, as [NAME=]HOST:PORT. Their actions need the programs in this machine's /usr/bin.
    #[arg(value_name = "SERVER")]
    servers: Vec<String>,
    /// The rows to measure; by default all.
    #[arg(long, value_delimiter = ',', value_parser = row_names())]
    rows: Vec<String>,
    /// Measured rounds. Each runs a new target once in every place.
    #[arg(long, default_value_t = 5, value_parser = value_parser!(u16).range(1..))]
    rounds: u16,
    /// Rounds that fill the servers' caches first.
    #[arg(long, default_value_t = 3)]
    warmup_rounds: u16,
    /// Pause before each run, in which the previous server cleans up.
    #[arg(long, default_value_t = 250)]
    pause_ms: u64,
}

fn row_names() -> PossibleValuesParser {
    PossibleValuesParser::new(TOOLS.iter().map(|tool| tool.name))
}

/// Prints a Markdown table, each row as soon as it is measured.
pub(crate) async fn run(options: &ToolsOptions) -> Result<()> {
    let mut names = vec!["plain"];
    let servers = options.servers.iter().map(|server| split_name(server));
    names.extend(servers.map(|(name, address)| name.unwrap_or(address)));
    println!("| wall time, ms | {} |\n|---|{}", names.join(" | "), "---:|".repeat(names.len()));
    for tool in TOOLS {
        if options.rows.is_empty() || options.rows.iter().any(|row| row == tool.name) {
            let cells =
                measure(options, tool).await.with_context(|| format!("row {}", tool.name))?;
            println!("| `{}` | {} |", tool.name, cells.join(" | "));
        }
    }
    Ok(())
}

/// Returns the cells of a row. A server with a wrong result gets no time.
async fn measure(options: &ToolsOptions, tool: &'static Tool) -> Result<Vec<String>> {
    let addresses = options.servers.iter().map(|server| split_name(server).1.to_owned());
    let mut workload = ToolWorkload::new(tool, addresses.collect())?;
    let warmup = usize::from(options.warmup_rounds);
    let mut plain_times = Vec::new();
    let mut server_times: Vec<_> = options.servers.iter().map(|_| Vec::new()).collect();
    for target in 0..warmup + usize::from(options.rounds) {
        let outcomes = workload.run(target, Duration::from_millis(options.pause_ms)).await?;
        plain_times.push(outcomes.plain.wall_time);
        for (times, outcome) in server_times.iter_mut().zip(outcomes.servers) {
            times.push(outcome.and_then(|outcome| checked_time(&outcome, &outcomes.plain)));
        }
    }
    let median_cell = |times: Vec<Duration>| {
        let millis = times[warmup..].iter().map(|time| 1e3 * time.as_secs_f64());
        format_count(median(millis).unwrap_or_default())
    };
    let mut cells = vec![median_cell(plain_times)];
    for (server, times) in options.servers.iter().zip(server_times) {
        cells.push(match times.into_iter().collect::<Result<_>>() {
            Ok(times) => median_cell(times),
            Err(error) => {
                eprintln!("{} on {server}: {error:#}", tool.name);
                "differs".to_owned()
            }
        });
    }
    Ok(cells)
}

fn checked_time(outcome: &ToolOutcome, plain: &ToolOutcome) -> Result<Duration> {
    match outcome.difference_from(plain) {
        Some(difference) => bail!(difference),
        None => Ok(outcome.wall_time),
    }
}
