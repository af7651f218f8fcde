//! The quick look at a node as text and as JSON.

use crate::bench::{BenchArguments, quick_look::RowResult};
use base::text::{format_latency, format_size, hide_user};
use load::{Measurement, Uploaded};
use serde_json::json;
use std::time::Duration;

/// The conditions of the measurement, and the column titles.
pub(crate) fn table_header(arguments: &BenchArguments) -> String {
    let (seconds, clients) = (arguments.quick_seconds(), arguments.clients);
    let node = hide_user(&arguments.node.node);
    let instance = match arguments.node.instance_name().as_str() {
        "" => String::new(),
        instance => format!(", instance {instance:?}"),
    };
    format!(
        "{node}{instance}: {clients} clients on one thread, {seconds} s per row; large blobs one \
         at a time\n\n\
         {:<28} {:>9} {:>14} {:>12} {:>10} {:>10} {:>10}\n",
        "", "REQUESTS", "ITEMS/S", "BYTES/S", "P50", "P99", "MAX",
    )
}

pub(crate) fn table_row(result: &RowResult) -> String {
    let RowResult { name, unit, measurement, failure } = result;
    if let Some(failure) = failure {
        return format!("{name:<28} failed: {failure}\n");
    }
    let [p50, p99, max] = [measurement.p50, measurement.p99, measurement.max].map(format_latency);
    let items = format!("{:.0} {unit}", per_second(measurement, measurement.items));
    let bytes = match measurement.bytes {
        0 => "-".to_owned(),
        bytes => format_size(per_second(measurement, bytes) as u64),
    };
    let requests = measurement.requests;
    format!("{name:<28} {requests:>9} {items:>14} {bytes:>12} {p50:>10} {p99:>10} {max:>10}\n")
}

fn per_second(measurement: &Measurement, count: u64) -> f64 {
    count as f64 / measurement.duration.as_secs_f64().max(f64::EPSILON)
}

pub(crate) fn table_footer(executes: bool, left: Uploaded) -> String {
    let Uploaded { blobs, bytes } = left;
    let bytes = format_size(bytes);
    let actions = if executes { "" } else { "The node does not execute actions.\n" };
    format!(
        "\n{actions}{blobs} blobs ({bytes}) were uploaded and stay in its cache until they are \
         evicted.\n"
    )
}

pub(crate) fn results_json(
    arguments: &BenchArguments,
    results: &[RowResult],
    left: Uploaded,
) -> String {
    let rows = results.iter().map(|RowResult { name, unit, measurement, failure }| {
        let micros =
            |latency: Duration| (measurement.requests > 0).then_some(latency.as_micros() as u64);
        json!({
            "row": name,
            "unit": unit,
            "requests": measurement.requests,
            "items": measurement.items,
            "bytes": measurement.bytes,
            "seconds": measurement.duration.as_secs_f64(),
            "requests_per_second": per_second(measurement, measurement.requests),
            "items_per_second": per_second(measurement, measurement.items),
            "bytes_per_second": per_second(measurement, measurement.bytes),
            "p50_us": micros(measurement.p50),
            "p99_us": micros(measurement.p99),
            "max_us": micros(measurement.max),
            "failure": failure,
        })
    });
    let whole = json!({
        "node": hide_user(&arguments.node.node),
        "instance": arguments.node.instance_name(),
        "clients": arguments.clients,
        "seconds_a_row": arguments.quick_seconds(),
        "rows": rows.collect::<Vec<_>>(),
        "left_blobs": left.blobs,
        "left_bytes": left.bytes,
    });
    format!("{whole:#}\n")
}
