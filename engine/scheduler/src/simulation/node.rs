//! A simulated node: does for its scheduler what the loop, the workers and the network code do.

use super::{CallEnd, Defect, Happening, LATENCY, Link, SECOND, Work, World};
use crate::{
    dispatcher::jobs::ActionKey,
    node_scheduler::{
        Scheduler, SchedulerConfig,
        event::{AttemptId, Effect, Event, ExecutionStage, OperationId, RunRequest},
        retry::Failure,
    },
    peer::{PeerId, PeerInfo},
};
use action::{offer::Offer, size::ActionSize};
use proto::node::{QueueEvent, QueueUpdate, ticket_refusal::Reason};
use std::collections::{BTreeMap, BTreeSet};

pub(super) enum Message {
    Report { session: u64, events: Vec<QueueEvent> },
    Update { session: u64, update: Box<QueueUpdate> },
    Execute { attempt: AttemptId, work: Box<Work> },
    Cancel { attempt: AttemptId },
    Accepted { attempt: AttemptId },
    Ended { attempt: AttemptId, failure: Option<Failure> },
}

/// Who waits for an operation.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Source {
    Client(usize),
    Peer(Link, AttemptId),
}

pub(super) struct Node {
    pub(super) is_up: bool,
    pub(super) defect: Option<Defect>,
    is_executor_only: bool,
    pub(super) config: SchedulerConfig,
    pub(super) offer: Option<Offer>,
    pub(super) info: PeerInfo,
    pub(super) scheduler: Scheduler,
    /// In the order of succession.
    members: Vec<usize>,
    known: BTreeSet<usize>,
    /// Its sessions, each with its number.
    owner: Option<(Link, u64)>,
    attached: BTreeMap<PeerId, (Link, u64)>,
    last_operation: u64,
    operations: BTreeMap<OperationId, (Source, Work)>,
    pub(super) workers: BTreeMap<AttemptId, Work>,
    forwarded: BTreeMap<AttemptId, (Link, ActionKey)>,
    /// The attempt that is ending, by its action and its failure.
    ending: Option<(ActionKey, Option<Failure>)>,
}

impl Node {
    pub(super) fn new(config: SchedulerConfig, is_executor_only: bool) -> Self {
        Self {
            is_up: true,
            defect: None,
            is_executor_only,
            offer: config.offer.as_ref().and_then(Offer::decode),
            info: PeerInfo::new(config.node_id.clone(), config.slots as u32, 0),
            scheduler: Scheduler::new(config.clone()),
            config,
            members: Vec::new(),
            known: BTreeSet::new(),
            owner: None,
            attached: BTreeMap::new(),
            last_operation: 0,
            operations: BTreeMap::new(),
            workers: BTreeMap::new(),
            forwarded: BTreeMap::new(),
            ending: None,
        }
    }

    /// Among equals, the older process owns the queue.
    pub(super) fn rank(&self) -> (bool, bool) {
        (self.scheduler.counts().draining, self.is_executor_only)
    }

    pub(super) fn gossiped(&self) -> PeerInfo {
        let slots = self.scheduler.open_slots() as u32;
        let info = PeerInfo { slots, busy: self.workers.len() as u32, ..self.info.clone() };
        info.stopping(self.scheduler.counts().draining)
    }

    pub(super) fn learn_members(&mut self, members: Vec<usize>) {
        self.known = members.iter().copied().collect();
        self.members = members;
        self.forwarded.retain(|_, (link, _)| self.known.contains(&link.peer));
    }

    /// The clients that wait here, and their operations.
    pub(super) fn clients(&self) -> impl Iterator<Item = (usize, OperationId)> {
        self.operations.iter().filter_map(|(operation, (source, _))| match source {
            Source::Client(client) => Some((*client, *operation)),
            Source::Peer(..) => None,
        })
    }

    pub(super) fn queued(&self) -> impl Iterator<Item = &Work> {
        self.scheduler.waiting_operations().map(|operation| &self.operations[&operation].1)
    }
}

impl World {
    pub(super) fn submit(&mut self, node: usize, source: Source, work: Work) -> OperationId {
        let at = &mut self.nodes[node];
        at.last_operation += 1;
        let operation = OperationId(at.last_operation);
        let admitted = at.offer.as_ref().and_then(|offer| offer.admit(&work.request.platform).ok());
        let (declared, is_from_peer) =
            (admitted.map(|one| one.declared), matches!(source, Source::Peer(..)));
        assert!(!is_from_peer || declared.is_some(), "sent to a node that can't run it");
        let request = RunRequest { declared, is_from_peer, ..work.request.clone() };
        at.operations.insert(operation, (source, work));
        self.tell(node, Event::Submit { operation, request });
        operation
    }

    /// Has a node handle an event, carries out the effects, and sends its messages.
    pub(super) fn tell(&mut self, node: usize, event: Event) {
        if !self.nodes[node].is_up {
            return;
        }
        for effect in self.nodes[node].scheduler.handle(event, self.now) {
            self.perform(node, effect);
        }
        self.nodes[node].ending = None;
        if let Some((link, session)) = self.nodes[node].owner
            && let Some(events) = self.nodes[node].scheduler.take_report()
        {
            self.send(node, link, Message::Report { session, events });
        }
        for (member, update) in self.nodes[node].scheduler.dispatcher.take_updates() {
            let (link, session) = self.nodes[node].attached[&member];
            self.send(node, link, Message::Update { session, update: Box::new(update) });
        }
    }

    fn perform(&mut self, node: usize, effect: Effect) {
        match effect {
            Effect::Start { attempt, operation, .. } => self.start_worker(node, attempt, operation),
            Effect::Forward { attempt, operation, peer, .. } => {
                self.forward(node, attempt, operation, self.numbers[&peer]);
            }
            Effect::Assign { .. } => panic!("the simulation has no remote workers"),
            Effect::Kill { attempt } => match self.nodes[node].forwarded.get(&attempt) {
                Some(&(link, _)) => {
                    self.send(node, link, Message::Cancel { attempt });
                    self.after(
                        LATENCY,
                        Happening::Bounces { node, attempt, failure: Failure::Worker },
                    );
                }
                None => self.after(LATENCY, Happening::WorkerEnds { node, attempt, failure: None }),
            },
            Effect::Publish { operation, stage: ExecutionStage::Queued } => {
                if let (Source::Peer(link, attempt), _) = self.nodes[node].operations[&operation] {
                    self.send(node, link, Message::Accepted { attempt });
                }
            }
            Effect::Complete { operation } => {
                let (action, failure) = self.nodes[node].ending.expect("an attempt has ended");
                assert_eq!(self.nodes[node].operations[&operation].1.request.action, action);
                self.answer(node, operation, failure, CallEnd::Result);
            }
            Effect::Refuse { operation, .. } => {
                self.answer(node, operation, Some(Failure::Declined), CallEnd::Retry);
            }
            Effect::Reject { operation, refusal } if refusal.reason() == Reason::NoExecutor => {
                self.answer(node, operation, None, CallEnd::Impossible);
            }
            Effect::Fail { operation, .. } | Effect::Reject { operation, .. } => {
                self.answer(node, operation, Some(Failure::Worker), CallEnd::Retry);
            }
            Effect::Publish { .. } | Effect::RetryWithMoreMemory { .. } | Effect::Forget { .. } => {
            }
        }
    }

    fn answer(&mut self, node: usize, id: OperationId, failure: Option<Failure>, end: CallEnd) {
        match self.nodes[node].operations.remove(&id).expect("an operation ends once").0 {
            Source::Client(client) => self.ended_calls.push((client, end)),
            Source::Peer(link, attempt) => {
                self.send(node, link, Message::Ended { attempt, failure })
            }
        }
    }

    fn start_worker(&mut self, node: usize, attempt: AttemptId, operation: OperationId) {
        let at = &mut self.nodes[node];
        let work = at.operations[&operation].1.clone();
        let is_broken = at.defect == Some(Defect::Disk);
        let takes = if is_broken { LATENCY } else { work.takes };
        at.workers.insert(attempt, work);
        let counts = at.scheduler.counts();
        assert!(at.workers.len() <= counts.slots, "more runs than slots");
        assert!(counts.used.memory_bytes <= counts.capacity.memory_bytes, "too much memory");
        self.starts += 1;
        let fails = is_broken || self.random.chance_per_mille(self.failures_per_mille);
        let failure = fails.then_some(Failure::Worker);
        self.after(takes, Happening::WorkerEnds { node, attempt, failure });
    }

    pub(super) fn end_worker(&mut self, node: usize, attempt: AttemptId, failure: Option<Failure>) {
        let Some(Work { request, takes }) = self.nodes[node].workers.remove(&attempt) else {
            return;
        };
        let measured = Some(ActionSize { memory_bytes: 100 << 20, cpu_millis: 0, duration: takes });
        self.nodes[node].ending = Some((request.action, failure));
        let finished = Event::Finished { attempt, measured };
        self.tell(node, failure.map_or(finished, |failure| Event::Failed { attempt, failure }));
    }

    fn forward(&mut self, node: usize, attempt: AttemptId, operation: OperationId, peer: usize) {
        let work = Box::new(self.nodes[node].operations[&operation].1.clone());
        let link = self.connect(node, peer);
        let unconnected = Link { peer, epoch: u64::MAX };
        self.nodes[node]
            .forwarded
            .insert(attempt, (link.unwrap_or(unconnected), work.request.action));
        let failure = match link {
            _ if !self.nodes[node].known.contains(&peer) => Failure::Declined,
            Some(link) if self.nodes[peer].known.contains(&node) => {
                return self.send(node, link, Message::Execute { attempt, work });
            }
            _ => Failure::Unreachable,
        };
        self.after(LATENCY, Happening::Bounces { node, attempt, failure });
    }

    pub(super) fn end_forwarded(
        &mut self,
        node: usize,
        attempt: AttemptId,
        failure: Option<Failure>,
    ) {
        let Some((_, action)) = self.nodes[node].forwarded.remove(&attempt) else { return };
        self.nodes[node].ending = Some((action, failure));
        let finished = Event::Finished { attempt, measured: None };
        self.tell(node, failure.map_or(finished, |failure| Event::Failed { attempt, failure }));
    }

    pub(super) fn receive(&mut self, node: usize, link: Link, message: Message) {
        let (at, from) = (&self.nodes[node], self.nodes[link.peer].info.id);
        match message {
            _ if !at.is_up => {}
            Message::Report { session, events } => {
                if at.attached.get(&from) == Some(&(link, session)) {
                    self.tell(node, Event::MemberReport { node: from, events });
                }
            }
            Message::Update { session, update } => {
                if at.owner == Some((link, session)) {
                    self.tell(node, Event::Update(*update));
                }
            }
            Message::Execute { attempt, work } => match at.defect {
                Some(Defect::Registry) => {
                    self.send(
                        node,
                        link,
                        Message::Ended { attempt, failure: Some(Failure::Unfit) },
                    );
                }
                // The call ends when its sender gives it up.
                _ if !self.nodes[link.peer].forwarded.contains_key(&attempt) => {}
                Some(Defect::SlowRegistry) => {
                    let message = Message::Execute { attempt, work };
                    self.after(SECOND / 3, Happening::Arrives { to: node, link, message });
                }
                _ => _ = self.submit(node, Source::Peer(link, attempt), *work),
            },
            Message::Cancel { attempt } => {
                let source = Source::Peer(link, attempt);
                let found = at.operations.iter().find(|(_, (one, _))| *one == source);
                if let Some((&operation, _)) = found {
                    self.tell(node, Event::Cancel { operation });
                }
            }
            Message::Accepted { attempt } => {
                self.tell(node, Event::Stage { attempt, stage: ExecutionStage::Executing });
            }
            Message::Ended { attempt, failure } => self.end_forwarded(node, attempt, failure),
        }
    }

    /// Ends the sessions and calls on broken connections to a peer.
    pub(super) fn notice_cut(&mut self, node: usize, peer: usize) {
        let is_broken = |link: Link| link.peer == peer && !self.is_current(node, link);
        let (at, id) = (&self.nodes[node], self.nodes[peer].info.id);
        let loses_owner = at.owner.is_some_and(|(link, _)| is_broken(link));
        let loses_member = at.attached.get(&id).is_some_and(|(link, _)| is_broken(*link));
        let attempts = at.forwarded.iter().filter(|(_, (link, _))| is_broken(*link));
        let attempts: Vec<AttemptId> = attempts.map(|(attempt, _)| *attempt).collect();
        let is_orphan = |source| matches!(source, Source::Peer(link, _) if is_broken(link));
        let orphans = at.operations.iter().filter(|(_, (source, _))| is_orphan(*source));
        let orphans: Vec<OperationId> = orphans.map(|(operation, _)| *operation).collect();
        if loses_member {
            self.nodes[node].attached.remove(&id);
            self.tell(node, Event::MemberDetached { node: id });
        }
        for attempt in attempts {
            self.end_forwarded(node, attempt, Some(Failure::Worker));
        }
        for operation in orphans {
            self.tell(node, Event::Listeners { operation, count: 0 });
        }
        if loses_owner {
            self.set_owner(node, None);
            self.choose_owner(node);
        }
    }

    /// Reports to the first member that answers.
    pub(super) fn choose_owner(&mut self, node: usize) {
        let (at, id) = (&self.nodes[node], self.nodes[node].info.id);
        let is_open = |link: &Link| {
            !self.is_current(node, *link)
                || self.nodes[link.peer].scheduler.dispatcher.is_attached(id)
        };
        let current = at.owner.map(|(link, _)| link).filter(is_open);
        let mut better = at.members.iter().copied().take_while(|&member| member != node);
        let best = better.find_map(|peer| match current {
            Some(link) if link.peer == peer => Some(link),
            _ => self.connect(node, peer).filter(|_| self.nodes[peer].known.contains(&node)),
        });
        if at.is_up && (best != current || (best.is_none() && at.owner.is_some())) {
            self.set_owner(node, best);
        }
    }

    fn set_owner(&mut self, node: usize, owner: Option<Link>) {
        let id = self.nodes[node].info.id;
        if let Some((link, _)) = self.nodes[node].owner.take()
            && self.is_current(node, link)
        {
            self.nodes[link.peer].attached.remove(&id);
            self.tell(link.peer, Event::MemberDetached { node: id });
        }
        self.scheduled += 1;
        let session = self.scheduled;
        if let Some(link) = owner {
            self.nodes[link.peer].attached.insert(id, (Link { peer: node, ..link }, session));
            self.tell(link.peer, Event::MemberAttached { node: id });
        }
        self.nodes[node].owner = owner.map(|link| (link, session));
        self.tell(node, Event::OwnerChanged { is_remote: owner.is_some() });
    }
}
