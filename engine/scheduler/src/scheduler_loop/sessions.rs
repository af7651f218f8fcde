//! Carries the messages of the queue: this node's reports to the owner, and the updates of its own
//! dispatcher to the members.

use crate::{
    node_scheduler::event::Event, peer::PeerId, scheduler_loop::SchedulerLoop, session::SessionId,
};
use proto::node::{QueueEvent, QueueUpdate};
use std::collections::BTreeMap;
use tokio::sync::mpsc;

/// Ticks after which the log names a peer that does not report. Gossip drops a dead one sooner.
const MISSING_TICKS: u32 = 15;

#[derive(Default)]
pub(super) struct Sessions {
    /// `None` while this node reports to its own dispatcher.
    owner: Option<(SessionId, mpsc::Sender<Vec<QueueEvent>>)>,
    members: BTreeMap<PeerId, (SessionId, mpsc::Sender<QueueUpdate>)>,
    nodes: BTreeMap<SessionId, PeerId>,
    last_id: u64,
    /// For how many ticks each peer has not reported, while this node owned the queue.
    missing: BTreeMap<PeerId, u32>,
}

impl Sessions {
    const fn new_id(&mut self) -> SessionId {
        self.last_id += 1;
        SessionId(self.last_id)
    }

    fn is_owner(&self, session: SessionId) -> bool {
        self.owner.as_ref().is_some_and(|(id, _)| *id == session)
    }
}

impl SchedulerLoop {
    pub(crate) fn attach_to_owner(&mut self, reports: mpsc::Sender<Vec<QueueEvent>>) -> SessionId {
        let id = self.sessions.new_id();
        self.sessions.owner = Some((id, reports));
        self.apply_event(Event::OwnerChanged { is_remote: true }, None);
        id
    }

    pub(crate) fn attach_member(
        &mut self,
        node: PeerId,
        updates: mpsc::Sender<QueueUpdate>,
    ) -> SessionId {
        let id = self.sessions.new_id();
        if let Some((earlier, _)) = self.sessions.members.insert(node, (id, updates)) {
            self.sessions.nodes.remove(&earlier);
        }
        self.sessions.nodes.insert(id, node);
        self.apply_event(Event::MemberAttached { node }, None);
        id
    }

    pub(crate) fn receive_update(&mut self, session: SessionId, update: QueueUpdate) {
        if self.sessions.is_owner(session) {
            let recent = &update.recent_images;
            if let Some(pull) = self.channels.pull_images.take_if(|_| !recent.is_empty()) {
                pull(recent);
            }
            self.apply_event(Event::Update(update), None);
        }
    }

    pub(crate) fn receive_report(&mut self, session: SessionId, events: Vec<QueueEvent>) {
        if let Some(&node) = self.sessions.nodes.get(&session) {
            self.apply_event(Event::MemberReport { node, events }, None);
        }
    }

    pub(crate) fn end_session(&mut self, session: SessionId) {
        if self.sessions.is_owner(session) {
            self.sessions.owner = None;
            self.apply_event(Event::OwnerChanged { is_remote: false }, None);
        } else if let Some(node) = self.sessions.nodes.remove(&session) {
            self.sessions.members.remove(&node);
            self.apply_event(Event::MemberDetached { node }, None);
        }
    }

    /// Ends the sessions of the members that the dispatcher has dropped.
    pub(super) fn end_silent_sessions(&mut self) {
        let Sessions { members, nodes, .. } = &mut self.sessions;
        members.retain(|node, _| self.scheduler.dispatcher.is_attached(*node));
        nodes.retain(|_, node| members.contains_key(node));
    }

    /// Logs once for each peer that has not reported for some time.
    pub(super) fn warn_of_missing_members(&mut self) {
        let earlier = std::mem::take(&mut self.sessions.missing);
        let missing = self.scheduler.dispatcher.missing_members();
        for node in missing.filter(|_| self.sessions.owner.is_none()) {
            let ticks = earlier.get(&node).copied().unwrap_or(0).saturating_add(1);
            self.sessions.missing.insert(node, ticks);
            if let Some(peer) = self.channels.peers.name(node).filter(|_| ticks == MISSING_TICKS) {
                tracing::warn!(
                    peer,
                    "a peer does not report to this node's queue, so they share no actions; check \
                     cluster.secret, the clocks, and that each reaches the other's endpoint"
                );
            }
        }
    }

    /// Sends what the last events have produced. A session that can't take a message ends.
    pub(super) fn send_messages(&mut self) {
        // Each further round has ended a session.
        loop {
            let mut broken = Vec::new();
            if let Some((id, reports)) = &self.sessions.owner
                && let Some(events) = self.scheduler.take_report()
            {
                broken.extend(reports.try_send(events).is_err().then_some(*id));
            }
            for (node, update) in self.scheduler.dispatcher.take_updates() {
                let Some((id, updates)) = self.sessions.members.get(&node) else { continue };
                broken.extend(updates.try_send(update).is_err().then_some(*id));
            }
            if broken.is_empty() {
                return;
            }
            broken.into_iter().for_each(|session| self.end_session(session));
        }
    }
}
