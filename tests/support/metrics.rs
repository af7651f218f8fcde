//! A strict parser of Prometheus' text exposition format, which panics at anything that a scraper
//! may refuse.

use crate::{assert_contains, read_response};
use std::{
    collections::{BTreeMap, BTreeSet},
    io::Write,
    net::TcpStream,
};

/// The text of /metrics at HOST:PORT.
#[must_use]
pub fn scrape(address: &str) -> String {
    let mut stream = TcpStream::connect(address).expect("the node listens");
    stream.write_all(b"GET /metrics HTTP/1.0\r\nHost: localhost\r\n\r\n").expect("the node reads");
    let response = read_response(&mut stream, "the metrics").expect("the node responds");
    let response = String::from_utf8(response).expect("UTF-8");
    let (head, body) = response.split_once("\r\n\r\n").expect("an HTTP response");
    assert_contains(head, &[" 200 ", "content-type: text/plain; version=0.0.4"]);
    body.to_owned()
}

/// A metric family: its TYPE, its HELP and the names of its labels.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Family {
    /// counter, gauge or histogram.
    pub kind: String,
    /// The description.
    pub help: String,
    /// Of all its series.
    pub labels: BTreeSet<String>,
}

/// The families and series of a well-formed page.
#[derive(Debug, Default)]
pub struct MetricsPage {
    /// By name.
    pub families: BTreeMap<String, Family>,
    /// The values, by name and labels as the page has them.
    pub series: BTreeMap<String, f64>,
}

impl MetricsPage {
    /// Parses a page.
    ///
    /// # Panics
    /// If the page is malformed.
    pub fn parse(text: &str) -> Self {
        let mut page = Self::default();
        // The family of the last TYPE: only its samples may follow.
        let mut current = String::new();
        let mut pending_help = None;
        assert!(text.ends_with('\n'), "the last line ends with a newline");
        for line in text.lines() {
            if let Some(help) = line.strip_prefix("# HELP ") {
                let (name, help) = help.split_once(' ').expect("HELP has a name and a text");
                assert!(pending_help.is_none(), "two HELPs: {line}");
                pending_help = Some((name.to_owned(), help.to_owned()));
            } else if let Some(kind) = line.strip_prefix("# TYPE ") {
                let (name, kind) = kind.split_once(' ').expect("TYPE has a name and a type");
                let (help_name, help) = pending_help.take().expect("HELP before TYPE");
                assert_eq!(help_name, name);
                assert!(["counter", "gauge", "histogram"].contains(&kind), "{line}");
                assert!(is_name(name) && name.starts_with("ringforge_"), "{line}");
                assert_eq!(kind == "counter", name.ends_with("_total"), "{line}");
                let family = Family { kind: kind.to_owned(), help, labels: BTreeSet::new() };
                let previous = page.families.insert(name.to_owned(), family);
                assert!(previous.is_none(), "{name} is described twice");
                current = name.to_owned();
            } else {
                assert!(pending_help.is_none(), "TYPE after HELP: {line}");
                page.parse_sample(&current, line);
            }
        }
        page.check_histograms();
        page
    }

    fn parse_sample(&mut self, current: &str, line: &str) {
        let (series, value) = line.rsplit_once(' ').expect("a value");
        let value: f64 = value.parse().expect("a number");
        assert!(value >= 0.0, "{line}");
        let (name, labels) = match series.split_once('{') {
            Some((name, labels)) => (name, labels.strip_suffix('}').expect("labels end")),
            None => (series, ""),
        };
        let family = self.families.get_mut(current).expect("TYPE before samples");
        let suffixes = ["_bucket", "_sum", "_count"];
        let is_of_family = match family.kind.as_str() {
            "histogram" => suffixes.iter().any(|suffix| name.strip_suffix(suffix) == Some(current)),
            _ => name == current,
        };
        assert!(is_of_family, "{line} under {current}");
        for label in labels.split_terminator(',') {
            let (label, value) = label.split_once('=').expect("NAME=VALUE");
            let value = value.strip_prefix('"').and_then(|value| value.strip_suffix('"'));
            let is_plain = value.is_some_and(|value| !value.contains(['"', '\\']));
            assert!(is_name(label) && is_plain, "{line}");
            if label != "le" {
                family.labels.insert(label.to_owned());
            }
        }
        assert!(self.series.insert(series.to_owned(), value).is_none(), "twice: {series}");
    }

    /// Asserts that the buckets of each histogram are cumulative, and that the last has the total
    /// count.
    fn check_histograms(&self) {
        let kinds = self.families.iter().filter(|(_, family)| family.kind == "histogram");
        for (name, _) in kinds {
            let counts = self.series.iter().filter_map(|(series, count)| {
                Some((series.strip_prefix(name)?.strip_prefix("_count")?, count))
            });
            for (labels, count) in counts {
                let inside = labels.trim_matches(['{', '}']);
                let bucket_prefix = format!(
                    "{name}_bucket{{{inside}{}le=\"",
                    [",", ""][usize::from(inside.is_empty())]
                );
                let mut buckets: Vec<(f64, f64)> = self
                    .series
                    .iter()
                    .filter_map(|(series, count_below)| {
                        Some((series.strip_prefix(&bucket_prefix)?, *count_below))
                    })
                    .map(|(bound, count_below)| {
                        (
                            bound.trim_end_matches("\"}").parse().expect("a well-formed page"),
                            count_below,
                        )
                    })
                    .collect();
                buckets.sort_by(|a, b| a.0.total_cmp(&b.0));
                assert!(buckets.is_sorted_by(|a, b| a.1 <= b.1), "{name}{labels}");
                assert_eq!(buckets.last(), Some(&(f64::INFINITY, *count)), "{name}{labels}");
            }
        }
    }

    /// The value of one series.
    pub fn value(&self, series: &str) -> Option<f64> {
        self.series.get(series).copied()
    }

    /// The sum of the series of a family of counters or gauges.
    pub fn sum(&self, family: &str) -> f64 {
        let is_of_family = |series: &str| series.split('{').next() == Some(family);
        self.series.iter().filter(|(series, _)| is_of_family(series)).map(|(_, value)| value).sum()
    }
}

fn is_name(name: &str) -> bool {
    let mut letters = name.chars();
    letters.next().is_some_and(|first| first.is_ascii_alphabetic() || first == '_')
        && letters.all(|letter| letter.is_ascii_alphanumeric() || letter == '_')
}
