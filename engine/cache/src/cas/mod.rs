//! [`Cas`]: the blobs that one caller can read and write, wherever they are stored.
//!
//! Reads (`read.rs`) try these in order. Writes (`write.rs`) go to the store, the replicas and the
//! upstream.
//!
//! ```text
//! local store -> its chunks -> replicas -> the peer that sent the action -> upstream
//! ```

mod files;
mod known_sizes;
mod local_copies;
mod pending_writes;
mod read;
mod spool;
mod tier_search;
mod write;

pub(crate) use self::{known_sizes::KnownSizes, pending_writes::PendingWrites};
pub use self::{
    spool::{BlockingSpool, Spool},
    write::Upload,
};

use crate::{
    ActionCache, Cache, TierHandle,
    cluster::{ClusterLeases, Replicas},
    node::Tiers,
    tier::handle::FetchOptions,
    upstream::Upstream,
};
use base::{digest::Digest, settings::upstream::WriteMode};
use proto::node::ResultWriter;
use std::sync::Arc;
use store::Store;

/// Who uses a [`Cas`]. This decides which tiers it reaches, whose quota pays, and whether it leases
/// what it uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// A client that may write or execute.
    Client,
    /// A client that may only read. It takes no leases, so it cannot make the store refuse writes.
    ReadOnlyClient,
    /// Pages and commands: all tiers, no leases and no quota.
    Operator,
    /// Another node, on behalf of a client. Two nodes that disagree about placement would query
    /// each other forever, so this node queries replicas only if `reads_replicas` is set.
    Peer {
        /// Whether to query the replicas of a blob that this node lacks.
        reads_replicas: bool,
    },
    /// An action from a node that shares the cache. This node replicates its outputs.
    ForwardedAction,
    /// This node alone, without a quota: for replicas that another node writes.
    Local,
    /// As `Local`, for rebalancing. It does not count as a use of anything.
    Background,
}

/// How a [`Cas`] uses the other nodes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum ReplicaUse {
    None,
    Read,
    ReadWrite,
    /// A write also waits for another node, so that the loss of this one does not fail the build.
    WriteElsewhere,
}

/// The content-addressable storage, for one caller in one instance. Cheap to clone.
#[derive(Clone, derive_more::Debug)]
#[debug("Cas({instance:?})")]
pub struct Cas {
    pub(crate) store: Store,
    pub(crate) tiers: Arc<Tiers>,
    pub(crate) instance: Box<str>,
    replica_use: ReplicaUse,
    /// `None` if this handle does not use the upstream.
    write_mode: Option<WriteMode>,
    /// The node that sent an action or ran it, and whether to query it before the replicas.
    peer: Option<(TierHandle, bool)>,
    bypass_absence_cache: bool,
    uses_cluster_leases: bool,
    reports_unknown: bool,
    /// Replication reads the blobs of [`PendingWrites`], and must not wait for itself.
    waits_for_writes: bool,
    /// Stored with each record that this handle writes.
    pub(crate) writer: Option<Arc<ResultWriter>>,
}

impl Cas {
    pub(crate) fn new(cache: &Cache, instance: &str, access: Access) -> Self {
        let Cache { store, tiers } = cache;
        let with_quota = || store.for_quota_owner(tiers.quotas.owner_of(instance));
        let (store, replica_use) = match access {
            Access::Client => (with_quota(), ReplicaUse::ReadWrite),
            Access::ReadOnlyClient => (with_quota().without_leases(), ReplicaUse::ReadWrite),
            Access::Operator => (store.without_leases(), ReplicaUse::ReadWrite),
            Access::Peer { reads_replicas: true } => (with_quota(), ReplicaUse::Read),
            Access::Peer { reads_replicas: false } => (with_quota(), ReplicaUse::None),
            Access::ForwardedAction => (with_quota(), ReplicaUse::WriteElsewhere),
            Access::Local => (store.clone(), ReplicaUse::None),
            Access::Background => (store.for_background(), ReplicaUse::None),
        };
        let is_local = matches!(access, Access::Local | Access::Background);
        let upstream = tiers.upstream.as_ref().filter(|_| !is_local);
        Self {
            store,
            tiers: tiers.clone(),
            instance: instance.into(),
            replica_use,
            write_mode: upstream.map(|upstream| upstream.write_mode(instance)),
            peer: None,
            bypass_absence_cache: false,
            uses_cluster_leases: true,
            reports_unknown: false,
            waits_for_writes: !is_local && tiers.replicas.is_some(),
            writer: None,
        }
    }

    /// The action cache of the same caller and instance.
    #[must_use]
    pub const fn action_cache(&self) -> ActionCache<'_> {
        ActionCache { cas: self }
    }

    /// The name of the instance.
    #[must_use]
    pub fn instance(&self) -> &str {
        &self.instance
    }

    /// Adds a node that is queried before the replicas if `is_first`, and otherwise after them.
    #[must_use]
    pub fn with_peer(self, peer: TierHandle, is_first: bool) -> Self {
        Self { peer: Some((peer, is_first)), ..self }
    }

    /// The same handle, which stores this provenance with its records.
    #[must_use]
    pub fn with_writer(self, writer: ResultWriter) -> Self {
        Self { writer: Some(Arc::new(writer)), ..self }
    }

    /// The same handle for a thread that is not a data core.
    #[must_use]
    pub fn for_other_threads(self) -> Self {
        Self { store: self.store.for_other_threads(), ..self }
    }

    /// The same handle without leases, for blobs whose eviction is only a cache miss.
    #[must_use]
    pub fn without_leases(self) -> Self {
        Self { store: self.store.without_leases(), ..self }
    }

    /// The same handle without the upstream.
    #[must_use]
    pub fn without_upstream(self) -> Self {
        Self { write_mode: None, ..self }
    }

    /// The same handle without negative caching. An execution fails if an input is missing, and the
    /// client may just have uploaded that input to another node.
    #[must_use]
    pub fn without_absence_cache(self) -> Self {
        Self { bypass_absence_cache: true, ..self }
    }

    /// The same handle, whose hits always query other nodes for the outputs that this one lacks.
    #[must_use]
    pub fn without_cluster_leases(self) -> Self {
        Self { uses_cluster_leases: false, ..self }
    }

    /// The same handle, whose [`Self::find_missing`] fails if no node responds for a blob. This
    /// node may be cut off, and a client may be unable to upload what it is told is missing.
    #[must_use]
    pub fn with_unknown_as_error(self) -> Self {
        Self { reports_unknown: true, ..self }
    }

    /// The same handle for this node alone. Outputs of an action are written this way, and then
    /// replicated together by [`ActionCache::put_execution`].
    #[must_use]
    pub fn local(&self) -> Self {
        Self { replica_use: ReplicaUse::None, write_mode: None, peer: None, ..self.clone() }
    }

    /// The source of a transfer to the upstream. Reading from it does not count as a use.
    pub(crate) fn transfer_source(&self) -> Self {
        Self {
            store: self.store.for_other_threads().for_background(),
            replica_use: self.replica_use.min(ReplicaUse::Read),
            write_mode: None,
            ..self.clone()
        }
    }

    /// The same handle for the records of another instance.
    pub(crate) fn in_instance(&self, instance: &str) -> Self {
        let write_mode = self.upstream().map(|upstream| upstream.write_mode(instance));
        Self { instance: instance.into(), write_mode, ..self.clone() }
    }

    /// Whether the blobs that this handle uses are protected from eviction.
    #[must_use]
    pub const fn takes_leases(&self) -> bool {
        self.store.user().takes_leases()
    }

    /// Whether this handle reaches no other machine.
    #[must_use]
    pub fn is_local(&self) -> bool {
        self.peer.is_none() && self.replica_tier().is_none() && self.write_mode.is_none()
    }

    /// Whether a write through this handle stays on this node.
    #[must_use]
    pub fn writes_locally(&self) -> bool {
        self.other_nodes().is_none() && self.written_upstream().is_none()
    }

    /// Whether a write through this handle reaches the upstream.
    #[must_use]
    pub fn writes_upstream(&self) -> bool {
        self.written_upstream().is_some()
    }

    /// The cluster, if this handle writes to it.
    pub(crate) fn replicas(&self) -> Option<&dyn Replicas> {
        self.cluster().filter(|_| self.replica_use >= ReplicaUse::ReadWrite)
    }

    fn cluster(&self) -> Option<&dyn Replicas> {
        let replicas = self.tiers.replicas.as_deref()?;
        Some(if self.takes_leases() { replicas } else { replicas.without_leases() })
    }

    /// The same, if it has another node at the moment.
    pub fn other_nodes(&self) -> Option<&dyn Replicas> {
        self.replicas().filter(|replicas| !replicas.is_alone())
    }

    /// The leases of the other nodes, if this handle queries only them. A failed read counts as a
    /// loss, because it may come before the announcement.
    pub(crate) fn cluster_leases(&self) -> Option<ClusterLeases> {
        let has_other_tiers = self.peer.is_some() || self.upstream().is_some();
        let replicas =
            self.other_nodes().filter(|_| self.uses_cluster_leases && !has_other_tiers)?;
        let ClusterLeases { generation, seconds } = replicas.leases();
        Some(ClusterLeases { generation: generation + replicas.tier().failed_reads(), seconds })
    }

    /// The generation of the other nodes' blobs, and for how many seconds a check of a result's
    /// outputs holds. It leases them for one and a half leases, so a client still gets a whole one.
    pub(crate) fn output_check_validity(&self) -> (Option<u64>, u32) {
        match self.cluster_leases() {
            Some(cluster) => (Some(cluster.generation), cluster.check_seconds()),
            None => {
                (None, self.tiers.store_settings.as_ref().map_or(0, |it| it.leases().lease / 2))
            }
        }
    }

    pub(crate) fn upstream(&self) -> Option<&Upstream> {
        self.tiers.upstream.as_ref().filter(|_| self.write_mode.is_some())
    }

    /// The upstream and the write mode, if the instance writes there.
    pub(crate) fn written_upstream(&self) -> Option<(&Upstream, WriteMode)> {
        self.upstream().zip(self.write_mode.filter(|mode| *mode != WriteMode::LocalOnly))
    }

    fn replica_tier(&self) -> Option<&TierHandle> {
        let replicas =
            self.cluster().filter(|all| self.replica_use != ReplicaUse::None && !all.is_alone());
        replicas.map(Replicas::tier)
    }

    /// The tier whose running fetch of a blob another node may follow. A replica relays nothing:
    /// two that both lack the blob would wait for each other.
    fn relayed_tier(&self, digest: &Digest) -> Option<&TierHandle> {
        let tier = self.cluster().filter(|_| self.replica_use == ReplicaUse::None)?.tier();
        (tier.is_large(digest) && tier.client().sharded()?.keeps(digest)).then_some(tier)
    }

    /// The tiers on other machines, in the order in which they are queried.
    fn remote_tiers(&self) -> impl Iterator<Item = &TierHandle> {
        let peer = |first| self.peer.iter().filter(move |peer| peer.1 == first).map(|peer| &peer.0);
        let upstream = self.upstream().map(|upstream| &upstream.tier);
        peer(true).chain(self.replica_tier()).chain(peer(false)).chain(upstream)
    }

    /// The tiers that can supply a blob which is not stored whole on this node.
    fn all_tiers(&self) -> impl Iterator<Item = &TierHandle> {
        self.tiers.chunks.iter().chain(self.remote_tiers())
    }

    const fn fetch_options(&self) -> FetchOptions {
        FetchOptions { user: self.store.user(), bypass_absence_cache: self.bypass_absence_cache }
    }
}
