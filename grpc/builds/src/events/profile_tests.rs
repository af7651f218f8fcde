//! The division of a build's time, from profiles that have one cause each.

use super::timeline::{ProfileContext, parse};
use proto::node::TimeShares;
use reports::time_shares::parts;

const ACTION: &str = "action processing";
const CALL: &str = "remote action execution";
const REMOTE: &str = "Remote execution process wall time";
const QUEUE: &str = "Remote execution queuing time";
const UPLOAD: &str = "Remote execution upload time";
const PATH: &str = "critical path component";

/// Category, name, thread, start and end in seconds.
type Span = (&'static str, &'static str, u32, i64, i64);

/// A launch of 1 s, and 1 s until analysis begins. The build ends at 10.
fn profile(spans: &[Span]) -> String {
    let markers =
        [("Launch Blaze", -1, 0), ("Evaluate target patterns", 1, 1), ("Complete build", 10, 10)];
    let markers = markers.map(|(name, from, to)| ("build phase marker", name, 0, from, to));
    let line = |(cat, name, tid, from, to): &Span| {
        let [ts, dur] = [*from, to - from].map(|seconds| seconds * 1_000_000);
        format!(r#"{{"cat":"{cat}","name":"{name}","ts":{ts},"dur":{dur},"tid":{tid}}}"#)
    };
    let lines: Vec<_> = markers.iter().chain(spans).map(line).collect();
    format!("{{\"traceEvents\":[\n{}\n  ]\n}}", lines.join(",\n"))
}

fn divide(profile: &str, version: &str, jobs: usize) -> TimeShares {
    let context =
        ProfileContext { duration_ms: 11_000, version, jobs: Some(jobs), is_cut_short: false };
    parse(profile.as_bytes(), &context).shares.unwrap()
}

#[test]
fn each_moment_counts_once_for_what_the_build_waited_for() {
    let critical =
        [(ACTION, "a", 1, 4, 10), (PATH, "action 'a'", 0, 4, 10), (REMOTE, "", 1, 4, 10)];
    let with = |more: &[Span]| [&critical[..], more].concat();
    let other = [(ACTION, "b", 2, 1, 4), (REMOTE, "", 2, 1, 4)];
    for (spans, jobs, expected) in [
        (Vec::new(), 200, "start 2, analysis 9"),
        (with(&[]), 200, "start 2, analysis 3, execution 6"),
        (with(&[(QUEUE, "", 1, 4, 8)]), 200, "start 2, analysis 3, queue 4, execution 2"),
        (
            with(&[(UPLOAD, "upload", 1, 4, 9), (UPLOAD, "acquiring semaphore", 1, 4, 8)]),
            200,
            "start 2, analysis 3, client 4, transfer 1, execution 1",
        ),
        (with(&[("Fetching repository", "", 3, 0, 6)]), 200, "start 1, fetch 4, execution 6"),
        (with(&other), 200, "start 2, execution 9"),
        (with(&other), 1, "start 2, client 3, execution 6"),
        (with(&[other[0], other[1], (QUEUE, "", 2, 1, 4)]), 1, "start 2, queue 3, execution 6"),
        (
            with(&[other[0], ("Conflict checking", "", 3, 3, 3)]),
            200,
            "start 2, analysis 2, client 1, execution 6",
        ),
        (with(&[("", "merged 9 events", 2, 1, 4)]), 200, "start 2, execution 6, unknown 3"),
        (
            vec![
                (ACTION, "a", 1, 2, 8),
                (PATH, "action 'a'", 0, 2, 8),
                (QUEUE, "", 1, 2, 8),
                ("Fetching repository", "", 3, 1, 10),
            ],
            200,
            "start 2, fetch 9",
        ),
        (
            vec![
                (CALL, "execute remotely", 1, 4, 10),
                (REMOTE, "", 1, 9, 10),
                critical[0],
                critical[1],
            ],
            200,
            "start 2, analysis 3, transfer 5, execution 1",
        ),
        (
            vec![(CALL, "execute remotely", 1, 4, 10), critical[0], critical[1]],
            200,
            "start 2, analysis 3, unknown 6",
        ),
        // Dynamic execution runs its commands on other threads.
        (
            vec![critical[0], critical[1], (REMOTE, "", 2, 4, 10)],
            200,
            "start 2, analysis 3, unknown 6",
        ),
    ] {
        let parts = parts(&divide(&profile(&spans), "9.0.0", jobs));
        let parts = parts.iter().filter(|part| part.ms > 0);
        let found: Vec<_> = parts.map(|part| format!("{} {}", part.key, part.ms / 1000)).collect();
        assert_eq!(found.join(", "), expected, "{spans:?}");
    }
}

#[test]
fn a_profile_that_is_cut_or_of_an_unknown_bazel_divides_nothing() {
    let whole = profile(&[(ACTION, "a", 1, 4, 10)]);
    assert_eq!(divide(&whole, "7.7.1", 1).unknown_ms, 0);
    for length in 0..whole.rfind(']').unwrap() {
        assert_eq!(divide(&whole[..length], "9.0.0", 1).unknown_ms, 11_000, "{length}");
    }
    for version in ["", "6.5.0", "10.0.0"] {
        assert_eq!(divide(&whole, version, 1).unknown_ms, 11_000, "{version}");
    }
}

#[test]
fn a_failed_build_has_not_waited_for_its_critical_path() {
    let queued = [(ACTION, "a", 1, 4, 10), (PATH, "action 'a'", 0, 4, 10), (QUEUE, "", 1, 4, 10)];
    let whole =
        profile(&[&queued[..], &[(ACTION, "b", 2, 4, 10), (REMOTE, "", 2, 4, 10)]].concat());
    let context =
        ProfileContext { duration_ms: 11_000, version: "9.0.0", jobs: Some(9), is_cut_short: true };
    let shares = parse(whole.as_bytes(), &context).shares.unwrap();
    assert_eq!((shares.queue_ms, shares.execution_ms), (3000, 3000));
}

#[test]
fn a_cancelled_call_counts_only_while_nothing_else_runs() {
    let spans = [
        (CALL, "execute remotely", 1, 4, 10),
        (ACTION, "a", 1, 4, 10),
        (PATH, "action 'a'", 0, 4, 10),
        (CALL, "execute remotely", 2, 4, 9),
        (QUEUE, "", 2, 4, 6),
        (REMOTE, "", 2, 6, 9),
        (ACTION, "b", 2, 4, 9),
    ];
    let shares = divide(&profile(&spans), "9.0.0", 200);
    assert_eq!((shares.start_ms, shares.analysis_ms), (2000, 3000));
    assert_eq!((shares.queue_ms, shares.execution_ms, shares.unknown_ms), (2000, 3000, 1000));
}

#[test]
fn a_local_failure_has_the_time_of_the_calls_that_it_cancels() {
    let whole = profile(&[
        (CALL, "execute remotely", 1, 4, 10),
        (ACTION, "a", 1, 4, 10),
        (PATH, "action 'a'", 0, 4, 10),
        ("local action execution", "", 2, 4, 10),
        (ACTION, "b", 2, 4, 10),
    ]);
    let context =
        ProfileContext { duration_ms: 11_000, version: "9.0.0", jobs: Some(9), is_cut_short: true };
    let timeline = parse(whole.as_bytes(), &context);
    assert_eq!(timeline.shares.map(|it| (it.execution_ms, it.unknown_ms)), Some((6000, 0)));
    assert_eq!(timeline.critical_path, []);
}
