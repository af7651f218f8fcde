//! The gRPC services, one file for each, and what they share: access to blobs of an instance,
//! permissions, other nodes. `fast_path` has the calls that clients send most often.

pub mod action_cache;
pub(crate) mod asset;
pub(crate) mod batch_compression;
mod build_calls;
mod build_events;
pub(crate) mod byte_stream;
pub(crate) mod cas;
mod chunks;
pub(crate) mod cluster;
pub(crate) mod execution;
mod execution_caller;
pub mod failover;
pub(crate) mod fast_path;
pub mod health;
mod invocations;
mod legacy_symlinks;
pub(crate) mod node_cache;
mod operation_heartbeat;
mod operation_stream;
pub(crate) mod operations;
mod pipeline;
pub(crate) mod queue;
mod remote_workers;
pub(crate) mod request_limits;
pub mod results;
pub mod router;
mod unused_inputs;
mod whole_calls;

pub(crate) use crate::services::chunks::ChunkJobs;
pub use crate::services::request_limits::{ReloadableRequestLimits, RequestLimits};

use crate::metrics::{CoreCacheLookups, GrpcRequestBody};
use backends::{
    joined::JoinedNode,
    peers::{PeerConnection, PeerNetwork},
};
use base::{limits::Limits, reapi::paths::RESERVED_SEGMENTS};
use builds::{BuildContext, Builds, Viewer};
use bytes::Bytes;
use cache::{Access, Cache, Cas, LiveSettings};
use fetch::assets::Downloads;
use http_body_util::{Either, Full};
use net::{
    auth::{
        AccessDenied, AuditEntry, Authentication, Authenticator, Caller, Permission, RequestHead,
    },
    transport::page_gateway::PageGateway,
};
use protocol::{
    error_status::{retryable_status, shorten_message},
    reapi::INSTANCE_BYTES_MAX,
};
use scheduler::Executions;
use std::{sync::Arc, time::Duration};
use tokio::sync::watch;
use tonic::{Request, Status};

/// The messages of a request: counted while they arrive, or already complete.
pub(crate) type RequestMessages = Either<GrpcRequestBody, Full<Bytes>>;

/// What every service needs. Cheap to clone.
#[derive(Clone)]
pub struct ServiceContext {
    pub node_id: Arc<str>,
    pub cache: Cache,
    pub limits: Arc<Limits>,
    pub request_limits: RequestLimits,
    pub authenticator: Authenticator,
    /// The settings that are in effect.
    pub settings: watch::Sender<Arc<config::NodeSettings>>,
    /// Why the last reload refused the configuration; empty if it did not.
    pub reload_error: watch::Sender<String>,
    /// `None` outside of the Helm chart.
    pub pod: Option<Arc<proto::node::PodFacts>>,
    pub store_settings: LiveSettings,
    /// `None` outside of a cluster.
    pub peering: Option<Arc<PeerNetwork>>,
    /// `None` unless the cluster is one of `ringforge join`.
    pub joined: Option<Arc<JoinedNode>>,
    pub lookups: CoreCacheLookups,
    pub chunk_jobs: Arc<ChunkJobs>,
    /// `None` where this node downloads nothing for clients.
    pub downloads: Option<Downloads>,
    pub builds: BuildContext,
    /// `None` on a standalone node that executes no actions.
    pub executions: Option<Executions>,
    /// Why this node executes no actions itself.
    pub cache_only_reason: Arc<str>,
    /// True once the last action of a draining node has ended, and its connections close.
    pub closing: watch::Receiver<bool>,
    pub isolation: watch::Receiver<failover::Isolation>,
    /// Runs futures that have to be `Send`, which those of data cores are not.
    pub control_runtime: tokio::runtime::Handle,
    /// `None` if the gRPC port serves no pages.
    pub pages: Option<PageGateway>,
}

/// Another node of the cluster, and the connection to it.
pub(crate) type RemoteNode<'a> = (&'a Arc<PeerNetwork>, Arc<PeerConnection>);

impl ServiceContext {
    /// The largest blob that the store can keep.
    pub fn blob_bytes_max(&self) -> u64 {
        self.limits.blob_bytes_max.min(self.store_settings.largest_disk_bytes())
    }

    /// The builds as the sender of a request may see them.
    fn builds_for<T>(&self, request: &Request<T>) -> Result<Builds, Status> {
        let head = RequestHead::of(request.metadata(), request.extensions());
        let builds = Builds::new(self.builds.clone(), Viewer::of(request)?);
        Ok(builds.for_peer(head.claims_to_be_peer()))
    }

    /// Refuses an invalid instance name.
    fn check_instance_name(instance: &str) -> Result<(), Status> {
        let segments = || instance.split('/');
        let malformed = !instance.is_empty()
            && segments().any(|segment| segment.is_empty() || RESERVED_SEGMENTS.contains(&segment));
        if malformed || instance.len() > INSTANCE_BYTES_MAX || instance.contains('\0') {
            let shown: String = instance.chars().take(100).collect();
            return Err(Status::invalid_argument(format!(
                "{shown:?} is not a valid instance name"
            )));
        }
        Ok(())
    }

    /// Refuses an invalid instance name, and instances that this node does not serve.
    pub(crate) fn check_instance(&self, instance: &str) -> Result<(), Status> {
        Self::check_instance_name(instance)?;
        if self.request_limits.serves_instance(instance) {
            return Ok(());
        }
        let message =
            format!("instance {instance:?} is not served by this node (server.instances)");
        Err(Status::invalid_argument(shorten_message(message)))
    }

    /// Finds out who sends a request: a node of the cluster, or a client with its credentials.
    pub(crate) fn authenticate(&self, head: RequestHead<'_>) -> Authentication {
        if head.claims_to_be_peer()
            && self.authenticator.is_enforced()
            && let Some(peers) = &self.peering
        {
            return Authentication::Done(match peers.authenticate_peer(head) {
                Ok(peer) => Ok(Caller::peer(peer.as_deref().unwrap_or_default())),
                Err(status) if status.code() == tonic::Code::Unavailable => {
                    Err(AccessDenied::TryLater(status.message().to_owned()))
                }
                Err(status) => Err(AccessDenied::BadCredentials(status.message().to_owned())),
            });
        }
        self.authenticator.authenticate(head)
    }

    /// The caller, if it has a permission in the instance.
    ///
    /// # Errors
    /// UNAUTHENTICATED or PERMISSION_DENIED.
    pub(crate) fn authorize<'a>(
        &self,
        head: RequestHead<'a>,
        instance: &str,
        permission: Permission,
    ) -> Result<&'a Caller, Status> {
        base::trace::set_instance(instance);
        head.report_instance(instance);
        let caller = head.caller()?;
        caller.check_permission(permission, instance).map_err(|denied| {
            if permission == Permission::WriteCas {
                self.authenticator.record_refused_upload(head, instance, &denied);
            }
            self.denial_status(&denied)
        })?;
        Ok(caller)
    }

    /// Counts blob bytes against the caller's limit.
    ///
    /// # Errors
    /// RESOURCE_EXHAUSTED.
    pub(crate) fn charge_bytes(&self, head: RequestHead<'_>, bytes: u64) -> Result<(), Status> {
        head.caller()?.charge_bytes(bytes).map_err(|denied| self.denial_status(&denied))
    }

    /// The status for a refused caller. Counts the refusal.
    pub(crate) fn denial_status(&self, denied: &AccessDenied) -> Status {
        self.authenticator.count_denial(denied);
        denied.grpc_status()
    }

    pub(crate) fn record_audit(&self, head: RequestHead<'_>, entry: AuditEntry<'_>) {
        self.authenticator.record_audit(head.caller().ok(), head.connection(), entry);
    }

    /// The cache of an instance, for a caller that has a permission there.
    pub(crate) fn cas_for(
        &self,
        head: RequestHead<'_>,
        instance: &str,
        permission: Permission,
    ) -> Result<Cas, Status> {
        let caller = self.authorize(head, instance, permission)?;
        self.check_instance(instance)?;
        if permission != Permission::Read {
            // The client's next call may go to a node that can't read what this one stores.
            self.check_isolation(head, failover::Isolation::Recent)?;
        }
        let may = |permission| caller.has_permission(permission, instance);
        let access = if head.is_background() {
            Access::Background
        } else if !head.claims_to_be_peer() {
            let writes = [Permission::WriteCas, Permission::WriteAc, Permission::Execute];
            if writes.into_iter().any(may) { Access::Client } else { Access::ReadOnlyClient }
        } else if permission == Permission::WriteCas {
            // A replica of what a client wrote to the peer, which also writes it upstream.
            Access::Local
        } else if permission == Permission::Execute
            && self.peering.as_ref().is_some_and(|all| all.replicates_outputs_for(head))
        {
            Access::ForwardedAction
        } else {
            // The inputs of a peer's action may be anywhere, and a peer that keeps its cache apart
            // cannot query the replicas itself.
            let is_apart = || self.peering.as_ref().is_some_and(|all| all.keeps_cache_apart(head));
            Access::Peer { reads_replicas: permission == Permission::Execute || is_apart() }
        };
        let mut cas = self.cache.cas(instance, access);
        if permission == Permission::WriteAc {
            cas = cas.with_writer(action_cache::uploader(self, caller, head));
        }
        Ok(if head.is_unleased() { cas.without_leases() } else { cas })
    }

    /// Makes sure that a node of the cluster sends the request, and returns its ID.
    ///
    /// # Errors
    /// PERMISSION_DENIED; UNAVAILABLE where this node does not know the other one yet.
    pub(crate) fn check_is_peer(&self, head: RequestHead<'_>) -> Result<Arc<str>, Status> {
        let peer = self.peering.as_ref().map(|peers| peers.authenticate_peer(head));
        match peer.transpose()?.flatten() {
            Some(node_id) => Ok(node_id),
            None => {
                Err(Status::permission_denied("only nodes of this cluster may call this method"))
            }
        }
    }

    /// The connection back to the peer that sends a request. `None` for a client.
    ///
    /// # Errors
    /// PERMISSION_DENIED without a valid signature, UNAVAILABLE before the peer has announced its
    /// address.
    pub(crate) fn requesting_peer(
        &self,
        head: RequestHead<'_>,
    ) -> Result<Option<Arc<PeerConnection>>, Status> {
        let Some(peers) = &self.peering else { return Ok(None) };
        let Some(caller) = peers.authenticate_peer(head)? else { return Ok(None) };
        let unknown = || {
            let message = format!("{caller} has not announced its endpoint yet");
            retryable_status(tonic::Code::Unavailable, message)
        };
        peers.connection_to(&caller).map(Some).ok_or_else(unknown)
    }

    /// The node that has an operation. `None` where that is this node.
    ///
    /// # Errors
    /// NOT_FOUND where that node is gone.
    pub(crate) fn operation_node(
        &self,
        operation: &str,
        head: RequestHead<'_>,
    ) -> Result<Option<RemoteNode<'_>>, Status> {
        let Some(peers) = &self.peering else { return Ok(None) };
        let connection = peers.connection_for_operation(operation, head)?;
        Ok(connection.map(|connection| (peers, connection)))
    }

    /// Whether neither this node nor its cluster executes actions, if that is known.
    pub fn is_cache_only(&self) -> Option<bool> {
        self.executions.as_ref().map_or(Some(true), Executions::is_cache_only)
    }

    /// Whether any executor has persistent workers.
    #[must_use]
    pub fn has_persistent_workers(&self) -> bool {
        self.executions.iter().any(|all| all.load().borrow().has_persistent_workers)
    }

    /// # Errors
    /// UNIMPLEMENTED where neither this node nor its cluster executes actions.
    pub fn executions(&self) -> Result<&Executions, Status> {
        self.executions.as_ref().filter(|one| one.is_cache_only() != Some(true)).ok_or_else(|| {
            let reason = &self.cache_only_reason;
            Status::unimplemented(format!("this node does not execute actions: {reason}"))
        })
    }

    /// Waits on the timer of the control runtime.
    pub fn sleep(&self, duration: Duration) -> impl Future<Output = ()> + Send + 'static {
        let _control = self.control_runtime.enter();
        tokio::time::sleep(duration)
    }
}
