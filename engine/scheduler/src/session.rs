//! The two ends of a session between a node and the owner of the queue. Their holders connect them
//! over the network.

use crate::{handle::Executions, peer::PeerId, request::SchedulerRequest};
use action::ExecError;
use proto::node::{QueueEvent, QueueUpdate};
use std::sync::Arc;
use tokio::sync::mpsc;

/// Messages that may wait to be sent. Beyond that the session ends, and the next one starts with
/// the whole state.
pub(crate) const MESSAGES_MAX: usize = 1 << 16;

/// Unique in the process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SessionId(pub(crate) u64);

/// One end of a session. Dropping it ends the session.
pub struct QueueSession<Outgoing> {
    /// What to send, in order. It ends when this node ends the session.
    pub outgoing: mpsc::Receiver<Outgoing>,
    /// Takes what was received.
    pub incoming: SessionInbox,
}

/// Passes the messages of a session to the scheduler loop.
pub struct SessionInbox {
    id: SessionId,
    requests: async_channel::Sender<SchedulerRequest>,
}

impl SessionInbox {
    /// Passes on a member's report.
    pub async fn report(&self, events: Vec<QueueEvent>) {
        let id = self.id;
        // A closed inbox means that the node stops.
        drop(self.requests.send(Box::new(move |queue| queue.receive_report(id, events))).await);
    }

    /// Passes on the owner's update.
    pub async fn update(&self, update: QueueUpdate) {
        let id = self.id;
        drop(self.requests.send(Box::new(move |queue| queue.receive_update(id, update))).await);
    }
}

impl Drop for SessionInbox {
    fn drop(&mut self) {
        let id = self.id;
        // If the inbox is full, the loop notices the end when it sends its next message.
        drop(self.requests.try_send(Box::new(move |queue| queue.end_session(id))));
    }
}

impl Executions {
    /// Makes this node report to a peer, until the session ends or another one replaces it.
    pub async fn attach_to_owner(&self) -> Result<QueueSession<Vec<QueueEvent>>, ExecError> {
        let (reports, outgoing) = mpsc::channel(MESSAGES_MAX);
        let id = self.query(|queue| queue.attach_to_owner(reports));
        Ok(self.session(id.await?, outgoing))
    }

    /// Accepts the session of a peer that takes this node for the owner of the queue.
    pub async fn attach_member(
        &self,
        node_id: Arc<str>,
    ) -> Result<QueueSession<QueueUpdate>, ExecError> {
        let (updates, outgoing) = mpsc::channel(MESSAGES_MAX);
        let id = self.query(move |queue| queue.attach_member(PeerId::of(&node_id), updates));
        Ok(self.session(id.await?, outgoing))
    }

    fn session<T>(&self, id: SessionId, outgoing: mpsc::Receiver<T>) -> QueueSession<T> {
        QueueSession { outgoing, incoming: SessionInbox { id, requests: self.requests.clone() } }
    }
}
