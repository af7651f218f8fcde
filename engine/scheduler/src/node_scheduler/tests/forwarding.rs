//! Tests of single rules for runs at peers. The scheduler under test owns the queue.

use super::*;
use crate::{
    dispatcher::{
        SILENCE_MAX, matching::AVOID_TIME, setbacks::FAILURE_PAUSE, tickets::DECLINE_PAUSE,
    },
    node_scheduler::{ForwardingCounts, attempts::STORE_FULL_PAUSE},
    peer::{LegacyExecutor, PeerId, PeerInfo},
};
use action::size::ActionSize;
use proto::node::{
    ActionProfile, ExecutorStatus, QueueEvent, RunEnded, RunStarted, RunUsage, queue_event::Kind,
};

pub(super) const P: &str = "p";
pub(super) const Q: &str = "q";
const INSTANT: Duration = Duration::from_nanos(1);

pub(super) fn send(attempt: u64, operation: u64, action: u8, peer: &str) -> Effect {
    let (attempt, operation) = (AttemptId(attempt), OperationId(operation));
    Effect::Forward {
        attempt,
        operation,
        action: key(action),
        peer: PeerId::of(peer),
        joins: false,
    }
}

impl Bench {
    pub(super) fn report(&mut self, peer: &str, kinds: Vec<Kind>) -> Vec<Effect> {
        let events = kinds.into_iter().map(|kind| QueueEvent { kind: Some(kind) }).collect();
        self.tell(Event::MemberReport { node: PeerId::of(peer), events })
    }

    pub(super) fn attach(&mut self, peer: &str, offer: ExecutorOffer, slots: u32) -> Vec<Effect> {
        self.tell(Event::MemberAttached { node: PeerId::of(peer) });
        let status = ExecutorStatus { slots, store_full: false };
        self.report(peer, vec![Kind::Offer(offer), Kind::Status(status)])
    }

    pub(super) fn detach(&mut self, peer: &str) -> Vec<Effect> {
        self.tell(Event::MemberDetached { node: PeerId::of(peer) })
    }

    pub(super) fn gossip(&mut self, peers: &[&str]) -> Vec<Effect> {
        let peers = peers.iter().map(|&peer| PeerInfo::new(peer.into(), 1, 0)).collect();
        self.tell(Event::Peers { peers })
    }

    /// A node whose only slot has the operation 1, beside the idle peer P.
    pub(super) fn busy_with_peer(slots: u32) -> Self {
        let mut bench = Self::new(config());
        bench.submit(1, A);
        bench.attach(P, offer(&[]), slots);
        bench
    }

    /// Lets time pass in which P is heard.
    pub(super) fn wait(&mut self, time: Duration) -> Vec<Effect> {
        self.now += time;
        self.report(P, Vec::new())
    }

    fn submit_from_peer(&mut self, operation: u64, action: u8) -> Vec<Effect> {
        self.send(operation, RunRequest { is_from_peer: true, ..request(action.into()) })
    }
}

pub(super) fn run_started(run: u64, action: u8, size_key: u64) -> Kind {
    let (key, size_keys) = (key(action).0.to_vec(), vec![0, size_key, 0]);
    let action = ActionProfile { key, joinable: true, size_keys, ..ActionProfile::default() };
    Kind::Started(RunStarted { run, action: Some(action), ..RunStarted::default() })
}

pub(super) fn run_ended(run: u64) -> Kind {
    Kind::Ended(RunEnded { run, usage: Some(RunUsage::default()), ..RunEnded::default() })
}

#[test]
fn a_run_starts_here_or_else_in_the_first_slot_that_gets_free() {
    let mut bench = Bench::new(config());
    bench.attach(P, offer(&[]), 1);
    assert_eq!(bench.submit(1, A), [publish(1, Queued), run(1, 1, A)]);
    assert_eq!(bench.submit(2, B), [publish(2, Queued), send(2, 2, B, P)]);
    assert_eq!(bench.submit(3, C), [publish(3, Queued)], "nothing waits at a busy peer");
    assert_eq!(bench.submit_as(4, D, -1, SHARED), [publish(4, Queued)]);
    assert_eq!(bench.report(P, vec![run_started(9, B, 0), run_ended(9)]), [send(3, 4, D, P)]);
    assert_eq!(bench.finished(2), [complete(2)], "its slot was given away already");
    assert_eq!(bench.finished(1), [complete(1), run(4, 3, C)]);
}

#[test]
fn a_run_joins_the_same_action_at_a_peer_unless_that_is_being_killed() {
    let mut bench = Bench::new(config());
    bench.attach(P, offer(&[]), 2);
    bench.report(P, vec![run_started(8, A, 0), run_started(9, B, 0), Kind::Closed(9)]);
    let (attempt, operation, peer) = (AttemptId(1), OperationId(1), PeerId::of(P));
    let joins = Effect::Forward { attempt, operation, action: key(A), peer, joins: true };
    assert_eq!(bench.submit(1, A), [publish(1, Queued), joins]);
    assert_eq!(bench.submit(2, B), [publish(2, Queued), run(2, 2, B)]);
}

#[test]
fn a_run_prefers_the_node_of_its_predecessor_while_that_has_a_slot() {
    let mut bench = Bench::new(SchedulerConfig {
        queue: QueueConfig { is_clustered: true, ..config().queue },
        ..config()
    });
    bench.attach(P, offer(&[]), 1);
    bench.report(P, vec![run_started(9, D, 77), run_ended(9)]);
    let edited = |action: u8| RunRequest {
        size_keys: SizeKeys([action.into(), 77, 0]),
        ..request(action.into())
    };
    assert_eq!(bench.send(1, edited(A)), [publish(1, Queued), send(1, 1, A, P)]);
    assert_eq!(bench.send(2, edited(B)), [publish(2, Queued), run(2, 2, B)]);
}

#[test]
fn a_run_that_has_outgrown_this_node_goes_to_a_larger_one() {
    let mut bench = Bench::new(config());
    let sized = |action| RunRequest { size_keys: SizeKeys([7, 0, 0]), ..request(action) };
    bench.send(1, sized(1));
    let measured = Some(ActionSize { memory_bytes: 99 * GIB, ..ActionSize::default() });
    bench.tell(Event::Finished { attempt: AttemptId(1), measured });
    let mut large = offer(&[]);
    large.capacity.as_mut().unwrap().memory_bytes = 200 * GIB;
    bench.attach(P, large, 1);
    assert_eq!(bench.send(2, sized(2)), [publish(2, Queued), send(2, 2, B, P)]);
    bench.finished(2);
    bench.detach(P);
    assert_eq!(started(&bench.send(3, sized(3))), [3], "without it, the run gets all there is");
}

#[test]
fn without_offload_runs_stay_here() {
    let mut bench = Bench::new(SchedulerConfig { forwards: false, ..config() });
    bench.attach(P, offer(&[]), 4);
    bench.report(P, vec![run_started(9, B, 0)]);
    assert_eq!(bench.submit(1, A), [publish(1, Queued), run(1, 1, A)]);
    assert_eq!(bench.submit(2, B), [publish(2, Queued)]);
    assert_eq!(bench.finished(1), [complete(1), run(2, 2, B)]);
}

#[test]
fn a_peer_of_an_earlier_version_gets_the_slots_that_gossip_shows_free() {
    let mut bench = Bench::new(config());
    (1..=4).for_each(|number| _ = bench.submit(number.into(), number));
    let mut gossip = |busy| {
        let executor = LegacyExecutor { offer: offer(&[]), slots: 2, busy };
        bench.tell(Event::Peers { peers: vec![PeerInfo::legacy(P.into(), executor)] })
    };
    assert_eq!(gossip(2), []);
    assert_eq!(gossip(1), [send(2, 2, B, P)]);
    assert_eq!(gossip(2), [], "one of them is ours");
    assert_eq!(gossip(1), [send(3, 3, C, P)]);
    assert_eq!(bench.finished(2), [complete(2), send(4, 4, D, P)]);
}

#[test]
fn a_peer_that_declines_gets_a_pause_and_no_failure_is_counted() {
    let mut bench = Bench::busy_with_peer(2);
    bench.submit(2, B);
    for attempt in 2..10 {
        assert_eq!(bench.failed_by(attempt, Failure::Declined), []);
        assert_eq!(bench.wait(DECLINE_PAUSE - INSTANT), []);
        assert_eq!(bench.wait(INSTANT), [send(attempt + 1, 2, B, P)]);
    }
    assert_eq!(bench.failed_by(1, Failure::Declined), [], "a worker does not decline");
    assert_eq!(bench.finished(1), [complete(1)]);
}

#[test]
fn an_unreachable_peer_is_avoided_ever_longer_and_no_run_fails() {
    let mut bench = Bench::busy_with_peer(2);
    bench.submit(2, B);
    bench.submit(3, C);
    let mut attempt = 2;
    for pause in FAILURE_PAUSE.pauses().take(10) {
        // Attempts that fail together count once.
        assert_eq!(bench.failed_by(attempt, Failure::Unreachable), []);
        assert_eq!(bench.failed_by(attempt + 1, Failure::Unreachable), []);
        attempt += 2;
        assert_eq!(bench.wait(pause - INSTANT), []);
        assert_eq!(bench.wait(INSTANT), [send(attempt, 2, B, P), send(attempt + 1, 3, C, P)]);
    }
    let counts = bench.scheduler.counts().forwarding;
    assert_eq!((counts.unreachable, counts.taken_back), (20, 0));
    bench.finished(attempt);
    bench.failed_by(attempt + 1, Failure::Unreachable);
    assert_eq!(bench.wait(FAILURE_PAUSE.first), [send(attempt + 2, 3, C, P)], "it has worked");
}

#[test]
fn a_run_for_which_the_store_has_no_room_goes_to_a_peer() {
    let mut bench = Bench::new(config());
    let full = Failure::StoreFull { shares_cache: true };
    bench.submit(1, A);
    assert_eq!(bench.failed_by(1, full), [complete(1)], "there is none");
    bench.now += STORE_FULL_PAUSE;
    bench.attach(P, offer(&[]), 4);
    bench.gossip(&[P]);
    assert_eq!(bench.submit(2, B), [publish(2, Queued), run(2, 2, B)]);
    assert_eq!(bench.failed_by(2, full), [send(3, 2, B, P)]);
    assert_eq!(bench.submit(3, C), [publish(3, Queued), send(4, 3, C, P)], "so do the next ones");
    assert_eq!(bench.submit_from_peer(9, A), [refuse(9, RefuseReason::Overloaded)]);
    assert_eq!(bench.wait(STORE_FULL_PAUSE), []);
    assert_eq!(bench.submit(4, D), [publish(4, Queued), run(5, 4, D)]);
}

#[test]
fn a_run_that_a_peer_failed_keeps_its_place_and_prefers_another_node() {
    for other_gets_free in [true, false] {
        let mut bench = Bench::busy_with_peer(1);
        bench.submit(2, B);
        bench.stage(2, Executing);
        bench.submit(3, C);
        assert_eq!(bench.failed(2), [publish(2, Queued)]);
        assert_eq!(bench.finished(2), [], "that attempt is over");
        assert_eq!(bench.scheduler.counts().forwarding.taken_back, 1);
        if other_gets_free {
            assert_eq!(bench.finished(1), [complete(1), run(3, 2, B)]);
        } else {
            assert_eq!(bench.wait(FAILURE_PAUSE.first), [send(3, 3, C, P)]);
            assert_eq!(bench.finished(3), [complete(3)]);
            assert_eq!(bench.wait(AVOID_TIME), [send(4, 2, B, P)]);
        }
    }
}

#[test]
fn runs_of_a_peer_that_is_gone_come_back() {
    let mut bench = Bench::busy_with_peer(2);
    bench.submit(2, B);
    bench.submit(3, C);
    bench.cancel(3);
    assert_eq!(bench.gossip(&[P]), []);
    assert_eq!(bench.detach(P), [], "its session may break while the run goes on");
    assert_eq!(bench.gossip(&[]), []);
    let counts = bench.scheduler.counts();
    assert_eq!((counts.queued, counts.forwarded), (1, 0));
    let counted = ForwardingCounts { sent: 2, taken_back: 1, ..ForwardingCounts::default() };
    assert_eq!(counts.forwarding, counted);
    assert_eq!(bench.finished(1), [complete(1), run(4, 2, B)]);
}

#[test]
fn a_silent_member_is_dropped() {
    let mut bench = Bench::busy_with_peer(2);
    bench.tick_after(SILENCE_MAX);
    assert!(bench.scheduler.dispatcher.is_attached(PeerId::of(P)));
    bench.tick_after(INSTANT);
    assert_eq!(bench.submit(2, B), [publish(2, Queued)]);
}

#[test]
fn the_last_attempt_is_made_here_if_this_node_has_slots() {
    for slots in [0, 1] {
        let mut bench = Bench::new(SchedulerConfig { slots, ..config() });
        if slots > 0 {
            bench.submit(1, A);
        }
        let mut attempt = slots as u64;
        bench.submit(2, B);
        assert_eq!(bench.attach(P, offer(&[]), 1), [send(attempt + 1, 2, B, P)]);
        for failures in 1..=FAILED_ATTEMPTS_MAX {
            attempt += 1;
            assert_eq!(bench.failed(attempt), []);
            let is_sent = slots == 0 || failures < FAILED_ATTEMPTS_MAX;
            let expected = Vec::from_iter(is_sent.then(|| send(attempt + 1, 2, B, P)));
            assert_eq!(bench.wait(AVOID_TIME), expected);
        }
        if slots > 0 {
            assert_eq!(bench.finished(1), [complete(1), run(attempt + 1, 2, B)]);
        }
        assert_eq!(bench.failed(attempt + 1), [fail(2, WorkerFailed)]);
    }
}

#[test]
fn a_forwarded_run_is_shared_and_is_killed_with_its_last_operation() {
    let mut bench = Bench::busy_with_peer(1);
    bench.submit(2, B);
    assert_eq!(bench.submit(3, B), [publish(3, Queued)]);
    assert_eq!(bench.stage(2, Executing), [publish(2, Executing), publish(3, Executing)]);
    assert_eq!(bench.cancel(2), [fail(2, Cancelled)]);
    assert_eq!(bench.cancel(3), [kill(2), fail(3, Cancelled)]);
    assert_eq!(bench.submit(4, C), [publish(4, Queued)], "it keeps its slot until it ends");
    assert_eq!(bench.finished(2), [send(3, 4, C, P)]);
}

#[test]
fn an_operation_of_a_peer_gets_the_failure_and_is_not_retried_here() {
    let mut bench = Bench::new(config());
    assert_eq!(bench.submit_from_peer(1, A), [publish(1, Queued), run(1, 1, A)]);
    assert_eq!(bench.submit(2, A), [publish(2, Queued)]);
    assert_eq!(bench.submit_from_peer(3, A), [publish(3, Queued)], "it joins without a slot");
    assert_eq!(bench.failed(1), [complete(1), complete(3), run(2, 2, A)]);
    assert_eq!(bench.scheduler.counts().forwarding.received, 2);
}

#[test]
fn two_nodes_that_forward_the_same_action_to_each_other_do_not_wait() {
    for failure in [Failure::Worker, Failure::Declined] {
        let mut bench = Bench::busy_with_peer(4);
        assert_eq!(bench.submit(2, B), [publish(2, Queued), send(2, 2, B, P)]);
        bench.finished(1);
        assert_eq!(bench.submit_from_peer(3, B), [publish(3, Queued), run(3, 3, B)]);
        bench.stage(3, Executing);
        assert_eq!(bench.failed_by(2, failure), [publish(2, Executing)], "it joins that run");
        assert_eq!(bench.finished(3), [complete(2), complete(3)]);
        assert!(bench.scheduler.is_idle());
    }
}

#[test]
fn forwarded_runs_keep_their_place_in_the_queue() {
    let mut bench = Bench::new(SchedulerConfig { queue_max: 2, ..config() });
    bench.submit(1, A);
    bench.attach(P, offer(&[]), 9);
    bench.submit(2, B);
    bench.submit(3, C);
    assert_eq!(bench.submit(4, D), [refuse(4, RefuseReason::Overloaded)]);
    bench.finished(2);
    assert_eq!(bench.submit(5, D), [publish(5, Queued), send(4, 5, D, P)]);
    bench.detach(P);
    bench.gossip(&[]);
    assert_eq!(bench.scheduler.counts().queued, 2);
}

#[test]
fn a_stopping_node_gives_runs_only_to_peers_with_a_free_slot() {
    let mut bench = Bench::busy_with_peer(1);
    bench.submit(2, B);
    bench.submit(3, C);
    assert_eq!(bench.tell(Event::Drain), [fail(3, FailReason::Draining)]);
    bench.attach(Q, offer(&[]), 1);
    assert_eq!(bench.failed_by(2, Failure::Declined), [send(3, 2, B, Q)]);
    assert_eq!(bench.failed(3), [fail(2, FailReason::Draining)]);
    assert_eq!(bench.finished(1), [complete(1)]);
    assert!(bench.scheduler.is_idle());
}

#[test]
fn a_drained_node_starts_nothing_until_it_is_resumed() {
    let mut bench = Bench::busy_with_peer(1);
    bench.tell(Event::Pause { is_paused: true });
    assert_eq!(bench.finished(1), [complete(1)]);
    assert_eq!(bench.submit(2, B), [publish(2, Queued), send(2, 2, B, P)]);
    assert_eq!(bench.submit(3, C), [publish(3, Queued)]);
    assert_eq!(bench.submit_from_peer(4, D), [refuse(4, RefuseReason::Overloaded)]);
    assert_eq!(bench.tell(Event::Pause { is_paused: false }), [run(3, 3, C)]);
}

#[test]
fn the_runs_of_a_node_whose_disk_hangs_go_elsewhere() {
    let mut bench = Bench::new(SchedulerConfig { slots: 2, ..config() });
    bench.submit(1, A);
    bench.submit_from_peer(2, B);
    bench.attach(P, offer(&[]), 1);
    let expected = [kill(1), kill(2), fail(2, FailReason::Draining), send(3, 1, A, P)];
    assert_eq!(bench.tell(Event::Stall { is_stalled: true }), expected);
    assert_eq!(bench.finished(1), []);
    assert_eq!(bench.submit(3, C), [publish(3, Queued)]);
    assert_eq!(bench.tell(Event::Stall { is_stalled: false }), [run(4, 3, C)]);
}
