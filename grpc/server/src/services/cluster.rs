//! `ringforge.v1.Cluster`: the nodes of the cluster as this node knows them.

use crate::services::ServiceContext;
use backends::peers::PeerNetwork;
use proto::node::{
    CheckRequest, CheckResponse, Member, NodeState, PlatformProperty, ViewRequest, ViewResponse,
    cluster_server::Cluster,
};
use std::time::{Duration, Instant};
use tonic::{Request, Response, Status};

#[derive(Clone)]
pub(crate) struct ClusterService {
    pub context: ServiceContext,
}

#[tonic::async_trait]
impl Cluster for ClusterService {
    async fn view(&self, _: Request<ViewRequest>) -> Result<Response<ViewResponse>, Status> {
        let members = match &self.context.peering {
            Some(network) => cluster_members(network, Instant::now()),
            None => vec![self.single_member()],
        };
        Ok(Response::new(ViewResponse {
            down: Vec::new(),
            node_id: self.context.node_id.to_string(),
            clustered: self.context.peering.is_some(),
            members,
        }))
    }

    async fn check(
        &self,
        request: Request<CheckRequest>,
    ) -> Result<Response<CheckResponse>, Status> {
        Ok(Response::new(match &self.context.peering {
            Some(network) => network.check_links(request.into_inner().depth).await,
            None => CheckResponse::default(),
        }))
    }
}

impl ClusterService {
    /// This node, where it is in no cluster.
    fn single_member(&self) -> Member {
        let load = self.context.executions.as_ref().map(|executions| *executions.load().borrow());
        let load = load.unwrap_or_default();
        let count = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
        let platform = exec::machine_properties().into_iter();
        let state = NodeState {
            node_id: self.context.node_id.to_string(),
            slots: count(load.slots),
            running: count(load.running),
            queued: count(load.queued),
            draining: load.draining,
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

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
