//! Tests of reserved memory, CPUs and devices, declared and learned.

use super::*;
use crate::node_scheduler::retry::MEMORY_RETRIES_MAX;
use action::size::ActionSize;

impl Bench {
    /// With two devices of the property `gpu`, and one of `fpga`.
    fn with_devices(slots: usize) -> Self {
        let mut offer = offer(&["gpu<=2", "fpga<=1"]);
        offer.devices = vec!["gpu".to_owned(), "fpga".to_owned()];
        offer.capacity.as_mut().unwrap().devices = vec![2, 1];
        Self::new(roomy(slots).offering(offer))
    }

    /// Returns the operations that start.
    pub(super) fn ask(&mut self, number: u64, name: &str, value: &str) -> Vec<u64> {
        started(&self.submit_with(number, &[(name, value)]))
    }

    pub(super) fn finish(&mut self, attempt: u64) -> Vec<u64> {
        started(&self.finished(attempt))
    }

    /// Submits an action that declares nothing, and whose size is learned under one key.
    fn ask_learned(&mut self, number: u64) -> Vec<Effect> {
        self.send(number, RunRequest { size_keys: SizeKeys([7, 0, 0]), ..request(number) })
    }
}

#[test]
fn a_run_waits_until_enough_is_free() {
    let mut bench = Bench::new(roomy(8));
    assert_eq!(bench.ask(1, "memory", "60GiB"), [1]);
    assert_eq!(bench.ask(2, "memory", "60GiB"), NOBODY);
    assert_eq!(bench.ask(3, "cpus", "3"), [3]);
    assert_eq!(bench.ask(4, "cpus", "1.01"), NOBODY);
    assert_eq!(started(&bench.submit_with(5, &[])), [5]);
    let used = bench.scheduler.counts().used;
    assert_eq!((used.memory_bytes, used.cpu_millis), (60 * GIB, 3000));
    // The first attempt was that of the first operation, and so on.
    assert_eq!(bench.finish(1), [2]);
    assert_eq!(bench.finish(2), [4]);
    for run in [3, 4, 5] {
        bench.finish(run);
    }
    assert_eq!(bench.scheduler.counts().used, ComputeResources::default());
    assert!(bench.scheduler.is_idle());
}

#[test]
fn runs_that_declare_no_cpus_fill_all_slots_but_stay_off_declared_cpus() {
    for (slots, declared, beside) in
        [(2, "3", 1), (4, "4", 0), (4, "2", 2), (16, "3", 4), (7, "4", 0)]
    {
        let mut bench = Bench::new(roomy(slots));
        assert_eq!(bench.ask(1, "reserved-cpus", declared), [1]);
        let starts = (2..40).flat_map(|number| started(&bench.submit_with(number, &[])));
        assert_eq!(starts.count(), beside, "{slots} slots, {declared} CPUs");
        assert_eq!(beside + bench.finish(1).len(), slots);
    }
}

#[test]
fn a_large_run_is_not_overtaken_by_one_that_may_delay_it() {
    for (name, small, large) in
        [("memory", "10GiB", "100GiB"), ("cpus", "1", "4"), ("gpu", "1", "2")]
    {
        let mut bench = Bench::with_devices(100);
        assert_eq!(bench.ask(1, name, small), [1]);
        assert_eq!(bench.ask(2, name, large), NOBODY);
        assert_eq!(bench.ask(3, name, small), NOBODY, "{name}");
        assert_eq!(bench.finish(1), [2], "{name}");
        assert_eq!(bench.finish(2), [3], "{name}");
    }
}

#[test]
fn killed_and_failed_attempts_release_their_reservation() {
    let mut bench = Bench::new(roomy(4));
    assert_eq!(bench.ask(1, "memory", "100GiB"), [1]);
    assert_eq!(bench.ask(2, "memory", "1GiB"), NOBODY);
    // Killed, but its processes may live until the worker says otherwise.
    assert_eq!(started(&bench.cancel(1)), NOBODY);
    assert_eq!(bench.finish(1), [2]);
    assert_eq!(started(&bench.failed(2)), [2]);
    bench.finish(3);
    assert_eq!(bench.scheduler.counts().used, ComputeResources::default());
}

#[test]
fn a_run_whose_default_limit_exceeds_the_node_runs_alone() {
    let default_limits = Some(Resources { memory_bytes: 500 * GIB, ..Resources::default() });
    let mut bench = Bench::new(roomy(4).offering(ExecutorOffer { default_limits, ..offer(&[]) }));
    assert_eq!(started(&bench.submit_with(1, &[])), [1]);
    assert_eq!(bench.ask(2, "memory", "1GiB"), NOBODY);
    assert_eq!(bench.finish(1), [2]);
}

#[test]
fn a_device_has_one_owner_and_who_waits_for_it_holds_up_nobody_else() {
    for (name, value) in [("memory", "1GiB"), ("fpga", "1")] {
        let mut bench = Bench::with_devices(100);
        assert_eq!(bench.ask(1, "gpu", "2"), [1]);
        assert_eq!(bench.ask(2, "gpu", "1"), NOBODY);
        assert_eq!(bench.ask(3, "gpu", "1"), NOBODY);
        for number in 10..100 {
            assert_eq!(bench.ask(number, name, value), [number]);
            assert_eq!(bench.finish(number - 8), NOBODY);
        }
        assert_eq!(bench.finish(1), [2, 3]);
    }
}

#[test]
fn a_free_slot_is_used_however_many_runs_wait_for_a_device() {
    let mut bench = Bench::with_devices(3);
    assert_eq!(bench.ask(1, "fpga", "1"), [1]);
    for number in 2..3000 {
        assert_eq!(bench.ask(number, "fpga", "1"), NOBODY);
    }
    assert_eq!(bench.ask(3000, "memory", "60GiB"), [3000]);
    assert_eq!(bench.ask(3001, "memory", "60GiB"), NOBODY);
    assert_eq!(bench.ask(3002, "memory", "30GiB"), [3002], "it overtakes the larger one");
    assert_eq!(bench.finish(1), [2]);
}

#[test]
fn a_run_of_a_peer_is_refused_unless_it_can_start() {
    let mut bench = Bench::with_devices(3);
    let mut from_peer = |number, properties: &[(&str, &str)]| {
        let request = RunRequest { is_from_peer: true, ..bench.request_with(number, properties) };
        let effects = bench.send(number, request);
        assert_eq!(bench.scheduler.counts().queued, 0);
        effects != [refuse(number, RefuseReason::Overloaded)]
    };
    assert!(from_peer(1, &[("gpu", "1"), ("memory", "60GiB")]));
    assert!(!from_peer(2, &[("gpu", "2")]) && !from_peer(3, &[("memory", "60GiB")]));
    assert!(from_peer(4, &[("gpu", "1")]) && from_peer(5, &[]));
    assert!(!from_peer(6, &[]), "no slot is free");
}

#[test]
fn a_measured_size_is_reserved_the_next_time() {
    let mut bench = Bench::new(roomy(8));
    bench.ask_learned(1);
    let measured = Some(ActionSize { memory_bytes: 35 * GIB, ..ActionSize::default() });
    bench.tell(Event::Finished { attempt: AttemptId(1), measured });
    let starts: Vec<_> = (2..5).flat_map(|number| started(&bench.ask_learned(number))).collect();
    assert_eq!(starts, [2, 3]);
    let waiting = bench.scheduler.summary().waiting;
    assert!(waiting[0].reason.ends_with("of memory free"), "{waiting:?}");
}

#[test]
fn a_run_that_is_killed_for_memory_gets_twice_as_much_until_it_has_the_node() {
    let mut bench = Bench::new(roomy(8));
    let killed = |gibibytes| Failure::OutOfMemory { peak_bytes: gibibytes * GIB };
    let retried = Effect::RetryWithMoreMemory { operation: OperationId(1) };
    bench.ask_learned(1);
    assert_eq!(bench.ask(2, "memory", "30GiB"), [2]);
    assert_eq!(bench.failed_by(1, killed(20)), [retried.clone(), run(3, 1, 1)]);
    assert_eq!(bench.failed_by(3, killed(20)), [retried], "it does not fit beside the other");
    assert_eq!(bench.finish(2), [1]);
    assert_eq!(bench.failed_by(4, killed(99)), [complete(1)], "with the error of that attempt");
}

#[test]
fn retries_for_memory_have_a_limit() {
    let mut offer = offer(&[]);
    offer.capacity.as_mut().unwrap().memory_bytes = u64::MAX;
    let mut bench = Bench::new(roomy(1).offering(offer));
    bench.ask_learned(1);
    let killed = Failure::OutOfMemory { peak_bytes: 1 };
    for attempt in 1..=u64::from(MEMORY_RETRIES_MAX) {
        assert_eq!(started(&bench.failed_by(attempt, killed)), [1]);
    }
    assert_eq!(bench.failed_by(u64::from(MEMORY_RETRIES_MAX) + 1, killed), [complete(1)]);
}
