//! Requests, hits and bytes of the last ten minutes as small graphs. The node takes a sample of its
//! counters every few seconds, and a page adds the latest.

use base::text::{format_count, format_size};
use serde::Serialize;
use server::metrics::{CacheLookups, RequestMetrics, RequestTotals};
use std::{
    collections::VecDeque,
    fmt::{Display, Write as _},
    time::{Duration, Instant},
};

pub(crate) const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);
/// With the interval: ten minutes.
const SAMPLES_MAX: usize = 120;
/// The number beside a graph is the mean of this time.
const RECENT: Duration = Duration::from_secs(30);
/// Height of a graph in the units of its drawing, in which each interval is one wide.
const HEIGHT: f64 = 30.0;

/// Counters at one time, since the start of the node.
#[derive(Clone, Copy, Debug)]
struct Sample {
    at: Instant,
    requests: RequestTotals,
    /// Results of actions that were found, and that were absent.
    results: [u64; 2],
}

#[derive(Serialize)]
pub(crate) struct Graph {
    name: &'static str,
    recent: String,
    highest: String,
    /// An SVG path.
    area: String,
}

/// The samples of the last ten minutes.
#[derive(Debug, Default)]
pub(crate) struct RateHistory(VecDeque<Sample>);

impl RateHistory {
    pub(crate) fn record(&mut self, requests: &RequestMetrics) {
        if self.0.len() > SAMPLES_MAX {
            self.0.pop_front();
        }
        self.0.push_back(Sample::now(requests));
    }

    pub(crate) fn graphs(&self, requests: &RequestMetrics) -> [Graph; 4] {
        let samples: Vec<_> = self.0.iter().copied().chain([Sample::now(requests)]).collect();
        let rate = |count: fn(&Sample) -> u64| {
            move |from: &Sample, to: &Sample| {
                let seconds = to.at.duration_since(from.at).as_secs_f64();
                (seconds > 0.0).then(|| count(to).saturating_sub(count(from)) as f64 / seconds)
            }
        };
        let per_second = |value: f64| match value {
            value if value < 10.0 => format!("{value:.1}/s"),
            value => format!("{}/s", format_count(value as u64)),
        };
        let percent = |share: f64| format!("{:.0} %", share * 100.0);
        let bytes = |value: f64| format!("{}/s", format_size(value as u64));
        [
            graph("requests", &samples, rate(|at| at.requests.ended), per_second),
            graph("action cache hits", &samples, hit_rate, percent),
            graph("sent to clients", &samples, rate(|at| at.requests.sent_bytes), bytes),
            graph("received from clients", &samples, rate(|at| at.requests.received_bytes), bytes),
        ]
    }
}

impl Sample {
    fn now(requests: &RequestMetrics) -> Self {
        let (grpc, http) = (requests.grpc.totals(), requests.http.totals());
        Self {
            at: Instant::now(),
            requests: RequestTotals {
                ended: grpc.ended + http.ended,
                received_bytes: grpc.received_bytes + http.received_bytes,
                sent_bytes: grpc.sent_bytes + http.sent_bytes,
            },
            results: found_results(&requests.lookups),
        }
    }
}

fn found_results(lookups: &CacheLookups) -> [u64; 2] {
    let counts = lookups.counts_by_instance();
    counts.iter().fold([0, 0], |[found, absent], instance| {
        [found + instance.counts[0][0], absent + instance.counts[0][1]]
    })
}

/// The share of results that were found, from 0 to 1; `None` if nobody asked for any.
fn hit_rate(from: &Sample, to: &Sample) -> Option<f64> {
    let [found, absent] = [0, 1].map(|at| to.results[at].saturating_sub(from.results[at]));
    (found + absent > 0).then(|| found as f64 / (found + absent) as f64)
}

fn graph<T: Display>(
    name: &'static str,
    samples: &[Sample],
    value: impl Fn(&Sample, &Sample) -> Option<f64>,
    show: impl Fn(f64) -> T,
) -> Graph {
    let values: Vec<_> = samples.windows(2).map(|pair| value(&pair[0], &pair[1])).collect();
    let newest = samples.last().map(|newest| {
        let is_recent = |sample: &&Sample| newest.at.duration_since(sample.at) <= RECENT;
        // Shortly after the start there is a single older sample.
        let oldest = samples.iter().find(is_recent).unwrap_or(newest);
        value(oldest, newest)
    });
    let shown =
        |value: Option<f64>| value.map_or("–".to_owned(), |value| show(value).to_string());
    let highest = values.iter().flatten().copied().fold(0.0, f64::max);
    let (recent, area) = (shown(newest.flatten()), area(&values, highest));
    Graph { name, recent, highest: shown(Some(highest)), area }
}

/// The outline of the area below the values, at the right end of the graph.
fn area(values: &[Option<f64>], highest: f64) -> String {
    let mut path = String::new();
    let start = SAMPLES_MAX.saturating_sub(values.len());
    for (at, value) in values.iter().rev().take(SAMPLES_MAX).rev().enumerate() {
        let height = value.unwrap_or_default() / highest.max(f64::MIN_POSITIVE) * HEIGHT;
        if height > 0.0 {
            // Writing to a string can't fail.
            let _ = write!(path, "M{},{HEIGHT}v{:.1}h1V{HEIGHT}z", start + at, -height);
        }
    }
    path
}

#[cfg(test)]
mod tests {
    use super::*;
    use server::metrics::LookupKind;

    #[test]
    fn a_graph_shows_the_latest_values_at_its_right_end() {
        assert_eq!(area(&[], 0.0), "");
        assert_eq!(area(&[None, Some(0.0)], 0.0), "");
        assert_eq!(
            area(&[Some(1.0), None, Some(2.0)], 2.0),
            "M117,30v-15.0h1V30zM119,30v-30.0h1V30z"
        );
        let long = vec![Some(1.0); SAMPLES_MAX + 1];
        assert!(area(&long, 1.0).starts_with("M0,30"));
    }

    #[test]
    fn the_hit_rate_is_that_of_the_last_time_and_history_is_bounded() {
        let requests = RequestMetrics::new(1);
        let mut history = RateHistory::default();
        for _ in 0..SAMPLES_MAX * 2 {
            history.record(&requests);
        }
        assert_eq!(history.0.len(), SAMPLES_MAX + 1);
        requests.lookups.on_core(0).add(LookupKind::Result, "", 3, 1);
        let [requests, hits, ..] = history.graphs(&requests);
        assert_eq!((hits.name, &*hits.recent), ("action cache hits", "75 %"));
        assert_eq!((requests.name, &*requests.recent), ("requests", "0.0/s"));
    }
}
