//! The connection to one process of another node. When that node restarts, it gets a new one.

use crate::peers::{CALL_TIMEOUT, PeerNetworkConfig, input_hints::InputHints, peer_auth};
use cache::TierHandle;
use proto::node::NodeState;
use protocol::{
    connection::{ConnectSettings, ConnectSettingsError, Disconnects, GrpcConnection, GrpcTarget},
    reapi_client::{ReapiClient, ReapiClientSettings},
};
use remote::ResilientClient;
use std::{
    sync::{Arc, atomic::AtomicBool},
    time::Duration,
};

/// The time to connect. Nodes of a cluster are close to each other.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// The time until the next piece of a blob.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);

/// Another node, as this one calls it.
pub struct PeerConnection {
    endpoint: String,
    started: u64,
    window: u32,
    /// `cluster.timeout_scale`.
    pub(super) timeout_scale: u32,
    /// An instance that the node serves, for requests for blobs.
    pub(super) instance: String,
    /// For all calls but those for blobs.
    pub connection: GrpcConnection,
    /// For presence queries. Its end revokes all leases, which an executor that leaves must not.
    pub(super) presence_connection: GrpcConnection,
    /// Set once the node has answered that it does not know the calls for many items.
    pub(super) is_older: AtomicBool,
    /// Both nodes share the cache, and the other one's version replicates the outputs of forwarded
    /// actions and assigns sources.
    pub(super) shares_cache: bool,
    /// Has the connections of `client`, which each transfer thread serves for itself.
    pub(super) blob_client: Arc<ReapiClient>,
    /// Reads its blobs, and writes copies.
    pub client: ResilientClient,
    /// The same for work that no client waits for.
    pub(crate) background_client: ResilientClient,
    /// Fetches its blobs into this node's store.
    pub upstream: TierHandle,
    pub(super) input_hints: InputHints,
}

impl PeerConnection {
    /// Prepares the connection, which is opened by the first call. Has to run within the runtime
    /// for calls to peers.
    pub fn open(
        config: &PeerNetworkConfig,
        state: &NodeState,
        disconnects: Disconnects,
    ) -> Result<Self, ConnectSettingsError> {
        let NodeState { node_id, endpoint, started, .. } = state;
        let connect = ConnectSettings {
            url: format!("grpc://{endpoint}"),
            ca: None,
            certificate: None,
            key: None,
            headers: Vec::new(),
            connect_timeout: CONNECT_TIMEOUT * config.timeout_scale,
        };
        let signer = peer_auth::sign_calls(&config.secret, &config.node_id, node_id);
        let target_with = |headers| -> Result<GrpcTarget, ConnectSettingsError> {
            let target = GrpcTarget::new(&connect)?
                .with_header_source(headers)
                .with_pings(config.timeout_scale);
            Ok(match &config.tls {
                Some(tls) => target.with_node_tls(tls.for_nodes()),
                None => target,
            })
        };
        let window = stream_window(config);
        let target = target_with(signer.clone())?.with_window(window);
        let background_target = target_with(peer_auth::mark_as_background(signer))?;
        let settings = ReapiClientSettings {
            instance: config.instance.clone(),
            default_instance: String::new(),
            compression: false,
            call_deadline: CALL_TIMEOUT * config.timeout_scale,
            idle_deadline: IDLE_TIMEOUT * config.timeout_scale,
        };
        let [blob_client, background_client] = [&target, &background_target]
            .map(|target| Arc::new(ReapiClient::new(target, settings.clone())));
        let [client, background_client] = [blob_client.clone(), background_client]
            .map(|client| ResilientClient::new(client, config.resilience.clone()));
        let (upstream, requests) =
            config.store.open_tier(Arc::new(client.clone()), config.upstream.clone());
        tokio::spawn(requests);
        Ok(Self {
            endpoint: endpoint.clone(),
            started: *started,
            window,
            timeout_scale: config.timeout_scale,
            shares_cache: state.shares_cache && config.peers.snapshot().own.shares_cache,
            instance: config.instance.clone(),
            connection: target.open(),
            presence_connection: target.open_counted(disconnects),
            is_older: AtomicBool::new(false),
            blob_client,
            client,
            background_client,
            upstream,
            input_hints: InputHints::default(),
        })
    }

    /// Whether this connects to that process.
    pub(crate) fn is_to_process(&self, endpoint: &str, started: u64) -> bool {
        self.endpoint == endpoint && self.started == started
    }

    /// False if its share of the memory has shrunk, because more nodes have joined.
    pub(crate) const fn fits_window(&self, window: u32) -> bool {
        self.window <= window
    }
}

/// The count of peers is rounded up, so that a growing cluster rarely replaces its connections.
pub(super) fn stream_window(config: &PeerNetworkConfig) -> u32 {
    let peers = config.peers.snapshot().peers.len().next_power_of_two() as u64;
    GrpcTarget::wide_window(config.window_bytes / peers, config.resilience.concurrency_max)
}
