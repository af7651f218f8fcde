//! Draws charts of lines on logarithmic axes, such as latency over the offered rate.

use std::fmt::Write as _;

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

pub(crate) struct Chart {
    pub(crate) title: String,
    /// For the ticks of the horizontal and of the vertical axis.
    pub(crate) labels: [fn(f64) -> String; 2],
    /// For each server, the points of a solid line, and perhaps of a dashed one.
    pub(crate) lines: Vec<Vec<Vec<(f64, f64)>>>,
}

/// One chart for each row, with p50 and p99 of each server.
pub(crate) fn draw(comparisons: &[Comparison]) -> String {
    let Some(first) = comparisons.first() else { return String::new() };
    let servers = Vec::from_iter(first.servers.iter().map(|server| &*server.name));
    let lines = |at: usize| {
        let medians =
            comparisons.iter().filter_map(|it| Some((offered_rate(it), it.results[at].median?)));
        let points = medians.map(|(rate, median)| ((rate, median.p50_us), (rate, median.p99_us)));
        <[Vec<_>; 2]>::from(points.unzip()).into()
    };
    let chart = |start: usize| Chart {
        title: format!(
            "{}: p50 (solid) and p99 (dashed) by offered rate",
            first.results[start].row
        ),
        labels: [|rate| format!("{}/s", format_count(rate)), time_label],
        lines: (start..start + servers.len()).map(lines).collect(),
    };
    let charts = Vec::from_iter((0..first.results.len()).step_by(servers.len().max(1)).map(chart));
    draw_charts(&first.title(), &servers, &charts)
}

pub(crate) fn draw_charts(title: &str, servers: &[&str], charts: &[Chart]) -> String {
    let top = |at: usize| HEAD + at as f64 * CHART_HEIGHT;
    let mut out = begin_picture(title, servers, top(charts.len()));
    for (at, chart) in charts.iter().enumerate() {
        text(&mut out, (MARGIN, top(at) + 14.0), "", &chart.title);
        draw_chart(&mut out, chart, top(at));
    }
    out + "</svg>\n"
}

/// Writing to a string can't fail, so those results are dropped.
fn draw_chart(out: &mut String, chart: &Chart, top: f64) {
    let (top, bottom) = (top + 32.0, top + CHART_HEIGHT - 36.0);
    let points = || chart.lines.iter().flatten().flatten();
    let across = LogAxis::new(points().map(|point| point.0), (LEFT, RIGHT));
    let up = LogAxis::new(points().map(|point| point.1), (bottom, top));
    for (value, x) in across.ticks() {
        let _ = writeln!(out, r#"<path class="grid" d="M{x:.1} {top}V{bottom}"/>"#);
        text(out, (x - 20.0, bottom + 18.0), "soft", &chart.labels[0](value));
    }
    for (value, y) in up.ticks() {
        let _ = writeln!(out, r#"<path class="grid" d="M{LEFT} {y:.1}H{RIGHT}"/>"#);
        text(out, (MARGIN, y + 4.0), "soft", &chart.labels[1](value));
    }
    for (lines, colour) in chart.lines.iter().zip(COLOURS.iter().cycle()) {
        for (points, dashes) in lines.iter().zip(["none", "6 4"]) {
            let mut line = String::new();
            for point in points {
                let (x, y) = (across.position(point.0), up.position(point.1));
                let _ = write!(line, "{x:.1},{y:.1} ");
                let _ = writeln!(out, r#"<circle cx="{x:.1}" cy="{y:.1}" r="3" fill="{colour}"/>"#);
            }
            let style = format!(r#"stroke="{colour}" stroke-dasharray="{dashes}""#);
            let _ = writeln!(out, r#"<polyline fill="none" {style} points="{line}"/>"#);
        }
    }
}
