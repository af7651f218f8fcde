//! Keeps this node's session to the owner of the cluster's queue.
//!
//! All nodes derive the same order of succession from gossip. A node reports to the first one in
//! that order that answers, and at the latest to itself, so it never depends on another node. It
//! leaves a working session only when a better one has answered.

use crate::peers::{PeerNetwork, succession::succession};
use base::backoff::Backoff;
use futures_util::stream;
use prost::Message;
use proto::node::{NodeState, QueueEvent, QueueReport, QueueUpdate, queue_client::QueueClient};
use protocol::error_status::shorten_message;
use scheduler::{Executions, QueueSession};
use std::{collections::HashMap, sync::Arc, time::Duration};
use tokio::{
    sync::mpsc,
    task::JoinHandle,
    time::{Instant, sleep, timeout},
};
use tonic::{Status, Streaming};

/// The owner sends an update every second. One that is silent for this long is left.
const SILENCE_MAX: Duration = Duration::from_secs(3);
/// How long a node that did not answer is passed over.
const RETRY_PAUSE: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(4));
/// With these pauses, gossip has dropped a dead node by then.
const FAILURES_UNTIL_WARNING: u32 = 8;
/// How often the order of succession is checked.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// A report is sent when it has this size. One event may add 256 KiB.
const REPORT_BYTES: usize = 512 << 10;
const UPDATE_BYTES_MAX: usize = 64 << 20;

/// The session to a peer. Dropping it ends the session.
struct Session {
    owner: String,
    /// Returns whether the owner was silent.
    task: JoinHandle<bool>,
}

impl Drop for Session {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Reports to the owner of the queue for as long as it is polled.
pub async fn report_to_owner(network: Arc<PeerNetwork>, executions: Executions) {
    let mut current: Option<Session> = None;
    // The failures of each peer in a row, and when it is tried again.
    let mut failures = HashMap::<String, (u32, Instant)>::new();
    loop {
        if let Some(mut ended) = current.take_if(|session| session.task.is_finished())
            && (&mut ended.task).await.unwrap_or_default()
        {
            // Otherwise the next attempt would wait for the same node once more.
            failures.insert(ended.owner.clone(), (1, Instant::now() + RETRY_PAUSE.first));
        }
        announce_owner(&network, current.as_ref());
        let snapshot = network.peers().snapshot();
        failures.retain(|node, _| snapshot.peers.contains_key(&**node));
        for NodeState { node_id, .. } in succession(&snapshot) {
            if current.as_ref().is_some_and(|session| session.owner == *node_id) {
                break;
            }
            if **node_id == **network.node_id() {
                current = None;
                break;
            }
            let failed = failures.get(node_id).copied();
            if failed.is_some_and(|(_, retry_at)| Instant::now() < retry_at) {
                continue;
            }
            match open_session(&network, node_id, &executions).await {
                Ok(session) => {
                    tracing::debug!(owner = node_id, "reporting to the queue's owner");
                    failures.remove(node_id);
                    current = Some(session);
                    break;
                }
                Err(status) => {
                    let count = failed.map_or(0, |(count, _)| count).saturating_add(1);
                    if count == FAILURES_UNTIL_WARNING {
                        let why = shorten_message(status.message());
                        tracing::warn!(peer = node_id, why, "can't report to the queue's owner");
                    }
                    failures.insert(
                        node_id.clone(),
                        (count, Instant::now() + RETRY_PAUSE.pause(count)),
                    );
                }
            }
        }
        announce_owner(&network, current.as_ref());
        sleep(CHECK_INTERVAL).await;
    }
}

fn announce_owner(network: &PeerNetwork, session: Option<&Session>) {
    let owner = session.map(|session| &session.owner);
    if network.queue_owner.borrow().as_ref() != owner {
        network.queue_owner.send_replace(owner.cloned());
    }
}

async fn open_session(
    network: &PeerNetwork,
    owner: &str,
    executions: &Executions,
) -> Result<Session, Status> {
    let peer = network.connection_to(owner).ok_or_else(|| Status::unavailable("unknown node"))?;
    let mut client =
        QueueClient::new(peer.connection.clone()).max_decoding_message_size(UPDATE_BYTES_MAX);
    let (reports, mut unsent) = mpsc::channel(1);
    let call = async {
        let requests = stream::poll_fn(move |context| unsent.poll_recv(context));
        let mut updates = client.attach(requests).await?.into_inner();
        let first = updates.message().await?;
        Ok::<_, Status>((first.ok_or_else(|| Status::unavailable("no update"))?, updates))
    };
    let silence_max = SILENCE_MAX * network.config.timeout_scale;
    let answer = timeout(silence_max, call).await;
    let (first, updates) = answer.map_err(|_| Status::deadline_exceeded("no answer"))??;
    let attached = executions.attach_to_owner().await;
    let session = attached.map_err(|error| Status::unavailable(error.to_string()))?;
    session.incoming.update(first).await;
    Ok(Session {
        owner: owner.to_owned(),
        task: tokio::spawn(exchange(session, reports, updates, silence_max)),
    })
}

/// Passes messages on in both directions, until one side ends or the owner is silent. Returns
/// whether it was silent.
async fn exchange(
    QueueSession { mut outgoing, incoming }: QueueSession<Vec<QueueEvent>>,
    reports: mpsc::Sender<QueueReport>,
    mut updates: Streaming<QueueUpdate>,
    silence_max: Duration,
) -> bool {
    let receive = async {
        loop {
            match timeout(silence_max, updates.message()).await {
                Ok(Ok(Some(update))) => incoming.update(update).await,
                ended => return ended.is_err(),
            }
        }
    };
    tokio::select! {
        was_silent = receive => was_silent,
        _ = send_reports(&mut outgoing, &reports) => false,
    }
}

/// Sends all events that are ready in as few reports as their size allows.
async fn send_reports(
    outgoing: &mut mpsc::Receiver<Vec<QueueEvent>>,
    reports: &mpsc::Sender<QueueReport>,
) -> Option<()> {
    loop {
        let (mut report, mut bytes) = (QueueReport::default(), 0);
        let mut batch = Some(outgoing.recv().await?);
        while let Some(events) = batch {
            for event in events {
                if bytes >= REPORT_BYTES {
                    reports.send(std::mem::take(&mut report)).await.ok()?;
                    bytes = 0;
                }
                bytes += event.encoded_len();
                report.events.push(event);
            }
            batch = outgoing.try_recv().ok();
        }
        reports.send(report).await.ok()?;
    }
}
