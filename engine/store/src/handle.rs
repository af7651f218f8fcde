//! [`Store`], the handle to all shards of the node. Any thread may use it.
//!
//! Its calls are in the files `*_requests.rs`. Each becomes a request to the core that owns the
//! digest; `request_routing.rs` says how it gets there.

use crate::{
    blob::Result,
    inbox::{InboxReceiver, InboxSender, inbox},
    request::{CoreCounts, InboxCounts, OriginThread, QueuedRequest, Request, RequestOrigin},
    shard::{LostBlobCounter, LostBlobs, QuotaOwner, StoreUser},
    upload_slots::UploadSlots,
};
use base::{digest::ShardId, limits::Limits};
use std::sync::Arc;
use tokio::sync::Semaphore;

/// The handle to all shards of this node. Cheap to clone.
#[derive(Clone)]
pub struct Store {
    /// Each core has one of its own: cores that counted clones in the same memory would slow each
    /// other down.
    pub(super) shared: Arc<SharedHandle>,
    /// Who uses this handle.
    pub(super) origin: RequestOrigin,
}

/// What all handles have in common.
#[derive(Clone)]
pub(super) struct SharedHandle {
    pub(super) inboxes: Arc<[InboxSender<QueuedRequest>]>,
    pub(super) upload_slots: Arc<[UploadSlots]>,
    pub(super) lost_blobs: LostBlobs,
    /// Bytes that the uploads of one core may still send before the owners have taken the earlier
    /// ones. Other threads have a budget of their own.
    pub(super) upload_budget: Arc<Semaphore>,
    /// All bytes of that budget.
    pub(super) upload_budget_bytes: u32,
}

/// The receiving end of one core's requests.
pub struct CoreInbox {
    pub(crate) requests: InboxReceiver<QueuedRequest>,
    pub(crate) lost_blobs: LostBlobCounter,
}

impl Store {
    /// The handle, and an inbox for each of `shards`.
    pub fn new(shards: u16, limits: &Limits) -> (Self, Vec<CoreInbox>) {
        let lost_blobs = LostBlobs::new(shards);
        let (inboxes, receivers): (Vec<_>, Vec<_>) =
            (0..shards).map(|_| inbox(limits.inbox_len_max)).unzip();
        let receivers = (0..shards)
            .zip(receivers)
            .map(|(shard, requests)| CoreInbox { requests, lost_blobs: lost_blobs.counter(shard) });
        let receivers = receivers.collect();
        let origin = RequestOrigin { thread: OriginThread::Other, user: StoreUser::default() };
        let shared = SharedHandle {
            inboxes: inboxes.into(),
            upload_slots: (0..shards).map(|_| UploadSlots::new(limits)).collect(),
            lost_blobs,
            upload_budget: Arc::new(Semaphore::new(limits.upload_queue_bytes as usize)),
            upload_budget_bytes: limits.upload_queue_bytes,
        };
        (Self { shared: Arc::new(shared), origin }, receivers)
    }

    /// The same handle for connections on `core`: its requests are counted as that core's.
    #[must_use]
    pub fn for_core(&self, core: u16) -> Self {
        let origin = RequestOrigin { thread: OriginThread::Core(core), ..self.origin };
        let upload_budget = Arc::new(Semaphore::new(self.shared.upload_budget_bytes as usize));
        let shared = SharedHandle { upload_budget, ..SharedHandle::clone(&self.shared) };
        Self { shared: Arc::new(shared), origin }
    }

    /// The same handle for a thread that is no data core.
    #[must_use]
    pub fn for_other_threads(&self) -> Self {
        self.with_origin(RequestOrigin { thread: OriginThread::Other, ..self.origin })
    }

    /// The same handle for an instance: its quota pays for what is stored.
    #[must_use]
    pub fn for_quota_owner(&self, owner: QuotaOwner) -> Self {
        self.for_user(StoreUser { quota_owner: Some(owner), ..self.origin.user })
    }

    /// The same handle for work in the background: it does not count as a use of blobs, and leases
    /// none.
    #[must_use]
    pub fn for_background(&self) -> Self {
        self.for_user(StoreUser { is_background: true, ..self.origin.user })
    }

    /// The same handle without leases. Its blobs are evicted in LRU order when space is needed.
    #[must_use]
    pub fn without_leases(&self) -> Self {
        self.for_user(StoreUser { is_unleased: true, ..self.origin.user })
    }

    /// The same handle on behalf of `user`.
    #[must_use]
    pub fn for_user(&self, user: StoreUser) -> Self {
        self.with_origin(RequestOrigin { user, ..self.origin })
    }

    /// On whose behalf this handle works.
    #[must_use]
    pub const fn user(&self) -> StoreUser {
        self.origin.user
    }

    fn with_origin(&self, origin: RequestOrigin) -> Self {
        Self { shared: self.shared.clone(), origin }
    }

    /// The number of shards.
    #[must_use]
    pub fn shards(&self) -> u16 {
        u16::try_from(self.shared.inboxes.len()).expect("made from a u16")
    }

    /// The state of a core's inbox, read without asking the core; `None` if there is no such core.
    #[must_use]
    pub fn inbox_counts(&self, core: u16) -> Option<InboxCounts> {
        let inbox = self.shared.inboxes.get(usize::from(core))?;
        let (len, len_max) = (inbox.len(), inbox.capacity());
        Some(InboxCounts { len, len_max, lost_blobs: self.shared.lost_blobs.of(core) })
    }

    /// What a core does and stores. A busy core answers late: the caller sets the timeout.
    ///
    /// # Errors
    /// `Overloaded`, `Stopped`.
    ///
    /// # Panics
    /// If there is no such core.
    pub async fn core_counts(&self, core: u16) -> Result<CoreCounts> {
        self.send_request(ShardId(core), |reply| Request::CoreCounts { reply }).await
    }

    /// A number that grows whenever a shard loses a blob; 1 if none was lost since the start. As
    /// long as it is the same, blobs that were present still are.
    #[must_use]
    pub fn loss_generation(&self) -> u64 {
        1 + self.shared.lost_blobs.total()
    }

    /// As [`Self::loss_generation`], without the blobs of disks that leave service.
    #[must_use]
    pub fn damage_generation(&self) -> u64 {
        self.shared.lost_blobs.damaged()
    }

    /// As [`Self::loss_generation`], for blobs that were used without a lease. Never equals it.
    #[must_use]
    pub fn eviction_generation(&self) -> u64 {
        (self.loss_generation() + self.shared.lost_blobs.evicted_early()) | 1 << 63
    }

    /// Refuses further requests. The cores still answer those in flight.
    pub fn close(&self) {
        for inbox in self.shared.inboxes.iter() {
            inbox.close();
        }
    }
}

/// The futures of this handle are `Send`, which the gRPC services need.
const _: fn() = || {
    fn is_send<T: Send + 'static>(_: T) {}
    let get = |store: Store, digest| is_send(async move { store.get(digest).await.is_ok() });
    let _ = get;
};
