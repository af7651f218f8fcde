//! Collects the values of all metrics, and writes them in the text format of Prometheus.

use base::text::escape_controls;
use prometheus::{
    TextEncoder,
    proto::{Bucket, Counter, Gauge, Histogram, LabelPair, Metric, MetricFamily, MetricType},
};
use std::{collections::BTreeMap, time::Duration};

/// What a counter or gauge can be read from. Durations are shown in seconds, and `true` as 1.
pub(crate) trait MetricValue {
    fn into_f64(self) -> f64;
}

macro_rules! numbers_are_metric_values {
    ($($number:ty),*) => {$(
        impl MetricValue for $number {
            fn into_f64(self) -> f64 {
                self as f64
            }
        }
    )*};
}
numbers_are_metric_values!(u32, u64, usize, f64);

impl MetricValue for bool {
    fn into_f64(self) -> f64 {
        u8::from(self).into()
    }
}

impl MetricValue for Duration {
    fn into_f64(self) -> f64 {
        self.as_secs_f64()
    }
}

/// Names and values.
pub(crate) type Labels<'a> = &'a [(&'static str, &'a str)];

#[derive(Debug, Default)]
pub(crate) struct HistogramValues {
    /// Upper bounds, and how many values are below each. Prometheus wants these counts cumulative.
    pub(crate) buckets: Vec<(f64, u64)>,
    pub count: u64,
    /// In the unit of the metric.
    pub sum: f64,
}

/// The values of one scrape. Metrics with several series need labels that differ.
#[derive(Default)]
pub struct MetricsPage {
    families: BTreeMap<&'static str, MetricFamily>,
    /// The labels of each series that is added now.
    common_labels: Vec<LabelPair>,
}

impl MetricsPage {
    pub(crate) fn counter(&mut self, name: &'static str, value: impl MetricValue) -> Series<'_> {
        let mut counter = Counter::default();
        counter.set_value(value.into_f64());
        self.series(name, MetricType::COUNTER, |metric| metric.set_counter(counter))
    }

    pub(crate) fn gauge(&mut self, name: &'static str, value: impl MetricValue) -> Series<'_> {
        let mut gauge = Gauge::default();
        gauge.set_value(value.into_f64());
        self.series(name, MetricType::GAUGE, |metric| metric.set_gauge(gauge))
    }

    pub(crate) fn histogram(&mut self, name: &'static str, values: HistogramValues) -> Series<'_> {
        let buckets = values.buckets.into_iter().map(|(upper_bound, count)| {
            let mut bucket = Bucket::default();
            bucket.set_upper_bound(upper_bound);
            bucket.set_cumulative_count(count);
            bucket
        });
        let mut histogram = Histogram::default();
        histogram.set_bucket(buckets.collect());
        histogram.set_sample_count(values.count);
        histogram.set_sample_sum(values.sum);
        self.series(name, MetricType::HISTOGRAM, |metric| metric.set_histogram(histogram))
    }

    fn series(
        &mut self,
        name: &'static str,
        kind: MetricType,
        set: impl FnOnce(&mut Metric),
    ) -> Series<'_> {
        let mut metric = Metric::default();
        set(&mut metric);
        Series { labels: self.common_labels.clone(), page: self, name, kind, metric }
    }

    /// Gives these labels to each series that `write` adds.
    pub(crate) fn with_labels(&mut self, labels: Labels<'_>, write: impl FnOnce(&mut Self)) {
        let outer = self.common_labels.len();
        self.common_labels.extend(labels.iter().map(label_pair));
        write(self);
        self.common_labels.truncate(outer);
    }

    /// # Errors
    /// Where a metric is invalid; none of ours.
    pub fn into_prometheus_text(self) -> prometheus::Result<String> {
        let metrics: Vec<_> = self.families.into_values().collect();
        TextEncoder::new().encode_to_string(&metrics)
    }
}

/// One value of a metric. [`Self::help`] adds it to the page.
#[must_use]
pub(crate) struct Series<'a> {
    page: &'a mut MetricsPage,
    name: &'static str,
    kind: MetricType,
    labels: Vec<LabelPair>,
    metric: Metric,
}

impl Series<'_> {
    pub(crate) fn labels(mut self, labels: Labels<'_>) -> Self {
        self.labels.extend(labels.iter().map(label_pair));
        self
    }

    pub(crate) fn help(mut self, help: &str) {
        let family = self.page.families.entry(self.name).or_insert_with(|| {
            let mut family = MetricFamily::default();
            family.set_name(self.name.to_owned());
            family.set_help(help.to_owned());
            family.set_field_type(self.kind);
            family
        });
        self.metric.set_label(self.labels);
        family.mut_metric().push(self.metric);
    }
}

fn label_pair(&(name, value): &(&str, &str)) -> LabelPair {
    let mut pair = LabelPair::default();
    pair.set_name(name.to_owned());
    pair.set_value(escape_controls(value).into_owned());
    pair
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn series_of_one_metric_are_written_together() {
        let mut page = MetricsPage::default();
        page.with_labels(&[("by", "a")], |page| {
            page.counter("seen_total", true).help("What was seen.")
        });
        let buckets = vec![(0.5, 2), (1.0, 3)];
        page.histogram("took_seconds", HistogramValues { buckets, count: 4, sum: 5.5 })
            .help("How long it took.");
        page.counter("seen_total", 2.0).labels(&[("by", "b\"\n")]).help("What was seen.");
        let expected = "# HELP seen_total What was seen.\n# TYPE seen_total counter\n\
            seen_total{by=\"a\"} 1\nseen_total{by=\"b\\\"\\n\"} 2\n\
            # HELP took_seconds How long it took.\n# TYPE took_seconds histogram\n\
            took_seconds_bucket{le=\"0.5\"} 2\ntook_seconds_bucket{le=\"1\"} 3\n\
            took_seconds_bucket{le=\"+Inf\"} 4\ntook_seconds_sum 5.5\ntook_seconds_count 4\n";
        assert_eq!(page.into_prometheus_text().unwrap(), expected);
    }
}
