//! Tests of the order of the queue: fair share, and long actions first.

use super::*;
use action::size::ActionSize;
use std::collections::BTreeMap;

impl Bench {
    fn submit_for(&mut self, build: u64, operation: u64, action: u64) -> Vec<Effect> {
        self.send(operation, RunRequest { build, ..request(action) })
    }
}

#[test]
fn builds_get_slots_in_turn() {
    let mut bench = Bench::new(roomy(1));
    let [large, small, late] = [1, 2, 3];
    let ask = |bench: &mut Bench, group, operations: std::ops::Range<u64>| {
        for operation in operations {
            bench.submit_for(group, operation, operation);
        }
    };
    ask(&mut bench, large, 0..20);
    ask(&mut bench, small, 20..23);
    assert_eq!(bench.completed(1..=8), [0, 1, 20, 2, 21, 3, 22, 4]);
    ask(&mut bench, late, 23..25);
    ask(&mut bench, large, 25..26);
    assert_eq!(bench.completed(9..=13), [5, 6, 23, 7, 24]);
    assert_eq!(bench.completed(14..=26), [8, 9, 10, 11, 12, 13, 14, 15, 16, 17, 18, 19, 25]);
}

#[test]
fn a_cancelled_run_costs_its_build_no_turn() {
    let mut bench = Bench::new(roomy(1));
    let [first, second] = [1, 2];
    for operation in 0..20 {
        bench.submit_for(first, operation, operation);
    }
    (1..20).for_each(|operation| _ = bench.cancel(operation));
    bench.submit_for(second, 20, 20);
    bench.submit_for(second, 21, 21);
    bench.submit_for(first, 22, 22);
    assert_eq!(bench.completed_in_order(4), [0, 22, 20, 21]);
}

#[test]
fn a_run_gets_the_earliest_turn_of_its_operations() {
    let mut bench = Bench::new(roomy(1));
    for operation in 0..9 {
        bench.submit_for(1, operation, operation);
    }
    bench.submit_for(2, 100, 8);
    let order = bench.completed_in_order(3);
    assert_eq!(order, [0, 1, 8, 100]);
}

/// Keeps builds, each given as caller and duration of its actions, supplied with work for an hour.
/// Returns each one's percentage of the slot time.
fn shares(slots: usize, builds: &[(u64, u64)]) -> Vec<u64> {
    let mut bench = Bench::new(roomy(slots));
    let (start, mut submitted) = (bench.now, Vec::new());
    let mut ends = BTreeMap::new();
    let mut slot_time = vec![0; builds.len()];
    let mut wanted: Vec<usize> =
        (0..builds.len()).flat_map(|build| vec![build; 2 * slots]).collect();
    let mut effects = Vec::new();
    while bench.now - start < Duration::from_secs(3600) {
        for build in wanted.drain(..) {
            let (number, caller) = (submitted.len() as u64, builds[build].0);
            submitted.push(build);
            let request = RunRequest { caller, build: build as u64, ..request(number) };
            effects.extend(bench.send(number, request));
        }
        for effect in effects.drain(..) {
            if let Effect::Start { attempt, operation, .. } = effect {
                let build = submitted[operation.0 as usize];
                ends.insert((bench.now + Duration::from_secs(builds[build].1), attempt), build);
            }
        }
        let ((at, attempt), build) = ends.pop_first().unwrap();
        bench.now = at;
        slot_time[build] += builds[build].1;
        wanted.push(build);
        effects = bench.finished(attempt.0);
    }
    let total: u64 = slot_time.iter().sum();
    slot_time.into_iter().map(|time| 100 * time / total).collect()
}

#[test]
fn slot_time_is_shared_by_caller_and_then_by_build() {
    for (slots, builds, expected) in [
        (4, &[(1, 40), (1, 2)][..], &[50, 50][..]),
        (1, &[(1, 40), (1, 2)], &[50, 50]),
        (4, &[(1, 30), (1, 3), (1, 10)], &[33, 33, 33]),
        (8, &[(1, 30), (1, 5), (2, 10)], &[25, 25, 50]),
    ] {
        let found = shares(slots, builds);
        let is_close = found.iter().zip(expected).all(|(found, one)| found.abs_diff(*one) <= 3);
        assert!(is_close, "{slots} slots, {builds:?}: {found:?}");
    }
}

#[test]
fn a_long_action_starts_first_but_not_before_one_that_has_waited_much_longer() {
    for (waited, expected) in [(1, [3, 2]), (1000, [2, 3])] {
        let mut bench = Bench::new(roomy(1));
        let long = |number| RunRequest { size_keys: SizeKeys([7, 0, 0]), ..request(number) };
        bench.send(0, long(0));
        let measured = Some(ActionSize { duration: Duration::from_secs(30), ..Default::default() });
        bench.tell(Event::Finished { attempt: AttemptId(1), measured });
        bench.submit(1, A);
        bench.submit(2, B);
        bench.now += Duration::from_secs(waited);
        bench.send(3, long(3));
        assert_eq!(bench.completed(2..=4)[1..], expected);
    }
}
