//! [`ReplayReport`]: the results of all runs of a replay, as Markdown, JSON or a picture.

use std::{collections::BTreeMap, time::Duration};

use anyhow::Result;
use base::text::{format_size, printable};
use serde::Serialize;

use crate::{
    machine::listening_process,
    numbers::{format_count, format_micros, three_digits},
    replay::{calls::Traffic, recording::NodeId},
    report::curve_picture::{Chart, draw_charts},
};

/// A server is saturated if more copies raise its throughput by less than this factor.
const GAIN_MIN: f64 = 1.1;
/// That needs a run with this many times the copies: a few more add little to any server.
const STEP_MIN: f64 = 1.5;
/// The client has one thread. Above this share of it, calls wait for the client.
const CLIENT_SHARE_MAX: f64 = 0.8;
const LISTED_DIFFERENCES_MAX: usize = 10;

#[derive(Clone, Serialize)]
pub(super) struct Difference {
    pub(super) action: String,
    pub(super) is_exit_code: bool,
    /// The exit codes, or the path of an output.
    pub(super) text: String,
}

/// What the actions of a run have done.
#[derive(Default)]
pub(super) struct Tally {
    pub(super) executes: bool,
    pub(super) hits: u64,
    pub(super) executions: u64,
    /// In the queue, for inputs, in the command and for outputs, as the server reports them.
    pub(super) stage_seconds: [f64; 4],
    /// Of the inputs that no action makes: those that the server had, and those that it lacked.
    pub(super) source_bytes: [u64; 2],
    pub(super) differences: BTreeMap<NodeId, Difference>,
}

pub(super) struct RunTimes {
    pub(super) wall: Duration,
    pub(super) client_cpu: Duration,
    pub(super) server_cpu: Option<Duration>,
    /// The seconds of each build, and of its critical path.
    pub(super) builds: Vec<(f64, f64)>,
}

#[derive(Serialize)]
struct CallReport {
    method: String,
    count: u64,
    p50_us: u64,
    p99_us: u64,
}

/// Times, counts and bytes are the means of one build, except those of calls.
#[derive(Serialize)]
pub(super) struct RunReport {
    server: String,
    copies: usize,
    is_cached: bool,
    executes: bool,
    seconds: f64,
    critical_path_seconds: f64,
    builds_per_hour: f64,
    hits: f64,
    executions: f64,
    /// Sums over the actions: queue, inputs, execution, outputs.
    stage_seconds: [f64; 4],
    server_cpu_seconds: Option<f64>,
    client_cpu_share: f64,
    uploaded_bytes: u64,
    downloaded_bytes: u64,
    /// The share of the bytes of the sources that the server already had.
    present_source_share: f64,
    retries: u64,
    calls: Vec<CallReport>,
    differences: Vec<Difference>,
}

impl RunReport {
    pub(super) fn new(
        (server, copies, is_cached): (&str, usize, bool),
        times: &RunTimes,
        tally: Tally,
        traffic: &Traffic,
    ) -> Self {
        let (builds, wall) = (times.builds.len() as f64, times.wall.as_secs_f64());
        let calls = traffic.latencies.iter().map(|(method, times)| CallReport {
            method: format!("{method:?}"),
            count: times.len(),
            p50_us: times.value_at_quantile(0.5),
            p99_us: times.value_at_quantile(0.99),
        });
        let [present, missing] = tally.source_bytes.map(|bytes| bytes as f64);
        let mut differences = Vec::from_iter(tally.differences.into_values());
        differences.sort_by_key(|difference| !difference.is_exit_code);
        Self {
            server: server.to_owned(),
            copies,
            is_cached,
            executes: tally.executes,
            seconds: times.builds.iter().map(|build| build.0).sum::<f64>() / builds,
            critical_path_seconds: times.builds.iter().map(|build| build.1).sum::<f64>() / builds,
            builds_per_hour: builds * 3600.0 / wall,
            hits: tally.hits as f64 / builds,
            executions: tally.executions as f64 / builds,
            stage_seconds: tally.stage_seconds.map(|sum| sum / builds),
            server_cpu_seconds: times.server_cpu.map(|time| time.as_secs_f64() / builds),
            client_cpu_share: times.client_cpu.as_secs_f64() / wall,
            uploaded_bytes: traffic.uploaded_bytes / builds as u64,
            downloaded_bytes: traffic.downloaded_bytes / builds as u64,
            present_source_share: present / (present + missing).max(1.0),
            retries: traffic.retries,
            calls: calls.collect(),
            differences,
        }
    }

    const fn kind(&self) -> &'static str {
        match (self.is_cached, self.executes) {
            (true, _) => "cached",
            (false, true) => "cold",
            (false, false) => "cold, no execution",
        }
    }

    fn first_cells(&self) -> String {
        let mark = if self.has_recorded_exit_codes() { "" } else { ", **other exit codes**" };
        format!("| {} | {} | {}{mark} |", text(&self.server), self.copies, self.kind())
    }

    /// Otherwise its times are those of other work: a command that fails may end at once.
    fn has_recorded_exit_codes(&self) -> bool {
        !self.differences.iter().any(|difference| difference.is_exit_code)
    }

    fn row(&self) -> String {
        let time =
            |seconds: f64| if seconds > 0.0 { format_micros(seconds * 1e6) } else { "".into() };
        let total: f64 = self.stage_seconds.iter().sum();
        let share = |seconds: f64| match total > 0.0 {
            true => format!("{:.1} %", 100.0 * seconds / total),
            false => String::new(),
        };
        let times = [self.seconds, self.critical_path_seconds].map(time);
        let rest = [
            time(self.server_cpu_seconds.unwrap_or(0.0)),
            format_size(self.uploaded_bytes),
            format_size(self.downloaded_bytes),
        ];
        let rate = [format_count(self.builds_per_hour)];
        let cells = [&times[..], &rate, &self.stage_seconds.map(share), &rest].concat();
        format!("{} {} |\n", self.first_cells(), cells.join(" | "))
    }

    /// `is_first`: no earlier run of this replay has sent the server anything.
    fn notes(&self, is_first: bool) -> Vec<String> {
        let mut notes = Vec::new();
        if is_first && self.present_source_share > 0.5 && self.copies == 1 {
            let percent = 100.0 * self.present_source_share;
            notes.push(format!("it already had {percent:.0} % of the inputs, unlike a new server"));
        }
        if self.client_cpu_share > CLIENT_SHARE_MAX {
            let percent = 100.0 * self.client_cpu_share;
            notes.push(format!("**the client was the limit,** with {percent:.0} % of its one CPU"));
        }
        if self.retries > 0 {
            notes.push(format!("{} calls were repeated after an error", self.retries));
        }
        if self.is_cached && self.executions > 0.0 {
            let count = three_digits(self.executions);
            notes.push(format!("actions without a cached result ran again, {count} in each build"));
        }
        if !self.differences.is_empty() && !self.is_cached {
            let codes = self.differences.iter().filter(|it| it.is_exit_code).count();
            let outputs = self.differences.len() - codes;
            let listed = self.differences.iter().take(LISTED_DIFFERENCES_MAX);
            let listed = listed.map(|it| format!("\n  * {}: {}", text(&it.action), text(&it.text)));
            let listed: String = listed.collect();
            notes.push(format!(
                "actions with another exit code: {codes}; with other outputs: {outputs}{listed}"
            ));
        }
        let name = format!("{}, {} ×, {}", text(&self.server), self.copies, self.kind());
        notes.into_iter().map(|note| format!("{name}: {note}")).collect()
    }
}

/// Text of a build or a server, which must stay text in Markdown.
fn text(text: &str) -> String {
    let escape = |letter: char| "\\`*<[|&".contains(letter).then_some('\\');
    printable(text).chars().flat_map(|letter| escape(letter).into_iter().chain([letter])).collect()
}

#[derive(Default, Serialize)]
pub struct ReplayReport {
    /// That of the client.
    machine: String,
    /// Those that were replayed.
    actions: usize,
    /// Those with secrets or a network that were not.
    left_out_actions: usize,
    /// The ways in which the recording may differ from the whole build.
    recording_gaps: Vec<String>,
    runs: Vec<RunReport>,
    /// By server: the number of cold copies beyond which its throughput hardly grows.
    saturated_at: BTreeMap<String, usize>,
    /// By server: the process whose CPU time counts, with that of its children.
    processes: BTreeMap<String, String>,
    /// By server: why its runs have ended.
    failures: BTreeMap<String, String>,
}

impl ReplayReport {
    pub(super) fn new(
        machine: String,
        actions: usize,
        left_out_actions: usize,
        recording_gaps: Vec<String>,
    ) -> Self {
        Self { machine, actions, left_out_actions, recording_gaps, ..Self::default() }
    }

    pub(super) fn add(&mut self, server: &str, run: Result<RunReport>) {
        match run {
            Ok(run) => self.runs.push(run),
            Err(error) => drop(self.failures.insert(server.to_owned(), format!("{error:#}"))),
        }
        let runs = self.cold_runs(server).filter(|it| it.client_cpu_share <= CLIENT_SHARE_MAX);
        let points = Vec::from_iter(runs.map(|it| (it.copies, it.builds_per_hour)));
        match saturation(&points) {
            Some(copies) => self.saturated_at.insert(server.to_owned(), copies),
            None => self.saturated_at.remove(server),
        };
    }

    pub(super) fn add_process(&mut self, server: &str, pid: Option<u32>) {
        let process =
            pid.and_then(|pid| Some(format!("{} ({pid})", listening_process::name(pid)?)));
        self.processes.extend(process.map(|process| (server.to_owned(), process)));
    }

    pub(super) fn has_failed(&self, server: &str) -> bool {
        self.failures.contains_key(server)
    }

    /// Whether all runs have ended, with the recorded exit codes.
    pub fn is_faithful(&self) -> bool {
        self.failures.is_empty() && self.runs.iter().all(RunReport::has_recorded_exit_codes)
    }

    /// Those with the recorded exit codes.
    fn cold_runs(&self, server: &str) -> impl Iterator<Item = &RunReport> {
        let runs = self.runs.iter().filter(move |run| run.server == server && !run.is_cached);
        runs.filter(|run| run.has_recorded_exit_codes())
    }

    /// The first run of each server.
    fn first_runs(&self) -> impl Iterator<Item = &RunReport> {
        self.runs.iter().filter(|run| !run.is_cached && run.copies == self.runs[0].copies)
    }

    pub fn markdown(&self) -> String {
        let mut out = format!("Actions: {}. Client: {}\n\n", self.actions, self.machine);
        out += "| server | copies | run | build time | critical path | builds per hour | queue | \
            inputs | execution | outputs | server CPU | uploaded | downloaded |\n|---|---:|---|";
        out += &format!("{}\n", "---:|".repeat(10));
        out.extend(self.runs.iter().map(RunReport::row));
        out += "\n| server | copies | run | call | count | p50 | p99 |\n";
        out += "|---|---:|---|---|---:|---:|---:|\n";
        for run in &self.runs {
            for CallReport { method, count, p50_us, p99_us } in &run.calls {
                let [p50, p99] = [p50_us, p99_us].map(|micros| format_micros(*micros as f64));
                out += &format!("{} {method} | {count} | {p50} | {p99} |\n", run.first_cells());
            }
        }
        out += "\n";
        out.extend(self.notes().iter().map(|note| format!("* {note}\n")));
        out
    }

    fn notes(&self) -> Vec<String> {
        let failures = self.failures.iter();
        let failed = |(server, why): (&String, &String)| {
            format!("**{} has failed:** {}", text(server), text(why))
        };
        let gaps = self.recording_gaps.iter().map(|gap| format!("**In the recording:** {gap}"));
        let mut notes = Vec::from_iter(failures.map(failed).chain(gaps));
        for server in self.first_runs().map(|run| &run.server) {
            let name = text(server);
            match (self.saturated_at.get(server), self.cold_runs(server).skip(1).last()) {
                (Some(copies), _) => notes.push(format!(
                    "{name} saturates at {copies} ×: more copies add less than a tenth"
                )),
                (None, Some(last)) => {
                    notes.push(format!(
                        "{name}: the runs up to {} × show no saturation",
                        last.copies
                    ));
                }
                (None, None) => {}
            }
        }
        for (server, process) in &self.processes {
            let [server, process] = [server, process].map(|it| text(it));
            notes.push(format!("{server}: server CPU counts only {process} and its children"));
        }
        if self.left_out_actions > 0 {
            let count = self.left_out_actions;
            notes.push(format!("**Left out,** for their secrets or network: {count} more"));
        }
        let is_first = |run: &RunReport| self.first_runs().any(|it| std::ptr::eq(it, run));
        notes.extend(self.runs.iter().flat_map(|run| run.notes(is_first(run))));
        notes
    }

    pub(super) fn picture(&self) -> String {
        let servers = Vec::from_iter(self.first_runs().map(|run| &*run.server));
        let chart = |title: &str, label: fn(f64) -> String, value: fn(&RunReport) -> f64| {
            let line = |server: &&str| {
                let points = self.cold_runs(server).map(|run| (run.copies as f64, value(run)));
                vec![points.collect()]
            };
            let lines = servers.iter().map(line).collect();
            Chart { title: title.to_owned(), labels: [format_count, label], lines }
        };
        let charts = [
            chart("cold builds per hour, by concurrent copies", format_count, |it| {
                it.builds_per_hour
            }),
            chart("time of a cold build, by concurrent copies", format_micros, |it| {
                it.seconds * 1e6
            }),
        ];
        draw_charts(&self.machine, &servers, &charts)
    }
}

/// `points`: copies and throughput, by ascending copies.
fn saturation(points: &[(usize, f64)]) -> Option<usize> {
    let last = points.last()?.0 as f64;
    let mut earlier = points.iter().enumerate().filter(|(_, it)| STEP_MIN * it.0 as f64 <= last);
    let found =
        earlier.find(|(at, point)| points[at + 1..].iter().all(|it| it.1 < GAIN_MIN * point.1));
    found.map(|(_, point)| point.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_is_saturated_where_no_larger_load_gains_a_tenth() {
        for (rates, expected) in [
            (&[10.0][..], None),
            (&[10.0, 19.0, 30.0], None),
            (&[10.0, 10.5, 30.0], None),
            (&[10.0, 19.0, 20.0, 15.0], Some(2)),
            (&[10.0, 9.0], Some(1)),
        ] {
            let points = Vec::from_iter((1..).zip(rates.iter().copied()));
            assert_eq!(saturation(&points), expected, "{rates:?}");
        }
        assert_eq!(saturation(&[(20, 200.0), (21, 210.0)]), None);
        assert_eq!(saturation(&[(20, 200.0), (21, 210.0), (30, 205.0)]), Some(20));
    }

    #[test]
    fn a_run_with_other_exit_codes_or_a_busy_client_shows_no_saturation() {
        for (is_exit_code, client_ms, is_saturated) in
            [(false, 100, true), (true, 100, false), (false, 900, false)]
        {
            let mut report = ReplayReport::default();
            for copies in [1, 2] {
                let (action, text) = Default::default();
                let differences = [(0, Difference { action, is_exit_code, text })].into();
                let times = RunTimes {
                    wall: Duration::from_secs(copies),
                    client_cpu: Duration::from_millis(client_ms * copies),
                    server_cpu: None,
                    builds: vec![(1.0, 1.0); copies as usize],
                };
                let (run, tally) =
                    (("a", copies as usize, false), Tally { differences, ..Tally::default() });
                report.add("a", Ok(RunReport::new(run, &times, tally, &Traffic::default())));
            }
            let text = report.markdown();
            assert_eq!(text.contains("a saturates at 1 ×"), is_saturated, "{text}");
            assert_eq!(text.contains("**other exit codes** |"), is_exit_code, "{text}");
        }
    }

    #[test]
    fn text_of_a_build_stays_text() {
        assert_eq!(text("a|<b>[c](d)*"), r"a\|\<b>\[c](d)\*");
        assert!(!text("a\n\u{1b}").contains(char::is_control));
    }
}
