//! The two ends of a session between a node and the owner of the queue. Their holders connect them
//! over the network.

use crate::{ExecError, Executions, queue::request::SchedulerRequest};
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
        // A closed inbox means that the node stops.
        drop(self.requests.send(SchedulerRequest::MemberReport { session: self.id, events }).await);
    }

    /// Passes on the owner's update.
    pub async fn update(&self, update: QueueUpdate) {
        let (session, update) = (self.id, Box::new(update));
        drop(self.requests.send(SchedulerRequest::OwnerUpdate { session, update }).await);
    }
}

impl Drop for SessionInbox {
    fn drop(&mut self) {
        // If the inbox is full, the loop notices the end when it sends its next message.
        drop(self.requests.try_send(SchedulerRequest::SessionEnded { session: self.id }));
    }
}

impl Executions {
    /// Makes this node report to a peer, until the session ends or another one replaces it.
    pub async fn attach_to_owner(&self) -> Result<QueueSession<Vec<QueueEvent>>, ExecError> {
        let (reports, outgoing) = mpsc::channel(MESSAGES_MAX);
        let id = self.send_request(|reply| SchedulerRequest::AttachToOwner { reports, reply });
        Ok(self.session(id.await?, outgoing))
    }

    /// Accepts the session of a peer that takes this node for the owner of the queue.
    pub async fn attach_member(
        &self,
        node_id: Arc<str>,
    ) -> Result<QueueSession<QueueUpdate>, ExecError> {
        let (updates, outgoing) = mpsc::channel(MESSAGES_MAX);
        let id =
            self.send_request(|reply| SchedulerRequest::AttachMember { node_id, updates, reply });
        Ok(self.session(id.await?, outgoing))
    }

    fn session<T>(&self, id: SessionId, outgoing: mpsc::Receiver<T>) -> QueueSession<T> {
        QueueSession { outgoing, incoming: SessionInbox { id, requests: self.requests.clone() } }
    }
}
