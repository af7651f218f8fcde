//! Tests of reservations for large actions, and of the small ones that pass them.

use super::{
    forwarding::{P, Q},
    pools::{frontend, receiver},
    *,
};
use crate::{dispatcher::matching::LOOKAHEAD_MAX, peer::PeerId};
use action::size::ActionSize;

impl Bench {
    /// Makes the queue learn a size. Returns its keys.
    fn learn(&mut self, gibibytes: u64, seconds: u32) -> SizeKeys {
        let keys = SizeKeys([(gibibytes << 32) | u64::from(seconds), 0, 0]);
        // The estimate adds an eighth.
        let memory_bytes = gibibytes * GIB / 9 * 8;
        let size = ActionSize { memory_bytes, cpu_millis: 0, duration: SECOND * seconds };
        self.scheduler.dispatcher.sizes.record(keys, size);
        keys
    }

    /// Submits an action whose size is learned.
    fn submit_sized(&mut self, number: u64, gibibytes: u64, seconds: u32) -> Vec<Effect> {
        let size_keys = self.learn(gibibytes, seconds);
        self.send(number, RunRequest { size_keys, ..request(number) })
    }

    /// Lets time pass in which P and Q are heard.
    fn tick_with_peers(&mut self, seconds: u32) {
        for _ in 0..seconds {
            self.report(P, Vec::new());
            self.report(Q, Vec::new());
            self.tick_after(SECOND);
        }
    }

    fn reserved(&self) -> [bool; 2] {
        [P, Q].map(|node| self.scheduler.dispatcher.is_reserved(PeerId::of(node)))
    }
}

#[test]
fn small_runs_use_what_a_waiting_run_leaves_free() {
    let mut bench = Bench::new(roomy(8));
    assert_eq!(bench.ask(1, "memory", "60GiB"), [1]);
    assert_eq!(bench.ask(2, "memory", "70GiB"), NOBODY);
    for number in 3..100 {
        assert_eq!(bench.ask(number, "memory", "20GiB"), [number]);
        assert_eq!(bench.finish(number - 1), NOBODY);
    }
    assert_eq!(bench.ask(100, "memory", "20GiB"), [100]);
    assert_eq!(bench.ask(101, "memory", "20GiB"), NOBODY, "it fits now, but not beside the large");
    let waiting = bench.scheduler.summary().waiting;
    let mut reasons: Vec<_> = waiting.iter().map(|one| &*one.reason).collect();
    reasons.sort_unstable();
    let large = "no node has 70GiB of memory free; it has reserved own";
    assert_eq!(reasons, [large, "own is reserved for a larger action"]);
    assert_eq!(bench.finish(1), [2]);
}

#[test]
fn a_run_passes_a_reservation_if_it_ends_in_time() {
    let mut bench = Bench::new(roomy(8));
    assert_eq!(started(&bench.submit_sized(1, 50, 60)), [1]);
    assert_eq!(started(&bench.submit_sized(2, 100, 600)), NOBODY);
    assert_eq!(started(&bench.submit_sized(3, 10, 61)), NOBODY);
    assert_eq!(started(&bench.submit_with(4, &[])), NOBODY, "its duration is unknown");
    assert_eq!(started(&bench.submit_sized(5, 10, 59)), [5]);
    assert_eq!(bench.finish(1), NOBODY);
    assert_eq!(
        started(&bench.submit_sized(6, 10, 1)),
        NOBODY,
        "one that has passed lets none pass"
    );
    assert_eq!(bench.finish(2), [2]);
}

#[test]
fn a_more_urgent_run_ignores_a_reservation() {
    let mut bench = Bench::new(roomy(8));
    bench.ask(1, "memory", "50GiB");
    bench.ask(2, "memory", "100GiB");
    assert_eq!(started(&bench.submit(3, C)), NOBODY);
    assert_eq!(started(&bench.submit_as(4, D, -1, SHARED)), [4]);
}

#[test]
fn a_reservation_is_on_the_node_that_is_ready_first_and_moves_if_that_is_late() {
    let mut bench = frontend(config().queue);
    bench.attach(P, offer(&[]), 4);
    assert_eq!(receiver(&bench.submit_sized(1, 60, 100)), Some(P));
    bench.attach(Q, offer(&[]), 4);
    assert_eq!(receiver(&bench.submit_sized(2, 60, 5)), Some(Q));
    (1..=2).for_each(|attempt| _ = bench.stage(attempt, Executing));
    assert_eq!(receiver(&bench.submit_sized(3, 100, 1000)), None);
    assert_eq!(receiver(&bench.submit_sized(4, 1, 10)), Some(P));
    bench.stage(3, Executing);
    assert_eq!(bench.reserved(), [false, true]);
    bench.finished(3);
    bench.tick_with_peers(80);
    assert_eq!(bench.reserved(), [true, false]);
    assert_eq!(receiver(&bench.finished(2)), Some(Q), "it starts wherever it fits first");
    assert_eq!(bench.reserved(), [false, false]);
}

#[test]
fn no_backlog_hides_a_run_that_fits() {
    let backlog = 4 * LOOKAHEAD_MAX as u64;
    for (build, has_priorities) in [(0, false), (1, false), (0, true), (1, true)] {
        let mut bench = Bench::new(roomy(8));
        let [large, small] = [60, 10].map(|gibibytes| bench.learn(gibibytes, 1));
        let mut submit = |number: u64, build, size_keys| {
            let priority = if has_priorities { number as i32 } else { 0 };
            started(
                &bench.send(number, RunRequest { build, priority, size_keys, ..request(number) }),
            )
        };
        assert_eq!((0..backlog).flat_map(|number| submit(number, 0, large)).count(), 1);
        assert_eq!(submit(backlog, build, small), [backlog]);
    }
}
