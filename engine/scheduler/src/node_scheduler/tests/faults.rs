//! Tests of executors that are broken, slow, stalled, stopping or out of reach.

use super::{
    forwarding::{P, Q, run_ended, run_started, send},
    pools::{frontend, receiver, refusal},
    *,
};
use crate::{
    dispatcher::{SILENCE_MAX, refusals::CUT_OFF_TIME_MAX, setbacks::FAILURE_PAUSE},
    node_scheduler::{pending::ACCEPT_TIME, retry::STOPS_MAX},
    peer::{PeerId, PeerInfo},
};
use proto::node::{QueueUpdate, SeenOffer, ticket_refusal::Reason};

const IMAGE: (&str, &str) = ("container-image", "docker://tools");

fn offer_with_image() -> ExecutorOffer {
    ExecutorOffer { images: vec!["tools".to_owned()], ..offer(&[]) }
}

/// A frontend beside P and Q, with one slot each. Q runs the operation 1.
fn with_q_busy() -> Bench {
    let mut bench = frontend(config().queue);
    bench.attach(Q, offer_with_image(), 1);
    assert_eq!(receiver(&bench.submit_with(1, &[])), Some(Q));
    bench.stage(1, Executing);
    bench.attach(P, offer_with_image(), 1);
    bench.gossip(&[P, Q]);
    bench
}

#[test]
fn an_action_waits_for_a_node_that_can_get_its_image() {
    let mut bench = with_q_busy();
    assert_eq!(receiver(&bench.submit_with(2, &[IMAGE])), Some(P));
    assert_eq!(bench.failed_by(2, Failure::Unfit), []);
    assert_eq!(receiver(&bench.submit_with(3, &[IMAGE])), None, "P attracts no more of them");
    assert_eq!(receiver(&bench.submit_with(4, &[])), Some(P), "it can run others");
    bench.cancel(3);
    bench.finished(3);
    assert_eq!(bench.wait(FAILURE_PAUSE.max), []);
    assert_eq!(bench.finished(1), [complete(1), send(4, 2, B, Q)]);
    let effects = bench.failed_by(4, Failure::Unfit);
    assert_eq!(refusal(&effects).map(|(reason, _)| reason), Some(Reason::Unfit));
    assert!(receiver(&bench.submit_with(5, &[IMAGE])).is_some(), "the next one fails as fast");
}

#[test]
fn an_action_that_is_not_accepted_frees_its_slot_and_takes_the_first_other() {
    for is_accepted in [true, false] {
        let mut bench = with_q_busy();
        assert_eq!(receiver(&bench.submit_with(2, &[IMAGE])), Some(P));
        assert_eq!(bench.tick_after(ACCEPT_TIME), []);
        let reason = bench.scheduler.summary().waiting.remove(0).reason;
        assert!(reason.starts_with("p has not accepted"), "{reason}");
        assert_eq!(receiver(&bench.submit_with(3, &[IMAGE])), None);
        bench.cancel(3);
        assert_eq!(receiver(&bench.submit_with(4, &[])), Some(P), "the slot is free");
        bench.finished(3);
        if is_accepted {
            assert_eq!(bench.report(P, vec![run_started(9, B, 0)]), []);
            assert_eq!(bench.finished(1), [complete(1)]);
            assert_eq!(bench.finished(2), [complete(2)]);
            bench.report(P, vec![run_ended(9)]);
        } else {
            assert_eq!(bench.finished(1), [complete(1), kill(2), send(4, 2, B, Q)]);
            assert_eq!(bench.finished(2), []);
            assert_eq!(bench.finished(4), [complete(2)]);
        }
        assert!(bench.scheduler.is_idle() && bench.scheduler.dispatcher.is_empty());
    }
}

#[test]
fn one_broken_node_does_not_use_up_the_attempts_of_an_action() {
    let mut bench = with_q_busy();
    bench.submit_with(2, &[]);
    for attempt in 2..2 + u64::from(FAILED_ATTEMPTS_MAX) {
        assert_eq!(bench.failed(attempt), []);
        let is_last = attempt == 1 + u64::from(FAILED_ATTEMPTS_MAX);
        assert_eq!(receiver(&bench.wait(FAILURE_PAUSE.max)), (!is_last).then_some(P));
    }
    assert_eq!(receiver(&bench.finished(1)), Some(Q));
}

#[test]
fn a_node_whose_worker_fails_leaves_the_next_actions_to_its_peers() {
    let mut bench = Bench::busy_with_peer(2);
    assert_eq!(bench.failed(1), [send(2, 1, A, P)]);
    assert_eq!(bench.submit(2, B), [publish(2, Queued), send(3, 2, B, P)]);
    assert_eq!(bench.submit(3, C), [publish(3, Queued)]);
    assert_eq!(bench.wait(FAILURE_PAUSE.first), [run(4, 3, C)]);
}

#[test]
fn a_run_that_survives_a_broken_call_is_joined_although_a_slot_is_free() {
    let mut bench = Bench::busy_with_peer(1);
    bench.submit(2, B);
    bench.report(P, vec![run_started(9, B, 0)]);
    bench.finished(1);
    assert_eq!(bench.failed(2), []);
    let effects = bench.wait(FAILURE_PAUSE.first);
    assert!(matches!(effects[..], [Effect::Forward { joins: true, .. }]), "{effects:?}");
}

#[test]
fn a_run_stays_at_a_peer_that_gossip_drops_for_a_moment() {
    let lost_after = 4 * SECOND;
    let mut bench = Bench::new(SchedulerConfig { lost_after, ..config() });
    bench.submit(1, A);
    bench.attach(P, offer(&[]), 1);
    bench.submit(2, B);
    for (peers, forwarded) in [(&[][..], 1), (&[P], 1), (&[], 1), (&[], 0)] {
        bench.now += lost_after;
        bench.gossip(peers);
        assert_eq!(bench.scheduler.counts().forwarded, forwarded);
    }
}

#[test]
fn orderly_restarts_of_its_executor_do_not_count_as_failures_of_an_action() {
    let mut bench = frontend(config().queue);
    bench.attach(P, offer(&[]), 1);
    bench.submit_with(1, &[]);
    for attempt in 1..=u64::from(STOPS_MAX) + 1 {
        bench.tell(Event::Peers { peers: vec![PeerInfo::new(P.into(), 0, 1).stopping(true)] });
        bench.detach(P);
        if attempt > u64::from(STOPS_MAX) {
            return assert_eq!(bench.failed(attempt), [fail(1, WorkerFailed)]);
        }
        assert_eq!(bench.failed(attempt), []);
        bench.now += FAILURE_PAUSE.max;
        assert_eq!(bench.attach(P, offer(&[]), 1), [send(attempt + 1, 1, A, P)]);
    }
}

#[test]
fn a_node_that_is_cut_off_from_the_owner_uses_executors_by_gossip_or_gives_up() {
    for knows_offer in [true, false] {
        let pools = vec!["default".to_owned()];
        let mut bench = frontend(QueueConfig { is_clustered: true, pools, ..config().queue });
        let nodes = vec![PeerId::of(P).0];
        let seen = SeenOffer { offer: Some(offer(&[])), absent_seconds: 0, nodes };
        let offers = Vec::from_iter(knows_offer.then_some(seen));
        bench.tell(Event::Update(QueueUpdate { offers, ..QueueUpdate::default() }));
        bench.gossip(&[P]);
        bench.submit_with(1, &[]);
        assert_eq!(bench.tick_after(SILENCE_MAX), []);
        let summary = bench.scheduler.summary();
        assert_eq!(summary.missing, [P]);
        assert!(summary.waiting[0].reason.ends_with("gets no reports from p"), "{summary:?}");
        assert_eq!(receiver(&bench.gossip(&[P])), knows_offer.then_some(P));
        if !knows_offer {
            let effects = bench.tick_after(CUT_OFF_TIME_MAX);
            assert_eq!(refusal(&effects).map(|(reason, _)| reason), Some(Reason::Unsettled));
        }
    }
}

#[test]
fn an_action_whose_node_reaches_no_executor_is_returned_to_its_client() {
    let mut bench = frontend(config().queue);
    bench.attach(P, offer(&[]), 1);
    bench.gossip(&[P]);
    bench.submit_with(1, &[]);
    let refused = (1..10).find_map(|attempt| {
        bench.failed_by(attempt, Failure::Unreachable);
        let effects = bench.tell(Event::Tick);
        bench.wait(FAILURE_PAUSE.max);
        refusal(&effects).map(|(reason, message)| (reason, message.to_owned()))
    });
    let (reason, message) = refused.unwrap();
    assert!(reason == Reason::Unsettled && message.contains("own sends to p"), "{message}");
}
