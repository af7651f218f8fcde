//! Writes latencies as a percentile distribution in the text form that the plotter of HdrHistogram
//! reads: value, percentile, count up to the value, and 1/(1-percentile). Values are milliseconds.

use std::{fmt::Write as _, fs, path::Path};

use anyhow::{Context, Result};
use hdrhistogram::Histogram;

use crate::report::RowResult;

/// Lines for each halving of the distance to 100 %.
const TICKS_PER_HALF: u32 = 5;
/// Latencies are counted in nanoseconds.
const NANOS_PER_MILLI: f64 = 1e6;
/// Equal parts of a bucket, at three digits: the power of two above 2 × 10^3.
const SUB_BUCKETS: u32 = 2048;

/// Writes a file for each row on each server, `ROW-SERVER.hgrm`, with the latencies of all rounds.
pub(crate) fn write_files(directory: &Path, results: &[RowResult]) -> Result<()> {
    fs::create_dir_all(directory).with_context(|| format!("creating {}", directory.display()))?;
    for result in results {
        if let Some(latency) = &result.latency {
            let path = directory.join(file_name(result.row, &result.target));
            fs::write(&path, percentile_text(latency))
                .with_context(|| format!("writing {}", path.display()))?;
        }
    }
    Ok(())
}

/// The name of a file; characters that shells and other systems treat specially become `_`.
fn file_name(row: &str, server: &str) -> String {
    let plain = |char: char| {
        let kept = char.is_ascii_alphanumeric() || ".-_".contains(char);
        if kept { char } else { '_' }
    };
    format!("{row}-{}.hgrm", server.chars().map(plain).collect::<String>())
}

/// The distribution as text.
fn percentile_text(latency: &Histogram<u64>) -> String {
    let mut out = format!(
        "{:>12} {:>14} {:>10} {:>14}\n\n",
        "Value", "Percentile", "TotalCount", "1/(1-Percentile)"
    );
    let mut count = 0;
    for step in latency.iter_quantiles(TICKS_PER_HALF) {
        count += step.count_since_last_iteration();
        let value = step.value_iterated_to() as f64 / NANOS_PER_MILLI;
        let percentile = step.quantile_iterated_to();
        // Writing to a string can't fail.
        let _ = write!(out, "{value:12.6} {percentile:2.12} {count:10}");
        let _ = match percentile < 1.0 {
            true => writeln!(out, " {:14.2}", 1.0 / (1.0 - percentile)),
            // The distance is 0 there.
            false => writeln!(out),
        };
    }
    let milli = |nanos: f64| nanos / NANOS_PER_MILLI;
    let (mean, deviation) = (milli(latency.mean()), milli(latency.stdev()));
    let (max, count, buckets) = (milli(latency.max() as f64), latency.len(), latency.buckets());
    let _ = write!(
        out,
        "#[Mean    = {mean:12.3}, StdDeviation   = {deviation:12.3}]\n\
         #[Max     = {max:12.3}, Total count    = {count:12}]\n\
         #[Buckets = {buckets:12}, SubBuckets     = {SUB_BUCKETS:12}]\n"
    );
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads the lines as the plotter does: numbers between spaces, without title and comments.
    fn parse(text: &str) -> Vec<Vec<f64>> {
        let lines = text.lines().filter(|line| !line.starts_with('#') && !line.trim().is_empty());
        let fields = |line: &str| {
            line.split_ascii_whitespace().map(|field| field.parse().unwrap()).collect::<Vec<f64>>()
        };
        lines.skip(1).map(fields).collect()
    }

    #[test]
    fn the_plotter_finds_each_percentile_with_its_value() {
        let mut latency = Histogram::new(3).unwrap();
        for micros in 1..=1_000 {
            latency.record(micros * 1_000).unwrap();
        }
        let text = percentile_text(&latency);
        assert!(text.starts_with("       Value     Percentile TotalCount 1/(1-Percentile)\n\n"));
        let lines = parse(&text);
        let (last, others) = lines.split_last().unwrap();
        assert_eq!((last.len(), last[1], last[2]), (3, 1.0, 1_000.0));
        for line in others {
            let [value, percentile, count, distance] = line[..] else { panic!("{line:?}") };
            // One millisecond holds all values equally often.
            assert!((value - count / 1_000.0).abs() <= 0.002, "{line:?}");
            assert!(count >= percentile * 1_000.0 - 0.001, "{line:?}");
            assert!((distance - 1.0 / (1.0 - percentile)).abs() < 0.006, "{line:?}");
        }
        assert!(lines.is_sorted_by(|a, b| a[0] <= b[0] && a[1] <= b[1] && a[2] <= b[2]));
        for wanted in [0.5, 0.75, 0.875] {
            assert!(lines.iter().any(|line| line[1] == wanted), "{wanted}");
        }
        assert!(text.contains("#[Mean    =        0.5"), "{text}");
        assert!(text.contains("Total count    =         1000]"), "{text}");
    }

    #[test]
    fn an_empty_histogram_has_no_percentiles() {
        assert_eq!(parse(&percentile_text(&Histogram::new(3).unwrap())), Vec::<Vec<f64>>::new());
    }

    #[test]
    fn a_file_name_is_one_on_every_system() {
        for (server, expect) in [
            ("node", "find-node.hgrm"),
            ("[::1]:8980", "find-___1__8980.hgrm"),
            ("a/../b c", "find-a_.._b_c.hgrm"),
        ] {
            assert_eq!(file_name("find", server), expect);
        }
    }
}
