//! [`TierHandle`]: the handle to one tier, for any thread. It sends requests to the loop on the
//! tier thread ([`crate::tier::request_loop`]) and waits for the responses. A read of many bytes
//! starts on a transfer thread instead, while that has a free slot.

use crate::{
    BlobSource, Cas, MemoryBlobs, Tier,
    cluster::{DirectCalls, with_leases},
    tier::{
        counters::TierCounters,
        fetch_requests::{self, SmallRequest},
        fetch_table::FetchTable,
        request_loop::{Caller, TierConfig, TierContext, TierLoop},
    },
    transfer::STREAMED_BLOB_BYTES_MIN,
    transfer_threads::{TransferKey, TransferSlot, TransferSlots},
};
use base::{
    digest::Digest,
    env::clock::Clock,
    trace::{self, Span},
};
use bytes::Bytes;
use proto::reapi::ActionResult;
use std::{sync::Arc, time::Duration};
use store::{
    PartialBlob, Store,
    blob::{BlobError, Result},
    shard::StoreUser,
    streams::unstored_blob::UnstoredBlob,
};
use tokio::sync::{oneshot, watch};

/// Requests that wait for the loop; one more is refused with `Overloaded`.
const REQUESTS_MAX: usize = 4096;

/// Pieces of an [`UnstoredBlob`] that wait for its reader.
const UNSTORED_PIECES_MAX: usize = 8;
/// Reads that each transfer thread serves without the loop. Further ones go through it.
const READ_SLOTS: usize = 32;

/// How far the fetch of a large blob is.
#[derive(Clone)]
pub(crate) enum FetchPhase {
    /// The tier has not answered yet.
    Requested,
    /// The first bytes are here.
    Receiving(PartialBlob),
    /// The fetch failed before its first byte.
    Failed(BlobError),
}

/// A subscription to a fetch. The fetch is cancelled when the last subscription is dropped.
pub(crate) type FetchSubscription = watch::Receiver<FetchPhase>;

pub(crate) type Reply<T> = oneshot::Sender<T>;

/// How a request fetches blobs.
#[derive(Clone, Copy)]
pub(crate) struct FetchOptions {
    /// Whose quota and leases apply to the blobs that are stored.
    pub(crate) user: StoreUser,
    /// Whether to query the tier even if it lacked the blob a moment ago.
    pub(crate) bypass_absence_cache: bool,
}

/// What the loop can do.
pub(crate) enum TierRequest {
    Fetch {
        digest: Digest,
        options: FetchOptions,
        reply: Reply<FetchSubscription>,
    },
    /// Subscribes to a running fetch, once its first bytes are here.
    JoinFetch {
        digest: Digest,
        reply: Reply<FetchSubscription>,
    },
    /// Streams a blob to a reader.
    ReadUnstored {
        digest: Digest,
        /// Whether a replica vouches for the bytes, so that the reader does not hash them.
        is_proxied: bool,
        pieces: async_channel::Sender<Result<Bytes>>,
        reply: Reply<()>,
    },
    FetchMany {
        request: SmallRequest,
        reply: Reply<Vec<Result<Bytes>>>,
    },
    FindMissing {
        digests: Vec<Digest>,
        reply: Reply<Result<Vec<Digest>>>,
    },
    Write {
        source: Box<dyn BlobSource>,
        digests: Vec<Digest>,
        /// Whether to skip the blobs that the tier has.
        is_checked: bool,
        reply: Reply<Vec<Result<()>>>,
    },
    GetActionResult {
        instance: String,
        action: Digest,
        patience: Option<Duration>,
        reply: Reply<Result<Option<ActionResult>>>,
    },
    PutActionResult {
        instance: String,
        action: Digest,
        result: Box<ActionResult>,
        reply: Reply<Result<()>>,
    },
}

/// A large blob on its way to this node, which can be read while it arrives. Hold it as long as the
/// blob is needed: the fetch is cancelled when the last one is dropped.
pub(crate) struct BlobFetch {
    partial_blob: PartialBlob,
    _subscription: FetchSubscription,
    /// Ends with the fetch.
    _span: Option<Span>,
}

impl BlobFetch {
    /// The bytes that have arrived.
    #[must_use]
    pub(crate) fn partial_blob(&self) -> PartialBlob {
        self.partial_blob.clone()
    }

    /// Waits until this node's store has the whole blob.
    ///
    /// # Errors
    /// `NotFound` where the tier sent other bytes, `Upstream` where the stream broke, and the
    /// store's.
    pub(crate) async fn wait_until_stored(mut self, digest: Digest) -> Result<()> {
        match self.partial_blob.wait_for_outcome().await {
            Err(BlobError::Mismatch(_)) => Err(BlobError::NotFound(digest)),
            Err(BlobError::Incomplete(_)) => Err(BlobError::upstream_interrupted()),
            outcome => outcome,
        }
    }
}

/// A handle to one tier: the upstream cache, or other nodes. Cheap to clone.
#[derive(Clone)]
pub struct TierHandle {
    shared: Arc<SharedTier>,
}

/// What the handles of one core have in common.
#[derive(Clone)]
struct SharedTier {
    requests: async_channel::Sender<(Caller, TierRequest)>,
    batch_bytes_max: u64,
    context: TierContext,
    slots: TransferSlots,
    /// Set on a data core, if the tier is the cluster.
    direct_calls: Option<Arc<dyn DirectCalls>>,
    /// Whether requests lease blobs at other nodes.
    takes_leases: bool,
}

impl TierHandle {
    /// Returns the handle and its loop, which must run on the tier thread. `role` names the tier in
    /// errors.
    pub(crate) fn new(
        role: &'static str,
        client: Arc<dyn Tier>,
        store: Store,
        config: TierConfig,
    ) -> (Self, impl Future<Output = ()> + Send) {
        let (requests, inbox) = async_channel::bounded(REQUESTS_MAX);
        let table = Arc::new(FetchTable::new(&config, Clock::start()));
        let batch_bytes_max = client.batch_bytes_max();
        let context = TierContext { role, client, store, counters: Arc::default(), table };
        let request_loop = TierLoop::new(context.clone(), config.jobs_max);
        let slots = TransferSlots::default();
        let shared = SharedTier {
            requests,
            batch_bytes_max,
            context,
            slots: slots.clone(),
            direct_calls: None,
            takes_leases: true,
        };
        let run = async move {
            slots.open(READ_SLOTS);
            request_loop.run(inbox).await;
        };
        (Self { shared: Arc::new(shared) }, run)
    }

    /// The same tier for one core. Cores that shared a reference count would contend for it.
    #[must_use]
    pub fn for_core(&self) -> Self {
        Self { shared: Arc::new(SharedTier::clone(&self.shared)) }
    }

    /// The cluster for one core and one kind of caller. Small queries use `direct_calls`.
    #[must_use]
    pub fn for_callers(
        &self,
        direct_calls: Option<Arc<dyn DirectCalls>>,
        takes_leases: bool,
    ) -> Self {
        let shared = SharedTier { direct_calls, takes_leases, ..(*self.shared).clone() };
        Self { shared: Arc::new(shared) }
    }

    /// The tier itself, to be called on the tier thread.
    #[must_use]
    pub fn client(&self) -> &dyn Tier {
        &*self.shared.context.client
    }

    /// The name in logs and metrics.
    #[must_use]
    pub fn name(&self) -> &str {
        self.shared.context.client.name()
    }

    /// The counters since the node started.
    #[must_use]
    pub fn counters(&self) -> &TierCounters {
        &self.shared.context.counters
    }

    /// Whether the tier can have such a blob at all.
    pub(crate) fn may_have(&self, digest: &Digest) -> bool {
        self.shared.context.client.may_have(digest)
    }

    /// Whether to use [`TierHandle::fetch`] for a blob, instead of [`TierHandle::fetch_many`] and
    /// [`TierHandle::read_many`].
    #[must_use]
    pub fn is_large(&self, digest: &Digest) -> bool {
        digest.size() > self.shared.batch_bytes_max.min(STREAMED_BLOB_BYTES_MIN)
    }

    /// Starts to fetch a large blob into the store, or joins a fetch that runs. Returns when the
    /// first bytes are here.
    ///
    /// # Errors
    /// `NotFound` where the tier does not have it; `Upstream`, `Overloaded`.
    pub(crate) async fn fetch(&self, digest: Digest, options: FetchOptions) -> Result<BlobFetch> {
        let mut span = self.start_span("tier.read", 1);
        if let Some(span) = &mut span {
            span.set("ringforge.bytes", digest.size());
        }
        let mut subscription = if let Some(slot) = self.reserve_slot(&[digest]) {
            let (reply, subscription) = oneshot::channel();
            let context = self.shared.context.clone();
            let serve = fetch_requests::serve_large(context, digest, options, reply);
            self.spawn(slot, span.as_ref(), serve);
            subscription.await.map_err(|_| BlobError::Stopped)?
        } else {
            let request = |reply| TierRequest::Fetch { digest, options, reply };
            self.send_request(span.as_ref(), request).await?
        };
        let answered = subscription.wait_for(|phase| !matches!(phase, FetchPhase::Requested)).await;
        let phase = answered.map(|phase| phase.clone()).map_err(|_| BlobError::Stopped)?;
        match phase {
            FetchPhase::Receiving(partial_blob) => {
                Ok(BlobFetch { partial_blob, _subscription: subscription, _span: span })
            }
            FetchPhase::Failed(error) => Err(error),
            FetchPhase::Requested => Err(BlobError::Stopped),
        }
    }

    /// Joins the fetch of a large blob, if one is running and gets its first bytes soon.
    pub(crate) async fn join_fetch(&self, digest: Digest) -> Option<BlobFetch> {
        let request = |reply| TierRequest::JoinFetch { digest, reply };
        let subscription = self.send_request(None, request).await.ok()?;
        let FetchPhase::Receiving(partial_blob) = subscription.borrow().clone() else {
            return None;
        };
        Some(BlobFetch { partial_blob, _subscription: subscription, _span: None })
    }

    /// Reads a large blob for which the store has no capacity.
    ///
    /// # Errors
    /// `Overloaded`. What else may fail is reported with the pieces.
    pub(crate) async fn read_unstored(&self, digest: Digest) -> Result<UnstoredBlob> {
        Ok(UnstoredBlob::new(digest, self.stream_pieces(digest, false).await?))
    }

    /// Streams a large blob from its replica, which verifies it, without storing or hashing it.
    /// `None` unless this is the first read of a blob that other nodes keep: most are read once,
    /// and storing one costs more than reading it twice. If its first piece fails, fetch the blob.
    pub(crate) async fn proxy_first_read(&self, digest: Digest) -> Option<UnstoredBlob> {
        let TierContext { table, client, .. } = &self.shared.context;
        if !client.sharded()?.keeps(&digest) || table.history.was_read(&digest) {
            return None;
        }
        table.history.note_read(&digest);
        Some(UnstoredBlob::verified(digest, self.stream_pieces(digest, true).await.ok()?))
    }

    async fn stream_pieces(
        &self,
        digest: Digest,
        is_proxied: bool,
    ) -> Result<async_channel::Receiver<Result<Bytes>>> {
        let span = self.start_span("tier.read", 1);
        let (sender, pieces) = async_channel::bounded(UNSTORED_PIECES_MAX);
        if let Some(slot) = self.reserve_slot(&[digest]) {
            let context = self.shared.context.clone();
            let read = async move { context.read_unstored(digest, is_proxied, &sender).await };
            self.spawn(slot, span.as_ref(), read);
            return Ok(pieces);
        }
        let request =
            |reply| TierRequest::ReadUnstored { digest, is_proxied, pieces: sender, reply };
        self.send_request(span.as_ref(), request).await?;
        Ok(pieces)
    }

    /// Fetches small blobs into the store, and returns them; one answer for each, in order.
    ///
    /// # Errors
    /// `Overloaded` for the whole call; `NotFound` and `Upstream` for one blob.
    pub(crate) async fn fetch_many(
        &self,
        digests: Vec<Digest>,
        options: FetchOptions,
    ) -> Result<Vec<Result<Bytes>>> {
        let span = self.start_span("tier.read_many", digests.len());
        self.request_small(span.as_ref(), SmallRequest { digests, options, is_read: false }).await
    }

    async fn request_small(
        &self,
        span: Option<&Span>,
        request: SmallRequest,
    ) -> Result<Vec<Result<Bytes>>> {
        let Some(slot) = self.reserve_slot(&request.digests) else {
            return self
                .send_request(span, |reply| TierRequest::FetchMany { request, reply })
                .await;
        };
        let (reply, blobs) = oneshot::channel();
        let context = self.shared.context.clone();
        self.spawn(slot, span, fetch_requests::serve_small(context, request, reply));
        blobs.await.map_err(|_| BlobError::Stopped)
    }

    /// Reads small blobs; one answer for each, in order. A blob that the tier keeps is stored only
    /// at its second read, because storing it costs more than reading it.
    ///
    /// # Errors
    /// As [`Self::fetch_many`].
    pub(crate) async fn read_many(
        &self,
        digests: Vec<Digest>,
        options: FetchOptions,
    ) -> Result<Vec<Result<Bytes>>> {
        let span = self.start_span("tier.read_many", digests.len());
        let request = |digests: Vec<Digest>| {
            self.request_small(span.as_ref(), SmallRequest { digests, options, is_read: true })
        };
        let TierContext { table, counters, client, .. } = &self.shared.context;
        let history = &table.history;
        let direct_calls = &self.shared.direct_calls;
        let Some((direct_calls, tier)) = direct_calls.as_ref().zip(client.sharded()) else {
            return request(digests).await;
        };
        // The loop stores what is read again, and what belongs to this node.
        let is_direct = |digest: &Digest| tier.keeps(digest) && !history.was_read(digest);
        let read = direct_calls.read_blobs(&digests, &is_direct).await;
        let mut others = Vec::new();
        for (digest, blob) in digests.into_iter().zip(&read) {
            match blob {
                Some(_) => {
                    history.note_read(&digest);
                    counters.count_fetched(digest);
                }
                None => others.push(digest),
            }
        }
        let mut rest = Vec::new().into_iter();
        if !others.is_empty() {
            rest = request(others).await?.into_iter();
        }
        let answer = |blob: Option<Bytes>| match blob {
            Some(blob) => Ok(blob),
            None => rest.next().unwrap_or(Err(BlobError::Stopped)),
        };
        Ok(read.into_iter().map(answer).collect())
    }

    /// The reads of blobs that were missing or corrupt, since the start.
    pub(crate) fn failed_reads(&self) -> u64 {
        self.shared.context.table.history.failures()
    }

    /// Returns the digests that the tier does not have.
    pub async fn find_missing(&self, digests: Vec<Digest>) -> Result<Vec<Digest>> {
        let span = self.start_span("tier.find_missing", digests.len());
        // Only the loop knows which blobs are reported present but cannot be read.
        if let Some(direct_calls) = &self.shared.direct_calls
            && !self.shared.context.table.history.has_failed(&digests)
            && let Some(missing) = direct_calls.find_missing(&digests).await
        {
            return Ok(missing);
        }
        let request = |reply| TierRequest::FindMissing { digests, reply };
        self.send_request(span.as_ref(), request).await?
    }

    /// Returns the blobs that are known to be corrupt upstream, or that the tier claims to have
    /// and does not give. They have to be written even where the tier says it has them.
    #[must_use]
    pub fn find_corrupt(&self, digests: &[Digest]) -> Vec<Digest> {
        self.shared.context.table.find_corrupt(digests)
    }

    /// Records that these blobs were written upstream without the loop.
    pub fn mark_written(&self, digests: &[Digest]) {
        digests.iter().for_each(|digest| self.shared.context.table.mark_written(digest));
    }

    /// The number of requests that wait for the loop, and its maximum.
    #[must_use]
    pub fn waiting_requests(&self) -> (usize, usize) {
        (self.shared.requests.len(), REQUESTS_MAX)
    }

    /// Writes those blobs of `source` that the tier lacks.
    ///
    /// # Errors
    /// `Upstream`, `Overloaded`, and the store's.
    pub(crate) async fn write_missing(&self, source: Cas, mut digests: Vec<Digest>) -> Result<()> {
        let (span, source) = (self.start_span("tier.write", digests.len()), Box::new(source));
        digests.sort_unstable();
        digests.dedup();
        let request = |reply| TierRequest::Write { source, digests, is_checked: true, reply };
        let results = self.send_request(span.as_ref(), request).await?;
        // A failure of the tier outweighs a blob that the source lacks.
        let errors = results.into_iter().filter_map(Result::err);
        errors.min_by_key(|error| matches!(error, BlobError::NotFound(_))).map_or(Ok(()), Err)
    }

    /// Writes these blobs; one answer for each, in order.
    ///
    /// # Errors
    /// `Overloaded` for the whole call; `Upstream` for one blob.
    pub async fn write_many(&self, blobs: Vec<(Digest, Bytes)>) -> Result<Vec<Result<()>>> {
        let span = self.start_span("tier.write_many", blobs.len());
        let digests = blobs.iter().map(|(digest, _)| *digest).collect();
        let source = Box::new(MemoryBlobs(blobs.into_iter().collect()));
        let request = |reply| TierRequest::Write { source, digests, is_checked: false, reply };
        self.send_request(span.as_ref(), request).await
    }

    /// Reads the result of an action, whose blobs may be missing. With `patience`, this fails
    /// unless the tier has given a definite answer by then.
    pub async fn get_action_result(
        &self,
        instance: &str,
        action: Digest,
        patience: Option<Duration>,
    ) -> Result<Option<ActionResult>> {
        let (instance, span) = (instance.to_owned(), self.start_span("tier.get_action", 1));
        let request = |reply| TierRequest::GetActionResult { instance, action, patience, reply };
        self.send_request(span.as_ref(), request).await?
    }

    /// Stores the result of an action. The tier must have its blobs already.
    pub async fn put_action_result(
        &self,
        instance: &str,
        action: Digest,
        result: &ActionResult,
    ) -> Result<()> {
        let (instance, result) = (instance.to_owned(), Box::new(result.clone()));
        let span = self.start_span("tier.put_action", 1);
        let request = |reply| TierRequest::PutActionResult { instance, action, result, reply };
        self.send_request(span.as_ref(), request).await?
    }

    /// Refuses all further requests.
    pub fn close(&self) {
        self.shared.requests.close();
    }

    /// A span from the request to its answer, where the caller's request is traced.
    fn start_span(&self, name: &'static str, blobs: usize) -> Option<Span> {
        trace::start_upstream_span(name, self.shared.context.client.name(), blobs)
    }

    /// `None` leaves the request to the loop, which refuses it once the handle is closed.
    fn reserve_slot(&self, digests: &[Digest]) -> Option<TransferSlot<'_>> {
        let slot = self.shared.slots.reserve(TransferKey::of(digests));
        slot.filter(|_| !self.shared.requests.is_closed())
    }

    fn spawn(
        &self,
        slot: TransferSlot<'_>,
        span: Option<&Span>,
        read: impl Future<Output = ()> + Send + 'static,
    ) {
        let read = with_leases(self.shared.takes_leases, read);
        slot.spawn(trace::in_context(trace::context_of(span), read));
    }

    async fn send_request<T>(
        &self,
        span: Option<&Span>,
        request: impl FnOnce(Reply<T>) -> TierRequest,
    ) -> Result<T> {
        use async_channel::TrySendError::{Closed, Full};
        let (reply, answer) = oneshot::channel();
        let caller =
            Caller { span: trace::context_of(span), takes_leases: self.shared.takes_leases };
        self.shared.requests.try_send((caller, request(reply))).map_err(
            |refused| match refused {
                Full(_) => BlobError::Overloaded,
                Closed(_) => BlobError::Stopped,
            },
        )?;
        answer.await.map_err(|_| BlobError::Stopped)
    }
}
