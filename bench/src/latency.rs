//! Latency at fixed rates. For each server:
//!
//! 1. Measure its capacity in a closed loop.
//! 2. Send requests at 10, 50 and 80 % of that, each measured from when it was due.
//! 3. Search by bisection for the highest rate at which p99 stays below a millisecond.

use anyhow::{Context, Result, ensure};

use load::{
    arrivals::ArrivalRate,
    comparison::{NamedServer, options::ComparisonOptions},
    numbers::{format_micros, median},
    operations::RequestSupply,
    payload::Seed,
    report::RoundFigures,
    round::{RoundOptions, TargetServer, run_round},
    rows::Row,
};

const LOAD_PERCENTS: [f64; 3] = [10.0, 50.0, 80.0];
const P99_MICROS_MAX: f64 = 1000.0;
/// They find the highest rate to within 3 % of the capacity.
const BISECTIONS: usize = 5;

/// One row on one server.
struct Subject {
    target: TargetServer,
    row: Row,
    supply: RequestSupply,
    options: RoundOptions,
    rounds: u32,
}

impl Subject {
    /// The rounds at this many requests a second, or in a closed loop.
    async fn measure(&mut self, per_second: Option<f64>) -> Result<Vec<RoundFigures>> {
        let rate = per_second.map(|per_second| ArrivalRate { per_second: per_second.max(1.0) });
        let (options, mut rounds) = (RoundOptions { rate, ..self.options }, Vec::new());
        for _ in 0..self.rounds {
            rounds.push(run_round(&self.target, &self.row, options, &mut self.supply).await?.0);
        }
        Ok(rounds)
    }

    async fn line(&mut self) -> Result<String> {
        let of = |rounds: &[RoundFigures], figure: fn(&RoundFigures) -> f64| {
            median(rounds.iter().map(figure)).unwrap_or(f64::NAN)
        };
        let capacity = of(&self.measure(None).await?, |round| round.ops_per_s);
        let mut line = format!("| `{}` | {} | {capacity:.0} |", self.row.name, self.target.name);
        for percent in LOAD_PERCENTS {
            let rounds = self.measure(Some(capacity * percent / 100.0)).await?;
            let [p50, p99] = [of(&rounds, |one| one.p50_us), of(&rounds, |one| one.p99_us)];
            line += &format!(" {} / {} |", format_micros(p50), format_micros(p99));
        }
        let (mut holds, mut fails) = (0.0, capacity);
        for _ in 0..BISECTIONS {
            let rate = f64::midpoint(holds, fails);
            match of(&self.measure(Some(rate)).await?, |round| round.p99_us) < P99_MICROS_MAX {
                true => holds = rate,
                false => fails = rate,
            }
        }
        Ok(line + &if holds > 0.0 { format!(" {holds:.0} |") } else { " none |".to_owned() })
    }
}

/// Measures and prints a Markdown table.
pub(crate) async fn run(
    servers: Vec<NamedServer>,
    options: &ComparisonOptions,
    seconds: f64,
) -> Result<()> {
    ensure!(seconds > 0.0 && seconds <= 3600.0, "--seconds must be between 0 and 3600");
    let seed = options.seed.map_or_else(Seed::random, Seed);
    let loads = LOAD_PERCENTS.map(|percent| format!("p50 / p99 at {percent} %")).join(" | ");
    println!("| row | server | capacity, per s | {loads} | highest rate with p99 < 1 ms |");
    println!("|---|---|{}", "---:|".repeat(LOAD_PERCENTS.len() + 2));
    for row in options.selected_rows(&["action_hit_10"])? {
        for NamedServer { name, server } in servers.iter().cloned() {
            let supply = RequestSupply::prepare(row, server.setup(seed).await?).await?;
            let target = TargetServer { name: name.clone(), server, pid: None };
            let (rounds, options) = (options.rounds, options.round_options(seconds));
            let line = Subject { target, row, supply, options, rounds }.line().await;
            println!("{}", line.with_context(|| format!("{} on {name}", row.name))?);
        }
    }
    Ok(())
}
