//! [`TierHandle`]: the handle to one tier, for any thread. Each method runs its request in the
//! tier's [`RequestPool`]. There, small requests share calls by a [`Batcher`].

use crate::{
    Batcher, Cas, CombinedQueries, RequestPool,
    cluster::DirectCalls,
    tier::{
        context::{TierConfig, TierContext},
        counters::TierCounters,
        fetch::{self, SmallFetch},
        fetch_requests::{self, SmallRequest},
        fetch_table::FetchTable,
        presence::{self, PRESENCE_CALL_BYTES_MAX, PresenceQuery},
        proxy::proxy_to_reader,
        small_writes::{self, SmallWrite},
    },
    transfer::STREAMED_BLOB_BYTES_MIN,
    transfer_threads::{Caller, TransferKey},
};
use base::{
    blob_error::BlobError,
    clock::Clock,
    digest::Digest,
    tier::{Tier, TierError, results::InlineOutputs},
    trace::{self, Span},
};
use bytes::Bytes;
use futures_util::future::join4;
use proto::reapi::ActionResult;
use std::{
    sync::Arc,
    time::{Duration, SystemTime},
};
use store::{
    PartialBlob, Store, blob::Result, shard::StoreUser, streams::unstored_blob::UnstoredBlob,
};
use tokio::sync::{oneshot, watch};

/// Pieces of an [`UnstoredBlob`] that wait for its reader.
const UNSTORED_PIECES_MAX: usize = 8;
/// How long another node waits for the first bytes of a fetch, which may itself wait for that node.
const JOIN_WAIT_MAX: Duration = Duration::from_secs(1);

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
    context: TierContext,
    pool: RequestPool,
    small_reads: Arc<Batcher<SmallFetch>>,
    small_writes: Arc<Batcher<SmallWrite>>,
    presence: Arc<Batcher<PresenceQuery>>,
    /// Set on a data core, if the tier is the cluster.
    direct_calls: Option<Arc<dyn DirectCalls>>,
    /// Whether requests lease blobs at other nodes.
    takes_leases: bool,
}

impl TierHandle {
    /// Returns the handle and its work, which must run on the tier thread and ends with the last
    /// handle. `role` names the tier in errors.
    pub(crate) fn new(
        role: &'static str,
        client: Arc<dyn Tier>,
        store: Store,
        config: TierConfig,
    ) -> (Self, impl Future<Output = ()> + Send) {
        let table = Arc::new(FetchTable::new(&config, Clock::start()));
        let properties = client.properties();
        let is_distant = client.sharded().is_none();
        let context =
            TierContext { role, client, properties, store, counters: Arc::default(), table };
        let (pool, requests) = RequestPool::new(config.jobs_max);
        let reader = context.clone();
        let (small_reads, read_calls) = Batcher::new(
            CombinedQueries::new(properties.batch_bytes_max).at_distance(is_distant),
            move |fetches, call| fetch::fetch_small(reader.clone(), fetches, Some(call)),
        );
        let writer = context.clone();
        let (small_writes, write_calls) = Batcher::new(
            CombinedQueries::new(properties.batch_bytes_max).at_distance(is_distant),
            move |writes, call| small_writes::write_together(writer.clone(), writes, call),
        );
        let finder = context.clone();
        let (presence, presence_calls) = Batcher::new(
            CombinedQueries::new(PRESENCE_CALL_BYTES_MAX).at_distance(is_distant),
            move |queries, call| presence::query_together(finder.clone(), queries, call),
        );
        let shared = Arc::new(SharedTier {
            context,
            pool,
            small_reads: small_reads.into(),
            small_writes: small_writes.into(),
            presence: presence.into(),
            direct_calls: None,
            takes_leases: true,
        });
        (Self { shared }, async {
            join4(requests, read_calls, write_calls, presence_calls).await.0
        })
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
        digest.size() >= self.shared.context.properties.blob_bytes_min
    }

    /// Whether to use [`TierHandle::fetch`] for a blob, instead of [`TierHandle::fetch_many`] and
    /// [`TierHandle::read_many`].
    #[must_use]
    pub fn is_large(&self, digest: &Digest) -> bool {
        digest.size() > self.shared.context.properties.batch_bytes_max.min(STREAMED_BLOB_BYTES_MIN)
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
        let (reply, subscription) = oneshot::channel();
        drop(self.run(TransferKey::of([&digest]), span.as_ref(), |tier| {
            fetch_requests::serve_large(tier.context.clone(), digest, options, reply)
        })?);
        let mut subscription = subscription.await.map_err(|_| BlobError::Stopped)?;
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
        let mut subscription = self.shared.context.table.subscribe(&digest)?;
        let waited = self.run(TransferKey::SMALL, None, |_| async move {
            let started = subscription.wait_for(|phase| !matches!(phase, FetchPhase::Requested));
            drop(tokio::time::timeout(JOIN_WAIT_MAX, started).await);
            subscription
        });
        let subscription = waited.ok()?.await.ok()?;
        let FetchPhase::Receiving(partial_blob) = subscription.borrow().clone() else {
            return None;
        };
        Some(BlobFetch { partial_blob, _subscription: subscription, _span: None })
    }

    /// Reads a large blob for which the store has no capacity.
    ///
    /// # Errors
    /// `Overloaded`. What else may fail is reported with the pieces.
    pub(crate) fn read_unstored(&self, digest: Digest) -> Result<UnstoredBlob> {
        Ok(UnstoredBlob::new(digest, self.stream_pieces(digest, false)?))
    }

    /// Streams a large blob from its replica, which verifies it, without storing or hashing it.
    /// `None` unless this is the first read of a blob that other nodes keep: most are read once,
    /// and storing one costs more than reading it twice. If its first piece fails, fetch the blob.
    pub(crate) fn proxy_first_read(&self, digest: Digest) -> Option<UnstoredBlob> {
        let TierContext { table, client, .. } = &self.shared.context;
        if !client.sharded()?.keeps(&digest) || table.history.was_read(&digest) {
            return None;
        }
        table.history.note_read(&digest);
        Some(UnstoredBlob::verified(digest, self.stream_pieces(digest, true).ok()?))
    }

    /// With `is_proxied`, a replica vouches for the bytes.
    fn stream_pieces(
        &self,
        digest: Digest,
        is_proxied: bool,
    ) -> Result<async_channel::Receiver<Result<Bytes>>> {
        let span = self.start_span("tier.read", 1);
        let (sender, pieces) = async_channel::bounded(UNSTORED_PIECES_MAX);
        drop(self.run(TransferKey::of([&digest]), span.as_ref(), |tier| async move {
            match is_proxied {
                true => proxy_to_reader(&tier.context, digest, &sender).await,
                false => fetch::stream_to_reader(&tier.context, digest, &sender).await,
            }
        })?);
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
        let blobs = self.run(TransferKey::of(&request.digests), span, |tier| async move {
            fetch_requests::serve_small(&tier.context, &tier.small_reads, request).await
        });
        blobs?.await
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
        // A direct read stores nothing, so it is only for the first read of another node's blob.
        let is_direct = |digest: Digest| tier.keeps(&digest) && !history.was_read(&digest);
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

    /// Whether the tier may report a blob present that it can't supply.
    pub(crate) fn has_sent_corrupt_blobs(&self) -> bool {
        self.counters().corrupt.get() > 0
    }

    /// The reads of blobs that were missing or corrupt, since the start.
    pub(crate) fn failed_reads(&self) -> u64 {
        self.shared.context.table.history.failures()
    }

    /// Returns the digests that the tier does not have.
    pub async fn find_missing(&self, digests: Vec<Digest>) -> Result<Vec<Digest>> {
        let span = self.start_span("tier.find_missing", digests.len());
        // A direct query does not know which blobs are reported present but cannot be read.
        if let Some(direct_calls) = &self.shared.direct_calls
            && !self.shared.context.table.history.has_failed(&digests)
            && let Some(missing) = direct_calls.find_missing(&digests).await
        {
            return Ok(missing);
        }
        let missing = self.run(TransferKey::SMALL, span.as_ref(), |tier| async move {
            presence::find_missing(&tier.context, &tier.presence, digests).await
        });
        missing?.await?
    }

    /// Returns the blobs that are known to be corrupt upstream, or that the tier claims to have
    /// and does not give. They have to be written even where the tier says it has them.
    #[must_use]
    pub fn find_corrupt(&self, digests: &[Digest]) -> Vec<Digest> {
        self.shared.context.table.find_corrupt(digests)
    }

    /// Records that these blobs were written upstream past this handle.
    pub fn mark_written(&self, digests: &[Digest]) {
        digests.iter().for_each(|digest| self.shared.context.table.mark_written(digest));
    }

    /// The number of requests in the longest queue, and its limit.
    #[must_use]
    pub fn waiting_requests(&self) -> (usize, usize) {
        self.shared.pool.waiting()
    }

    /// Writes those blobs of `source` that the tier lacks.
    ///
    /// # Errors
    /// `Upstream`, `Overloaded`, and the store's.
    pub(crate) async fn write_missing(&self, source: Cas, mut digests: Vec<Digest>) -> Result<()> {
        let span = self.start_span("tier.write", digests.len());
        digests.sort_unstable();
        digests.dedup();
        let results = self.run(TransferKey::of(&digests), span.as_ref(), |tier| async move {
            tier.context.write(&source, &digests, true).await
        });
        // A failure of the tier outweighs a blob that the source lacks.
        let errors = results?.await?.into_iter().filter_map(Result::err);
        errors.min_by_key(|error| matches!(error, BlobError::NotFound(_))).map_or(Ok(()), Err)
    }

    /// Writes these blobs; one answer for each, in order.
    ///
    /// # Errors
    /// `Overloaded` for the whole call; `Upstream` for one blob.
    pub async fn write_many(&self, blobs: Vec<(Digest, Bytes)>) -> Result<Vec<Result<()>>> {
        let span = self.start_span("tier.write_many", blobs.len());
        let key = TransferKey::of(blobs.iter().map(|(digest, _)| digest));
        let results = self.run(key, span.as_ref(), |tier| async move {
            small_writes::write(&tier.context, &tier.small_writes, blobs).await
        });
        results?.await?
    }

    /// Reads the result of an action, whose blobs may be missing. With `patience`, this fails
    /// unless the tier has given a definite answer by then.
    pub async fn get_action_result(
        &self,
        instance: &str,
        action: Digest,
        inline: Option<&InlineOutputs>,
        patience: Option<Duration>,
    ) -> Result<Option<ActionResult>> {
        let (instance, span) = (instance.to_owned(), self.start_span("tier.get_action", 1));
        let inline = inline.cloned();
        let (reply, result) = oneshot::channel();
        drop(self.run(TransferKey::SMALL, span.as_ref(), |tier| async move {
            fetch::fetch_action_result(&tier.context, &instance, action, inline, patience, reply)
                .await;
        })?);
        result.await.map_err(|_| BlobError::Stopped)?
    }

    /// Stores the result of an action. The tier must have its blobs already. `written_at` is the
    /// time of the client's write, if that has waited at an edge.
    pub async fn put_action_result(
        &self,
        instance: &str,
        action: Digest,
        result: &ActionResult,
        written_at: Option<SystemTime>,
    ) -> Result<()> {
        let (instance, result) = (instance.to_owned(), result.clone());
        let span = self.start_span("tier.put_action", 1);
        let stored = self.run(TransferKey::SMALL, span.as_ref(), |tier| async move {
            let client = &tier.context.client;
            let stored = match written_at {
                Some(time) => client.put_delayed_result(&instance, action, result, time).await,
                None => client.put_action_result(&instance, action, result).await,
            };
            match stored {
                Err(TierError::Unsupported(_)) => Ok(()),
                stored => stored.map_err(|error| tier.context.blob_error(action, error)),
            }
        });
        stored?.await?
    }

    /// A span from the request to its answer, where the caller's request is traced.
    fn start_span(&self, name: &'static str, blobs: usize) -> Option<Span> {
        trace::start_upstream_span(name, self.shared.context.client.name(), blobs)
    }

    /// See [`RequestPool::run`].
    fn run<T: Send + 'static, F: Future<Output = T> + Send + 'static>(
        &self,
        key: TransferKey,
        span: Option<&Span>,
        request: impl FnOnce(Arc<SharedTier>) -> F,
    ) -> Result<impl Future<Output = Result<T>>> {
        let takes_leases = self.shared.takes_leases;
        let caller = Caller { span: trace::context_of(span), takes_leases };
        self.shared.pool.run(key, caller, request(self.shared.clone()))
    }
}
