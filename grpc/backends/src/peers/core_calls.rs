//! Calls that a data core makes to other nodes itself: reads and writes of small blobs, presence
//! queries and lookups of action results ([`NodeQuery`]).
//!
//! 1. The first query to a node opens a connection of the core's own.
//! 2. Queries that arrive during a call share the next one
//!    ([`CombinedQueries`]).
//! 3. A query without an answer is dropped: the node lacks the blob, is slow, or there is no
//!    connection. The caller then turns to the tier thread, which copes with all that.

use crate::peers::{
    PeerNetwork,
    core_messages::{answer_call, encode_call, kind_and_bytes},
    peer_auth,
};
use base::{backoff::Backoff, limits::RECEIVE_BUFFER_BYTES, trace::TRACEPARENT};
use cache::{
    CombinedQueries,
    cluster::{DirectQuery, NodeQueries, NodeQuery},
};
use futures_util::{
    FutureExt,
    future::{Either, LocalBoxFuture, select},
    stream::{FuturesUnordered, Stream, StreamExt},
};
use http2::{CallReply, Client};
use net::{
    auth::{PEER_HEADER, UNLEASED_HEADER},
    protocol::grpc_messages::single_message,
    transport::{
        socket::{ConnectionSocket, CoreSocket, PooledSocket},
        tls_socket::TlsSocket,
    },
};
use runtime::{
    buffer_pool::BufferPool,
    timers::{Sleep, Timers},
};
use rustls::pki_types::ServerName;
use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, HashMap},
    future::poll_fn,
    io,
    pin::pin,
    rc::Rc,
    sync::Arc,
    task::{Context, Poll, Waker},
    time::Duration,
};
use tokio::time::Instant;

/// A node that takes longer is not queried this way until it has answered.
const ANSWER_TIME: Duration = Duration::from_millis(100);
/// After this time without an answer the connection is closed.
const SILENCE_MAX: Duration = Duration::from_secs(5);
/// The pauses between attempts to connect to the same node.
const CONNECT_BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(1));
/// The time to open one.
const CONNECT_TIME: Duration = Duration::from_secs(2);
/// Other nodes accept a signature for five minutes.
const SIGNATURE_AGE_MAX: Duration = Duration::from_secs(60);
/// Bytes of the queries that share a call, by [`kind_and_bytes`].
const CALL_BYTES_MAX: u64 = 128 << 10;

/// Queries share a call if they are of one kind, and all or none of them take leases.
type CallKey = (u16, bool);

/// What the connections of one core have in common.
struct CoreCalls {
    network: Arc<PeerNetwork>,
    timers: Timers,
    buffers: BufferPool,
}

/// The queries to one node.
#[derive(Default)]
struct NodeLink {
    /// `None` while there is no connection.
    queries: RefCell<Option<CombinedQueries<CallKey, DirectQuery>>>,
    was_queried: Cell<bool>,
    waker: Cell<Option<Waker>>,
}

/// An open connection to a node.
struct LinkCalls<'a> {
    core: &'a CoreCalls,
    link: &'a NodeLink,
    node: &'a str,
    endpoint: &'a str,
    client: Client<PooledSocket>,
    /// The header with which this node identifies itself, and when it was made.
    signature: (String, Instant),
    open: BTreeMap<u32, (CallKey, Vec<NodeQuery>)>,
    /// The oldest open call, and when it has taken too long.
    deadline: Option<(u32, Sleep)>,
    /// Whether the open calls have taken too long, and their queries were dropped.
    is_slow: bool,
}

/// Drops the queries that are left when nothing answers them any more. A closed channel would keep
/// them, and their callers would wait forever.
struct CloseOnDrop(NodeQueries);

impl Drop for CloseOnDrop {
    fn drop(&mut self) {
        self.0.close();
        while self.0.try_recv().is_ok() {}
    }
}

/// Answers the queries of the calling core until its last handle is dropped.
pub async fn answer_queries(network: Arc<PeerNetwork>, queries: NodeQueries, timers: Timers) {
    let _close = CloseOnDrop(queries.clone());
    let buffers = BufferPool::new(RECEIVE_BUFFER_BYTES);
    let core = Rc::new(CoreCalls { network, timers, buffers });
    let mut links: HashMap<Arc<str>, Rc<NodeLink>> = HashMap::new();
    let mut running: FuturesUnordered<LocalBoxFuture<'static, Arc<str>>> = FuturesUnordered::new();
    let mut queries = pin!(queries);
    let answers = poll_fn(|cx| {
        while let Poll::Ready(query) = queries.as_mut().poll_next(cx) {
            let Some(query) = query else { return Poll::Ready(()) };
            let link = links.entry(query.node.clone()).or_insert_with_key(|node| {
                let link = Rc::<NodeLink>::default();
                running.push(Box::pin(serve_link(core.clone(), node.clone(), link.clone())));
                link
            });
            link.add(query);
        }
        while let Poll::Ready(Some(gone)) = running.poll_next_unpin(cx) {
            links.remove(&gone);
        }
        Poll::Pending
    });
    answers.await;
}

/// Keeps a connection to a node while there are queries. Returns its name when it has gone.
async fn serve_link(core: Rc<CoreCalls>, node: Arc<str>, link: Rc<NodeLink>) -> Arc<str> {
    let mut failures = 0_u32;
    loop {
        poll_fn(|cx| link.poll_queried(cx)).await;
        let Some(peer) = core.network.peers().get(&node) else { return node };
        if let Some(state) = peer.state {
            let error = core.call_node(&node, &state.endpoint, &link).await;
            let was_connected = link.queries.take().is_some();
            failures = if was_connected { 1 } else { failures.saturating_add(1) };
            tracing::debug!(%node, %error, "a core has lost its connection to a node");
        }
        core.timers.sleep(CONNECT_BACKOFF.pause(failures)).await;
    }
}

impl NodeLink {
    fn add(&self, query: DirectQuery) {
        self.was_queried.set(true);
        if let Some(queries) = &mut *self.queries.borrow_mut() {
            let (kind, bytes) = kind_and_bytes(&query.query);
            queries.add((kind, query.takes_leases), query, bytes, Instant::now());
        }
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }

    /// Ready when there was a query since the last time.
    fn poll_queried(&self, cx: &Context<'_>) -> Poll<()> {
        if self.was_queried.take() {
            return Poll::Ready(());
        }
        self.waker.set(Some(cx.waker().clone()));
        Poll::Pending
    }
}

impl CoreCalls {
    /// Connects to a node and calls it until that fails. Returns why.
    async fn call_node(&self, node: &str, endpoint: &str, link: &NodeLink) -> io::Error {
        let (connecting, timeout) =
            (pin!(self.connect(endpoint)), pin!(self.timers.sleep(CONNECT_TIME)));
        let socket = match select(connecting, timeout).await {
            Either::Left((Ok(socket), _)) => socket,
            Either::Left((Err(error), _)) => return error,
            Either::Right(_) => return io::ErrorKind::TimedOut.into(),
        };
        let _connected = self.network.disconnects.guard();
        *link.queries.borrow_mut() = Some(CombinedQueries::new(CALL_BYTES_MAX));
        let mut calls = LinkCalls {
            core: self,
            link,
            node,
            endpoint,
            client: Client::new(PooledSocket { socket, buffers: self.buffers.clone() }),
            signature: (self.network.sign_call(node), Instant::now()),
            open: BTreeMap::new(),
            deadline: None,
            is_slow: false,
        };
        poll_fn(|cx| calls.poll(cx)).await
    }

    async fn connect(&self, endpoint: &str) -> io::Result<ConnectionSocket> {
        let address = endpoint.to_owned();
        // Looks up names, for which no core may wait.
        let connecting = self.network.runtime().spawn(async move {
            let connecting = tokio::net::TcpStream::connect(address);
            let stream = tokio::time::timeout(CONNECT_TIME, connecting).await??;
            stream.set_nodelay(true)?;
            stream.into_std()
        });
        let socket = CoreSocket::from_connected(connecting.await.map_err(io::Error::other)??)?;
        let Some(tls) = &self.network.config.tls else {
            return Ok(ConnectionSocket::Plaintext(socket));
        };
        let configs = tls.current_configs();
        let nodes = configs.node_tls.as_ref();
        let nodes = nodes.ok_or_else(|| io::Error::other("there is no authority for nodes"))?;
        let host = peer_auth::endpoint_host(endpoint).to_owned();
        let name = ServerName::try_from(host).map_err(io::Error::other)?;
        let socket = TlsSocket::to_node(socket, nodes.client.clone(), name);
        let mut socket = Box::new(socket.map_err(io::Error::other)?);
        poll_fn(|cx| socket.poll_handshake(cx)).await.map_err(io::Error::other)?;
        Ok(ConnectionSocket::Tls(socket))
    }
}

impl LinkCalls<'_> {
    /// Sends waiting queries, and handles responses. Ready when the connection can't be used any
    /// more: why.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<io::Error> {
        self.link.waker.set(Some(cx.waker().clone()));
        loop {
            self.begin_calls();
            match self.client.poll(cx) {
                Poll::Ready(Ok((stream, reply))) => self.end_call(stream, &reply),
                Poll::Ready(Err(error)) => return Poll::Ready(error),
                Poll::Pending => break,
            }
        }
        let Some(&oldest) = self.open.keys().next() else {
            self.deadline = None;
            return Poll::Pending;
        };
        if self.deadline.as_ref().is_none_or(|(stream, _)| *stream != oldest) {
            let time = if self.is_slow { SILENCE_MAX } else { ANSWER_TIME };
            self.deadline = Some((oldest, self.core.timers.sleep(time)));
        }
        if let Some((_, deadline)) = &mut self.deadline
            && deadline.poll_unpin(cx).is_pending()
        {
            return Poll::Pending;
        }
        if self.is_slow {
            return Poll::Ready(io::ErrorKind::TimedOut.into());
        }
        self.open.values_mut().for_each(|(_, queries)| queries.clear());
        drop(self.link.queries.take());
        (self.is_slow, self.deadline) = (true, None);
        // For the next deadline.
        cx.waker().wake_by_ref();
        Poll::Pending
    }

    fn begin_calls(&mut self) {
        let mut waiting = self.link.queries.borrow_mut();
        let Some(waiting) = &mut *waiting else { return };
        let now = Instant::now();
        while let Some((kind, queries)) = waiting.begin_call(now) {
            if now.duration_since(self.signature.1) > SIGNATURE_AGE_MAX {
                self.signature = (self.core.network.sign_call(self.node), now);
            }
            let trace = queries.iter().find_map(|query| query.trace.as_ref());
            let traceparent = trace.map(|trace| trace.traceparent().to_string());
            let queries: Vec<NodeQuery> = queries.into_iter().map(|query| query.query).collect();
            let (path, message) = encode_call(&self.core.network.config.instance, &queries);
            let mut headers = vec![
                (":method", "POST"),
                (":scheme", "http"),
                (":authority", self.endpoint),
                (":path", path),
                ("content-type", "application/grpc"),
                ("te", "trailers"),
                (PEER_HEADER, self.signature.0.as_str()),
            ];
            headers.extend((!kind.1).then_some((UNLEASED_HEADER, "1")));
            headers.extend(traceparent.as_deref().map(|parent| (TRACEPARENT, parent)));
            match self.client.call(&headers, message.into_pieces()) {
                Some(stream) => drop(self.open.insert(stream, (kind, queries))),
                None => waiting.end_call(kind),
            }
        }
    }

    fn end_call(&mut self, stream: u32, reply: &CallReply) {
        let Some((kind, queries)) = self.open.remove(&stream) else { return };
        if self.is_slow {
            if self.open.is_empty() {
                self.is_slow = false;
                *self.link.queries.borrow_mut() = Some(CombinedQueries::new(CALL_BYTES_MAX));
            }
            return;
        }
        if let Some(waiting) = &mut *self.link.queries.borrow_mut() {
            waiting.end_call(kind);
        }
        if reply.status == Some(0)
            && let Some(message) = single_message(&reply.body)
            && let Err(error) = answer_call(queries, message)
        {
            tracing::debug!(node = self.node, %error, "a node has sent a malformed answer");
        }
    }
}
