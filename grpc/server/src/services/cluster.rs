//! `ringforge.v1.Cluster`: shows the cluster's nodes and queue, and admits and drains nodes.

use crate::services::{ServiceContext, remote_workers::WORKER_PREFIX};
use backends::{
    execution_status::exec_status,
    joined::{JoinedNode, node_facts},
    peers::PeerNetwork,
};
use base::clock::millis;
use builds::blocking::run_blocking;
use net::auth::{AuditEntry, RequestHead};
use proto::node::{
    CheckRequest, CheckResponse, DecommissionRequest, DecommissionResponse, DrainRequest,
    DrainResponse, JoinRequest, JoinResponse, Member, NodeFacts, NodeState, PlatformProperty,
    RenewCertificateRequest, RenewCertificateResponse, ShareStateRequest, ShareStateResponse,
    ViewRequest, ViewResponse, WorkerSummary, cluster_client::ClusterClient,
    cluster_server::Cluster,
};
use protocol::error_status::{shorten_message, stopping_status};
use std::{
    sync::Arc,
    time::{Duration, Instant},
};
use tonic::{Request, Response, Status};

/// The time for a peer to answer.
const PEER_TIMEOUT: Duration = Duration::from_secs(4);
/// An operator needs the view most when a node hangs.
const WORKERS_TIMEOUT: Duration = Duration::from_secs(1);

type PeerClient = ClusterClient<protocol::connection::GrpcConnection>;

#[derive(Clone)]
pub(crate) struct ClusterService {
    pub context: ServiceContext,
}

#[tonic::async_trait]
impl Cluster for ClusterService {
    async fn decommission(
        &self,
        request: Request<DecommissionRequest>,
    ) -> Result<Response<DecommissionResponse>, Status> {
        let standalone =
            || Status::failed_precondition("this node is not in a cluster (cluster.listen)");
        let network = self.context.peering.as_ref().ok_or_else(standalone)?;
        let (node_ids, joined) = (request.into_inner().node_ids, self.context.joined.as_ref());
        let state = self.context.authenticator.shared_state();
        let is_listed = |name: &String| state.last_entry(name).is_some();
        let mut remembered = node_ids.clone();
        // The roster forgets a node that has been down for long. Its replicas were restored then.
        remembered.retain(|name| network.peers().knows(name) || !is_listed(name));
        let done = match remembered.is_empty() && !node_ids.is_empty() {
            true => Ok(true),
            false => network.peers().decommission(&remembered),
        };
        let done =
            done.map_err(|error| Status::failed_precondition(shorten_message(error.to_string())))?;
        if joined.is_some() {
            self.call_joined(|node| node.decommission(node_ids)).await?;
        }
        let done = done && self.context.builds.is_placed_everywhere().await;
        Ok(Response::new(DecommissionResponse { done }))
    }

    async fn view(&self, request: Request<ViewRequest>) -> Result<Response<ViewResponse>, Status> {
        let members = match &self.context.peering {
            Some(network) => cluster_members(network, Instant::now()),
            None => vec![self.single_member()],
        };
        let queue = match self.context.executions() {
            Ok(executions) => Some(executions.queue_summary().await.map_err(exec_status)?),
            Err(_) => None,
        };
        let is_peer = RequestHead::of(request.metadata(), request.extensions()).claims_to_be_peer();
        let workers = match &queue {
            Some(queue) => self.workers(&queue.owner, is_peer).await.ok(),
            None => Some(Vec::new()),
        };
        let storage =
            self.context.peering.as_ref().map(|all| all.peers().storage().borrow().clone());
        let joined = self.context.joined.as_ref().zip(self.context.peering.as_ref());
        let missing = joined.map(|(node, network)| node.missing_machines(network.peers()));
        let stores = storage.iter().flat_map(|view| view.members.iter());
        let decommissioned = stores.filter(|member| member.is_out && member.is_readable());
        Ok(Response::new(ViewResponse {
            decommissioned: decommissioned.map(|it| it.weight.node_id.to_string()).collect(),
            missing_machines: missing.unwrap_or_default(),
            down: storage.iter().flat_map(|view| view.down()).map(ToString::to_string).collect(),
            queue,
            node_id: self.context.node_id.to_string(),
            clustered: self.context.peering.is_some(),
            members,
            workers_unknown: workers.is_none(),
            workers: workers.unwrap_or_default(),
        }))
    }

    async fn drain(
        &self,
        request: Request<DrainRequest>,
    ) -> Result<Response<DrainResponse>, Status> {
        let (metadata, extensions, request) = request.into_parts();
        let node_id = self.context.node_id.to_string();
        let is_worker = request.node_id.starts_with(WORKER_PREFIX);
        let target = match is_worker {
            true => self.context.executions()?.queue_summary().await.map_err(exec_status)?.owner,
            false => request.node_id.clone(),
        };
        if !target.is_empty() && target != node_id {
            let is_peer = RequestHead::of(&metadata, &extensions).claims_to_be_peer();
            let drain = |mut client: PeerClient| async move { client.drain(request).await };
            return self.forward(&target, is_peer, drain).await.map(Response::new);
        }
        if is_worker {
            return self.drain_worker(request).await.map(Response::new);
        }
        let executions = self.context.executions.as_ref().filter(|one| one.offer().is_some());
        let executions = executions.ok_or_else(|| {
            let reason = &self.context.cache_only_reason;
            Status::failed_precondition(format!("{node_id} does not execute actions: {reason}"))
        })?;
        let counts = executions.set_paused(!request.resume).await.map_err(exec_status)?;
        let running = u32::try_from(counts.executing).unwrap_or(u32::MAX);
        Ok(Response::new(DrainResponse { node_id, running }))
    }

    async fn check(
        &self,
        request: Request<CheckRequest>,
    ) -> Result<Response<CheckResponse>, Status> {
        let depth = request.into_inner().depth;
        let mut response = match &self.context.peering {
            Some(network) => network.check_links(depth).await,
            None => CheckResponse::default(),
        };
        if depth > 0 {
            let ServiceContext { authenticator, settings, control_runtime, .. } = &self.context;
            response.tokens_checksum = Some(authenticator.tokens_checksum());
            let (settings, authenticator) = (settings.borrow().clone(), authenticator.clone());
            let reload_error = self.context.reload_error.borrow().clone();
            let pod = self.context.pod.as_deref().cloned();
            let facts =
                move || NodeFacts { reload_error, pod, ..node_facts(&settings, &authenticator) };
            response.facts = run_blocking(control_runtime, facts).await;
        }
        Ok(Response::new(response))
    }

    async fn join(&self, request: Request<JoinRequest>) -> Result<Response<JoinResponse>, Status> {
        let (metadata, extensions, request) = request.into_parts();
        let response = self.call_joined(|node| node.admit(request)).await;
        let outcome = response.as_ref().map_or_else(Status::message, |_| "ok");
        let entry = AuditEntry { method: "Join", instance: None, digest: None, outcome };
        self.context.record_audit(RequestHead::of(&metadata, &extensions), entry);
        response
    }

    async fn renew_certificate(
        &self,
        request: Request<RenewCertificateRequest>,
    ) -> Result<Response<RenewCertificateResponse>, Status> {
        self.call_joined(|node| node.renew_certificate(request.into_inner())).await
    }

    async fn share_state(
        &self,
        request: Request<ShareStateRequest>,
    ) -> Result<Response<ShareStateResponse>, Status> {
        self.call_joined(|node| node.share_state(request.into_inner())).await
    }
}

impl ClusterService {
    /// Runs a call on the control core.
    async fn call_joined<T, F>(
        &self,
        call: impl FnOnce(Arc<JoinedNode>) -> F,
    ) -> Result<Response<T>, Status>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, Status>> + Send + 'static,
    {
        let why = "this node admits no machines: restart it after `ringforge invite --machine`";
        let node = self.context.joined.clone().ok_or_else(|| Status::failed_precondition(why))?;
        let outcome = self.context.control_runtime.spawn(call(node)).await;
        outcome.map_err(|_| stopping_status())?.map(Response::new)
    }

    /// Only the queue's owner knows the remote workers.
    async fn workers(&self, owner: &str, is_peer: bool) -> Result<Vec<WorkerSummary>, Status> {
        if *owner == *self.context.node_id {
            return self.context.executions()?.list_workers().await.map_err(exec_status);
        }
        let view = |mut client: PeerClient| async move {
            let response = tokio::time::timeout(WORKERS_TIMEOUT, client.view(ViewRequest {})).await;
            response.map_err(|_| Status::unavailable("the queue's owner does not respond"))?
        };
        Ok(self.forward(owner, is_peer, view).await?.workers)
    }

    async fn drain_worker(&self, request: DrainRequest) -> Result<DrainResponse, Status> {
        let DrainRequest { node_id, resume } = request;
        let running = self.context.executions()?.drain_worker(node_id.clone(), !resume).await;
        let unknown =
            || Status::not_found(shorten_message(format!("{node_id:?} is not connected")));
        Ok(DrainResponse { running: running.map_err(exec_status)?.ok_or_else(unknown)?, node_id })
    }

    /// Passes a request on to a node, unless a peer has passed it on already.
    async fn forward<T, F>(
        &self,
        node_id: &str,
        is_peer: bool,
        call: impl FnOnce(PeerClient) -> F,
    ) -> Result<T, Status>
    where
        T: Send + 'static,
        F: Future<Output = Result<Response<T>, Status>> + Send + 'static,
    {
        let network = self.context.peering.as_ref().filter(|_| !is_peer);
        let found = network.and_then(|all| Some((all, all.connection_to(node_id)?)));
        let Some((network, peer)) = found else {
            let message = format!("the cluster has no node {node_id:?}");
            return Err(Status::not_found(shorten_message(message)));
        };
        let call = call(ClusterClient::new(peer.connection.clone()));
        let call = async move {
            let answer = tokio::time::timeout(PEER_TIMEOUT, call).await;
            let answer = answer.map_err(|_| Status::unavailable("the node does not respond"))?;
            answer.map_err(|status| Status::new(status.code(), status.message()))
        };
        let answer = network.runtime().spawn(call).await;
        Ok(answer.map_err(|_| stopping_status())??.into_inner())
    }

    /// This node, where it is in no cluster.
    fn single_member(&self) -> Member {
        let load = self.context.executions.as_ref().map(|executions| *executions.load().borrow());
        let load = load.unwrap_or_default();
        let count = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
        let platform = action::platform_properties::machine_properties().into_iter();
        let state = NodeState {
            node_id: self.context.node_id.to_string(),
            slots: count(load.slots),
            running: count(load.running),
            queued: count(load.queued),
            draining: load.draining,
            drained: load.paused,
            platform: platform.map(|(name, value)| PlatformProperty { name, value }).collect(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            ..NodeState::default()
        };
        let node_id = state.node_id.clone();
        Member { node_id, state: Some(state), ..Member::default() }
    }
}

/// This node and its peers.
fn cluster_members(network: &PeerNetwork, now: Instant) -> Vec<Member> {
    let snapshot = network.peers().snapshot();
    let own = Member {
        node_id: network.node_id().to_string(),
        gossip_address: network.address().to_string(),
        state: Some((*snapshot.own).clone()),
        heard_ms: 0,
    };
    let peers = snapshot.peers.values().map(|peer| Member {
        node_id: peer.node_id.to_string(),
        gossip_address: peer.address.to_string(),
        state: peer.state.as_deref().cloned(),
        heard_ms: millis(now.saturating_duration_since(peer.updated_at)),
    });
    [own].into_iter().chain(peers).collect()
}
