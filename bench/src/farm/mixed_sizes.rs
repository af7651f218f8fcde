//! The row about backfilling: a tenth of the actions needs 60 % of a node's memory.

use std::time::{Duration, Instant, SystemTime};

use anyhow::Result;
use proto::reapi::{Platform, platform::Property};

use crate::farm::{
    FarmOptions, Line,
    actions::Build,
    nodes::{Farm, FarmPlan},
    scheduling::{self, script, worst},
};
use load::payload::{Seed, next_random};

const NODE_MEBIBYTES: u64 = 1000;
const PLAN: FarmPlan = FarmPlan {
    name: "mixed-sizes",
    settings: &[("EXECUTION__MEMORY_BYTES_MAX", "1000MiB")],
    ..scheduling::PLAN
};
const RUNS_MAX: usize = 3;
const LARGE: Action = Action { mebibytes: 600, duration: Duration::from_secs(2) };
const LARGE_ACTIONS: usize = 20;
/// Three small actions keep a large one off their node.
const SMALL_MEBIBYTES: u64 = 150;
const SMALL_MILLISECONDS: [u64; 3] = [600, 900, 1200];
const SMALL_ACTIONS: usize = 180;

#[derive(Clone, Copy, PartialEq, Eq)]
struct Action {
    mebibytes: u64,
    duration: Duration,
}

impl Action {
    fn platform(self) -> Platform {
        let value = format!("{}MiB", self.mebibytes);
        Platform { properties: vec![Property { name: "reserved-memory".to_owned(), value }] }
    }
}

/// Sends large and small actions in a random order, then the same commands again.
pub(super) async fn measure(options: &FarmOptions, seed: Seed) -> Result<[Line; 3]> {
    let farm = Farm::start(options, PLAN).await?;
    let runs = RUNS_MAX.min(options.runs as usize);
    let (mut unseen, mut learned, mut delays) = (Vec::new(), Vec::new(), Vec::new());
    let mut random = seed.0;
    for run in 0..runs {
        let small = SMALL_MILLISECONDS.into_iter().cycle().take(SMALL_ACTIONS).map(|millis| {
            Action { mebibytes: SMALL_MEBIBYTES, duration: Duration::from_millis(millis) }
        });
        let mut actions: Vec<_> = small.chain([LARGE; LARGE_ACTIONS]).collect();
        actions.sort_by_cached_key(|_| next_random(&mut random));
        let mut longest_first = actions.clone();
        longest_first.sort_by_key(|action| std::cmp::Reverse(action.duration));
        for (ratios, order) in [(&mut unseen, &actions), (&mut learned, &longest_first)] {
            let build = Build::connect(&farm.address(run), seed).await?;
            let scripts = actions.iter().enumerate();
            let scripts =
                scripts.map(|(at, one)| (script(one.duration, run, at), Some(one.platform())));
            let requests = build.upload_on(scripts).await?;
            let (started, sent) = (Instant::now(), SystemTime::now());
            let results = build.run_all(requests).await?;
            let time = started.elapsed();
            let ideal = ideal_starts(order, PLAN.nodes, PLAN.slots);
            let ends = order.iter().zip(&ideal).map(|(action, start)| *start + action.duration);
            let ideal_time = ends.max().unwrap_or_default();
            ratios.push(time.div_duration_f64(ideal_time));
            let starts =
                results.iter().map(|one| one.started.duration_since(sent).unwrap_or_default());
            let pairs = large_starts(&actions, starts).into_iter().zip(large_starts(order, ideal));
            let delay = pairs.map(|(start, ideal)| start.saturating_sub(ideal)).max();
            delays.push(delay.unwrap_or_default().div_duration_f64(ideal_time));
        }
    }
    let name = |commands: &str| {
        format!(
            "{LARGE_ACTIONS} large among {SMALL_ACTIONS} small actions, {commands}: time ÷ ideal, \
             worst of {runs} runs"
        )
    };
    let delay = "the longest delay of a large action beyond its ideal start ÷ the ideal time";
    Ok([
        worst(name("new commands"), &unseen, 1.2),
        worst(name("commands that ran before"), &learned, 1.2),
        worst(delay.to_owned(), &delays, 0.2),
    ])
}

/// The starts of the large actions, in ascending order. The actions are interchangeable.
fn large_starts(actions: &[Action], starts: impl IntoIterator<Item = Duration>) -> Vec<Duration> {
    let large = actions.iter().zip(starts).filter(|(action, _)| **action == LARGE);
    let mut starts: Vec<_> = large.map(|(_, start)| start).collect();
    starts.sort_unstable();
    starts
}

/// The starts under conservative backfilling with exact durations and no overhead: each action, in
/// the given order, gets the earliest time on any node at which it delays no earlier action.
fn ideal_starts(actions: &[Action], nodes: usize, slots: usize) -> Vec<Duration> {
    let mut plans = vec![Vec::new(); nodes];
    let mut place = |action: &Action| {
        let starts = plans.iter_mut().map(|plan| (earliest_start(plan, *action, slots), plan));
        let (start, plan) = starts.min_by_key(|(start, _)| *start)?;
        plan.push((start, *action));
        Some(start)
    };
    actions.iter().filter_map(&mut place).collect()
}

/// The first time from which an action fits for its whole duration beside those of a node's plan.
fn earliest_start(plan: &[(Duration, Action)], action: Action, slots: usize) -> Duration {
    let fits_at = |time: Duration| {
        let running =
            plan.iter().filter(|(start, one)| (*start..*start + one.duration).contains(&time));
        let taken: u64 = running.clone().map(|(_, one)| one.mebibytes).sum();
        running.count() < slots && taken + action.mebibytes <= NODE_MEBIBYTES
    };
    let fits_from = |from: &Duration| {
        let starts = plan.iter().map(|(start, _)| *start);
        let during = starts.filter(|start| (*from..*from + action.duration).contains(start));
        during.chain([*from]).all(fits_at)
    };
    let ends = plan.iter().map(|(start, one)| *start + one.duration);
    ends.chain([Duration::ZERO]).filter(fits_from).min().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_ideal_lets_an_action_pass_only_if_it_delays_none() {
        let actions =
            [(500, 4), (900, 1), (400, 5), (400, 4), (100, 9)].map(|(mebibytes, seconds)| Action {
                mebibytes,
                duration: Duration::from_secs(seconds),
            });
        assert_eq!(ideal_starts(&actions, 1, 4), [0, 4, 5, 0, 0].map(Duration::from_secs));
    }
}
