//! A comparison as Markdown that can be pasted anywhere: warnings, the rows, the servers, and the
//! limits of the machine.

use std::fmt::Write as _;

use crate::{
    machine::busy,
    numbers::{format_count, format_micros, median, three_digits},
    report::{Comparison, RoundFigures, RowResult},
    rows::format_cpu,
    wrong_bytes::WrongBytes,
};

/// Above this part of one CPU the client is the limit of a rate.
const CLIENT_SHARE_MAX: f64 = 0.9;
/// A server that answers less than this part of a fixed rate can't keep up.
pub(crate) const RATE_SHARE_MIN: f64 = 0.95;
/// Marks a server that keeps bytes under a wrong digest.
const MARK: &str = " ⚠";

const ROWS_HEAD: &str = "\
| row | server | rate | client | p50 | p90 | p99 | p99.9 | p99.99 | server CPU | min–max | limit \
| score |\n\
|---|---|---:|---:|---:|---:|---:|---:|---:|---:|---:|---|---:|\n";
const SERVERS_HEAD: &str = "\
| server | process | memory | bytes under a wrong digest |\n|---|---|---:|---|\n";
const LIMITS_HEAD: &str = "| limit of the machine | median | min–max |\n|---|---:|---:|\n";

/// The whole text. Writing to a string can't fail, so those results are dropped.
pub(crate) fn text(comparison: &Comparison) -> String {
    let mut out = conditions(comparison);
    out.push_str(&rows(comparison));
    for note in notes(comparison) {
        let _ = writeln!(out, "\n{note}");
    }
    out.push('\n');
    out.push_str(&servers(comparison));
    out.push('\n');
    out.push_str(&limits(comparison));
    out
}

/// When, where and how the servers were measured, and why the figures may be wrong.
pub(super) fn conditions(comparison: &Comparison) -> String {
    let Comparison { rounds, seconds, started_at, machine, .. } = comparison;
    let mut out = String::new();
    if !comparison.warnings.is_empty() {
        let warnings = comparison.warnings.join("; ");
        let _ = writeln!(out, "> **Measure again when the machine is quiet**: {warnings}.\n");
    }
    let version = env!("CARGO_PKG_VERSION");
    let load = match comparison.rate {
        Some(rate) => {
            format!("{rate} requests per second, latency measured from the scheduled send time")
        }
        None => "closed loop".to_owned(),
    };
    let _ = writeln!(
        out,
        "{started_at} UTC, {machine}; medians of {rounds} × {} s; {load}; load generator of \
         ringforge {version}.\n",
        three_digits(*seconds),
    );
    out
}

fn rows(comparison: &Comparison) -> String {
    let mut out = ROWS_HEAD.to_owned();
    for result in &comparison.results {
        let keeps = |name: &str| {
            let mut servers = comparison.servers.iter();
            servers.any(|one| one.name == name && one.wrong_bytes == WrongBytes::Kept)
        };
        let mark = if keeps(&result.target) { MARK } else { "" };
        let cells = match (&result.median, &result.failure, &result.not_served) {
            (Some(median), ..) => figures(comparison.rate.map(f64::from), result, median),
            (None, Some(_), _) => no_figures("failed"),
            (None, None, Some(_)) => no_figures("not served"),
            (None, None, None) => no_figures("not run"),
        };
        let cells = cells.join(" | ");
        let _ = writeln!(out, "| {} | {}{mark} | {cells} |", result.row, result.target);
    }
    out
}

fn no_figures(why: &str) -> [String; 11] {
    std::array::from_fn(|at| if at == 0 { why.to_owned() } else { String::new() })
}

fn figures(wanted: Option<f64>, result: &RowResult, median: &RoundFigures) -> [String; 11] {
    let requests = median.ops;
    // A percentile needs a request above it.
    let percentile = |micros: f64, one_in: f64| {
        if requests >= one_in { format_micros(micros) } else { "–".to_owned() }
    };
    let unit = result.cpu_unit.as_str();
    let cpus: Vec<f64> = result.rounds.iter().filter_map(|round| round.server_cpu).collect();
    let range = cpus.iter().copied().reduce(f64::min).zip(cpus.iter().copied().reduce(f64::max));
    let range = range.filter(|_| cpus.len() > 1).map(|(low, high)| match unit {
        "s/GB" => format!("{}–{}", three_digits(low), three_digits(high)),
        _ => format_range(low, high),
    });
    let limit = result.limit.as_ref();
    let limit = limit.map(|limit| format!("{}, {}", format_micros(limit.time_us), limit.bound_by));
    let or_dash = |text: Option<String>| text.unwrap_or_else(|| "–".to_owned());
    [
        rate(wanted, result, median),
        format!("{:.0} %", 100.0 * median.client_cpu_share),
        format_micros(median.p50_us),
        percentile(median.p90_us, 10.0),
        percentile(median.p99_us, 100.0),
        percentile(median.p999_us, 1e3),
        percentile(median.p9999_us, 1e4),
        or_dash(median.server_cpu.map(|cpu| format_cpu(cpu, unit))),
        or_dash(range),
        or_dash(limit),
        or_dash(result.score.map(format_score)),
    ]
}

/// A share of what is possible, in percent.
pub(super) fn format_score(score: f64) -> String {
    match 100.0 * score {
        low if low < 10.0 => format!("{low:.1} %"),
        high => format!("{high:.0} %"),
    }
}

/// Two times in microseconds, with their unit once if it is the same.
fn format_range(low: f64, high: f64) -> String {
    let (low, high) = (format_micros(low), format_micros(high));
    match (low.split_once(' '), high.split_once(' ')) {
        (Some((number, unit)), Some((_, same))) if unit == same => format!("{number}–{high}"),
        _ => format!("{low}–{high}"),
    }
}

/// Requests a second, or bytes where a row has large blobs.
fn rate(wanted: Option<f64>, result: &RowResult, median: &RoundFigures) -> String {
    let client_limits = median.client_cpu_share > CLIENT_SHARE_MAX;
    let at_least = if client_limits { "≥ " } else { "" };
    let rate = match result.cpu_unit.as_str() {
        "s/GB" => format!("{} MB/s", format_count(median.mb_per_s)),
        _ => format!("{}/s", format_count(median.ops_per_s)),
    };
    let late = wanted.filter(|wanted| median.ops_per_s < RATE_SHARE_MIN * wanted);
    let of = late.map_or_else(String::new, |wanted| format!(" of {}", format_count(wanted)));
    format!("{at_least}{rate}{of}")
}

/// Explains the marks that the table has, and why rows failed.
pub(super) fn notes(comparison: &Comparison) -> Vec<String> {
    let medians = comparison.results.iter().filter_map(|result| result.median.as_ref());
    let mut notes = Vec::new();
    if medians.clone().any(|median| median.client_cpu_share > CLIENT_SHARE_MAX) {
        notes.push("≥: the client was CPU-bound, so the server can do more.".to_owned());
    }
    if comparison.servers.iter().any(|server| server.wrong_bytes == WrongBytes::Kept) {
        notes.push(format!(
            "{}: the server does not verify uploads against their digest, so its writes are \
             cheaper.",
            MARK.trim()
        ));
    }
    // A server that can't be reached fails in all rows, for one reason.
    let mut failures: Vec<(&str, &str, Vec<&str>)> = Vec::new();
    for result in &comparison.results {
        let Some(failure) = &result.failure else { continue };
        let server = result.target.as_str();
        match failures.iter_mut().find(|known| (known.0, known.1) == (server, failure)) {
            Some((.., rows)) => rows.push(result.row),
            None => failures.push((server, failure, vec![result.row])),
        }
    }
    notes.extend(failures.into_iter().map(|(server, failure, rows)| {
        format!("`{}` on {server} failed: {failure}", rows.join("`, `"))
    }));
    notes
}

fn servers(comparison: &Comparison) -> String {
    let mut out = SERVERS_HEAD.to_owned();
    for server in &comparison.servers {
        let process = match (&server.process, server.pid) {
            (Some(name), Some(pid)) => format!("`{name}`, {pid}"),
            _ => "not on this machine, or not visible".to_owned(),
        };
        let of_server = comparison.results.iter().filter(|one| one.target == server.name);
        let memory = of_server.filter_map(|one| one.median?.server_rss_mib);
        let memory: Vec<f64> = memory.collect();
        let low = memory.iter().copied().reduce(f64::min);
        let memory = match low.zip(memory.iter().copied().reduce(f64::max)) {
            Some((low, high)) => format!("{low:.0}–{high:.0} MiB"),
            None => "–".to_owned(),
        };
        let wrong_bytes = server.wrong_bytes.text();
        let _ = writeln!(out, "| {} | {process} | {memory} | {wrong_bytes} |", server.name);
    }
    out
}

pub(super) fn limits(comparison: &Comparison) -> String {
    let mut out = LIMITS_HEAD.to_owned();
    let all: Vec<_> = comparison.limits.iter().map(|limits| limits.named()).collect();
    for (at, (name, low, high, unit)) in busy::ranges(&comparison.limits).enumerate() {
        let middle = median(all.iter().map(|named| named[at].1)).unwrap_or_default();
        let (middle, range) = match unit {
            "µs" => (format_micros(middle), format_range(low, high)),
            _ => (
                format!("{} {unit}", three_digits(middle)),
                format!("{}–{}", three_digits(low), three_digits(high)),
            ),
        };
        let _ = writeln!(out, "| {name} | {middle} | {range} |");
    }
    out
}
