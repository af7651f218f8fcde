//! The dispatcher: the queue of a whole cluster, or of a single node. It is a pure state machine
//! that takes the reports of its members and answers them with grants and refusals. Every node has
//! one; a node reports to that of the queue's owner, which may be its own.
//!
//! 1. A member submits a ticket for each operation that waits (`tickets.rs`). A ticket for an
//!    action that already has a slot is granted that slot.
//! 2. While a free slot fits a ticket, the most urgent such ticket is granted (`matching.rs`). The
//!    slot and its resources are reserved as a job (`jobs.rs`).
//! 3. The executor reports the start of the run, and from then on holds the job until the run ends.
//!    A job that has not started ends when its last ticket is withdrawn.
//! 4. A ticket that no node will take is refused (`refusals.rs`).
//!
//! Executors check their own capacity, so two dispatchers with different views cause declined
//! attempts and duplicate runs, but never overload a node.

mod affinity;
mod backlog;
mod classes;
mod executors;
pub(crate) mod jobs;
pub(crate) mod matching;
pub(crate) mod refusals;
pub(crate) mod remote_workers;
mod reservations;
pub(crate) mod setbacks;
mod shares;
mod summary;
pub(crate) mod tickets;
mod unreported;

use crate::{
    dispatcher::{
        affinity::Affinity,
        classes::Classes,
        executors::Executors,
        jobs::Jobs,
        remote_workers::RemoteWorkers,
        setbacks::{Pause, Setbacks},
        shares::Shares,
        tickets::{Ticket, TicketKey},
    },
    peer::PeerId,
    sizes::table::SizeTable,
};
use action::recent_images::RecentImages;
use proto::node::{QueueEvent, QueueUpdate, SeenOffer, queue_event::Kind};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

/// A member that has sent nothing for this long is dropped. It sends a report every second.
pub(crate) const SILENCE_MAX: Duration = Duration::from_secs(5);
/// After its start a node may not know all members yet, and refuses nothing for this long.
const DISCOVERY_TIME: Duration = Duration::from_secs(5);
/// A new owner grants no slot for this long, unless all nodes have reported. It could otherwise
/// start an action that already runs.
const TAKEOVER_TIME: Duration = Duration::from_millis(500);
/// How often members get the known offers, even without a change.
const OFFERS_INTERVAL: Duration = Duration::from_secs(60);
/// Members that get a copy of the learned sizes.
const STANDBYS: usize = 2;
/// Learned sizes in one update.
const SIZES_PER_UPDATE_MAX: usize = 8192;

/// The settings of the queue. Those of its owner apply.
#[derive(Clone, Debug, Default)]
pub struct QueueConfig {
    /// Whether the node is a member of a cluster.
    pub is_clustered: bool,
    /// Pools whose actions wait even if none of their nodes was ever seen.
    pub pools: Vec<String>,
    /// How long an action waits while no node can take it.
    pub pool_wait: Duration,
    /// The instruction set of actions that name none; empty = x86-64 if any node has it.
    pub default_isa: String,
    /// The factor on the timeouts that detect failed nodes; 0 counts as 1.
    pub timeout_scale: u32,
}

impl QueueConfig {
    pub(crate) fn scaled(&self, timeout: Duration) -> Duration {
        timeout * self.timeout_scale.max(1)
    }
}

/// A node that reports to this dispatcher.
#[derive(Default)]
struct Member {
    heard: Duration,
    /// Executors that declined or failed its actions.
    pauses: BTreeMap<PeerId, Pause>,
    /// The version of the offers that it was last sent, and when.
    offers_sent: Option<(u64, Duration)>,
    sizes_cursor: u64,
}

/// The state machine.
pub(crate) struct Dispatcher {
    config: QueueConfig,
    node_id: Arc<str>,
    own: PeerId,
    now: Duration,
    started: Option<Duration>,
    takeover_ends: Duration,
    members: BTreeMap<PeerId, Member>,
    /// The peers that should report here if this node owns the queue, in the order of succession.
    expected: Vec<PeerId>,
    /// Those of them that have slots and do not report, and since when.
    missing_executors: BTreeMap<PeerId, Duration>,
    names: BTreeMap<PeerId, Arc<str>>,
    executors: Executors,
    workers: RemoteWorkers,
    setbacks: Setbacks,
    classes: Classes,
    tickets: BTreeMap<TicketKey, Ticket>,
    /// The waiting tickets of joinable actions.
    joinable: tickets::TicketsByAction,
    /// Tickets that are refused unless the next dispatch grants them.
    immediate: Vec<TicketKey>,
    /// Waiting tickets whose action has a job that they may not join yet.
    delayed_joins: BTreeSet<TicketKey>,
    reserved_tickets: BTreeSet<TicketKey>,
    last_reservation: u64,
    /// Where the next tick continues its review of the tickets.
    review_from: TicketKey,
    jobs: Jobs,
    shares: Shares,
    affinity: Affinity,
    recent_images: RecentImages,
    pub(crate) sizes: SizeTable,
    updates: BTreeMap<PeerId, QueueUpdate>,
}

impl Dispatcher {
    pub(crate) fn new(config: QueueConfig, node_id: Arc<str>) -> Self {
        Self {
            config,
            own: PeerId::of(&node_id),
            node_id,
            now: Duration::ZERO,
            started: None,
            takeover_ends: Duration::ZERO,
            members: BTreeMap::new(),
            expected: Vec::new(),
            missing_executors: BTreeMap::new(),
            names: BTreeMap::new(),
            executors: Executors::default(),
            workers: RemoteWorkers::default(),
            setbacks: Setbacks::default(),
            classes: Classes::default(),
            tickets: BTreeMap::new(),
            joinable: tickets::TicketsByAction::new(),
            immediate: Vec::new(),
            delayed_joins: BTreeSet::new(),
            reserved_tickets: BTreeSet::new(),
            last_reservation: 0,
            review_from: TicketKey::MIN,
            jobs: Jobs::default(),
            shares: Shares::default(),
            affinity: Affinity::default(),
            recent_images: RecentImages::default(),
            sizes: SizeTable::new(),
            updates: BTreeMap::new(),
        }
    }

    /// Sets the time of the calls that follow. It never goes back.
    pub(crate) fn advance(&mut self, now: Duration) {
        self.now = self.now.max(now);
        self.started.get_or_insert(now);
    }

    /// Starts a session, in place of any earlier one of that node.
    pub(crate) fn attach(&mut self, node: PeerId) {
        self.detach(node);
        if node == self.own || self.members.is_empty() {
            self.takeover_ends = self.now + self.config.scaled(TAKEOVER_TIME);
        }
        self.missing_executors.remove(&node);
        self.members.insert(node, Member { heard: self.now, ..Member::default() });
        // The member switches to this dispatcher when it gets its first update.
        self.updates.entry(node).or_default().recent_images = self.recent_images.platforms();
    }

    /// Forgets a node's tickets and slots. Its actions that run elsewhere keep their slots.
    pub(crate) fn detach(&mut self, node: PeerId) {
        let keys = self.tickets.range(TicketKey::all_of(node)).map(|(key, _)| *key);
        for key in keys.collect::<Vec<_>>() {
            self.remove_ticket(key);
        }
        self.remove_executor(node);
        self.members.remove(&node);
        self.updates.remove(&node);
    }

    pub(crate) fn is_attached(&self, node: PeerId) -> bool {
        self.members.contains_key(&node)
    }

    /// Applies a member's report. [`Self::dispatch`] has to follow.
    pub(crate) fn report(&mut self, node: PeerId, events: Vec<QueueEvent>) {
        let Some(member) = self.members.get_mut(&node) else { return };
        member.heard = self.now;
        for kind in events.into_iter().filter_map(|event| event.kind) {
            self.apply_report(node, kind);
        }
    }

    fn apply_report(&mut self, node: PeerId, kind: Kind) {
        match kind {
            Kind::Offer(offer) => self.add_executor(node, &offer),
            Kind::Status(status) => {
                self.executors.change(node, |executor| {
                    executor.slots = status.slots;
                    executor.is_store_full = status.store_full;
                });
                self.update_forecasts(node);
            }
            Kind::Submitted(ticket) => self.submit(node, ticket),
            Kind::Withdrawn(withdrawn) => self.withdraw(node, withdrawn),
            Kind::Started(started) => self.start_run(node, started),
            Kind::Closed(run) => self.jobs.close(node, run),
            Kind::Ended(ended) => self.end_run(node, ended),
            Kind::Strays(offer) => self.inherit(vec![offer], &[]),
        }
    }

    /// Takes what the owner sends to a possible successor.
    pub(crate) fn inherit(&mut self, offers: Vec<SeenOffer>, sizes: &[u8]) {
        for SeenOffer { offer, absent_seconds, nodes } in offers {
            let absent = Duration::from_secs(absent_seconds);
            let id = self.executors.remember(&offer.unwrap_or_default(), self.now, absent);
            for (node, id) in nodes.into_iter().filter_map(|node| Some((PeerId(node), id?))) {
                self.executors.set_last_offer(node, id, self.now);
            }
        }
        if !sizes.is_empty() {
            self.sizes.merge(sizes);
        }
    }

    /// Checks time limits, and sends the other members their heartbeat. Call it once a second.
    pub(crate) fn tick(&mut self) {
        let (own, now) = (self.own, self.now);
        let others = self.members.iter().filter(|(node, _)| **node != own);
        let silence_max = self.config.scaled(SILENCE_MAX);
        let silent = others.filter(|(_, member)| now - member.heard > silence_max);
        for node in silent.map(|(node, _)| *node).collect::<Vec<_>>() {
            self.detach(node);
        }
        for member in self.members.values_mut() {
            member.pauses.retain(|node, _| self.executors.get(*node).is_some());
        }
        self.executors.expire_offers(now, |node| node == own || self.names.contains_key(&node));
        self.setbacks.expire(now);
        self.classes.remove_unused();
        self.refresh_classes();
        self.review_tickets();
        self.review_reservations();
        self.refuse_unserved();
        if self.members.keys().any(|node| *node != own) {
            self.send_heartbeats();
        }
    }

    fn send_heartbeats(&mut self) {
        let summary = self.summary();
        let attached = self.expected.iter().filter(|node| self.members.contains_key(node));
        let standbys: Vec<PeerId> = attached.take(STANDBYS).copied().collect();
        let (version, now) = (self.executors.seen_version(), self.now);
        for (node, member) in self.members.iter_mut().filter(|(node, _)| **node != self.own) {
            let update = self.updates.entry(*node).or_default();
            update.summary = Some(summary.clone());
            let is_current = |(sent, at)| sent == version && now - at < OFFERS_INTERVAL;
            if !member.offers_sent.is_some_and(is_current) {
                update.offers = self.executors.seen_offers(now);
                member.offers_sent = Some((version, now));
            }
            if standbys.contains(node) && update.sizes.is_empty() {
                (update.sizes, member.sizes_cursor) =
                    self.sizes.changes_since(member.sizes_cursor, SIZES_PER_UPDATE_MAX);
            }
        }
    }

    /// Whether all nodes of the cluster report here, as far as this one can know.
    pub(crate) fn is_settled(&self) -> bool {
        let has_discovered = self.started.is_some_and(|at| self.now - at >= DISCOVERY_TIME);
        !self.config.is_clustered || (has_discovered && self.have_all_attached())
    }

    fn have_all_attached(&self) -> bool {
        self.missing_members().next().is_none()
    }

    /// The peers that do not report here.
    pub(crate) fn missing_members(&self) -> impl Iterator<Item = PeerId> {
        self.expected.iter().copied().filter(|node| !self.is_attached(*node))
    }

    fn is_taking_over(&self) -> bool {
        self.now < self.takeover_ends && !self.have_all_attached()
    }

    /// Replaces the pools whose actions wait for a node.
    pub(crate) fn set_pools(&mut self, pools: Vec<String>) {
        self.config.pools = pools;
        self.classes.invalidate();
    }

    /// Whether the cluster has an executor, or expects one.
    pub(crate) fn has_pools(&self) -> bool {
        !self.executors.groups.is_empty() || !self.config.pools.is_empty()
    }

    /// Whether nothing waits, and nothing is reserved.
    #[cfg(test)]
    pub(crate) fn is_empty(&self) -> bool {
        let is_idle = |(_, one): (_, &executors::Executor)| {
            (one.jobs, one.reserved, one.reservations.len()) == Default::default()
        };
        self.tickets.is_empty()
            && self.joinable.is_empty()
            && self.reserved_tickets.is_empty()
            && self.delayed_joins.is_empty()
            && self.jobs.iter().next().is_none()
            && self.executors.iter().all(is_idle)
    }

    /// Whether a waiting action has reserved a node.
    #[cfg(test)]
    pub(crate) fn is_reserved(&self, node: PeerId) -> bool {
        self.executors.get(node).is_some_and(|executor| !executor.reservations.is_empty())
    }

    /// Takes the update for one member.
    pub(crate) fn take_update(&mut self, node: PeerId) -> Option<QueueUpdate> {
        self.updates.remove(&node)
    }

    /// Takes the updates for all members.
    pub(crate) fn take_updates(&mut self) -> BTreeMap<PeerId, QueueUpdate> {
        std::mem::take(&mut self.updates)
    }
}
