//! The loop that serves one core's inbox. It takes as many requests and uploads at a time as the
//! limits allow; further requests wait in the inbox, and [`Store`](crate::Store) refuses
//! what does not fit there.

use crate::{
    blob::{
        BlobError, BlobSource, FillProgress, Result,
        hash_queue::QueuedHasher,
        source::{FillObserver, UploadChunk, UploadReceiver},
    },
    handle::CoreInbox,
    inbox::InboxReceiver,
    local_core::DIRECT_WORK_MAX,
    request::{
        CoreCounts, OriginThread, QueuedRequest, Reply, Request, RequestCounts, RequestOrigin,
        UploadConnection, UploadName,
    },
    shard::{LostBlobs, Shard},
};
use base::{
    digest::{Digest, HASH_BYTES},
    env::{
        Env,
        executor::{self, SchedulingClass},
    },
    limits::{Limits, UPLOAD_QUEUE_CHUNKS_MAX},
    trace::{self, SpanContext},
};
use futures_util::{
    future::{Either, LocalBoxFuture},
    stream::{FuturesUnordered, Stream, StreamExt},
};
use std::{
    cell::{Cell, RefCell},
    collections::HashMap,
    pin::Pin,
    rc::Rc,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    task::{Context, Poll},
    time::Duration,
};
use tokio::sync::watch;

/// Time between syncs if durability is `epoch`: a power failure loses at most the writes of this
/// time.
const EPOCH_SYNC_INTERVAL: Duration = Duration::from_secs(1);
/// Requests that join the work in flight before that goes on. The blobs that they bring are hashed
/// and written together.
const JOINING_REQUESTS_MAX: usize = 32;

/// One core's shard and the uploads that are open on it.
pub(crate) struct CoreLoop {
    core: u16,
    shard: Rc<Shard>,
    env: Rc<Env>,
    limits: Limits,
    uploads: RefCell<HashMap<UploadName, OpenUpload>>,
    requests: Cell<RequestCounts>,
    /// Work of direct calls since the loop's last turn.
    direct_work: Cell<u64>,
}

/// An unfinished upload.
struct OpenUpload {
    committed_bytes: Arc<AtomicU64>,
    /// Set while no connection has the upload, with the time since when.
    parked: Option<(UploadConnection, Duration)>,
}

/// What the loop looks at first.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PollOrder {
    /// Work in flight, because finished work makes room, then requests.
    WorkFirst,
    RequestsFirst,
    /// There is no room for another request.
    OnlyWork,
}

impl PollOrder {
    /// The order after `joining` requests have joined the work in flight one after the other.
    const fn new(is_full: bool, joining: usize) -> Self {
        match joining {
            _ if is_full => Self::OnlyWork,
            0 | JOINING_REQUESTS_MAX => Self::WorkFirst,
            _ => Self::RequestsFirst,
        }
    }
}

/// What the loop does next.
enum LoopEvent {
    RequestReceived(QueuedRequest),
    WorkFinished,
    InboxClosed,
}

impl CoreLoop {
    pub(crate) fn new(core: u16, shard: Rc<Shard>, env: Rc<Env>, limits: Limits) -> Self {
        let (uploads, requests, direct_work) = Default::default();
        Self { core, shard, env, limits, uploads, requests, direct_work }
    }

    /// The shard, for direct calls.
    pub(crate) fn shard(&self) -> &Shard {
        &self.shard
    }

    /// Whether this is the core with this number in the store that counts its losses there.
    pub(crate) fn is_core_of(&self, core: u16, lost_blobs: &LostBlobs) -> bool {
        self.core == core && self.shard.counts_losses_in(lost_blobs)
    }

    /// Serves a request of this thread at once. `None` if the request has to go through the inbox:
    /// it would wait, or the loop has to have a turn first.
    pub(crate) fn serve_directly<T>(
        &self,
        origin: RequestOrigin,
        work: u64,
        serve: impl FnOnce(&Self) -> Option<T>,
    ) -> Option<T> {
        let direct_work = self.direct_work.get().saturating_add(work);
        if direct_work > DIRECT_WORK_MAX {
            return None;
        }
        self.direct_work.set(direct_work);
        let answer = self.shard.as_user(origin.user, || serve(self))?;
        self.count_request(origin);
        Some(answer)
    }

    fn count_request(&self, origin: RequestOrigin) {
        let mut requests = self.requests.get();
        requests.count_request(origin.thread, self.core);
        self.requests.set(requests);
    }

    /// Serves requests until the inbox is closed and nothing is in flight.
    pub(crate) async fn run(self: &Rc<Self>, inbox: CoreInbox) {
        let mut requests = Box::pin(inbox.requests);
        let mut in_flight = FuturesUnordered::new();
        let mut uploads: FuturesUnordered<LocalBoxFuture<'_, ()>> = FuturesUnordered::new();
        // `joining` counts requests that have joined the work in flight one after the other.
        let (mut closed, mut joining) = (false, 0);
        loop {
            executor::yield_if_needed().await;
            let event = std::future::poll_fn(|cx| {
                self.direct_work.set(0);
                if closed && in_flight.is_empty() {
                    return Poll::Ready(LoopEvent::InboxClosed);
                }
                let is_full = closed || in_flight.len() >= self.limits.in_flight_max;
                let order = PollOrder::new(is_full, joining);
                poll_event(&mut in_flight, &mut uploads, requests.as_mut(), order, cx)
            })
            .await;
            let joined = std::mem::take(&mut joining);
            let QueuedRequest { origin, span, request } = match event {
                LoopEvent::WorkFinished => continue,
                // Uploads continue meanwhile: a request in flight may wait for what one of them
                // writes.
                LoopEvent::InboxClosed if in_flight.is_empty() => break,
                LoopEvent::InboxClosed => {
                    closed = true;
                    continue;
                }
                LoopEvent::RequestReceived(queued) => queued,
            };
            self.count_request(origin);
            match request {
                Request::AttachUpload { name, digest, reply } => {
                    if let Some(upload) = self.attach_upload(name, digest, reply) {
                        uploads.push(self.as_upload(origin, span, upload));
                    }
                }
                Request::Fill { observer, .. } if uploads.len() >= self.limits.uploads_max => {
                    finish_fill(&observer.progress, Err(BlobError::Overloaded));
                }
                Request::Fill { digest, chunks, observer } => {
                    let fill = self.clone().store_fill(digest, chunks, observer);
                    uploads.push(self.as_upload(origin, span, fill));
                }
                Request::CoreCounts { reply } => {
                    answer(reply, self.core_counts(in_flight.len(), uploads.len()));
                }
                request => {
                    // This core's own requests have just tried the page cache in a direct call.
                    let may_read = span.is_none() && origin.thread != OriginThread::Core(self.core);
                    let at_once = || self.answer_at_once(request, may_read);
                    let Some(request) = self.shard.as_user(origin.user, at_once) else { continue };
                    let hashers = self.queue_hashes(&request);
                    let work = self.shard.with_user(origin.user, self.serve(request, hashers));
                    in_flight.push(match span {
                        None => Either::Left(work),
                        span => Either::Right(Box::pin(trace::in_context(span, work))),
                    });
                    joining = joined % JOINING_REQUESTS_MAX + 1;
                }
            }
        }
    }

    /// Runs `work` among the uploads, so that small requests do not wait for its hashing.
    fn as_upload(
        &self,
        origin: RequestOrigin,
        span: Option<SpanContext>,
        work: impl Future<Output = ()> + 'static,
    ) -> LocalBoxFuture<'static, ()> {
        let shard = self.shard.clone();
        let work = async move { trace::in_context(span, shard.with_user(origin.user, work)).await };
        Box::pin(executor::in_class(SchedulingClass::Uploads, work))
    }

    fn core_counts(&self, in_flight: usize, uploads: usize) -> CoreCounts {
        CoreCounts {
            busy_time: executor::busy_time(),
            busy_poll_time: executor::busy_poll_time(),
            longest_turn: executor::longest_turn(),
            stalls: self.env.timers.stalls(),
            requests: self.requests.get(),
            in_flight,
            uploads,
            shard: self.shard.counts(),
        }
    }

    /// Syncs what was acknowledged once an epoch; never returns.
    pub(crate) async fn sync_epochs(&self) {
        loop {
            self.env.timers.sleep(EPOCH_SYNC_INTERVAL).await;
            self.shard.sync_epoch().await;
        }
    }

    /// Answers a request that needs no waiting, and returns any other. The reads of a traced
    /// request have spans, which are not made here.
    fn answer_at_once(&self, request: Request, may_read: bool) -> Option<Request> {
        let shard = &self.shard;
        match request {
            Request::FindMissing { digests, reply } => {
                answer(reply, Ok(shard.find_missing(digests)));
            }
            Request::FindByHash { named, reply } => answer(reply, shard.find_by_hash(&named)),
            Request::MarkSpare { digests } => shard.mark_spare(&digests),
            Request::ReleaseLeases { digests } => shard.release_leases(&digests),
            Request::MayEvictRecent { reply } => answer(reply, shard.may_evict_recent_blobs()),
            Request::ListBlobs { parts, reply } => answer(reply, shard.blobs_in_parts(parts)),
            Request::ListActionResults { parts, reply } => {
                answer(reply, shard.action_results_in_parts(parts));
            }
            Request::ExtendLeases { blobs, results, seconds, reply } => {
                shard.extend_leases(&blobs, &results, seconds);
                answer(reply, ());
            }
            Request::MarkResultComplete { key, record, mark } => {
                shard.mark_result_complete(&key, record, mark);
            }
            Request::ParkUpload { name, connection } => self.park_upload(&name, connection),
            Request::UploadStatus { name, reply } => answer(reply, self.committed_bytes(&name)),
            request if !may_read => return Some(request),
            Request::Get { digest, reply } => match shard.get_cached(&digest) {
                Some(content) => answer(reply, content),
                None => return Some(Request::Get { digest, reply }),
            },
            Request::GetActionResult { key, reply } => match shard.cached_action_result(&key) {
                Some(result) => answer(reply, result),
                None => return Some(Request::GetActionResult { key, reply }),
            },
            request => return Some(request),
        }
        None
    }

    /// Has the blobs of a batch hashed together with those of the requests behind it.
    fn queue_hashes(&self, request: &Request) -> Vec<QueuedHasher> {
        match request {
            Request::PutMany { blobs, is_hashed: false, .. } => self.shard.queue_hashes(blobs),
            _ => Vec::new(),
        }
    }

    /// Serves one request that may have to wait, and sends the reply. Rare requests are boxed: the
    /// future is as large as the largest, and is moved several times.
    async fn serve(&self, request: Request, hashers: Vec<QueuedHasher>) {
        let shard = &self.shard;
        match request {
            Request::Get { digest, reply } => answer(reply, shard.get(digest).await),
            Request::GetCompressed { digest, reply } => {
                answer(reply, Box::pin(shard.get_compressed(digest)).await);
            }
            Request::GetMany { digests, reply } => answer(reply, shard.read_many(digests).await),
            Request::Put { digest, bytes, reply } => {
                answer(reply, Box::pin(shard.put(digest, BlobSource::Bytes(bytes))).await);
            }
            Request::PutMany { blobs, reply, .. } => {
                answer(reply, shard.put_many(blobs, hashers).await);
            }
            Request::Read { digest, size_max, reply } => {
                answer(reply, Box::pin(shard.read(digest, size_max)).await);
            }
            Request::PrepareLinks { digests, reply } => {
                answer(reply, Box::pin(shard.prepare_links(digests)).await);
            }
            Request::AdoptFile { digest, checksums, file, reply } => {
                answer(reply, Box::pin(shard.adopt_file((digest, checksums), *file)).await);
            }
            Request::StartCompressedUpload { digest, reply } => {
                answer(reply, Box::pin(shard.start_compressed_upload(&digest)).await);
            }
            Request::AdoptCompressedUpload { digest, stream, reply } => {
                answer(reply, Box::pin(shard.adopt_compressed_upload(digest, *stream)).await);
            }
            Request::ReserveTemporary { request, reply } => {
                answer(reply, Box::pin(shard.reserve_temporary(request)).await);
            }
            Request::RemoveUnusedCopies { digests, reply } => {
                answer(reply, Box::pin(shard.remove_unused_copies(digests)).await);
            }
            Request::VerificationReport { digest, location, checksums } => {
                Box::pin(shard.record_verification(digest, location, Some(checksums))).await;
            }
            Request::VerifyFile { digest, location, reply } => {
                answer(reply, Box::pin(shard.verify_file(&digest, location)).await);
            }
            request => Box::pin(self.serve_result_request(request)).await,
        }
    }

    /// Serves a request about action results.
    async fn serve_result_request(&self, request: Request) {
        let shard = &self.shard;
        match request {
            Request::GetActionResult { key, reply } => {
                answer(reply, shard.get_action_result(&key).await);
            }
            Request::PutActionResult { key, bytes, merge: None, reply } => {
                answer(reply, shard.put_action_result(&key, &bytes).await.map(|()| None));
            }
            Request::PutActionResult { key, bytes, merge: Some(merge), reply } => {
                answer(reply, shard.merge_action_result(&key, bytes, merge).await);
            }
            Request::PeekActionResult { key, reply } => {
                answer(reply, shard.peek_action_result(&key).await);
            }
            Request::DeleteActionResult { key, newer, reply } => {
                answer(reply, shard.delete_action_result(&key, newer).await);
            }
            _ => unreachable!("run(), answer_at_once() and serve() serve the others themselves"),
        }
    }

    /// Stores a blob that arrives from an upstream cache and that clients read meanwhile.
    async fn store_fill(
        self: Rc<Self>,
        digest: Digest,
        chunks: async_channel::Receiver<UploadChunk>,
        observer: FillObserver,
    ) {
        let progress = observer.progress.clone();
        let (timers, idle_max) = (self.env.timers.clone(), self.limits.upload_idle);
        let chunks = UploadReceiver::new(digest, chunks, timers, idle_max).with_observer(observer);
        finish_fill(&progress, self.shard.put(digest, BlobSource::Chunks(chunks)).await);
    }

    /// Replies with the connection of a new or parked upload. For a new one, returns the future
    /// that stores it.
    fn attach_upload(
        self: &Rc<Self>,
        name: UploadName,
        digest: Digest,
        reply: Reply<Result<UploadConnection>>,
    ) -> Option<impl Future<Output = ()> + use<>> {
        let mut uploads = self.uploads.borrow_mut();
        if let Some(upload) = uploads.get_mut(&name) {
            let parked = upload.parked.take().map(|(connection, _)| connection);
            answer(reply, parked.ok_or(BlobError::Overloaded));
            return None;
        }
        if uploads.len() >= self.limits.uploads_max && !drop_longest_parked_upload(&mut uploads) {
            answer(reply, Err(BlobError::Overloaded));
            return None;
        }
        let (chunks, receiver) = async_channel::bounded(UPLOAD_QUEUE_CHUNKS_MAX);
        let (finished, outcome) = watch::channel(None);
        let committed_bytes = Arc::new(AtomicU64::new(0));
        let upload = OpenUpload { committed_bytes: committed_bytes.clone(), parked: None };
        uploads.insert(name.clone(), upload);
        let progress = Arc::new(watch::Sender::new(FillProgress::default()));
        let observer = FillObserver { progress: progress.clone(), pieces: None };
        let connection = UploadConnection {
            chunks,
            committed_bytes: committed_bytes.clone(),
            outcome,
            progress: progress.clone(),
        };
        answer(reply, Ok(connection));
        let (timers, idle_max) = (self.env.timers.clone(), self.limits.upload_idle);
        let receiver = UploadReceiver::new(digest, receiver, timers, idle_max);
        let receiver = receiver.with_observer(observer);
        let core = self.clone();
        Some(async move {
            let stored = core.shard.put(digest, BlobSource::Chunks(receiver)).await;
            let mut uploads = core.uploads.borrow_mut();
            // If this upload was dropped, another one may have its name by now.
            let is_same =
                |upload: &OpenUpload| Arc::ptr_eq(&upload.committed_bytes, &committed_bytes);
            if uploads.get(&name).is_some_and(is_same) {
                uploads.remove(&name);
            }
            finish_fill(&progress, stored.clone());
            drop(finished.send(Some(stored)));
        })
    }

    fn park_upload(&self, name: &UploadName, connection: UploadConnection) {
        let mut uploads = self.uploads.borrow_mut();
        // If this upload was dropped, another one may have its name by now.
        if let Some(upload) = uploads.get_mut(name)
            && Arc::ptr_eq(&upload.committed_bytes, &connection.committed_bytes)
        {
            upload.parked = Some((connection, self.env.clock.now()));
        }
    }

    /// Bytes that an open upload has stored so far.
    pub(crate) fn committed_bytes(&self, name: &[u8; HASH_BYTES]) -> Option<u64> {
        let uploads = self.uploads.borrow();
        uploads.get(name).map(|upload| upload.committed_bytes.load(Ordering::Acquire))
    }
}

/// Sends a reply, unless the client went away.
fn answer<T>(reply: Reply<T>, value: T) {
    drop(reply.send(value));
}

fn finish_fill(progress: &watch::Sender<FillProgress>, outcome: Result<()>) {
    progress.send_modify(|progress| progress.outcome = Some(outcome));
}

/// Drops the upload that has had no connection for the longest time, so that clients which abandon
/// uploads do not block others. Returns false if every upload has a connection.
fn drop_longest_parked_upload(uploads: &mut HashMap<UploadName, OpenUpload>) -> bool {
    let parked = uploads.iter().filter_map(|(name, upload)| {
        let (_, since) = upload.parked.as_ref()?;
        Some((*since, name.clone()))
    });
    match parked.min() {
        // This drops the sender of the chunks, which ends the future that stores the upload.
        Some((_, name)) => uploads.remove(&name).is_some(),
        None => false,
    }
}

/// Looks for the next request if there is room, and for finished work.
fn poll_event<F: Future<Output = ()>, G: Future<Output = ()>>(
    in_flight: &mut FuturesUnordered<F>,
    uploads: &mut FuturesUnordered<G>,
    mut requests: Pin<&mut InboxReceiver<QueuedRequest>>,
    order: PollOrder,
    cx: &mut Context<'_>,
) -> Poll<LoopEvent> {
    if order == PollOrder::RequestsFirst
        && let Poll::Ready(Some(request)) = requests.as_mut().poll_next(cx)
    {
        return Poll::Ready(LoopEvent::RequestReceived(request));
    }
    if let Poll::Ready(Some(())) = in_flight.poll_next_unpin(cx) {
        return Poll::Ready(LoopEvent::WorkFinished);
    }
    if let Poll::Ready(Some(())) = uploads.poll_next_unpin(cx) {
        return Poll::Ready(LoopEvent::WorkFinished);
    }
    if order == PollOrder::OnlyWork {
        return Poll::Pending;
    }
    match requests.poll_next(cx) {
        Poll::Ready(Some(request)) => Poll::Ready(LoopEvent::RequestReceived(request)),
        Poll::Ready(None) => Poll::Ready(LoopEvent::InboxClosed),
        Poll::Pending => Poll::Pending,
    }
}
