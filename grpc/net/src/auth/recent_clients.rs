//! Remembers which clients called last, for people who want to know whether a client reaches the
//! node.

use crate::auth::{RequestHead, caller_limits::ClientConnection};
use async_channel::{Receiver, Sender};
use base::reapi::requester::Requester;
use http::header::USER_AGENT;
use std::{
    collections::BTreeMap,
    net::IpAddr,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

/// Connections to remember. Closed ones are included.
const RECENT_CONNECTIONS_MAX: usize = 512;
const PROGRAM_CHARS_MAX: usize = 60;

/// The calls of one connection. It is kept after the connection ends.
#[derive(Debug)]
pub struct ConnectionActivity {
    client_ip: Option<IpAddr>,
    program: String,
    calls: AtomicU64,
    /// When the last call came, in milliseconds since `started`.
    last_call_ms: AtomicU64,
}

pub(crate) struct RecentClients {
    started: Instant,
    connections: (Sender<Arc<ConnectionActivity>>, Receiver<Arc<ConnectionActivity>>),
}

/// One program at one address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecentClient {
    /// `None` on a Unix socket.
    pub client_ip: Option<IpAddr>,
    /// As the client names itself; may be empty.
    pub program: String,
    pub connections: u64,
    pub calls: u64,
    pub since_last_call: Duration,
}

impl RecentClients {
    pub(crate) fn new() -> Self {
        Self {
            started: Instant::now(),
            connections: async_channel::bounded(RECENT_CONNECTIONS_MAX),
        }
    }

    /// Counts a call. Reads the name of the client once for each connection.
    pub(crate) fn count_call(&self, request: RequestHead<'_>) {
        let Some(connection) = request.connection() else { return };
        let activity =
            connection.activity.get_or_init(|| self.register_connection(request, connection));
        activity.calls.fetch_add(1, Ordering::Relaxed);
        activity.last_call_ms.store(self.elapsed_ms(), Ordering::Relaxed);
    }

    fn register_connection(
        &self,
        request: RequestHead<'_>,
        connection: &ClientConnection,
    ) -> Arc<ConnectionActivity> {
        let client_ip = connection.client_address.map(|client_ip| client_ip.ip().to_canonical());
        let (calls, last_call) = (AtomicU64::new(0), AtomicU64::new(self.elapsed_ms()));
        let activity = Arc::new(ConnectionActivity {
            client_ip,
            program: program_name(request),
            calls,
            last_call_ms: last_call,
        });
        // Replaces the oldest connection if there are too many.
        let _ = self.connections.0.force_send(activity.clone());
        activity
    }

    /// The clients that called last, the latest first.
    pub(crate) fn list(&self) -> Vec<RecentClient> {
        let (sender, receiver) = &self.connections;
        let visits: Vec<_> =
            std::iter::from_fn(|| receiver.try_recv().ok()).take(RECENT_CONNECTIONS_MAX).collect();
        let mut clients_by_name = BTreeMap::new();
        for activity in visits {
            let entry = clients_by_name
                .entry((activity.client_ip, activity.program.clone()))
                .or_insert((0, 0, 0));
            let last_call = activity.last_call_ms.load(Ordering::Relaxed);
            *entry = (
                entry.0 + 1,
                entry.1 + activity.calls.load(Ordering::Relaxed),
                last_call.max(entry.2),
            );
            let _ = sender.force_send(activity);
        }
        let now = self.elapsed_ms();
        let client = |((client_ip, program), (connections, calls, last_call))| {
            let since_last_call = Duration::from_millis(now.saturating_sub(last_call));
            RecentClient { client_ip, program, connections, calls, since_last_call }
        };
        let mut clients_by_name: Vec<_> = clients_by_name.into_iter().map(client).collect();
        clients_by_name.sort_by_key(|client| client.since_last_call);
        clients_by_name
    }

    fn elapsed_ms(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX)
    }
}

/// The name of the build tool, or else of the HTTP library.
fn program_name(request: RequestHead<'_>) -> String {
    let headers = request.headers();
    let tool =
        request.request_metadata().map(|said| Requester::decode(&said).tool).unwrap_or_default();
    let user_agent =
        || headers.get(USER_AGENT)?.to_str().ok()?.split(' ').next().map(str::to_owned);
    let name = if tool.is_empty() { user_agent().unwrap_or_default() } else { tool };
    name.chars().take(PROGRAM_CHARS_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use http::HeaderMap;

    #[test]
    fn calls_are_counted_by_program_and_address() {
        let clients = RecentClients::new();
        let call = |address: &str, user_agent: &'static str, calls: usize| {
            let connection = ClientConnection::new(Some(address.parse().unwrap()));
            let headers = HeaderMap::from_iter([(USER_AGENT, user_agent.parse().unwrap())]);
            let mut extensions = http::Extensions::new();
            extensions.insert(connection);
            let request = RequestHead::new(&headers, &extensions);
            (0..calls).for_each(|_| clients.count_call(request));
        };
        call("10.0.0.1:1", "bazel/7 more", 3);
        call("10.0.0.1:2", "bazel/7 other", 2);
        call("10.0.0.2:2", "ccache/4", 1);
        for _ in 0..2 {
            let mut entry = clients.list();
            entry.sort_by_key(|one| one.connections);
            let entry = entry.iter().map(|one| (&*one.program, one.connections, one.calls));
            assert!(entry.eq([("ccache/4", 1, 1), ("bazel/7", 2, 5)]));
        }
        (0..RECENT_CONNECTIONS_MAX).for_each(|_| call("10.0.0.3:1", "", 1));
        let entry = clients.list();
        assert_eq!((entry.len(), entry[0].connections), (1, RECENT_CONNECTIONS_MAX as u64));
    }
}
