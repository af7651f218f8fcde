//! Summarizes Bazel's profile: a JSON trace, usually gzipped, with one event on each line. Reading
//! by line needs little memory, and also reads a profile that is cut off.

use super::{
    bottleneck::{ActionTimes, find_limit},
    time_shares::Spans,
};
use proto::node::{Timeline, TimelineSpan};
use serde::Deserialize;
use std::{
    borrow::Cow,
    cmp::Reverse,
    collections::BinaryHeap,
    io::{BufRead, BufReader, Read},
    ops::RangeInclusive,
};

/// Decompressed bytes that are read, and the longest line.
const PROFILE_BYTES_MAX: u64 = 1 << 30;
const LINE_BYTES_MAX: u64 = 64 << 10;
/// The longest actions that are kept; also the limit of the critical path and of the phases.
const SPANS_MAX: usize = 500;
/// Queue times that are matched to their actions. The total counts all.
const WAITS_MAX: usize = 1_000_000;
/// A build with more actions gets no limit named.
const ACTIONS_MAX: usize = 1_000_000;
const NAME_BYTES_MAX: usize = 300;
/// The versions of Bazel whose spans are known well enough to divide the time.
const KNOWN_VERSIONS: RangeInclusive<u32> = 7..=9;

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct TraceEvent<'a> {
    #[serde(borrow)]
    pub(super) cat: Cow<'a, str>,
    #[serde(borrow)]
    pub(super) name: Cow<'a, str>,
    /// In microseconds.
    pub(super) ts: f64,
    pub(super) dur: f64,
    pub(super) tid: u64,
    #[serde(borrow)]
    pub(super) args: TraceArguments<'a>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct TraceArguments<'a> {
    #[serde(borrow)]
    pub(super) mnemonic: Cow<'a, str>,
}

/// What the events say about the build of a profile.
#[derive(Default)]
pub(crate) struct ProfileContext<'a> {
    pub duration_ms: u64,
    pub version: &'a str,
    /// `--jobs`, if it is a number.
    pub jobs: Option<usize>,
    /// Whether the build has ended early. It has then not waited for its critical path.
    pub is_cut_short: bool,
}

/// Orders by thread and time. Times are in microseconds.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Interval {
    thread: u64,
    start: u64,
    duration: u64,
}

#[derive(Default)]
struct Profile {
    timeline: Timeline,
    longest: BinaryHeap<Reverse<(u64, Interval, String)>>,
    waits: Vec<Interval>,
    /// Microseconds in the queue, in cache checks, uploads, downloads and the throttle of uploads.
    totals: [u64; 5],
    times: ActionTimes,
}

pub(crate) fn parse(bytes: &[u8], context: &ProfileContext<'_>) -> Timeline {
    let decoded: Box<dyn Read> = match bytes {
        [0x1f, 0x8b, ..] => Box::new(flate2::read::GzDecoder::new(bytes)),
        _ => Box::new(bytes),
    };
    let mut reader = BufReader::new(decoded.take(PROFILE_BYTES_MAX));
    let (mut profile, mut line) = (Profile::default(), Vec::new());
    let (mut spans, mut is_whole) = (Spans::default(), false);
    while (&mut reader).take(LINE_BYTES_MAX).read_until(b'\n', &mut line).is_ok_and(|read| read > 0)
    {
        let event = line.trim_ascii();
        if let Ok(event) = serde_json::from_slice(event.strip_suffix(b",").unwrap_or(event)) {
            profile.add(&event);
            spans.add(&event);
        }
        is_whole |= event.starts_with(b"]");
        line.clear();
    }
    if context.is_cut_short && spans.has_untimed_calls() {
        // Bazel counts the whole time of a cancelled action as if it had run.
        profile.timeline.critical_path.clear();
    }
    let major = context.version.split('.').next().and_then(|major| major.parse().ok());
    let is_known = is_whole && major.is_some_and(|major| KNOWN_VERSIONS.contains(&major));
    let divided = is_known.then(|| spans.divide(context)).flatten();
    let (shares, evidence) = divided.unzip();
    let shares = shares.or_else(|| Some(reports::time_shares::unknown(context.duration_ms)));
    Timeline { shares, evidence, ..profile.finish() }
}

impl Profile {
    fn add(&mut self, event: &TraceEvent<'_>) {
        // The casts saturate: the launch of the client has a negative time.
        let [start, duration] = [event.ts, event.dur].map(|micros| (micros as u64).min(1 << 42));
        let interval = Interval { thread: event.tid, start, duration };
        let name = || event.name[..event.name.floor_char_boundary(NAME_BYTES_MAX)].to_owned();
        let (timeline, times) = (&mut self.timeline, &mut self.times);
        timeline.duration_ms = timeline.duration_ms.max((start + duration) / 1000);
        let mut add_to =
            |total: usize| self.totals[total] = self.totals[total].saturating_add(duration);
        match &*event.cat {
            "critical path component" if timeline.critical_path.len() < SPANS_MAX => {
                let name = name();
                let action = name.strip_prefix("action '").and_then(|name| name.strip_suffix('\''));
                timeline.critical_path.push(span(action.unwrap_or(&name).to_owned(), interval, 0));
            }
            "build phase marker" if timeline.phases.len() < SPANS_MAX => {
                timeline.phases.push(span(name(), interval, 0));
            }
            "action processing" => {
                timeline.action_count += 1;
                if times.actions.len() < ACTIONS_MAX {
                    times.actions.push(start..start + duration);
                }
                self.longest.push(Reverse((duration, interval, name())));
                if self.longest.len() > SPANS_MAX {
                    self.longest.pop();
                }
            }
            "Remote execution queuing time" => {
                add_to(0);
                self.waits.extend((self.waits.len() < WAITS_MAX).then_some(interval));
            }
            "remote action cache check" => add_to(1),
            // The wait for Bazel's throttle is a span within the upload's.
            "Remote execution upload time" if event.name == "acquiring semaphore" => add_to(4),
            "Remote execution upload time" => add_to(2),
            "remote output download" => add_to(3),
            "Remote execution process wall time" => {
                times.remote_run = times.remote_run.saturating_add(duration);
            }
            "action resource lock" => {
                times.local_waits = times.local_waits.saturating_add(duration);
            }
            _ => {}
        }
    }

    fn finish(mut self) -> Timeline {
        let mut timeline = self.timeline;
        let [queue, checks, uploads, downloads, throttle] = self.totals.map(|micros| micros / 1000);
        (timeline.queue_ms, timeline.cache_check_ms) = (queue, checks);
        (timeline.upload_ms, timeline.download_ms) = (uploads.saturating_sub(throttle), downloads);
        self.waits.sort_unstable();
        for Reverse((_, action, name)) in self.longest {
            let from =
                self.waits.partition_point(|wait| *wait < Interval { duration: 0, ..action });
            let is_within = |wait: &&Interval| {
                wait.thread == action.thread && wait.start < action.start + action.duration
            };
            let waits = self.waits[from..].iter().take_while(is_within).map(|wait| wait.duration);
            timeline.actions.push(span(name, action, waits.sum::<u64>().min(action.duration)));
        }
        for spans in [&mut timeline.actions, &mut timeline.critical_path, &mut timeline.phases] {
            spans.sort_by_key(|span| span.start_ms);
        }
        for step in &mut timeline.critical_path {
            let same = timeline.actions.iter().find(|action| action.name == step.name);
            step.queue_ms = same.map_or(0, |action| action.queue_ms.min(step.duration_ms));
        }
        // A marker has only a start.
        let mut end_ms = timeline.duration_ms;
        for phase in timeline.phases.iter_mut().rev() {
            (phase.duration_ms, end_ms) = (end_ms - phase.start_ms, phase.start_ms);
        }
        if timeline.critical_path.len() < SPANS_MAX {
            self.times
                .waits
                .extend(self.waits.iter().map(|one| one.start..one.start + one.duration));
            timeline.limit = find_limit(&timeline, &self.times);
        }
        timeline
    }
}

fn span(name: String, interval: Interval, queue: u64) -> TimelineSpan {
    let [start_ms, duration_ms, queue_ms] =
        [interval.start, interval.duration, queue].map(|micros| micros / 1000);
    TimelineSpan { name, start_ms, duration_ms, queue_ms }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queue_time_belongs_to_the_action_on_its_thread_also_in_a_cut_profile() {
        let timeline = parse(
            br#"{"otherData":{},"traceEvents":[
            {"cat":"build phase marker","name":"Launch","ph":"X","ts":-5000,"dur":5000},
            {"cat":"build phase marker","name":"Build","ph":"i","ts":1000},
            {"cat":"Remote execution queuing time","name":"queue","ts":3000,"dur":4000,"tid":1},
            {"cat":"action processing","name":"Link","ts":2000,"dur":8000,"tid":1},
            {"cat":"action processing","name":"Compile","ts":1000,"dur":5000,"tid":2},
            {"cat":"critical path component","name":"action 'Link'","ts":2000,"dur":8000},
            {"cat":"Remote execution upload time","name":"upload missing inputs","ts":0,"dur":3000},
            {"cat":"Remote execution upload time","name":"acquiring semaphore","ts":0,"dur":2000},
            {"cat":"action proc"#,
            &ProfileContext::default(),
        );
        let times = |spans: &[TimelineSpan]| -> Vec<_> {
            spans.iter().map(|one| (one.start_ms, one.duration_ms, one.queue_ms)).collect()
        };
        assert_eq!(times(&timeline.actions), [(1, 5, 0), (2, 8, 4)]);
        assert_eq!(times(&timeline.critical_path), [(2, 8, 4)]);
        assert_eq!(times(&timeline.phases), [(0, 1, 0), (1, 9, 0)]);
        assert_eq!((timeline.queue_ms, timeline.upload_ms, timeline.duration_ms), (4, 1, 10));
    }
}
