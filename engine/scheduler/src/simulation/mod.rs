//! A simulated cluster: real schedulers and dispatchers on one thread, in virtual time, over a
//! network that delays messages and breaks connections.
//!
//! `faults.rs` checks small clusters under random faults, `mixed_sizes.rs` checks backfilling, and
//! `scale.rs` measures large clusters.
//! `scripts/soak scheduler` tries more seeds, or replays a single one.

mod faults;
mod mixed_sizes;
mod node;
mod scale;

use crate::{
    node_scheduler::{
        SchedulerConfig,
        event::{AttemptId, Event, OperationId, RunRequest},
        retry::Failure,
    },
    peer::{PeerId, PeerInfo},
    simulation::node::{Message, Node},
};
use base::random::SeededRandom;
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

const MILLISECOND: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);
/// The time of a message, including the threads at both ends.
const LATENCY: Duration = Duration::from_micros(500);

/// An action of a client.
#[derive(Clone)]
struct Work {
    request: RunRequest,
    takes: Duration,
}

/// How an Execute call of a client has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CallEnd {
    Result,
    /// An error after which a client tries again.
    Retry,
    /// The queue says that no node can run it.
    Impossible,
}

/// What keeps an executor from working, although it reports free slots.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Defect {
    /// Every run fails at once.
    Disk,
    /// It refuses the actions of peers, for lack of their image.
    Registry,
    /// It does not respond to the actions of peers until the defect ends.
    SlowRegistry,
}

const DEFECTS: [Defect; 3] = [Defect::Disk, Defect::Registry, Defect::SlowRegistry];

/// A connection between two processes. One that has broken is replaced by a new one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Link {
    peer: usize,
    epoch: u64,
}

enum Happening {
    Arrives {
        to: usize,
        link: Link,
        message: Message,
    },
    WorkerEnds {
        node: usize,
        attempt: AttemptId,
        failure: Option<Failure>,
    },
    Tick {
        node: usize,
    },
    /// Gossip tells a node of the current members.
    Gossip {
        node: usize,
    },
    /// A node notices that its earlier connections to a peer have broken.
    Cut {
        node: usize,
        peer: usize,
    },
    /// An attempt could not be sent.
    Bounces {
        node: usize,
        attempt: AttemptId,
        failure: Failure,
    },
}

struct World {
    random: SeededRandom,
    now: Duration,
    agenda: BTreeMap<(Duration, u64), Happening>,
    scheduled: u64,
    /// Every process that ever ran, oldest first.
    nodes: Vec<Node>,
    numbers: BTreeMap<PeerId, usize>,
    epochs: BTreeMap<(usize, usize), u64>,
    partitioned: BTreeSet<(usize, usize)>,
    /// The share of attempts that fail.
    failures_per_mille: u64,
    /// The calls that have ended, by the number of their client.
    ended_calls: Vec<(usize, CallEnd)>,
    messages: u64,
    starts: u64,
}

fn pair(one: usize, other: usize) -> (usize, usize) {
    (one.min(other), one.max(other))
}

impl World {
    fn new(seed: u64) -> Self {
        Self {
            random: SeededRandom::new(seed),
            now: Duration::ZERO,
            agenda: BTreeMap::new(),
            scheduled: 0,
            nodes: Vec::new(),
            numbers: BTreeMap::new(),
            epochs: BTreeMap::new(),
            partitioned: BTreeSet::new(),
            failures_per_mille: 0,
            ended_calls: Vec::new(),
            messages: 0,
            starts: 0,
        }
    }

    fn after(&mut self, delay: Duration, happening: Happening) {
        self.scheduled += 1;
        self.agenda.insert((self.now + delay, self.scheduled), happening);
    }

    fn alive(&self) -> impl Iterator<Item = usize> {
        (0..self.nodes.len()).filter(|&node| self.nodes[node].is_up)
    }

    /// Starts a process, which knows no peers yet.
    fn start_node(&mut self, config: SchedulerConfig, is_executor_only: bool) -> usize {
        let (node, node_id) = (self.nodes.len(), format!("n{}", self.nodes.len()));
        self.numbers.insert(PeerId::of(&node_id), node);
        self.nodes.push(Node::new(
            SchedulerConfig { node_id: node_id.into(), ..config },
            is_executor_only,
        ));
        let phase = self.random.duration_up_to(SECOND);
        self.after(phase, Happening::Tick { node });
        node
    }

    /// Every node learns the current members within this time.
    fn gossip(&mut self, earliest: Duration, spread: Duration) {
        for node in self.alive().collect::<Vec<_>>() {
            let delay = earliest + self.random.duration_up_to(spread);
            self.after(delay, Happening::Gossip { node });
        }
    }

    fn kill(&mut self, node: usize) {
        self.nodes[node].is_up = false;
        let calls = self.nodes[node].clients().map(|(client, _)| (client, CallEnd::Retry));
        self.ended_calls.extend(calls);
        for peer in self.alive().collect::<Vec<_>>() {
            self.break_link(node, peer, 10 * MILLISECOND);
        }
        self.gossip(3 * SECOND, 2 * SECOND);
    }

    fn break_link(&mut self, one: usize, other: usize, noticed_within: Duration) {
        *self.epochs.entry(pair(one, other)).or_default() += 1;
        for (node, peer) in [(one, other), (other, one)] {
            let delay = self.random.duration_up_to(noticed_within);
            self.after(delay, Happening::Cut { node, peer });
        }
    }

    fn is_current(&self, node: usize, link: Link) -> bool {
        self.epochs.get(&pair(node, link.peer)).copied().unwrap_or(0) == link.epoch
    }

    /// A working connection, if there can be one.
    fn connect(&self, node: usize, peer: usize) -> Option<Link> {
        let epoch = self.epochs.get(&pair(node, peer)).copied().unwrap_or(0);
        let is_reachable = self.nodes[peer].is_up && !self.partitioned.contains(&pair(node, peer));
        is_reachable.then_some(Link { peer, epoch })
    }

    fn send(&mut self, from: usize, link: Link, message: Message) {
        self.messages += 1;
        let back = Link { peer: from, ..link };
        self.after(LATENCY, Happening::Arrives { to: link.peer, link: back, message });
    }

    fn call(&mut self, node: usize, client: usize, work: &Work) -> OperationId {
        self.submit(node, node::Source::Client(client), work.clone())
    }

    /// Handles the next happening, unless it is later than `until`.
    fn step(&mut self, until: Duration) -> bool {
        let Some(next) = self.agenda.first_entry().filter(|next| next.key().0 <= until) else {
            self.now = until;
            return false;
        };
        let ((at, _), happening) = next.remove_entry();
        self.now = at;
        match happening {
            Happening::Arrives { to, link, message } if self.is_current(to, link) => {
                self.receive(to, link, message);
            }
            Happening::Arrives { .. } => {}
            Happening::WorkerEnds { node, attempt, failure } => {
                self.end_worker(node, attempt, failure)
            }
            Happening::Tick { node } if self.nodes[node].is_up => {
                self.tell(node, Event::Tick);
                self.choose_owner(node);
                self.after(SECOND, Happening::Tick { node });
            }
            Happening::Tick { .. } => {}
            Happening::Gossip { node } => self.learn_members(node),
            Happening::Cut { node, peer } => self.notice_cut(node, peer),
            Happening::Bounces { node, attempt, failure } => {
                self.end_forwarded(node, attempt, Some(failure))
            }
        }
        true
    }

    /// Whether no message is on its way.
    fn is_quiet(&self) -> bool {
        let soon = self.agenda.range(..=(self.now + LATENCY, u64::MAX));
        let is_message =
            |one: &Happening| matches!(one, Happening::Arrives { .. } | Happening::Bounces { .. });
        !soon.map(|(_, happening)| happening).any(is_message)
    }

    /// Asserts that no action waits beside a free slot that it fits, unless that node is reserved
    /// or has a defect.
    fn check_no_slot_is_idle(&self) {
        let nodes: Vec<_> = self.alive().map(|node| &self.nodes[node]).collect();
        let is_reserved = |id| nodes.iter().any(|owner| owner.scheduler.dispatcher.is_reserved(id));
        for node in nodes.iter().filter(|one| one.defect.is_none() && !is_reserved(one.info.id)) {
            let has_slot = node.workers.len() < node.scheduler.open_slots();
            let Some(offer) = node.offer.as_ref().filter(|_| has_slot) else { continue };
            for work in nodes.iter().flat_map(|one| one.queued()) {
                let admitted = offer.admit(&work.request.platform);
                let fits = admitted.is_ok_and(|one| node.scheduler.has_room(one.declared));
                assert!(!fits, "an action waits while {} has room", node.config.node_id);
            }
        }
    }

    fn run_for(&mut self, time: Duration) {
        let until = self.now + time;
        while self.step(until) {}
    }

    fn learn_members(&mut self, node: usize) {
        let mut members: Vec<usize> = self.alive().collect();
        members.sort_by_key(|&member| self.nodes[member].rank());
        let peers = members.iter().filter(|&&member| member != node);
        let peers: Vec<PeerInfo> = peers.map(|&peer| self.nodes[peer].gossiped()).collect();
        self.nodes[node].learn_members(members);
        self.tell(node, Event::Peers { peers });
        self.choose_owner(node);
    }
}
