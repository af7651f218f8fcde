//! Histories of one or two rosters, with states and times made by the test.

use super::*;
use proto::node::NodeRole;

const OUT_AFTER: Duration = Duration::from_secs(300);

struct Observer {
    roster: Roster,
    now: Instant,
}

impl Observer {
    fn new(own_id: &str) -> Self {
        let now = tokio::time::Instant::now().into_std();
        Self { roster: Roster::new(own_id.into(), OUT_AFTER, now), now }
    }

    /// The nodes have not announced the resulting view yet.
    fn sees(&mut self, states: &[NodeState]) -> Arc<StorageView> {
        self.roster.update(&states.iter().collect::<Vec<_>>(), self.now);
        self.roster.view().clone()
    }

    /// The nodes have finished rebalancing.
    fn sees_settled(&mut self, states: &[NodeState]) -> Arc<StorageView> {
        let (view, mut states) = (self.sees(states).id, states.to_vec());
        states.iter_mut().flat_map(|state| &mut state.cache).for_each(|cache| cache.view = view);
        self.now += EPOCH_LIFE_MIN;
        self.sees(&states)
    }
}

/// A storage node for each letter.
fn storage(names: &str) -> Vec<NodeState> {
    let state = |name: char| NodeState {
        node_id: name.to_string(),
        started: 1,
        cache: Some(CacheState { bytes_max: 1, store_id: 7, ..CacheState::default() }),
        ..NodeState::default()
    };
    names.chars().map(state).collect()
}

fn previous(view: &StorageView) -> Vec<String> {
    let names = |epoch: &Epoch| epoch.iter().map(|weight| &*weight.node_id).collect();
    view.previous.iter().map(names).collect()
}

fn down(view: &StorageView) -> String {
    view.down().map(|node_id| &**node_id).collect()
}

#[test]
fn executors_change_nothing() {
    let mut a = Observer::new("a");
    let before = a.sees_settled(&storage("abc"));
    let mut states = storage("abc");
    states.iter_mut().flat_map(|state| &mut state.cache).for_each(|cache| cache.view = before.id);
    states.extend((0..500).map(|number| NodeState {
        node_id: format!("executor-{number}"),
        role: NodeRole::Executor.into(),
        ..NodeState::default()
    }));
    assert!(Arc::ptr_eq(&before, &a.sees(&states)));
    assert!(Arc::ptr_eq(&before, &a.sees(&states[..3])));
}

#[test]
fn the_view_has_the_shortest_lease_and_all_losses() {
    let mut a = Observer::new("a");
    let id = a.sees(&storage("abc")).id;
    for (announced, seconds, lost_blobs) in [
        ([(60, 0), (60, 0), (60, 0)], 60, 0),
        ([(60, 2), (10, 0), (60, 1)], 10, 3),
        // An older version.
        ([(60, 2), (60, 0), (0, 0)], 0, 2),
    ] {
        let mut states = storage("abc");
        for (cache, own) in states.iter_mut().flat_map(|state| &mut state.cache).zip(announced) {
            (cache.lease_seconds, cache.lost_blobs) = own;
        }
        let view = a.sees(&states);
        assert_eq!((view.id, view.leases), (id, BlobLeases { seconds, lost_blobs }));
    }
}

#[test]
fn a_node_that_disappears_or_stalls_is_down_before_it_is_out() {
    let mut stalled = storage("abc");
    stalled[2].stalled = true;
    for states in [storage("ab"), stalled] {
        let mut a = Observer::new("a");
        let before = a.sees_settled(&storage("abc"));
        let view = a.sees_settled(&states);
        assert_eq!((down(&view), view.reassignments), ("c".into(), before.reassignments));
        assert_eq!(previous(&view), ["abc"]);
        a.now += OUT_AFTER;
        let view = a.sees_settled(&states);
        assert_eq!((view.members.len(), view.reassignments), (2, before.reassignments + 1));
        assert!(view.previous.is_empty());
        assert_eq!(a.sees(&storage("abc")).id, before.id);
    }
}

#[test]
fn a_node_is_awaited_for_as_long_as_its_recovery_makes_progress() {
    let mut a = Observer::new("a");
    let before = a.sees_settled(&storage("abc"));
    let mut states = storage("abc");
    (states[2].stalled, states[2].recovering) = (true, true);
    for _ in 0..3 {
        a.now += OUT_AFTER;
        let view = a.sees_settled(&states);
        assert_eq!((down(&view), view.reassignments), ("c".into(), before.reassignments));
    }
    states[2].recovering = false;
    assert_eq!(down(&a.sees(&states)), "c");
    a.now += OUT_AFTER;
    assert_eq!(a.sees_settled(&states).reassignments, before.reassignments + 1);
    // Its partitions do not move back before it serves.
    states[2].recovering = true;
    assert_eq!(a.sees_settled(&states).members.len(), 2);
}

#[test]
fn epochs_are_remembered_and_passed_on_until_all_nodes_have_rebalanced() {
    let mut a = Observer::new("a");
    a.sees_settled(&storage("abc"));
    a.sees(&storage("abcd"));
    a.now += OUT_AFTER;
    assert_eq!(previous(&a.sees(&storage("abcde"))), ["abc", "abcd"]);
    let mut f = Observer::new("f");
    f.sees(&storage("f"));
    f.roster.merge(&a.roster.for_peers(a.now), f.now);
    assert_eq!(previous(&f.sees(&storage("abcdef"))), ["abc", "abcd", "abcde"]);
    assert!(f.sees_settled(&storage("abcdef")).previous.is_empty());
}

#[test]
fn the_oldest_epoch_survives_any_number_of_changes() {
    let (mut a, names) = (Observer::new("0"), ('0'..='z').collect::<String>());
    a.sees_settled(&storage("012"));
    (4..names.len()).for_each(|count| drop(a.sees(&storage(&names[..count]))));
    let epochs = previous(a.roster.view());
    assert_eq!((epochs.len(), &*epochs[0]), (EPOCHS_MAX, "012"));
}

#[test]
fn a_restarted_node_waits_for_its_peers_unless_they_are_known_to_be_out() {
    let (mut a, mut b) = (Observer::new("a"), Observer::new("b"));
    a.sees_settled(&storage("abc"));
    b.sees_settled(&storage("abc"));
    let mut next = Observer::new("a");
    next.roster.merge(&a.roster.for_restart(a.now), next.now);
    let view = next.sees(&storage("a"));
    assert_eq!((down(&view), previous(&view)), ("bc".into(), vec!["abc".into()]));
    b.sees(&storage("b"));
    b.now += OUT_AFTER;
    b.sees(&storage("b"));
    b.roster.merge(&next.roster.for_peers(next.now), b.now);
    next.roster.merge(&b.roster.for_peers(b.now), next.now);
    let views = [&mut next, &mut b].map(|observer| observer.sees(&storage("ab")));
    assert_eq!((down(&views[0]), views[0].id), (String::new(), views[1].id));
}

#[test]
fn nodes_are_decommissioned_alive_or_down() {
    let (mut a, names) = (Observer::new("a"), ["c".to_owned(), "d".to_owned()]);
    a.sees_settled(&storage("abcd"));
    let mut states = storage("abc");
    a.sees(&states);
    assert_eq!(a.roster.decommission(&names, a.now), Ok(false));
    states[0].decommissioned = a.roster.decommissioned();
    let view = a.sees(&states);
    let members = view.members.iter().map(|member| (&*member.weight.node_id, member.is_out));
    assert!(members.eq([("a", false), ("b", false), ("c", true)]));
    assert_eq!(a.roster.decommission(&names, a.now), Ok(false));
    a.sees_settled(&states);
    assert_eq!(a.roster.decommission(&names, a.now), Ok(true));
    states[2].started = 2;
    assert!(a.sees(&states).members[2].accepts_replicas(), "a new process joins again");
}

#[test]
fn impossible_decommissions_are_refused() {
    let mut older = storage("abc");
    older[1].cache.iter_mut().for_each(|cache| cache.store_id = 0);
    for (states, names, expected) in [
        (storage("ab"), "", DecommissionError::Count),
        (storage("ab"), "x", DecommissionError::Unknown("x".into())),
        (storage("ab"), "ab", DecommissionError::NoneLeft),
        (older, "c", DecommissionError::OlderVersion("b".into())),
    ] {
        let mut a = Observer::new("a");
        a.sees(&states);
        let names: Vec<String> = names.chars().map(String::from).collect();
        assert_eq!(a.roster.decommission(&names, a.now), Err(expected));
        assert!(a.roster.decommissioned().is_empty());
    }
}

#[test]
fn a_node_is_isolated_while_most_storage_nodes_have_vanished_together() {
    // The nodes that it sees in turn. A dot is the time until a node is out.
    for (history, is_isolated, absent) in [
        ("abc ab", false, "c"),
        ("abc a", true, "bc"),
        ("abc a .", true, "bc"),
        ("abc a . ab", false, "c"),
        ("abc ab . a", false, "bc"),
        ("abc ab a", true, "bc"),
        ("abcd ab", false, "cd"),
        ("ab a", false, "b"),
    ] {
        let (mut a, mut names) = (Observer::new("a"), "");
        for step in history.split(' ') {
            match step {
                "." => a.now += OUT_AFTER,
                _ => names = step,
            }
            a.sees(&storage(names));
        }
        let view = a.roster.view();
        assert_eq!((view.is_isolated, &*view.absent.concat()), (is_isolated, absent), "{history}");
    }
}

#[test]
fn nodes_that_have_stopped_or_were_decommissioned_isolate_no_other() {
    let (mut a, mut states) = (Observer::new("a"), storage("abc"));
    states[1..].iter_mut().flat_map(|state| &mut state.cache).for_each(|it| it.stopping = true);
    a.sees(&states);
    assert!(!a.sees(&states[..1]).is_isolated);
    a.now += OUT_AFTER;
    assert!(a.sees(&states[..1]).absent.is_empty());

    let mut states = storage("abc");
    a.sees(&states);
    assert!(a.sees(&states[..1]).is_isolated);
    let mut restarted = Observer::new("a");
    restarted.roster.merge(&a.roster.for_restart(a.now), restarted.now);
    assert!(restarted.sees(&states[..1]).is_isolated);
    a.roster.decommission(&["b".to_owned(), "c".to_owned()], a.now).unwrap();
    states[0].decommissioned = a.roster.decommissioned();
    let view = a.sees(&states[..1]);
    assert!(!view.is_isolated && view.absent.is_empty());
}
