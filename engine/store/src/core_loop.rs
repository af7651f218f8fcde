//! The loop that serves one core's inbox. It takes as many requests and uploads at a time as the
//! limits allow; further requests wait in the inbox, and [`Store`](crate::Store) refuses
//! what does not fit there.

use crate::{
    blob::{
        BlobSource, FillProgress, Result,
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
    shard_set::{CONGESTED_AFTER, ShardSet},
    upload_slots::UploadSlot,
};
use base::{
    blob_error::BlobError,
    digest::{Digest, HASH_BYTES},
    limits::{Limits, UPLOAD_QUEUE_CHUNKS_MAX},
    trace::{self, SpanContext},
};
use futures_util::{
    future::{Either, LocalBoxFuture},
    stream::{FuturesUnordered, Stream, StreamExt},
};
use runtime::{
    Env,
    executor::{self, SchedulingClass},
    timers::Sleep,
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

/// Requests that join the work in flight before that goes on. The blobs that they bring are hashed
/// and written together.
const JOINING_REQUESTS_MAX: usize = 32;

/// One core's shards and the uploads that are open on them.
pub(crate) struct CoreLoop {
    core: u16,
    shards: Rc<ShardSet>,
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
    /// Set while a client's connection has the upload.
    slot: Option<UploadSlot>,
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
    pub(crate) fn new(core: u16, shards: Rc<ShardSet>, env: Rc<Env>, limits: Limits) -> Self {
        let (uploads, requests, direct_work) = Default::default();
        Self { core, shards, env, limits, uploads, requests, direct_work }
    }

    /// The shards, for direct calls.
    pub(crate) fn shards(&self) -> &ShardSet {
        &self.shards
    }

    /// Whether this is the core with this number in the store that counts its losses there.
    pub(crate) fn is_core_of(&self, core: u16, lost_blobs: &LostBlobs) -> bool {
        self.core == core && self.shards.core.lost_blobs.is_part_of(lost_blobs)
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
        let answer = self.shards.core.as_user(origin.user, || serve(self))?;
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
        let (mut closed, mut joining, mut recheck) = (false, 0, None);
        loop {
            executor::yield_if_needed().await;
            let event = std::future::poll_fn(|cx| {
                self.direct_work.set(0);
                if closed && in_flight.is_empty() {
                    return Poll::Ready(LoopEvent::InboxClosed);
                }
                let is_full = closed || self.is_full(in_flight.len(), &mut recheck, cx);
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
                Request::AttachUpload { name, digest, slot, reply } => {
                    if let Some(upload) = self.attach_upload(name, digest, slot, reply) {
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
                    let Some(work) = self.start_request(origin, span.is_some(), request) else {
                        continue;
                    };
                    in_flight.push(match span {
                        None => Either::Left(work),
                        span => Either::Right(Box::pin(trace::in_context(span, work))),
                    });
                    joining = joined % JOINING_REQUESTS_MAX + 1;
                }
            }
        }
    }

    /// Answers a request at once, or returns the work for it.
    fn start_request(
        &self,
        origin: RequestOrigin,
        is_traced: bool,
        request: Request,
    ) -> Option<impl Future<Output = ()>> {
        // This core's own requests have just tried the page cache in a direct call.
        let may_read = !is_traced && origin.thread != OriginThread::Core(self.core);
        let core = &self.shards.core;
        let request = core.as_user(origin.user, || self.answer_at_once(request, may_read))?;
        let hashers = self.queue_hashes(&request);
        Some(core.with_user(origin.user, self.serve(request, hashers)))
    }

    /// Whether further requests have to wait. A disk can get stuck without any event, so `recheck`
    /// wakes the loop to look again.
    fn is_full(&self, in_flight: usize, recheck: &mut Option<Sleep>, cx: &mut Context<'_>) -> bool {
        let is_full = in_flight >= self.limits.in_flight_max;
        if !is_full || !self.shards.has_several_disks() {
            return is_full;
        }
        let _ = Pin::new(recheck.insert(self.env.timers.sleep(CONGESTED_AFTER))).poll(cx);
        in_flight.saturating_sub(self.shards.stuck_requests()) >= self.limits.in_flight_max
    }

    /// Runs `work` among the uploads, so that small requests do not wait for its hashing.
    fn as_upload(
        &self,
        origin: RequestOrigin,
        span: Option<SpanContext>,
        work: impl Future<Output = ()> + 'static,
    ) -> LocalBoxFuture<'static, ()> {
        let core = self.shards.core.clone();
        let work = async move { trace::in_context(span, core.with_user(origin.user, work)).await };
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
            shard: self.shards.counts(),
        }
    }

    /// Answers a request that needs no waiting, and returns any other. The reads of a traced
    /// request have spans, which are not made here.
    fn answer_at_once(&self, request: Request, may_read: bool) -> Option<Request> {
        let shards = &self.shards;
        match request {
            Request::FindMissing { mut digests, reply } => {
                shards.retain_missing(&mut digests);
                answer(reply, Ok(digests));
            }
            Request::Call(_, call) => call(self),
            Request::MarkSpare { digests } => shards.mark_spare(&digests),
            Request::FindLeased { digests, reply } => answer(reply, shards.find_leased(digests)),
            Request::ListBlobs { parts, reply } => answer(reply, shards.blobs_in_parts(parts)),
            Request::ListActionResults { parts, reply } => {
                answer(reply, shards.action_results_in_parts(parts));
            }
            request if !may_read => return Some(request),
            Request::Get { digest, reply } => match shards.get_cached(&digest) {
                Some(content) => answer(reply, content),
                None => return Some(Request::Get { digest, reply }),
            },
            Request::GetActionResult { key, reply } => match shards.cached_action_result(&key) {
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
            Request::PutMany { blobs, is_hashed: false, .. } => {
                self.shards.core.queue_hashes(blobs)
            }
            _ => Vec::new(),
        }
    }

    /// Serves one request that may have to wait, and sends the reply. Rare requests are boxed: the
    /// future is as large as the largest, and is moved several times.
    async fn serve(&self, request: Request, hashers: Vec<QueuedHasher>) {
        let shards = &self.shards;
        match request {
            Request::Get { digest, reply } => answer(reply, shards.get(digest).await),
            Request::GetMany { digests, reply } => answer(reply, shards.read_many(digests).await),
            Request::Put { digest, bytes, reply } => {
                answer(reply, Box::pin(shards.put(digest, BlobSource::Bytes(bytes))).await);
            }
            Request::PutMany { blobs, reply, .. } => {
                answer(reply, shards.put_many(blobs, hashers).await);
            }
            Request::Read { digest, size_max, reply } => {
                answer(reply, Box::pin(shards.read(digest, size_max)).await);
            }
            Request::PrepareLinks { digests, reply } => {
                answer(reply, Box::pin(shards.prepare_links(digests)).await);
            }
            Request::AdoptFile { digest, checksums, file, reply } => {
                answer(reply, Box::pin(shards.adopt_file((digest, checksums), *file)).await);
            }
            Request::Task(_, task) => task(shards).await,
            request => Box::pin(self.serve_result_request(request)).await,
        }
    }

    /// Serves a request about action results.
    async fn serve_result_request(&self, request: Request) {
        let shards = &self.shards;
        match request {
            Request::GetActionResult { key, reply } => {
                let get = async |shard: &Shard| shard.get_action_result(&key).await;
                answer(reply, shards.read_result(&key, get).await);
            }
            Request::PutActionResult { key, bytes, update, reply } => {
                let put = async |shard: &Shard| match &update {
                    None => shard.put_action_result(&key, &bytes).await.map(|()| None),
                    Some(update) => shard.update_action_result(&key, bytes.clone(), update).await,
                };
                answer(reply, shards.write_result(&key, put).await);
            }
            Request::PeekActionResult { key, reply } => {
                let peek = async |shard: &Shard| shard.peek_action_result(&key).await;
                answer(reply, shards.read_result(&key, peek).await);
            }
            Request::DeleteActionResult { key, newer, reply } => {
                let delete =
                    async |shard: &Shard| shard.delete_action_result(&key, newer.clone()).await;
                answer(reply, shards.write_result(&key, delete).await);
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
        finish_fill(&progress, self.shards.put(digest, BlobSource::Chunks(chunks)).await);
    }

    /// Replies with the connection of a new or parked upload. For a new one, returns the future
    /// that stores it.
    fn attach_upload(
        self: &Rc<Self>,
        name: UploadName,
        digest: Digest,
        slot: Option<UploadSlot>,
        reply: Reply<Result<UploadConnection>>,
    ) -> Option<impl Future<Output = ()> + use<>> {
        let mut uploads = self.uploads.borrow_mut();
        if let Some(upload) = uploads.get_mut(&name) {
            let parked = upload.parked.take().map(|(connection, _)| connection);
            if parked.is_some() {
                upload.slot = slot;
            }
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
        let upload = OpenUpload { committed_bytes: committed_bytes.clone(), parked: None, slot };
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
            let stored = core.shards.put(digest, BlobSource::Chunks(receiver)).await;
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

    pub(crate) fn park_upload(&self, name: &UploadName, connection: UploadConnection) {
        let mut uploads = self.uploads.borrow_mut();
        // If this upload was dropped, another one may have its name by now.
        if let Some(upload) = uploads.get_mut(name)
            && Arc::ptr_eq(&upload.committed_bytes, &connection.committed_bytes)
        {
            upload.parked = Some((connection, self.env.clock.now()));
            upload.slot = None;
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
