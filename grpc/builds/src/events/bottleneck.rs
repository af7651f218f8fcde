//! Names what limited a build, for the JSON field `limit`. A limit has to apply for most of the
//! time in which actions were in progress, and for half of the whole build.

use proto::node::{BuildLimit, OptionList, Timeline, build_limit::Kind};
use std::ops::Range;

/// A shorter limit is not worth a notice.
const LIMITED_MS_MIN: u64 = 2000;

/// All times are in microseconds.
#[derive(Default)]
pub(super) struct ActionTimes {
    pub(super) actions: Vec<Range<u64>>,
    /// For remote slots.
    pub(super) waits: Vec<Range<u64>>,
    /// The sum of the remote commands' times.
    pub(super) remote_run: u64,
    /// The sum of the waits for the client's own CPUs and memory.
    pub(super) local_waits: u64,
}

pub(super) fn find_limit(timeline: &Timeline, times: &ActionTimes) -> Option<BuildLimit> {
    if timeline.critical_path.is_empty() || times.actions.len() as u64 != timeline.action_count {
        return None;
    }
    let by_concurrency = millis_by_concurrency(&times.actions);
    let (busy_ms, peak_ms) = (by_concurrency.iter().sum::<u64>(), *by_concurrency.last()?);
    let work_ms = times.actions.iter().map(|one| one.end - one.start).sum::<u64>() / 1000;
    // The critical path includes waits. Those of a step are known only among the longest actions.
    let (mut path_ms, mut path_queue_ms) = (0, 0);
    for step in &timeline.critical_path {
        let is_known = timeline.actions.iter().filter(|one| one.name == step.name).count() == 1;
        path_ms += step.duration_ms;
        path_queue_ms += if is_known { step.queue_ms } else { step.duration_ms };
    }
    let waits_ms = path_queue_ms.min(timeline.queue_ms) + times.local_waits / 1000;
    let chain_ms = path_ms.saturating_sub(waits_ms).min(busy_ms);
    let (kind, duration_ms) = if 2 * chain_ms > busy_ms {
        (Kind::CriticalPath, chain_ms)
    } else if 2 * timeline.queue_ms > work_ms {
        (Kind::Queue, millis_by_concurrency(&times.waits).iter().sum())
    } else if 20 * timeline.queue_ms < work_ms && 2 * (times.remote_run / 1000) > work_ms {
        // Had Bazel started every action that was ready, the critical path would be much longer.
        (Kind::Jobs, peak_ms)
    } else {
        return None;
    };
    let needed_ms = (busy_ms * 3 / 4).max(timeline.duration_ms / 2).max(LIMITED_MS_MIN);
    let concurrent_actions = by_concurrency.len() as u64;
    (duration_ms >= needed_ms).then_some(BuildLimit {
        kind: kind.into(),
        duration_ms,
        concurrent_actions,
    })
}

/// Whether Bazel's options agree with a limit. Exclusive and streamed tests run one at a time,
/// however many jobs there are.
pub(super) fn agrees_with_options(limit: &BuildLimit, list: &OptionList) -> bool {
    let is_reached = match jobs(list) {
        Some(jobs) => limit.concurrent_actions == jobs as u64,
        // The number depends on the client's CPUs.
        None => limit.concurrent_actions > 1,
    };
    limit.kind() != Kind::Jobs || (is_reached && !list.is_cut)
}

/// `--jobs`, if it is a number.
pub(super) fn jobs(list: &OptionList) -> Option<usize> {
    super::last_value(&list.options, "--jobs=")?.parse().ok()
}

/// For how long exactly one of the intervals was open, exactly two, and so on.
fn millis_by_concurrency(intervals: &[Range<u64>]) -> Vec<u64> {
    let intervals = intervals.iter().filter(|one| !one.is_empty());
    let mut edges: Vec<_> =
        intervals.flat_map(|one| [(one.start, true), (one.end, false)]).collect();
    edges.sort_unstable();
    let (mut micros, mut open, mut previous) = (Vec::new(), 0, 0);
    for (time, is_start) in edges {
        micros.resize(micros.len().max(open + 1), 0);
        micros[open] += time - previous;
        open = if is_start { open + 1 } else { open - 1 };
        previous = time;
    }
    micros.iter().skip(1).map(|micros| micros / 1000).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::events::timeline::{ProfileContext, parse};

    const QUEUE: &str = "Remote execution queuing time";
    const LOCAL: &str = "action resource lock";
    const RUN: &str = "Remote execution process wall time";
    const LOOKUP: &str = "remote action cache check";

    /// Twelve actions work for a second each, `width` at a time. With `wait`, all begin together.
    /// The last `path` of them are the critical path.
    fn limit(delay: u64, width: u64, wait: Option<&str>, work: &str, path: u64) -> Option<Kind> {
        let mut lines = Vec::new();
        for tid in 0..12 {
            let mut add = |cat: &str, from: u64, to: u64| {
                let [ts, dur] = [delay + from, to - from].map(|seconds| seconds * 1_000_000);
                lines.push(format!(
                    r#"{{"cat":"{cat}","name":"{tid}","ts":{ts},"dur":{dur},"tid":{tid}}}"#
                ));
            };
            let turn = tid / width;
            let start = if wait.is_some() { 0 } else { turn };
            add("action processing", start, turn + 1);
            add(wait.unwrap_or(""), start, turn);
            add(work, turn, turn + 1);
            if tid >= 12 - path {
                add("critical path component", start, turn + 1);
            }
        }
        parse(lines.join("\n").as_bytes(), &ProfileContext::default())
            .limit
            .map(|limit| limit.kind())
    }

    #[test]
    fn jobs_are_the_limit_only_if_all_were_in_use() {
        for (options, concurrent_actions, expected) in [
            ("--jobs=200 --jobs=1", 1, true),
            ("--jobs=4 --jobs=200", 4, false),
            ("--jobs=auto", 8, true),
            ("--keep_going", 1, false),
        ] {
            let limit = BuildLimit { kind: Kind::Jobs.into(), duration_ms: 0, concurrent_actions };
            let options = options.split(' ').map(str::to_owned).collect();
            let list = OptionList { options, ..OptionList::default() };
            assert_eq!(agrees_with_options(&limit, &list), expected, "{list:?}");
        }
    }

    #[test]
    fn a_limit_is_named_only_if_the_profile_proves_it() {
        for (case, found, expected) in [
            ("two jobs", limit(0, 2, None, RUN, 1), Some(Kind::Jobs)),
            ("two slots", limit(0, 2, Some(QUEUE), RUN, 1), Some(Kind::Queue)),
            ("a chain", limit(0, 1, None, RUN, 12), Some(Kind::CriticalPath)),
            ("two chains", limit(0, 2, None, RUN, 6), Some(Kind::CriticalPath)),
            ("partly a chain", limit(0, 2, None, RUN, 4), None),
            ("two local CPUs", limit(0, 2, Some(LOCAL), "", 1), None),
            ("cache hits", limit(0, 2, None, LOOKUP, 1), None),
            ("a long analysis", limit(30, 2, None, RUN, 1), None),
            ("a short build", limit(0, 12, None, RUN, 1), None),
            ("a cut profile", limit(0, 2, None, RUN, 0), None),
        ] {
            assert_eq!(found, expected, "{case}");
        }
    }
}
