//! The rows about scheduling. Their actions sleep, so that they need slots but hardly any CPU time.

use std::{
    cell::Cell,
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use futures_util::{StreamExt, TryStreamExt, future::try_join, stream};
use tokio::time::sleep;

use crate::{
    cluster::actions::run_action,
    farm::{
        FarmOptions, Line, Unit,
        actions::Build,
        nodes::{Farm, FarmPlan},
        range,
    },
};
use load::{
    numbers::median,
    payload::{Seed, next_random},
};

pub(super) const PLAN: FarmPlan =
    FarmPlan { name: "scheduling", nodes: 5, slots: 4, is_relayed: false, settings: &[] };
const SLOTS: usize = PLAN.nodes * PLAN.slots;
const LONG: Duration = Duration::from_secs(4);
const SHORT: Duration = Duration::from_millis(500);
const LONG_ACTIONS: usize = 16;
const SHORT_ACTIONS: usize = 60;
/// Actions of the small build.
const SMALL_BUILD: usize = 100;
/// Concurrent actions of the large build, as Bazel's `--jobs`.
const LARGE_BUILD_JOBS: usize = 100;
/// Actions of the large build: enough for a small build that takes four times its fair time.
const LARGE_BUILD: usize = 1000;
/// How long the large build runs alone. It ends in the middle of a round of actions.
const HEAD_START: Duration = Duration::from_millis(1250);

/// Sends long and short actions in a random order, then the same commands again.
pub(super) async fn makespan(options: &FarmOptions, seed: Seed) -> Result<[Line; 2]> {
    let farm = Farm::start(options, PLAN).await?;
    let (mut unseen, mut learned, mut random) = (Vec::new(), Vec::new(), seed.0);
    for run in 0..options.runs as usize {
        let mut durations = [vec![LONG; LONG_ACTIONS], vec![SHORT; SHORT_ACTIONS]].concat();
        durations.sort_by_cached_key(|_| next_random(&mut random));
        let mut longest_first = durations.clone();
        longest_first.sort_by(|a, b| b.cmp(a));
        for (ratios, ideal_order) in [(&mut unseen, &durations), (&mut learned, &longest_first)] {
            let build = Build::connect(&farm.address(run % PLAN.nodes), seed).await?;
            let scripts = durations.iter().enumerate().map(|(at, time)| script(*time, run, at));
            let requests = build.upload(scripts).await?;
            let started = Instant::now();
            build.run_all(requests).await?;
            ratios.push(started.elapsed().div_duration_f64(ideal_makespan(ideal_order, SLOTS)));
        }
    }
    let name = |commands: &str| {
        format!(
            "{LONG_ACTIONS} long among {SHORT_ACTIONS} short actions, {commands}: time ÷ ideal, \
             worst of {} runs",
            options.runs
        )
    };
    Ok([
        worst(name("new commands"), &unseen, 1.15),
        worst(name("commands that ran before"), &learned, 1.15),
    ])
}

/// Runs a small build through each other node in turn, while a large one fills the farm through the
/// first node.
pub(super) async fn fair_share(options: &FarmOptions, seed: Seed) -> Result<Line> {
    let farm = Farm::start(options, FarmPlan { name: "fair-share", ..PLAN }).await?;
    let fair_time = ideal_makespan(&[SHORT; SMALL_BUILD], SLOTS / 2);
    let mut ratios = Vec::new();
    for node in 1..PLAN.nodes {
        let large = Build::connect(&farm.address(0), seed).await?;
        let small = Build::connect(&farm.address(node), seed).await?;
        let scripts = |build, count| (0..count).map(move |at| script(SHORT, build, at));
        let large_requests = large.upload(scripts(2 * node, LARGE_BUILD)).await?;
        let small_requests = small.upload(scripts(2 * node + 1, SMALL_BUILD)).await?;
        let small_time = Cell::new(None);
        let run_small = async {
            sleep(HEAD_START).await;
            let started = Instant::now();
            small.run_all(small_requests).await?;
            small_time.set(Some(started.elapsed()));
            Ok(())
        };
        let mut requests = large_requests.into_iter();
        let run_large = stream::iter(requests.by_ref().take_while(|_| small_time.get().is_none()));
        let run_large =
            run_large.map(anyhow::Ok).try_for_each_concurrent(LARGE_BUILD_JOBS, async |request| {
                run_action(&large.setup.client, request).await.map(drop)
            });
        try_join(run_small, run_large).await?;
        ensure!(requests.len() > 0, "the large build ended before the small one");
        ratios.extend(small_time.get().map(|time| time.div_duration_f64(fair_time)));
    }
    let name = "a small build beside a large one through another node: time ÷ fair time";
    Ok(worst(format!("{name}, worst of {} runs", ratios.len()), &ratios, 1.2))
}

/// A command that differs for each build and position.
pub(super) fn script(time: Duration, build: usize, position: usize) -> String {
    format!("exec /bin/sleep {} # {build} {position}", time.as_secs_f64())
}

/// The time that one queue without any overhead needs: each action, in the given order, takes the
/// slot that is free first.
fn ideal_makespan(durations: &[Duration], slots: usize) -> Duration {
    let mut free_at = vec![Duration::ZERO; slots];
    for duration in durations {
        if let Some(first) = free_at.iter_mut().min() {
            *first += *duration;
        }
    }
    free_at.into_iter().max().unwrap_or_default()
}

pub(super) fn worst(name: String, ratios: &[f64], target: f64) -> Line {
    let (best, value) = range(ratios);
    let median = median(ratios.iter().copied()).unwrap_or_default();
    let details = format!("median {median:.2}, best {best:.2}");
    Line { name, value, target, unit: Unit::Ratio, details }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_ideal_depends_on_the_order() {
        let table: [(&[u64], usize, u64); 4] =
            [(&[], 2, 0), (&[1, 1, 1], 1, 3), (&[1, 1, 2], 2, 3), (&[2, 1, 1], 2, 2)];
        for (seconds, slots, expect) in table {
            let durations: Vec<_> = seconds.iter().copied().map(Duration::from_secs).collect();
            assert_eq!(ideal_makespan(&durations, slots).as_secs(), expect, "{seconds:?}");
        }
    }
}
