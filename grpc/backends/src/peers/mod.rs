//! Calls between nodes of the cluster: actions that run on another node ([`forwarding`]), blobs
//! and results that another node has ([`node_caches`], [`core_calls`]), operations of another node
//! ([`peer_operations`]). [`link_check`] finds out whether all nodes reach each other.
//!
//! Invariant: a request from a peer is answered from this node and the upstream cache, and not
//! forwarded to a third node. Two nodes that take each other for the replica of a blob would loop
//! forever. A peer with a separate cache is not a replica, so it may be given what others have.

pub mod core_calls;
mod core_messages;
pub mod forwarding;
pub(crate) mod forwarding_result;
pub mod input_hints;
pub(crate) mod link_check;
pub mod node_caches;
pub mod peer_auth;
pub(crate) mod peer_connection;
pub(crate) mod peer_operations;
pub mod queries;
pub mod queue_session;
pub mod remote_workers;
pub mod succession;

pub use crate::peers::peer_connection::PeerConnection;

use crate::peers::peer_auth::ClusterSecret;
use base::{settings::seeds::Seed, shared_lock::SharedLock};
use cache::{TierConfig, cluster::LocalReplica};
use cluster::ClusterPeers;
use net::{
    auth::{PEER_HEADER, RequestHead},
    tls::Tls,
};
use proto::node::NodeState;
use protocol::{
    connection::{ConnectSettingsError, Disconnects},
    error_status,
};
use remote::{ResilienceConfig, UpstreamHealth};
use std::{
    collections::HashMap,
    net::SocketAddr,
    sync::Arc,
    time::{Duration, SystemTime},
};
use tokio::sync::watch;
use tonic::{Code, Status};

/// What calls to other nodes need.
pub struct PeerNetworkConfig {
    /// This node's name.
    pub node_id: Arc<str>,
    /// The address of its gossip.
    pub address: SocketAddr,
    /// The other nodes.
    pub peers: ClusterPeers,
    /// Where this node looks for others.
    pub seeds: Vec<Seed>,
    /// The secret that all nodes share.
    pub secret: ClusterSecret,
    /// TLS for calls between nodes; `None` for plain text.
    pub tls: Option<Tls>,
    /// Whether nodes identify themselves by certificate instead of the secret.
    pub by_certificate: bool,
    /// The factor on the timeouts that detect failed nodes.
    pub timeout_scale: u32,
    /// An instance that every node serves, for requests for blobs.
    pub instance: String,
    /// This node's store.
    pub store: LocalReplica,
    /// The limits for fetching blobs from other nodes.
    pub upstream: TierConfig,
    /// Memory for the windows of reads, which the peers share.
    pub window_bytes: u64,
    pub resilience: ResilienceConfig,
    /// The runtime for calls to other nodes.
    pub runtime: tokio::runtime::Handle,
}

/// The connections to all other nodes. Shared by all threads.
pub struct PeerNetwork {
    config: PeerNetworkConfig,
    /// By the name of the node.
    connections: SharedLock<HashMap<Arc<str>, Arc<PeerConnection>>>,
    /// The peer to whose queue this node reports; `None` while it reports to its own.
    queue_owner: watch::Sender<Option<String>>,
    /// Of the connections that carry presence queries.
    disconnects: Disconnects,
}

/// The time until the first answer to a call.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);

impl PeerNetwork {
    /// Connects to no node yet.
    pub fn new(config: PeerNetworkConfig) -> Arc<Self> {
        Arc::new(Self {
            config,
            connections: SharedLock::default(),
            queue_owner: watch::Sender::default(),
            disconnects: Disconnects::default(),
        })
    }

    /// This node's name.
    pub fn node_id(&self) -> &Arc<str> {
        &self.config.node_id
    }

    /// The address of this node's gossip.
    pub fn address(&self) -> SocketAddr {
        self.config.address
    }

    /// The other nodes.
    pub fn peers(&self) -> &ClusterPeers {
        &self.config.peers
    }

    /// The key with which all nodes seal the cookies of their pages; `None` without a secret.
    pub fn session_key(&self) -> Option<[u8; 32]> {
        self.config.secret.derive_key(b"ringforge session key v1")
    }

    /// The header with which this node identifies itself to another one.
    fn sign_call(&self, node_id: &str) -> String {
        self.config.secret.sign(&self.config.node_id, node_id, SystemTime::now())
    }

    /// The health of each connection, by the name of the node.
    pub fn connection_health(&self) -> Vec<(Arc<str>, UpstreamHealth)> {
        let connections = self.connections.lock();
        connections
            .iter()
            .map(|(name, connection)| (name.clone(), connection.client.health()))
            .collect()
    }

    /// The runtime for calls to other nodes.
    pub fn runtime(&self) -> &tokio::runtime::Handle {
        &self.config.runtime
    }

    /// Returns the name of the node that makes a request; `None` for a client.
    ///
    /// # Errors
    /// PERMISSION_DENIED where the header or the certificate is wrong, UNAVAILABLE where this node
    /// does not know the other one.
    pub fn authenticate_peer(&self, head: RequestHead<'_>) -> Result<Option<Arc<str>>, Status> {
        let Some(header) = head.header(PEER_HEADER) else { return Ok(None) };
        let header = header.to_str().map_err(|_| Status::permission_denied(PEER_HEADER))?;
        let own = &self.config.node_id;
        let from = self.config.secret.verify(header, own, SystemTime::now())?;
        let Some(peer) = self.config.peers.get(from) else {
            let message = format!("{own} does not know the node {from:?} yet");
            return Err(Status::unavailable(error_status::shorten_message(message)));
        };
        if self.config.by_certificate {
            let Some(state) = &peer.state else {
                let message = format!("{own} does not know the endpoint of {from} yet");
                return Err(error_status::retryable_status(Code::Unavailable, message));
            };
            peer_auth::check_certificate(head.certificate(), from, &state.endpoint)?;
        }
        Ok(Some(peer.node_id))
    }

    /// What this node knows of the node that sends a request. The signature is not checked here.
    fn sender(&self, head: RequestHead<'_>) -> Option<Arc<NodeState>> {
        // The name follows the version of the header.
        let from = head.header(PEER_HEADER)?.to_str().ok()?.split(' ').nth(1)?;
        self.config.peers.get(from)?.state
    }

    /// Whether a request is from a node that keeps its cache apart: it has an earlier version, or
    /// `cluster.share` is off.
    pub fn keeps_cache_apart(&self, head: RequestHead<'_>) -> bool {
        self.sender(head).is_some_and(|sender| sender.cache.is_none() && !sender.shares_cache)
    }

    /// Whether this node replicates the outputs of an action that a peer sends. Otherwise that peer
    /// fetches them: it has an older version, or one of the two keeps its cache apart.
    pub fn replicates_outputs_for(&self, head: RequestHead<'_>) -> bool {
        self.sender(head).is_some_and(|sender| sender.shares_cache)
            && self.config.peers.snapshot().own.shares_cache
    }

    /// Returns the connection to another node. `None` where the node or its endpoint is not known.
    pub fn connection_to(&self, node_id: &str) -> Option<Arc<PeerConnection>> {
        let peer = self.config.peers.get(node_id)?;
        let state = peer.state?;
        let window = peer_connection::stream_window(&self.config);
        let mut connections = self.connections.lock();
        if let Some(connection) = connections.get(node_id)
            && connection.is_to_process(&state.endpoint, peer.started)
            && connection.fits_window(window)
        {
            return Some(connection.clone());
        }
        connections.retain(|known, _| self.config.peers.get(known).is_some());
        match self.connect(&state) {
            Ok(connection) => {
                let connection = Arc::new(connection);
                connections.insert(peer.node_id, connection.clone());
                Some(connection)
            }
            Err(error) => {
                let endpoint = &state.endpoint;
                tracing::warn!(peer = node_id, endpoint, %error, "can't connect to a node");
                None
            }
        }
    }

    fn connect(&self, state: &NodeState) -> Result<PeerConnection, ConnectSettingsError> {
        let _inside = self.config.runtime.enter();
        PeerConnection::open(&self.config, state, self.disconnects.clone())
    }
}
