//! Totals of finished invocations for each day.

use crate::invocations::summary::details;
use proto::node::{InvocationSummary, TrendDay, invocation_summary::Status};
use std::collections::BTreeMap;

const DAY_MS: i64 = 24 * 60 * 60 * 1000;

pub(crate) fn by_day(invocations: &[InvocationSummary]) -> Vec<TrendDay> {
    let mut days = BTreeMap::<i64, Vec<&InvocationSummary>>::new();
    for invocation in invocations {
        if matches!(invocation.status(), Status::Succeeded | Status::Failed) {
            days.entry(details(invocation).started_ms / DAY_MS).or_default().push(invocation);
        }
    }
    let totals = days.into_iter().map(|(day, invocations)| {
        let percentiles = |value: fn(&&InvocationSummary) -> u64| {
            let mut values: Vec<_> = invocations.iter().map(value).collect();
            values.sort_unstable();
            [50, 90].map(|percent| values[(values.len() * percent).div_ceil(100) - 1])
        };
        let [median_duration_ms, p90_duration_ms] = percentiles(|one| one.duration_ms);
        let [median_queue_ms, p90_queue_ms] = percentiles(|one| one.queue_ms);
        TrendDay {
            start_ms: day * DAY_MS,
            invocations: invocations.len() as u64,
            failed: invocations.iter().filter(|one| one.status() == Status::Failed).count() as u64,
            cache_hits: invocations.iter().map(|one| one.cache_hits).sum(),
            cache_misses: invocations.iter().map(|one| one.cache_misses).sum(),
            median_duration_ms,
            p90_duration_ms,
            median_queue_ms,
            p90_queue_ms,
        }
    });
    totals.collect()
}
