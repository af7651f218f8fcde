//! Draws latency over the offered rate: one chart for each row, with p50 and p99 of each server.

use std::{fmt::Write as _, ops::Range};

use crate::{
    curve::offered_rate,
    numbers::format_count,
    report::{
        Comparison,
        picture::{COLOURS, LogAxis, MARGIN, begin_picture, text, time_label},
    },
};

/// In pixels.
const HEAD: f64 = 56.0;
const CHART_HEIGHT: f64 = 380.0;
const LEFT: f64 = 80.0;
const RIGHT: f64 = 910.0;

/// Writing to a string can't fail, so those results are dropped.
pub(crate) fn draw(comparisons: &[Comparison]) -> String {
    let Some(first) = comparisons.first() else { return String::new() };
    let servers = first.servers.len().max(1);
    let top = |row: usize| HEAD + row as f64 * CHART_HEIGHT;
    let mut out = begin_picture(first, top(first.results.len() / servers));
    for (row, results) in first.results.chunks(servers).enumerate() {
        let title = format!("{}: p50 (solid) and p99 (dashed) by offered rate", results[0].row);
        text(&mut out, (MARGIN, top(row) + 14.0), "", &title);
        draw_chart(&mut out, comparisons, row * servers..(row + 1) * servers, top(row));
    }
    out + "</svg>\n"
}

fn draw_chart(out: &mut String, comparisons: &[Comparison], results: Range<usize>, top: f64) {
    let (top, bottom) = (top + 32.0, top + CHART_HEIGHT - 36.0);
    let points = |at: usize| {
        comparisons.iter().filter_map(move |one| {
            let median = one.results[at].median?;
            Some((offered_rate(one), [median.p50_us, median.p99_us]))
        })
    };
    let rates = LogAxis::new(comparisons.iter().map(offered_rate), (LEFT, RIGHT));
    let times = results.clone().flat_map(points).flat_map(|(_, times)| times);
    let times = LogAxis::new(times, (bottom, top));
    for (rate, x) in rates.ticks() {
        let _ = writeln!(out, r#"<path class="grid" d="M{x:.1} {top}V{bottom}"/>"#);
        text(out, (x - 20.0, bottom + 18.0), "soft", &format!("{}/s", format_count(rate)));
    }
    for (micros, y) in times.ticks() {
        let _ = writeln!(out, r#"<path class="grid" d="M{LEFT} {y:.1}H{RIGHT}"/>"#);
        text(out, (MARGIN, y + 4.0), "soft", &time_label(micros));
    }
    for (at, colour) in results.zip(COLOURS.iter().cycle()) {
        for (percentile, dashes) in ["none", "6 4"].iter().enumerate() {
            let mut line = String::new();
            for (rate, micros) in points(at) {
                let (x, y) = (rates.position(rate), times.position(micros[percentile]));
                let _ = write!(line, "{x:.1},{y:.1} ");
                let _ = writeln!(out, r#"<circle cx="{x:.1}" cy="{y:.1}" r="3" fill="{colour}"/>"#);
            }
            let style = format!(r#"stroke="{colour}" stroke-dasharray="{dashes}""#);
            let _ = writeln!(out, r#"<polyline fill="none" {style} points="{line}"/>"#);
        }
    }
}
