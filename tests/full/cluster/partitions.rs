//! Tests of network partitions: links between nodes are cut while actions are forwarded, and heal
//! again. All actions finish, and the nodes find each other again.

use crate::cluster::{
    node_failures::ActionLoad,
    shared_cache::{assert_all_found, settings, texts, wait_until_shared},
};
use ringforge_tests::{
    action::Job,
    cluster::{Cluster, GOSSIP_PORT, TIMEOUT_SCALE, try_execute, wait_for_workers},
    eventually, is_root,
    network::Network,
    require_root,
};
use std::time::Duration;

/// After this time the other nodes take a node for dead.
const FAILURE_DETECTION: Duration = Duration::from_secs(6).saturating_mul(TIMEOUT_SCALE);

/// Cuts links while the second node runs actions of the first one. With `heal_first` the actions
/// finish only after the links have healed.
fn cut_under_load(cut: fn(&Network), heal: fn(&Network), heal_first: bool) {
    let network = Network::new(3);
    let cluster = Cluster::start_on_network(&network, 3, None);
    network.client().run(async || {
        let client = cluster.client(1);
        wait_for_workers(&client, 3).await;
        let load = ActionLoad::start_at(&client);
        cluster.wait_until_runs_action(2).await;
        cut(&network);
        if heal_first {
            // The length of the fault. The isolated node has to time out too, and the test can't
            // reach it to see when it has.
            tokio::time::sleep(FAILURE_DETECTION).await;
            heal(&network);
        }
        load.stop().await;
        heal(&network);
        cluster.wait_for_all_workers().await;
    });
}

#[test]
fn work_continues_without_an_unreachable_peer() {
    if is_root() {
        cut_under_load(|network| network.cut(2), |network| network.heal(2), false);
    }
}

#[test]
fn work_continues_without_the_link_between_two_nodes() {
    if is_root() {
        cut_under_load(|network| network.cut_pair(1, 2), |network| network.heal_pair(1, 2), false);
    }
}

#[test]
fn work_continues_without_a_peer_that_gets_no_packets() {
    if is_root() {
        cut_under_load(
            |network| network.cut_one_way(1, 2),
            |network| network.heal_one_way(1, 2),
            false,
        );
    }
}

#[test]
fn work_continues_without_a_peer_whose_packets_are_lost() {
    if is_root() {
        cut_under_load(
            |network| network.cut_one_way(2, 1),
            |network| network.heal_one_way(2, 1),
            false,
        );
    }
}

#[test]
fn an_isolated_node_finishes_its_actions_after_its_link_heals() {
    if is_root() {
        cut_under_load(|network| network.cut(1), |network| network.heal(1), true);
    }
}

#[test]
fn both_sides_of_a_partition_continue_and_merge_again() {
    require_root!();
    let across = || [1, 2].into_iter().flat_map(|i| [3, 4, 5].map(|j| (i, j)));
    let network = Network::new(5);
    let cluster = Cluster::start_on_network(&network, 5, None);
    network.client().run(async || {
        wait_for_workers(&cluster.client(1), 5).await;
        let (one, other) = (cluster.client(1), cluster.client(5));
        // The smaller side first sends its clients to other nodes, and then serves those that stay.
        let staying = ActionLoad::start_anywhere(vec![cluster.node(1).address()]);
        let loads = [staying, ActionLoad::start_at(&other)];
        cluster.wait_until_runs_action(4).await;
        across().for_each(|(i, j)| network.cut_pair(i, j));
        cluster.wait_until_copied_among(&[1, 2]).await;
        eventually("n1 accepts uploads", async || {
            try_execute(&one, &Job::shell("true")).await.is_ok()
        })
        .await;
        for load in loads {
            load.stop().await;
        }
        wait_for_workers(&one, 2).await;
        wait_for_workers(&other, 3).await;
        across().for_each(|(i, j)| network.heal_pair(i, j));
        cluster.wait_for_all_workers().await;
    });
}

#[test]
fn a_new_node_meets_a_storage_node_that_gossip_misses() {
    require_root!();
    let network = Network::new(3);
    let seed = format!("{}:{GOSSIP_PORT}", network.host(1).v4());
    let storage = |_| settings(&[("CLUSTER__ROLE", "storage")]);
    let mut cluster = Cluster::prepare_on_network(&network, 3, Some(&seed), storage);
    (1..=2).for_each(|i| cluster.restart_on_network(Some(&network), i));
    let stored = network.client().run(async || {
        wait_until_shared(&cluster).await;
        cluster.client(2).put(texts("stored")).await
    });
    network.drop_udp(1, 2);
    network.drop_udp(3, 2);
    cluster.restart_on_network(Some(&network), 3);
    network.client().run(async || assert_all_found(&cluster.client(3), &stored).await);
    let log = cluster.node(3).log();
    assert!(!log.contains("have not acknowledged this node"), "{log}");
}
