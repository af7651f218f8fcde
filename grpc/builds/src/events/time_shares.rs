//! Collects the spans of a profile from which `sweep.rs` divides the wall time of a build, and the
//! evidence for advice. All times are microseconds since the profile began, so Bazel's launch is
//! negative.

use super::{
    sweep::{Activity, Edge, Phases, SpanKind, Sweep, millis},
    timeline::{ProfileContext, TraceEvent},
};
use foldhash::{HashMap, quality::FixedState};
use proto::node::{TimeEvidence, TimeShares};
use std::{hash::BuildHasher, ops::Range};

/// A profile with more spans is not divided.
const EDGES_MAX: usize = 4_000_000;
/// Compilers that start a JVM for each action, unless they run as persistent workers.
const JVM_COMPILERS: [&str; 3] = ["Javac", "KotlinCompile", "Scalac"];
/// The part of such a run that a warm compiler saves for a small library, and its limit.
const JVM_START_PERCENT: i64 = 70;
const JVM_START_MAX: i64 = 5_000_000;
/// Bazel omits the short spans of the server, so a shorter call may have none.
const BARE_CALL_MAX: i64 = 100_000;

struct Action {
    name_hash: u64,
    thread: u32,
    time: Range<i64>,
}

/// The spans of a profile that matter here.
#[derive(Default)]
pub(super) struct Spans {
    edges: Vec<Edge>,
    threads: HashMap<u64, u32>,
    actions: Vec<Action>,
    critical_path: Vec<(String, Range<i64>)>,
    /// The latest remote command of each thread. Bazel writes it before its action.
    commands: HashMap<u32, Range<i64>>,
    /// Its latest Execute call, until a span of the server begins within it.
    bare_calls: HashMap<u32, Range<i64>>,
    /// The calls that stayed so, by thread. They were cancelled, or the server's clock differs.
    untimed_calls: Vec<(u32, Range<i64>)>,
    /// The end of the last other call.
    timed_calls_end: Option<i64>,
    launch: i64,
    fetch_end: i64,
    analysis_start: Option<i64>,
    analysis_end: i64,
    completion: Option<i64>,
    end: i64,
    remote_run: i64,
    longest_run: i64,
    compilations: i64,
    jvm_starts: i64,
    shortest_lookup: Option<i64>,
}

fn activity_of(event: &TraceEvent<'_>) -> Option<Activity> {
    Some(match (&*event.cat, &*event.name) {
        ("Remote execution upload time" | "Remote execution setup", "acquiring semaphore") => {
            Activity::Throttle
        }
        ("action resource lock" | "borrowing a worker", _) => Activity::Client,
        ("general information", name) if name.starts_with("MerkleTree") => Activity::Client,
        ("Remote execution queuing time", _) => Activity::Queue,
        ("Remote execution upload time" | "remote action cache check", _)
        | ("remote output download", _) => Activity::Transfer,
        ("remote action execution", _) => Activity::Call,
        ("local action execution" | "local execution in worker", _)
        | ("Remote execution file fetching" | "Remote execution setup", _)
        | ("Remote execution process wall time" | "waiting for response from worker", _)
        | ("general information", "subprocess.run") => Activity::Execution,
        ("Fetching repository" | "Starlark repository function call", _) => Activity::Fetch,
        ("bazel module processing", name) if name.starts_with("download file") => Activity::Fetch,
        ("", name) if name.starts_with("merged ") => Activity::Unknown,
        _ => return None,
    })
}

impl Spans {
    pub(super) fn add(&mut self, event: &TraceEvent<'_>) {
        let start = (event.ts as i64).clamp(-(1 << 42), 1 << 42);
        let time = start..start + (event.dur as i64).clamp(0, 1 << 42);
        self.end = self.end.max(time.end);
        if self.edges.len() + self.critical_path.len() >= EDGES_MAX {
            return;
        }
        match (&*event.cat, &*event.name) {
            ("build phase marker", "Launch Blaze") => self.launch = start.min(0),
            ("build phase marker", "Evaluate target patterns") => {
                self.analysis_start.get_or_insert(start);
            }
            ("build phase marker", "Complete build") => self.completion = Some(start),
            ("package creation" | "Conflict checking", _) => {
                self.analysis_end = self.analysis_end.max(time.end);
            }
            ("critical path component", name) => {
                let name = name.strip_prefix("action '").and_then(|name| name.strip_suffix('\''));
                self.critical_path.extend(name.map(|name| (name.to_owned(), time)));
            }
            ("action processing", _) => self.add_action(event, time),
            _ => self.add_activity(event, time),
        }
    }

    fn thread(&mut self, event: &TraceEvent<'_>) -> u32 {
        let next = self.threads.len() as u32;
        *self.threads.entry(event.tid).or_insert(next)
    }

    fn add_span(&mut self, thread: u32, kind: SpanKind, time: &Range<i64>) {
        let ends = [(time.start, true), (time.end, false)];
        self.edges.extend(ends.map(|(time, is_start)| Edge { time, thread, kind, is_start }));
    }

    fn add_activity(&mut self, event: &TraceEvent<'_>, time: Range<i64>) {
        let Some(activity) = activity_of(event) else { return };
        let thread = self.thread(event);
        self.add_span(thread, SpanKind::Activity(activity), &time);
        match activity {
            Activity::Fetch => self.fetch_end = self.fetch_end.max(time.end),
            Activity::Call if event.name == "execute remotely" => {
                self.bare_calls.insert(thread, time.clone());
            }
            Activity::Queue | Activity::Execution
                if self.bare_calls.get(&thread).is_some_and(|call| call.contains(&time.start)) =>
            {
                let end = self.bare_calls.remove(&thread).map(|call| call.end);
                self.timed_calls_end = self.timed_calls_end.max(end);
            }
            _ => {}
        }
        if event.cat == "Remote execution process wall time" {
            self.remote_run = self.remote_run.saturating_add(time.end - time.start);
            self.longest_run = self.longest_run.max(time.end - time.start);
            self.commands.insert(thread, time);
        } else if event.cat == "remote action cache check" {
            let shortest = self.shortest_lookup.unwrap_or(i64::MAX);
            self.shortest_lookup = Some(shortest.min(time.end - time.start));
        }
    }

    fn add_action(&mut self, event: &TraceEvent<'_>, time: Range<i64>) {
        let thread = self.thread(event);
        self.add_span(thread, SpanKind::Action, &time);
        let call = self.bare_calls.remove(&thread);
        let call = call.filter(|call| call.end - call.start > BARE_CALL_MAX);
        self.untimed_calls.extend(call.map(|call| (thread, call)));
        let command = self.commands.remove(&thread).filter(|run| time.contains(&run.start));
        if let Some(run) = command.filter(|_| JVM_COMPILERS.contains(&&*event.args.mnemonic)) {
            self.jvm_starts += JVM_START_MAX.min((run.end - run.start) * JVM_START_PERCENT / 100);
            self.compilations += 1;
        }
        let name_hash = FixedState::default().hash_one(&*event.name);
        self.actions.push(Action { name_hash, thread, time });
    }

    pub(super) fn has_untimed_calls(&self) -> bool {
        !self.untimed_calls.is_empty()
    }

    fn mark_untimed_calls(&mut self, is_cut_short: bool) {
        // The action that has failed may be a local one.
        let last_end = self.untimed_calls.iter().map(|(_, call)| call.end).max();
        let cancelled_at = self.timed_calls_end.or(last_end.filter(|_| is_cut_short));
        for (thread, call) in std::mem::take(&mut self.untimed_calls) {
            let is_last = cancelled_at.is_some_and(|end| call.end + BARE_CALL_MAX >= end);
            let activity = if is_last { Activity::Cancelled } else { Activity::Unknown };
            self.add_span(thread, SpanKind::Activity(activity), &call);
        }
    }

    /// Marks the actions of the critical path, and returns from when it counts. Actions in
    /// several configurations have one name, so the time decides.
    fn mark_critical_path(&mut self) -> i64 {
        self.actions.sort_unstable_by_key(|action| (action.name_hash, action.time.start));
        let (mut first, mut last) = (i64::MAX, i64::MIN);
        for step in 0..self.critical_path.len() {
            let (name, time) = &self.critical_path[step];
            let (hash, middle) =
                (FixedState::default().hash_one(&**name), time.start.midpoint(time.end));
            let later =
                self.actions.partition_point(|it| (it.name_hash, it.time.start) <= (hash, middle));
            let earlier = self.actions[..later].iter().rev().take_while(|it| it.name_hash == hash);
            let Some(action) = earlier.take(100).find(|it| it.time.contains(&middle)) else {
                continue;
            };
            let (thread, time) = (action.thread, action.time.clone());
            self.add_span(thread, SpanKind::Critical(step as u32), &time);
            (first, last) = (first.min(time.start), last.max(time.end));
        }
        let prepared = self.fetch_end.max(self.analysis_end);
        if prepared > last { prepared } else { first }
    }

    /// `None` if the profile has no build.
    pub(super) fn divide(
        mut self,
        context: &ProfileContext<'_>,
    ) -> Option<(TimeShares, TimeEvidence)> {
        let ProfileContext { duration_ms, jobs, is_cut_short, .. } = *context;
        let is_whole = self.edges.len() + self.critical_path.len() < EDGES_MAX;
        let analysis_start = self.analysis_start.filter(|_| is_whole)?;
        if is_cut_short {
            self.critical_path.clear();
        }
        self.mark_untimed_calls(is_cut_short);
        let path_start = self.mark_critical_path();
        let completion = self.completion.unwrap_or(self.end);
        let window_end = self.launch.saturating_add_unsigned(duration_ms.saturating_mul(1000));
        // They divide the sweep's intervals, and have no other effect.
        for time in [analysis_start, self.analysis_end, completion, self.end] {
            let thread = self.threads.len() as u32;
            self.add_span(thread, SpanKind::Activity(Activity::Other), &(time..time));
        }
        self.edges.sort_unstable_by_key(|edge| (edge.time, !edge.is_start));
        let peak = peak_actions(&self.edges);
        let phases =
            Phases { analysis_start, analysis_end: self.analysis_end, path_start, completion };
        // The default depends on the client's CPUs. Exclusive tests run alone at any limit.
        let jobs = jobs.unwrap_or(peak.max(2));
        let mut sweep = Sweep::new(phases, jobs, self.threads.len() + 1, self.critical_path.len());
        let mut now = self.launch;
        for edge in &self.edges {
            let until = edge.time.min(window_end).max(now);
            sweep.pass(now, (until - now) as f64);
            sweep.apply(edge);
            now = until;
        }
        let shares = sweep.shares(duration_ms);
        Some((shares, self.evidence(&sweep, peak)))
    }

    fn evidence(&self, sweep: &Sweep, peak: usize) -> TimeEvidence {
        let lone = self.critical_path.iter().zip(&sweep.alone).max_by(|a, b| a.1.total_cmp(b.1));
        let name = lone.map_or("", |((name, _), _)| name);
        TimeEvidence {
            busy_ms: millis(sweep.in_actions.iter().sum::<f64>() + sweep.at_job_limit),
            chain_ms: millis(sweep.chain.max(self.longest_run as f64)),
            job_limit_ms: millis(sweep.at_job_limit),
            throttle_ms: millis(sweep.in_actions[Activity::Throttle as usize]),
            remote_run_ms: millis(self.remote_run as f64),
            concurrent_actions: peak as u64,
            jvm_compilations: self.compilations.unsigned_abs(),
            jvm_start_ms: millis(self.jvm_starts as f64),
            after_analysis_ms: millis((self.end - self.fetch_end.max(self.analysis_end)) as f64),
            round_trip_ms: millis(self.shortest_lookup.unwrap_or(0) as f64),
            lone_action: name[..name.floor_char_boundary(1000)].to_owned(),
            lone_action_ms: lone.map_or(0, |(_, alone)| millis(*alone)),
        }
    }
}

/// `edges` are sorted. One action may begin in the microsecond in which another ends.
fn peak_actions(edges: &[Edge]) -> usize {
    let (mut open, mut peak) = (0_isize, 0);
    for same_time in edges.chunk_by(|one, other| one.time == other.time) {
        let actions = same_time.iter().filter(|edge| matches!(edge.kind, SpanKind::Action));
        open += actions.map(|edge| if edge.is_start { 1 } else { -1 }).sum::<isize>();
        peak = peak.max(open);
    }
    peak.unsigned_abs()
}
