//! Whether the machine was too busy for its figures to mean anything: time that the hypervisor gave
//! to others, programs that ran beside the measurement, and limits that moved.

use std::fs;

use anyhow::{Context, Result};

use crate::{
    machine::limits::MachineLimits,
    numbers::{median, three_digits},
};

/// More than this share of the time given to other virtual machines is a warning.
const STEAL_MAX: f64 = 0.02;
/// More than this share of all CPUs used by other programs is a warning.
const OTHERS_MAX: f64 = 0.1;
/// A limit whose largest value is this many times its smallest is a warning. Round trips and starts
/// of programs differ by a tenth on a quiet machine.
const LIMIT_RANGE_MAX: f64 = 1.25;
/// Of so many values the smallest and the largest are no reason for a warning: one odd moment does
/// not move the medians that are reported.
const VALUES_WITH_OUTLIERS: usize = 4;

/// Times of all CPUs together since the machine started, in ticks.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct MachineTimes {
    /// Spent on programs and the kernel.
    pub busy: u64,
    /// Given to other virtual machines.
    pub steal: u64,
    /// All time, also idle.
    pub total: u64,
}

impl MachineTimes {
    /// Reads the times from /proc/stat.
    pub(crate) fn read() -> Result<Self> {
        let text = fs::read_to_string("/proc/stat").context("reading /proc/stat")?;
        Self::parse(&text).context("/proc/stat has an unknown format")
    }

    /// Parses the first line: user, nice, system, idle, iowait, irq, softirq, steal. The time of
    /// guests, which follows, is part of user time.
    fn parse(text: &str) -> Option<Self> {
        let fields = text.lines().next()?.strip_prefix("cpu ")?.split_ascii_whitespace();
        let fields: Vec<u64> = fields.take(8).map_while(|field| field.parse().ok()).collect();
        let [user, nice, system, idle, iowait, irq, softirq, steal] = fields[..] else {
            return None;
        };
        let busy = user + nice + system + irq + softirq;
        Some(Self { busy, steal, total: busy + idle + iowait + steal })
    }

    /// The times between `earlier` and now.
    pub(crate) const fn since(self, earlier: Self) -> Self {
        Self {
            busy: self.busy.saturating_sub(earlier.busy),
            steal: self.steal.saturating_sub(earlier.steal),
            total: self.total.saturating_sub(earlier.total),
        }
    }

    /// `ticks` as a share of all time.
    pub(crate) fn share(self, ticks: u64) -> f64 {
        ticks as f64 / self.total.max(1) as f64
    }
}

/// Reasons not to trust the figures, in words. `others` has the share of all CPUs that other
/// programs used in each pause between measurements.
pub(crate) fn warnings(steal: f64, others: &[f64], limits: &[MachineLimits]) -> Vec<String> {
    let percent = |share: f64| (100.0 * share).round();
    let mut warnings = Vec::new();
    if steal > STEAL_MAX {
        let steal = percent(steal);
        warnings.push(format!("the hypervisor gave {steal} % of the time to other machines"));
    }
    if let Some(others) = median(others.iter().copied()).filter(|others| *others > OTHERS_MAX) {
        let others = percent(others);
        warnings.push(format!("other processes used {others} % of the CPUs between measurements"));
    }
    let outliers = usize::from(limits.len() >= VALUES_WITH_OUTLIERS);
    for (name, low, high, unit) in ranges_without(outliers, limits) {
        if high > LIMIT_RANGE_MAX * low {
            let (low, high) = (three_digits(low), three_digits(high));
            warnings.push(format!("{name} varied between {low} and {high} {unit}"));
        }
    }
    warnings
}

/// Name, smallest value, largest value and unit of each limit.
pub(crate) fn ranges(
    limits: &[MachineLimits],
) -> impl Iterator<Item = (&'static str, f64, f64, &'static str)> {
    ranges_without(0, limits)
}

/// As [`ranges`], but without so many of the smallest values and of the largest. There must be more
/// values than those.
fn ranges_without(
    outliers: usize,
    limits: &[MachineLimits],
) -> impl Iterator<Item = (&'static str, f64, f64, &'static str)> {
    let all: Vec<_> = limits.iter().map(MachineLimits::named).collect();
    let first = all.first().copied().into_iter().flatten().enumerate();
    first.map(move |(at, (name, _, unit))| {
        let mut values: Vec<f64> = all.iter().map(|named| named[at].1).collect();
        values.sort_by(f64::total_cmp);
        (name, values[outliers], values[values.len() - 1 - outliers], unit)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::cpu_costs::CpuCosts;

    #[test]
    fn times_are_read_from_the_line_of_all_cpus() {
        let text = "cpu  10 1 20 300 4 5 6 7 8 9\ncpu0 1 1 1 1 1 1 1 1 0 0\n";
        let expect = MachineTimes { busy: 42, steal: 7, total: 353 };
        assert_eq!(MachineTimes::parse(text), Some(expect));
        for odd in ["", "cpu0 1 2 3 4 5 6 7 8", "cpu  1 2 3", "cpu  1 2 3 4 x 6 7 8"] {
            assert_eq!(MachineTimes::parse(odd), None, "{odd}");
        }
        let later = MachineTimes { busy: 52, steal: 8, total: 453 }.since(expect);
        assert_eq!(later, MachineTimes { busy: 10, steal: 1, total: 100 });
        assert_eq!((later.share(later.busy), MachineTimes::default().share(0)), (0.1, 0.0));
    }

    #[test]
    fn a_busy_machine_is_noticed() {
        /// The share of others, that of each pause, limits, and parts of the warnings.
        type Case<'a> = (f64, &'a [f64], &'a [MachineLimits], &'a [&'a str]);
        let limits = |round_trip_us| MachineLimits {
            round_trip_us,
            file_creation_us: 1.0,
            exec_us: 1.0,
            page_cache_gb_per_s: 1.0,
            sha256_gb_per_s: 1.0,
            memory_copy_gb_per_s: 1.0,
            cpu: CpuCosts::default(),
        };
        let quiet = [limits(50.0), limits(60.0)];
        let one_odd = [50.0, 90.0, 51.0, 52.0].map(limits);
        let two_odd = [50.0, 90.0, 51.0, 80.0].map(limits);
        let table: [Case<'_>; 7] = [
            (0.0, &[], &[], &[]),
            (0.01, &[0.0, 0.9, 0.05], &quiet, &[]),
            (0.05, &[], &quiet, &["gave 5 % of the time"]),
            (0.0, &[0.2, 0.3, 0.0], &quiet, &["used 20 % of the CPUs"]),
            (0.0, &[], &[limits(50.0), limits(70.0)], &["between 50.0 and 70.0 µs"]),
            (0.0, &[], &one_odd, &[]),
            (0.0, &[], &two_odd, &["between 51.0 and 80.0 µs"]),
        ];
        for (steal, others, limits, expect) in table {
            let got = warnings(steal, others, limits);
            assert_eq!(got.len(), expect.len(), "{got:?}");
            assert!(got.iter().zip(expect).all(|(got, part)| got.contains(part)), "{got:?}");
        }
    }
}
