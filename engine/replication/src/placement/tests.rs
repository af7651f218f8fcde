//! Tests of placement, and placements for other tests.

use super::*;
use cluster::{Epoch, NodeWeight};
use std::collections::{BTreeMap, BTreeSet};

pub(crate) fn member(name: &str, zone: &str, capacity: u64) -> StorageMember {
    let weight = NodeWeight { node_id: name.into(), zone: zone.into(), capacity };
    StorageMember { weight, store_id: 1, started: 1, availability: Availability::Up, is_out: false }
}

pub(crate) fn members(names: &[&str]) -> Vec<StorageMember> {
    names.iter().map(|name| member(name, "", 1 << 40)).collect()
}

/// A placement with few partitions, as the node `own` sees it.
pub(crate) fn small_placement(own: &str, members: Vec<StorageMember>) -> Placement {
    placement_with(64, own, members, 2)
}

fn full_placement(own: &str, members: Vec<StorageMember>, copies: usize) -> Placement {
    placement_with(PARTITIONS, own, members, copies)
}

fn placement_with(
    partitions: usize,
    own: &str,
    mut members: Vec<StorageMember>,
    copies: usize,
) -> Placement {
    members.sort_by(|one, other| one.weight.cmp(&other.weight));
    let weight = members.iter().map(|member| &member.weight).find(|one| &*one.node_id == own);
    let zone = weight.map(|weight| weight.zone.clone()).unwrap_or_default();
    let config =
        PlacementConfig { node_id: own.into(), zone, holds_replicas: weight.is_some(), copies };
    let view = StorageView { members: members.into(), is_agreed: true, ..StorageView::default() };
    Placement::with_partitions(partitions, config, Arc::new(view))
}

fn replicas(placement: &Placement, partition: usize) -> Vec<String> {
    placement.replicas(partition).map(ToString::to_string).collect()
}

/// The share of all copies that each node has.
fn shares(placement: &Placement) -> BTreeMap<String, f64> {
    let mut counts: BTreeMap<String, f64> = BTreeMap::new();
    let mut total = 0.0;
    for replica in (0..PARTITIONS).flat_map(|partition| replicas(placement, partition)) {
        *counts.entry(replica).or_default() += 1.0;
        total += 1.0;
    }
    counts.into_iter().map(|(node, count)| (node, count / total)).collect()
}

#[test]
fn the_replicas_of_known_members_never_change() {
    // Nodes of two versions have to agree, so a change here needs another wire version.
    let placement = full_placement("a", members(&["a", "b", "c", "d"]), 2);
    let some = [0, 1, 2, 777, 9999, PARTITIONS - 1];
    let found = some.map(|partition| replicas(&placement, partition).concat());
    let again = full_placement("d", members(&["d", "c", "b", "a"]), 2);
    assert_eq!(some.map(|partition| replicas(&again, partition).concat()), found);
    assert_eq!(found, ["dc", "ad", "ad", "cd", "ad", "ac"]);
}

#[test]
fn each_node_gets_what_its_capacity_says() {
    let equal: Vec<String> = (0..10).map(|number| format!("node-{number}")).collect();
    let equal: Vec<&str> = equal.iter().map(String::as_str).collect();
    for (node, share) in shares(&full_placement("", members(&equal), 2)) {
        assert!((0.09..0.11).contains(&share), "{node} has {share}");
    }
    // With one copy the shares are exactly those of the capacities.
    let sizes = [("small", 100), ("middle", 200), ("large", 700)];
    let sized = sizes.map(|(name, size)| member(name, "", size << 30));
    let found = shares(&full_placement("small", sized.to_vec(), 1));
    for (name, size) in sizes {
        let expect = size as f64 / 1000.0;
        assert!((found[name] / expect - 1.0).abs() < 0.1, "{name} has {}", found[name]);
    }
}

#[test]
fn only_the_part_of_a_node_that_comes_or_goes_moves() {
    let names = ["a", "b", "c", "d", "e"];
    let all = full_placement("a", members(&names), 2);
    for gone in 1..names.len() {
        let mut rest = members(&names);
        rest.remove(gone);
        let rest = full_placement("a", rest, 2);
        for partition in 0..PARTITIONS {
            let (before, after) = (replicas(&all, partition), replicas(&rest, partition));
            let stayed: Vec<&String> =
                before.iter().filter(|replica| **replica != names[gone]).collect();
            assert!(stayed.iter().all(|replica| after.contains(replica)), "{before:?} {after:?}");
            // A node that was a replica in its absence comes right after the replicas.
            let former = &all.member_at(all.table.ranks.get(partition)[2]).weight.node_id;
            let replaced = after.iter().find(|replica| !before.contains(replica));
            assert!(replaced.is_none_or(|node| **node == **former), "{replaced:?} {former}");
        }
    }
}

#[test]
fn replicas_are_in_different_zones_where_there_are_some() {
    let zones = [("a1", "a"), ("a2", "a"), ("a3", "a"), ("b1", "b"), ("c1", "c")];
    let zoned = zones.map(|(name, zone)| member(name, zone, 1 << 40));
    for (copies, zones) in [(2, 2), (3, 3), (4, 3)] {
        let placement = full_placement("a1", zoned.to_vec(), copies);
        for partition in 0..PARTITIONS {
            let replicas = replicas(&placement, partition);
            let found: BTreeSet<char> = replicas.iter().flat_map(|n| n.chars().next()).collect();
            assert_eq!((replicas.len(), found.len()), (copies, zones), "{replicas:?}");
        }
    }
}

#[test]
fn a_replica_in_the_same_zone_is_queried_first() {
    let zones = [("a", "east"), ("b", "west"), ("c", "east"), ("d", "west")];
    let zoned = zones.map(|(name, zone)| member(name, zone, 1 << 40));
    let placement = full_placement("a", zoned.to_vec(), 3);
    for first in 0..=u8::MAX {
        let asked: Vec<char> =
            placement.nodes_to_query(&[first; 32]).flat_map(|node| node.chars().next()).collect();
        let is_near = |node: &char| *node == 'c';
        assert!(asked.iter().position(is_near).is_none_or(|at| at == 0), "{asked:?}");
    }
}

#[test]
fn few_nodes_are_replicas_of_everything() {
    for (names, copies) in [(&["a"][..], 2), (&["a", "b"], 2), (&["a", "b"], 3)] {
        let placement = full_placement("a", members(names), copies);
        assert_eq!(placement.is_alone(), names.len() == 1);
        assert!((0..=u8::MAX).all(|first| placement.is_own(&[first; 32])));
        assert_eq!(placement.other_replicas(&[1; 32]).count(), names.len() - 1);
    }
    assert!(!full_placement("x", members(&["a"]), 2).is_own(&[1; 32]));
}

#[test]
fn a_node_that_is_down_keeps_its_partitions_and_has_a_substitute() {
    let before = small_placement("x", members(&["a", "b", "c", "d"]));
    let mut with_down = members(&["a", "b", "c", "d"]);
    with_down[0].availability = Availability::Down;
    let now = small_placement("x", with_down);
    let without = small_placement("x", members(&["b", "c", "d"]));
    for hash in (0..=u8::MAX).map(|first| [first; 32]) {
        let stay: Vec<_> = before.other_replicas(&hash).filter(|node| &***node != "a").collect();
        assert_eq!(now.rebalancing_targets(&hash).collect::<Vec<_>>(), stay);
        assert!(now.nodes_to_write(&hash).eq(without.other_replicas(&hash)));
        let queried: Vec<_> = now.nodes_to_query(&hash).collect();
        assert!(queried.len() == 2 && queried.starts_with(&stay), "{queried:?}");
    }
}

#[test]
fn the_replicas_of_every_previous_epoch_are_queried() {
    let names: Vec<String> = (10..40).map(|number| format!("n{number}")).collect();
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    let history = [3, 4, 10, 30].map(|count| small_placement("x", members(&names[..count])));
    let epoch = |old: &Placement| -> Epoch {
        old.view.members.iter().map(|member| member.weight.clone()).collect()
    };
    let previous = history[..3].iter().map(epoch).collect();
    let view = StorageView { previous, is_agreed: false, ..StorageView::clone(&history[3].view) };
    let now = history[3].for_view(Arc::new(view));
    for hash in (0..=u8::MAX).map(|first| [first; 32]) {
        let expected: BTreeSet<_> =
            history.iter().flat_map(|old| old.other_replicas(&hash)).collect();
        assert_eq!(now.nodes_to_query(&hash).collect::<BTreeSet<_>>(), expected);
        let first = now.nodes_to_write(&hash).next().unwrap();
        assert!(history[0].nodes_to_query(&hash).any(|node| node == first), "an old view finds it");
    }
}

#[test]
fn outputs_are_checked_again_only_if_one_may_be_lost() {
    type Change = fn(&mut StorageView);
    let placement = small_placement("a", members(&["a", "b", "c"]));
    let changes: [(Change, bool); 6] = [
        (|view| view.pending.any ^= true, false),
        (|view| view.is_agreed ^= true, false),
        (|view| view.leases.lost_blobs += 1, true),
        (|view| view.leases.seconds += 1, true),
        (|view| Arc::make_mut(&mut view.members)[1].store_id += 1, true),
        (|view| Arc::make_mut(&mut view.members)[1].availability = Availability::Down, true),
    ];
    for (at, (change, is_checked)) in changes.into_iter().enumerate() {
        let mut view = StorageView::clone(&placement.view);
        change(&mut view);
        let next = placement.for_view(Arc::new(view));
        assert_eq!(next.leases().generation > placement.leases().generation, is_checked, "{at}");
    }
}

#[test]
fn a_single_replica_is_never_leased() {
    let mut placement = small_placement("a", members(&["a", "b", "c"]));
    Arc::make_mut(&mut placement.view).leases.seconds = 600;
    assert_eq!(placement.leases().seconds, 600);
    placement.config.copies = 1;
    assert_eq!(placement.leases().seconds, 0);
}

#[test]
fn small_blobs_are_read_from_the_successor_if_all_other_nodes_own_them() {
    let zoned = |zones: [&str; 3]| -> Vec<StorageMember> {
        ["a", "b", "c"].iter().zip(zones).map(|(name, zone)| member(name, zone, 1 << 40)).collect()
    };
    let mut b_is_down = zoned(["", "", ""]);
    b_is_down[1].availability = Availability::Down;
    for (own, members, expected) in [
        ("a", zoned(["", "", ""]), "b"),
        ("c", zoned(["", "", ""]), "a"),
        ("b", zoned(["east", "north", "west"]), "c"),
        ("a", zoned(["east", "west", "east"]), "c"),
        ("a", b_is_down, "c"),
        ("frontend", zoned(["", "", ""]), "abc"),
        ("a", members(&["a", "b", "c", "d"]), "bcd"),
    ] {
        let placement = small_placement(own, members);
        let hashes = (0..=u8::MAX).map(|byte| [byte; HASH_BYTES]);
        let remote = hashes.filter(|hash| !placement.is_owner(hash));
        let nodes: BTreeSet<_> =
            remote.map(|hash| placement.node_to_read(&hash).unwrap().to_string()).collect();
        assert_eq!(nodes.into_iter().collect::<String>(), expected, "{own}");
    }
}
