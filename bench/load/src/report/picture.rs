//! A comparison as a picture: for each row the latencies of all servers on a logarithmic axis, and
//! their CPU times. The file needs nothing else, and follows the light or dark theme of its viewer.

use std::fmt::Write as _;

use crate::{
    numbers::format_micros,
    report::{Comparison, RowResult},
    rows::format_cpu,
};

/// Width of the picture, and where its parts begin and end, in pixels.
const WIDTH: f64 = 960.0;
pub(super) const MARGIN: f64 = 16.0;
const LATENCY: (f64, f64) = (170.0, 610.0);
const CPU: (f64, f64) = (650.0, 850.0);
/// Height of the title, the names of the servers and the axis.
const HEAD: f64 = 90.0;
/// Height of one server's line, and of the gap between two rows.
const LINE: f64 = 15.0;
const GAP: f64 = 10.0;

/// Visible on white and on black, and different for people who can't tell red from green.
pub(super) const COLOURS: [&str; 6] =
    ["#3b82f6", "#f97316", "#14b8a6", "#ec4899", "#a16207", "#8b5cf6"];

const STYLE: &str = "<style>\
    text{font:12px system-ui,sans-serif;fill:#1f2328}\
    .title{font-size:14px;font-weight:600}\
    .soft{fill:#59636e}\
    .paper{fill:#fff}\
    .grid{stroke:#d1d9e0}\
    .limit{stroke:#1f2328;stroke-width:2}\
    @media(prefers-color-scheme:dark){\
    text{fill:#f0f6fc}\
    .soft{fill:#9198a1}\
    .paper{fill:#0d1117}\
    .grid{stroke:#3d444d}\
    .limit{stroke:#f0f6fc}}\
    </style>\n";

/// A logarithmic axis, over whole powers of ten.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct LogAxis {
    /// Powers of ten at both ends.
    first: i32,
    last: i32,
    /// Pixels at both ends.
    left: f64,
    right: f64,
}

impl LogAxis {
    /// An axis that has room for all positive `values`.
    pub(super) fn new(values: impl Iterator<Item = f64>, (left, right): (f64, f64)) -> Self {
        let powers = values.filter(|value| *value > 0.0).map(f64::log10);
        let (low, high) = powers.fold((f64::INFINITY, f64::NEG_INFINITY), |(low, high), power| {
            (low.min(power), high.max(power))
        });
        let (first, last) =
            if low > high { (0, 1) } else { (low.floor() as i32, high.ceil() as i32) };
        Self { first, last: last.max(first + 1), left, right }
    }

    pub(super) fn position(self, value: f64) -> f64 {
        let share = (value.log10() - f64::from(self.first)) / f64::from(self.last - self.first);
        self.left + (self.right - self.left) * share.clamp(0.0, 1.0)
    }

    /// Each power of ten, and its position.
    pub(super) fn ticks(self) -> impl Iterator<Item = (f64, f64)> {
        let values = (self.first..=self.last).map(|power| 10_f64.powi(power));
        values.map(move |value| (value, self.position(value)))
    }
}

/// Draws the comparison. Writing to a string can't fail, so those results are dropped.
pub(crate) fn draw(comparison: &Comparison) -> String {
    let servers = comparison.servers.len().max(1);
    let rows: Vec<&[RowResult]> = comparison
        .results
        .chunks(servers)
        .filter(|row| row.iter().any(|result| result.median.is_some()))
        .collect();
    let height = HEAD + rows.len() as f64 * (servers as f64 * LINE + GAP) + MARGIN;
    let names = Vec::from_iter(comparison.servers.iter().map(|server| &*server.name));
    let mut out = begin_picture(&comparison.title(), &names, height);
    let medians = rows.iter().flat_map(|row| row.iter()).filter_map(|result| result.median);
    let limits = rows.iter().filter_map(|row| row[0].limit).map(|limit| limit.time_us);
    let times = medians.flat_map(|median| [median.p50_us, median.p999_us]).chain(limits);
    let axis = LogAxis::new(times, LATENCY);
    draw_axis(&mut out, axis, height);
    let mut top = HEAD;
    for row in rows {
        draw_row(&mut out, axis, top, row);
        top += servers as f64 * LINE + GAP;
    }
    out.push_str("</svg>\n");
    out
}

impl Comparison {
    pub(super) fn title(&self) -> String {
        format!("{} UTC, {}", self.started_at, self.machine)
    }
}

/// The title and the names of the servers.
pub(super) fn begin_picture(title: &str, servers: &[&str], height: f64) -> String {
    let mut out = format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {WIDTH} {height}\" \
         width=\"{WIDTH}\" height=\"{height}\" role=\"img\">\n{STYLE}\
         <rect class=\"paper\" width=\"{WIDTH}\" height=\"{height}\"/>\n"
    );
    text(&mut out, (MARGIN, 22.0), "title", title);
    draw_servers(&mut out, servers);
    out
}

pub(super) fn time_label(micros: f64) -> String {
    format_micros(micros).replace(".00", "").replace(".0", "")
}

fn draw_servers(out: &mut String, servers: &[&str]) {
    let mut x = MARGIN;
    for (server, colour) in servers.iter().zip(COLOURS.iter().cycle()) {
        let _ = writeln!(
            out,
            "<rect x=\"{x:.0}\" y=\"34\" width=\"10\" height=\"10\" fill=\"{colour}\"/>"
        );
        text(out, (x + 15.0, 43.0), "", server);
        // The width of a letter is about 7 pixels.
        x += 35.0 + 7.0 * server.chars().count() as f64;
    }
}

fn draw_axis(out: &mut String, axis: LogAxis, height: f64) {
    text(
        out,
        (LATENCY.0, 62.0),
        "soft",
        "latency: ● p50, bar to p99, line to p99.9, │ lower bound",
    );
    text(out, (CPU.0, 62.0), "soft", "server CPU, relative to the row's lowest");
    let bottom = height - MARGIN;
    for (value, x) in axis.ticks() {
        let _ = writeln!(out, "<path class=\"grid\" d=\"M{x:.1} {:.1}V{bottom:.1}\"/>", HEAD - 4.0);
        text(out, (x - 12.0, HEAD - 8.0), "soft", &time_label(value));
    }
}

fn draw_row(out: &mut String, axis: LogAxis, top: f64, row: &[RowResult]) {
    let height = row.len() as f64 * LINE;
    text(out, (MARGIN, top + height / 2.0 + 4.0), "", row[0].row);
    let cpu = |result: &RowResult| result.median.and_then(|median| median.server_cpu);
    let least = row.iter().filter_map(cpu).reduce(f64::min);
    let all = row.iter().filter_map(cpu).map(|cpu| cpu / least.unwrap_or(1.0));
    // Two powers of ten at least, so that a row without a difference does not look like one.
    let cpu_axis = LogAxis::new(all.chain([1.0, 100.0]), CPU);
    for (at, (result, colour)) in row.iter().zip(COLOURS.iter().cycle()).enumerate() {
        let y = top + (at as f64 + 0.5) * LINE;
        let Some(median) = result.median else {
            let why = if result.failure.is_some() { "failed" } else { "not served" };
            text(out, (LATENCY.0 + 4.0, y + 4.0), "soft", why);
            continue;
        };
        let [p50, p99, p999] =
            [median.p50_us, median.p99_us, median.p999_us].map(|us| axis.position(us));
        let _ = writeln!(
            out,
            "<g stroke=\"{colour}\" fill=\"{colour}\"><path d=\"M{p50:.1} {y:.1}H{p999:.1}\"/>\
             <path stroke-width=\"5\" d=\"M{p50:.1} {y:.1}H{p99:.1}\"/>\
             <circle cx=\"{p50:.1}\" cy=\"{y:.1}\" r=\"4.5\"/></g>"
        );
        if let Some((cpu, least)) = cpu(result).zip(least).filter(|(_, least)| *least > 0.0) {
            let end = cpu_axis.position(cpu / least).max(CPU.0 + 2.0);
            let _ = writeln!(
                out,
                "<path stroke=\"{colour}\" stroke-width=\"9\" d=\"M{:.1} {y:.1}H{end:.1}\"/>",
                CPU.0
            );
            text(out, (end + 5.0, y + 4.0), "", &format_cpu(cpu, &result.cpu_unit));
        }
    }
    if let Some(limit) = row[0].limit {
        let x = axis.position(limit.time_us);
        let _ = writeln!(out, "<path class=\"limit\" d=\"M{x:.1} {top:.1}v{height:.1}\"/>");
    }
}

pub(super) fn text(out: &mut String, (x, y): (f64, f64), class: &str, text: &str) {
    let text = text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
    let class = if class.is_empty() { String::new() } else { format!(" class=\"{class}\"") };
    let _ = writeln!(out, "<text x=\"{x:.1}\" y=\"{y:.1}\"{class}>{text}</text>");
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::tests::comparison;

    #[test]
    fn an_axis_begins_and_ends_at_powers_of_ten() {
        let table: [(&[f64], i32, i32); 5] = [
            (&[], 0, 1),
            (&[0.0], 0, 1),
            (&[10.0], 1, 2),
            (&[69.0, 35_000.0], 1, 5),
            (&[0.2, 0.5], -1, 0),
        ];
        for (values, first, last) in table {
            let axis = LogAxis::new(values.iter().copied(), (100.0, 200.0));
            assert_eq!((axis.first, axis.last), (first, last), "{values:?}");
        }
        let axis = LogAxis { first: 0, last: 2, left: 100.0, right: 200.0 };
        for (value, x) in [(1.0, 100.0), (10.0, 150.0), (100.0, 200.0), (1e9, 200.0)] {
            assert!((axis.position(value) - x).abs() < 1e-9, "{value}");
        }
    }

    #[test]
    fn each_server_has_a_line_in_each_row_and_names_are_escaped() {
        let picture = draw(&comparison(&["<a>", "b"]));
        assert_eq!(picture.matches("<circle").count(), 2);
        assert!(picture.contains("&lt;a&gt;") && !picture.contains("<a>"), "{picture}");
        assert!(picture.starts_with("<svg ") && picture.ends_with("</svg>\n"));
    }
}
