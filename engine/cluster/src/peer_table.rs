//! The peers and their last states. The table gets events with their time, so that tests can replay
//! any history. It ignores the state of a node that isn't a member.

use crate::snapshot::Peer;
use proto::node::NodeState;
use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::Arc,
    time::{Duration, Instant},
};

/// Nodes in one cluster, with this one. That many states fit into one exchange.
pub const NODES_MAX: usize = 1000;

/// When a partition heals, the other side spreads the news that the nodes of this side have failed,
/// until each of them objects. Such a report is believed only after this time.
const REFUTATION_TIME: Duration = Duration::from_secs(2);
/// How long after the return of a failed peer such reports may still arrive.
const HEALING_TIME: Duration = Duration::from_secs(10);

/// A node as `memberlist` knows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Member {
    pub(crate) id: Arc<str>,
    pub(crate) address: SocketAddr,
    /// When the process started, in milliseconds since 1970. It tells processes of one name apart.
    pub(crate) started: u64,
}

/// What happened in the cluster.
#[derive(Clone, Debug)]
pub(crate) enum MembershipEvent {
    /// A node joined, restarted, or got another address.
    Joined(Member),
    /// A node left or died.
    Left(Arc<str>),
    /// The complete list of members. It replaces events that were lost.
    Members(Vec<Member>),
    /// The state of a node, from itself or passed on by another node.
    State(Box<NodeState>),
}

/// What follows from an event.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct PeerTableChange {
    /// Whether the table has changed.
    pub(crate) changed: bool,
    /// A new state, to be passed on to other nodes.
    pub(crate) relay: Option<Arc<NodeState>>,
}

impl PeerTableChange {
    fn changed(changed: bool) -> Self {
        Self { changed, relay: None }
    }
}

/// The other nodes of the cluster, at most `NODES_MAX`.
#[derive(Debug)]
pub(crate) struct PeerTable {
    own_id: Arc<str>,
    peers: BTreeMap<Arc<str>, Peer>,
    /// Peers that failed and have not returned, at most `NODES_MAX`. They may be partitioned.
    lost: BTreeSet<Arc<str>>,
    /// When the last of them returned.
    returned: Option<Instant>,
    /// Peers that were reported as failed and may still object, with the time of the report.
    doubted: BTreeMap<Arc<str>, Instant>,
}

impl PeerTable {
    pub(crate) fn new(own_id: Arc<str>) -> Self {
        let (peers, lost, doubted) = Default::default();
        Self { own_id, peers, lost, returned: None, doubted }
    }

    pub(crate) fn peers(&self) -> &BTreeMap<Arc<str>, Peer> {
        &self.peers
    }

    pub(crate) fn handle_event(&mut self, event: MembershipEvent, now: Instant) -> PeerTableChange {
        match event {
            MembershipEvent::Joined(member) => {
                PeerTableChange::changed(self.add_member(member, now))
            }
            MembershipEvent::Left(id) => PeerTableChange::changed(self.remove_member(&id, now)),
            MembershipEvent::Members(members) => {
                let alive: BTreeSet<&Arc<str>> = members.iter().map(|member| &member.id).collect();
                let gone: Vec<_> =
                    self.peers.keys().filter(|id| !alive.contains(id)).cloned().collect();
                let mut changed = false;
                for id in gone {
                    changed |= self.remove_member(&id, now);
                }
                for member in members {
                    changed |= self.add_member(member, now);
                }
                PeerTableChange::changed(changed)
            }
            MembershipEvent::State(state) => self.update_state(*state, now),
        }
    }

    /// Removes a peer, unless the report may come from the other side of a partition. The next
    /// complete list after `REFUTATION_TIME` then removes it.
    fn remove_member(&mut self, id: &Arc<str>, now: Instant) -> bool {
        let Some(peer) = self.peers.get(id) else { return false };
        let has_failed = peer.state.as_ref().is_some_and(|state| !state.draining);
        let is_healing = self.returned.is_some_and(|at| now.duration_since(at) < HEALING_TIME);
        if has_failed && (is_healing || !self.lost.is_empty()) {
            let reported = *self.doubted.entry(id.clone()).or_insert(now);
            if now.duration_since(reported) < REFUTATION_TIME {
                return false;
            }
        }
        if has_failed && self.lost.len() < NODES_MAX {
            self.lost.insert(id.clone());
        }
        self.doubted.remove(id);
        self.peers.remove(id).is_some()
    }

    fn add_member(&mut self, member: Member, now: Instant) -> bool {
        if member.id == self.own_id {
            return false;
        }
        self.doubted.remove(&member.id);
        if self.lost.remove(&member.id) {
            self.returned = Some(now);
        }
        let Some(peer) = self.peers.get_mut(&member.id) else {
            // This node counts too.
            if self.peers.len() + 1 >= NODES_MAX {
                return false;
            }
            let Member { id, address, started } = member;
            let peer = Peer { node_id: id.clone(), address, started, state: None, updated_at: now };
            self.peers.insert(id, peer);
            return true;
        };
        let is_same = peer.address == member.address && peer.started == member.started;
        if peer.started != member.started {
            // The state of the previous process is void. Its generation may be higher, where the
            // clock was set back.
            peer.state = None;
            peer.started = member.started;
        }
        peer.address = member.address;
        if !is_same {
            peer.updated_at = now;
        }
        !is_same
    }

    fn update_state(&mut self, state: NodeState, now: Instant) -> PeerTableChange {
        let Some(peer) = self.peers.get_mut(state.node_id.as_str()) else {
            return PeerTableChange::default();
        };
        // The state is from a previous process, or from a second node of that name that was
        // refused.
        if state.started != peer.started {
            return PeerTableChange::default();
        }
        let known = peer.state.as_ref().map_or(0, |known| known.generation);
        if state.generation <= known {
            return PeerTableChange::default();
        }
        let state = Arc::new(state);
        peer.state = Some(state.clone());
        peer.updated_at = now;
        PeerTableChange { changed: true, relay: Some(state) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn now() -> Instant {
        tokio::time::Instant::now().into_std()
    }

    fn member(id: &str, started: u64) -> Member {
        let address = SocketAddr::from(([127, 0, 0, 1], 7000 + (started % 100) as u16));
        Member { id: id.into(), address, started }
    }

    fn state(id: &str, started: u64, count: u64) -> NodeState {
        NodeState {
            node_id: id.to_owned(),
            started,
            generation: (started << 16) + count,
            running: count as u32,
            ..NodeState::default()
        }
    }

    fn generation(table: &PeerTable, id: &str) -> Option<u64> {
        Some(table.peers().get(id)?.state.as_ref()?.generation)
    }

    #[test]
    fn while_a_peer_is_lost_another_has_time_to_refute_its_failure() {
        for refutes in [true, false] {
            let (mut table, now) = (PeerTable::new("a".into()), now());
            for id in ["b", "c"] {
                table.handle_event(MembershipEvent::Joined(member(id, 1)), now);
                table.handle_event(MembershipEvent::State(state(id, 1, 1).into()), now);
            }
            assert!(table.handle_event(MembershipEvent::Left("b".into()), now).changed);
            assert!(!table.handle_event(MembershipEvent::Left("c".into()), now).changed);
            let list = |has_c: bool| {
                MembershipEvent::Members(Vec::from_iter(has_c.then(|| member("c", 1))))
            };
            assert!(!table.handle_event(list(refutes), now + REFUTATION_TIME / 2).changed);
            table.handle_event(list(false), now + REFUTATION_TIME);
            assert_eq!(table.peers().contains_key("c"), refutes, "a new report starts a new wait");
        }
    }

    #[test]
    fn an_older_state_does_not_replace_a_newer_one() {
        let (mut table, now) = (PeerTable::new("a".into()), now());
        table.handle_event(MembershipEvent::Joined(member("b", 1)), now);
        assert!(
            table
                .handle_event(MembershipEvent::State(state("b", 1, 2).into()), now)
                .relay
                .is_some()
        );
        for count in [1, 2] {
            let effects =
                table.handle_event(MembershipEvent::State(state("b", 1, count).into()), now);
            assert_eq!(effects, PeerTableChange::default(), "{count}");
        }
        assert_eq!(generation(&table, "b"), Some((1 << 16) + 2));
    }

    #[test]
    fn only_the_state_of_the_current_process_counts() {
        let (mut table, now) = (PeerTable::new("a".into()), now());
        assert_eq!(
            table.handle_event(MembershipEvent::State(state("b", 1, 1).into()), now),
            PeerTableChange::default()
        );
        table.handle_event(MembershipEvent::Joined(member("b", 5)), now);
        for other in [4, 6] {
            assert!(
                !table
                    .handle_event(MembershipEvent::State(state("b", other, 9).into()), now)
                    .changed,
                "{other}"
            );
        }
        table.handle_event(MembershipEvent::State(state("b", 5, 1).into()), now);
        // The clock was set back between two starts.
        table.handle_event(MembershipEvent::Joined(member("b", 3)), now);
        assert_eq!(generation(&table, "b"), None);
        assert!(table.handle_event(MembershipEvent::State(state("b", 3, 1).into()), now).changed);
        table.handle_event(MembershipEvent::Left("b".into()), now);
        assert!(table.peers().is_empty());
        assert_eq!(
            table.handle_event(MembershipEvent::State(state("b", 3, 2).into()), now),
            PeerTableChange::default()
        );
    }

    #[test]
    fn a_node_is_never_its_own_peer() {
        let (mut table, now) = (PeerTable::new("a".into()), now());
        assert!(!table.handle_event(MembershipEvent::Joined(member("a", 1)), now).changed);
        assert!(!table.handle_event(MembershipEvent::Members(vec![member("a", 1)]), now).changed);
        assert!(!table.handle_event(MembershipEvent::State(state("a", 1, 1).into()), now).changed);
    }

    #[test]
    fn the_table_is_bounded() {
        let (mut table, now) = (PeerTable::new("a".into()), now());
        for at in 0..2 * NODES_MAX {
            table.handle_event(MembershipEvent::Joined(member(&format!("n{at}"), 1)), now);
        }
        assert_eq!(table.peers().len(), NODES_MAX - 1);
    }

    /// Random numbers from a seed.
    struct Random(u64);

    impl Random {
        fn below(&mut self, bound: usize) -> usize {
            self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            ((self.0 >> 33) as usize) % bound
        }
    }

    /// Nodes join, leave, restart and change their state. Each table gets these events late, twice,
    /// in any order or not at all. At the end each gets the list of members and their last states.
    #[test]
    fn tables_converge_whatever_events_were_lost() {
        for seed in 0..300 {
            let mut random = Random(seed);
            let now = now();
            let ids = ["a", "b", "c", "d", "e"];
            let mut alive: BTreeMap<&str, (u64, u64)> = BTreeMap::new();
            let mut tables = ids.map(|id| PeerTable::new(id.into()));
            let mut events: Vec<MembershipEvent> = Vec::new();
            for step in 1..200_u64 {
                let id = ids[random.below(ids.len())];
                match (random.below(4), alive.get_mut(id)) {
                    (0, Some(_)) => {
                        alive.remove(id);
                        events.push(MembershipEvent::Left(id.into()));
                    }
                    (1, _) => {
                        // Sometimes with a clock that was set back.
                        let started = 1000 + step - random.below(100) as u64;
                        alive.insert(id, (started, 0));
                        events.push(MembershipEvent::Joined(member(id, started)));
                    }
                    (_, Some((started, count))) => {
                        *count += 1;
                        events.push(MembershipEvent::State(state(id, *started, *count).into()));
                    }
                    (_, None) => {}
                }
                for table in &mut tables {
                    for _ in 0..random.below(3) {
                        if let Some(event) = events.get(random.below(events.len().max(1))) {
                            table.handle_event(event.clone(), now);
                        }
                    }
                }
            }
            let members: Vec<_> = alive.iter().map(|(id, at)| member(id, at.0)).collect();
            for table in &mut tables {
                // The second list removes the peers whose failure was doubted.
                for at in [now, now + REFUTATION_TIME] {
                    table.handle_event(MembershipEvent::Members(members.clone()), at);
                }
                let last = alive.iter().filter(|(_, at)| at.1 > 0);
                for (id, (started, count)) in last {
                    let state = state(id, *started, *count).into();
                    table.handle_event(MembershipEvent::State(state), now);
                }
            }
            for table in &tables {
                let expect: BTreeSet<_> = alive
                    .iter()
                    .filter(|(id, _)| **id != &*table.own_id)
                    .map(|(id, (started, count))| {
                        (*id, *started, (*count > 0).then_some((started << 16) + count))
                    })
                    .collect();
                let found: BTreeSet<_> = table
                    .peers()
                    .iter()
                    .map(|(id, peer)| (&**id, peer.started, generation(table, id)))
                    .collect();
                assert_eq!(found, expect, "seed {seed}, table of {}", table.own_id);
            }
        }
    }
}
