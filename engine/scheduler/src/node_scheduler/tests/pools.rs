//! Tests of which node may run an action, and of actions that none can.

use super::{
    forwarding::{P, Q, send},
    *,
};
use crate::peer::{PeerId, PeerInfo};
use proto::node::{QueueSummary, QueueUpdate, ticket_refusal::Reason};

/// A node that runs no actions.
pub(super) fn frontend(queue: QueueConfig) -> Bench {
    Bench::new(SchedulerConfig { offer: None, slots: 0, queue, ..roomy(0) })
}

pub(super) fn refusal(effects: &[Effect]) -> Option<(Reason, &str)> {
    effects.iter().find_map(|effect| match effect {
        Effect::Reject { refusal, .. } => Some((refusal.reason(), &*refusal.message)),
        _ => None,
    })
}

pub(super) fn receiver(effects: &[Effect]) -> Option<&'static str> {
    let is_sent_to = |name: &&str| {
        effects
            .iter()
            .any(|one| matches!(one, Effect::Forward { peer, .. } if *peer == PeerId::of(name)))
    };
    [P, Q].into_iter().find(is_sent_to)
}

#[test]
fn an_action_goes_to_the_node_that_offers_what_it_asks_for() {
    let with = |change: fn(&mut ExecutorOffer)| {
        let mut offer = offer(&[]);
        change(&mut offer);
        offer
    };
    for (special, property) in [
        (offer(&["pool=gpu"]), ("pool", "gpu")),
        (offer(&["pool=gpu"]), ("Pool", "gpu")),
        (ExecutorOffer { pool_only: true, ..offer(&["pool=gpu"]) }, ("choose-queue", "gpu")),
        (with(|one| one.isa = "arm-a64".to_owned()), ("Arch", "arm64")),
        (with(|one| one.images = vec!["tools".to_owned()]), ("container-image", "docker://tools")),
        (
            with(|one| one.image_registries = vec!["docker.io".into()]),
            ("container-image", "debian"),
        ),
        (with(|one| one.network = true), ("network", "true")),
        (with(|one| one.root = true), ("dockerRunAsRoot", "true")),
        (with(|one| one.capacity.as_mut().unwrap().cpu_millis = 9000), ("resources:cpu", "8")),
    ] {
        let mut bench = frontend(config().queue);
        bench.attach(P, offer(&[]), 9);
        let refused = bench.submit_with(1, &[property]);
        assert_eq!(refusal(&refused).map(|(why, _)| why), Some(Reason::NoExecutor), "{property:?}");
        bench.attach(Q, special, 1);
        assert_eq!(receiver(&bench.submit_with(2, &[property])), Some(Q), "{property:?}");
        assert_eq!(bench.submit_with(3, &[property]), [publish(3, Queued)], "{property:?}");
        assert_eq!(receiver(&bench.submit_with(4, &[])), Some(P), "a full pool blocks no other");
    }
}

#[test]
fn a_reserved_node_runs_only_actions_of_its_pool() {
    let mut bench = Bench::new(config());
    bench.attach(P, ExecutorOffer { pool_only: true, ..offer(&["pool=gpu"]) }, 9);
    bench.submit(1, A);
    assert_eq!(bench.submit(2, B), [publish(2, Queued)]);
    assert_eq!(bench.submit_with(3, &[("pool", "gpu")]), [publish(3, Queued), send(2, 3, C, P)]);
    let summary = bench.scheduler.summary();
    let pools = summary.pools.iter().map(|one| (&*one.name, one.slots, one.running, one.queued));
    assert_eq!(pools.collect::<Vec<_>>(), [("default", 1, 1, 1), ("gpu", 9, 1, 0)]);
    assert_eq!(summary.waiting[0].reason, "all slots are busy");
}

#[test]
fn an_action_without_an_architecture_always_gets_the_same_one() {
    for (default_isa, expected) in [("", P), ("arm64", Q)] {
        let mut bench = frontend(QueueConfig { default_isa: default_isa.into(), ..config().queue });
        bench.attach(Q, ExecutorOffer { isa: "arm-a64".to_owned(), ..offer(&[]) }, 1);
        bench.attach(P, offer(&[]), 1);
        assert_eq!(receiver(&bench.submit_with(1, &[])), Some(expected));
        assert_eq!(bench.submit_with(2, &[]), [publish(2, Queued)], "the other is idle");
        assert_eq!(bench.detach(expected), [], "also while none of that kind is there");
    }
}

#[test]
fn an_action_waits_with_a_limit_for_a_pool_that_is_declared_or_was_seen() {
    for (is_declared, comes) in [(true, true), (true, false), (false, true), (false, false)] {
        let pools = Vec::from_iter(is_declared.then(|| "gpu".to_owned()));
        let mut bench = frontend(QueueConfig { pools, ..config().queue });
        if !is_declared {
            bench.attach(P, offer(&["pool=gpu"]), 1);
            bench.detach(P);
        }
        assert_eq!(bench.submit_with(1, &[("pool", "gpu")]), [publish(1, Queued)]);
        assert_eq!(bench.tick_after(Duration::ZERO), []);
        assert_eq!(bench.tick_after(POOL_WAIT / 2), []);
        let summary = bench.scheduler.summary();
        let gpu = summary.pools.iter().find(|pool| pool.name == "gpu").unwrap();
        assert_eq!((gpu.nodes, gpu.queued, gpu.wait_millis), (0, 1, 300_000));
        if comes {
            assert_eq!(bench.attach(Q, offer(&["pool=gpu"]), 1), [send(1, 1, A, Q)]);
        } else {
            let effects = bench.tick_after(POOL_WAIT / 2);
            assert!(refusal(&effects).unwrap().1.contains("cluster.pool_wait"), "{effects:?}");
        }
    }
}

#[test]
fn a_pool_can_be_declared_and_withdrawn_while_the_node_runs() {
    let mut bench = frontend(QueueConfig { pools: vec!["mac".to_owned()], ..config().queue });
    assert!(refusal(&bench.submit_with(1, &[("pool", "gpu")])).is_some());
    bench.tell(Event::Pools(vec!["gpu".to_owned()]));
    assert_eq!(bench.submit_with(2, &[("pool", "gpu")]), [publish(2, Queued)]);
    let mut effects = bench.tell(Event::Pools(vec!["mac".to_owned()]));
    effects.extend(bench.tick_after(Duration::ZERO));
    assert!(refusal(&effects).is_some(), "{effects:?}");
}

#[test]
fn a_refusal_lists_what_the_cluster_offers() {
    let mut bench = frontend(QueueConfig { pools: vec!["mac".to_owned()], ..config().queue });
    bench.attach(P, offer(&["pool=small"]), 1);
    bench.attach(Q, offer(&["pool=large"]), 1);
    let effects = bench.submit_with(1, &[("pool", "gpu")]);
    let (_, message) = refusal(&effects).unwrap();
    for part in ["[pool=gpu]", "pool=small, memory<=100GiB, cpus<=4", "pool=large", "pool=mac"] {
        assert!(message.contains(part), "{message}");
    }
    let effects = bench.submit_with(2, &[("memory", "lots")]);
    assert_eq!(refusal(&effects).unwrap().0, Reason::Invalid);
}

#[test]
fn nothing_is_refused_for_good_before_all_nodes_have_reported() {
    for reports in [true, false] {
        let mut bench = frontend(QueueConfig { is_clustered: true, ..config().queue });
        bench.gossip(&[P]);
        bench.tick_after(Duration::from_secs(60));
        assert_eq!(bench.submit_with(1, &[("pool", "gpu")]), [publish(1, Queued)]);
        assert_eq!(bench.tick_after(Duration::ZERO), []);
        if reports {
            assert_eq!(bench.attach(P, offer(&["pool=gpu"]), 1), [send(1, 1, A, P)]);
        } else {
            let effects = bench.tick_after(Duration::from_secs(10));
            assert_eq!(refusal(&effects).unwrap().0, Reason::Unsettled);
        }
    }
}

#[test]
fn a_node_knows_that_it_is_only_a_cache_once_all_nodes_have_reported() {
    for (pools, peers, at_first, later) in [
        (vec![], &[][..], None, Some(true)),
        (vec![], &[P], None, None),
        (vec!["mac".to_owned()], &[P], Some(false), Some(false)),
    ] {
        let mut bench = frontend(QueueConfig { is_clustered: true, pools, ..config().queue });
        let caches = peers.iter().map(|&peer| PeerInfo::new(peer.into(), 0, 0)).collect();
        bench.tell(Event::Peers { peers: caches });
        assert_eq!(bench.scheduler.is_cache_only(), at_first, "{peers:?}");
        bench.tick_after(Duration::from_secs(60));
        assert_eq!(bench.scheduler.is_cache_only(), later, "{peers:?}");
        bench.gossip(&[P]);
        assert_eq!(bench.scheduler.is_cache_only(), Some(false), "{peers:?}");
    }
}

#[test]
fn pools_keep_their_last_figures_until_a_new_owner_sends_its_summary() {
    let mut bench = Bench::new(config());
    for actions in 1..=2 {
        bench.tell(Event::OwnerChanged { is_remote: false });
        bench.submit(actions.into(), actions);
        let before = bench.scheduler.summary();
        assert_eq!(before.pools[0].running + before.pools[0].queued, u64::from(actions));
        for _ in 0..2 {
            bench.tell(Event::OwnerChanged { is_remote: true });
            let summary = bench.scheduler.summary();
            assert_eq!((summary.settled, &summary.pools), (false, &before.pools));
        }
        let summary = QueueSummary { owner: P.to_owned(), settled: true, ..Default::default() };
        let update = QueueUpdate { summary: Some(summary.clone()), ..Default::default() };
        bench.tell(Event::Update(update));
        assert_eq!(
            bench.scheduler.summary(),
            QueueSummary { executors: before.executors, ..summary }
        );
    }
}
