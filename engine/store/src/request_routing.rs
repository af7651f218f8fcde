//! How a request gets to the core that owns its digests.
//!
//! If the calling thread runs that core and the request needs no waiting, it is a function call
//! (`local_core.rs`). Otherwise it is sent to the core's inbox as a [`Request`], and the caller
//! awaits the reply. Calling and sending are synchronous, so that no `Rc` or `RefCell` of a core
//! lives across an await and the futures are `Send`, as tonic needs them.

use crate::{
    blob::Result,
    core_loop::CoreLoop,
    handle::Store,
    inbox::SendError,
    local_core::call_local_core,
    request::{OriginThread, QueuedRequest, Reply, Request, request_span},
    shard_set::ShardSet,
};
use base::{
    blob_error::BlobError,
    digest::{Digest, HASH_BYTES, ShardId, owner_of_hash},
    trace::{self, SpanContext},
};
use futures_util::future::try_join_all;
use std::vec;
use tokio::sync::oneshot;

impl Store {
    /// Asks each shard about the items whose hashes it owns. The answers are in the order of
    /// `items`.
    pub(super) async fn ask_owners<T, A, F: Future<Output = Result<Vec<A>>>>(
        &self,
        items: Vec<T>,
        hash: impl Fn(&T) -> &[u8; HASH_BYTES],
        ask: impl Fn(ShardId, Vec<T>) -> F,
    ) -> Result<Vec<A>> {
        if items.is_empty() {
            return Ok(Vec::new());
        }
        if self.shards() == 1 {
            return ask(ShardId(0), items).await;
        }
        let owners: Vec<ShardId> =
            items.iter().map(|item| self.owner_of_hash(hash(item))).collect();
        let groups = self.group_by_owner(items, hash).into_iter();
        let answers = groups.map(|(owner, items)| {
            let answers = ask(owner, items);
            async move { Ok::<_, BlobError>((owner, answers.await?)) }
        });
        let mut by_owner: Vec<vec::IntoIter<A>> =
            (0..self.shards()).map(|_| Vec::new().into_iter()).collect();
        for (owner, answers) in try_join_all(answers).await? {
            by_owner[usize::from(owner.0)] = answers.into_iter();
        }
        let answers = owners.iter().map(|owner| by_owner[usize::from(owner.0)].next());
        answers.collect::<Option<_>>().ok_or(BlobError::Stopped)
    }

    /// The items that each shard owns, if there are any. The shard of the handle's own core is the
    /// last one, so that the others work while it is called.
    pub(super) fn group_by_owner<T>(
        &self,
        items: Vec<T>,
        hash: impl Fn(&T) -> &[u8; HASH_BYTES],
    ) -> Vec<(ShardId, Vec<T>)> {
        let mut groups: Vec<(ShardId, Vec<T>)> =
            (0..self.shards()).map(|shard| (ShardId(shard), Vec::new())).collect();
        for item in items {
            let owner = self.owner_of_hash(hash(&item));
            groups[usize::from(owner.0)].1.push(item);
        }
        if let OriginThread::Core(core) = self.origin.thread {
            let behind_core = (usize::from(core) + 1) % groups.len();
            groups.rotate_left(behind_core);
        }
        groups.retain(|(_, items)| !items.is_empty());
        groups
    }

    /// Serves a request at once if the calling thread runs the core that owns its digests. `None`
    /// if the request has to go through the inbox.
    pub(super) fn call_directly<T>(
        &self,
        owner: ShardId,
        work: u64,
        serve: impl FnOnce(&CoreLoop) -> Option<T>,
    ) -> Option<T> {
        call_local_core(|core| {
            // The spans of a request belong to its way through the inbox.
            if !core.is_core_of(owner.0, &self.shared.lost_blobs) || trace::is_recorded() {
                return None;
            }
            core.serve_directly(self.origin, work, serve)
        })
    }

    /// Has a core run a function that never waits, directly if possible. `name` names its span.
    pub(super) async fn call<T: Send + 'static>(
        &self,
        owner: ShardId,
        name: &'static str,
        work: u64,
        call: impl Fn(&CoreLoop) -> T + Send + 'static,
    ) -> Result<T> {
        if let Some(output) = self.call_directly(owner, work, |core| Some(call(core))) {
            return Ok(output);
        }
        let request = |reply: Reply<T>| {
            Request::Call(name, Box::new(move |core| drop(reply.send(call(core)))))
        };
        self.send_request(owner, request).await
    }

    /// Has a core run a task. `name` is that of its span.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        owner: ShardId,
        name: &'static str,
        task: impl AsyncFnOnce(&ShardSet) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let request = |reply: Reply<Result<T>>| {
            Request::task(name, async move |shards| drop(reply.send(task(shards).await)))
        };
        self.send_request(owner, request).await?
    }

    /// Sends a request and awaits the reply.
    pub(super) async fn send_request<T>(
        &self,
        shard: ShardId,
        request: impl FnOnce(Reply<T>) -> Request,
    ) -> Result<T> {
        let (reply, answer) = oneshot::channel();
        let request = request(reply);
        let span = request_span(shard, &request);
        // The reads of a batch are too many to be traced one by one.
        let is_batch = matches!(request, Request::GetMany { .. });
        let context = span.as_ref().filter(|_| !is_batch).map(|span| span.context().clone());
        self.enqueue_request_in_span(context, shard, request)?;
        let answer = answer.await.map_err(|_| BlobError::Stopped);
        drop(span);
        answer
    }

    /// Sends a request whose work belongs to an existing span, and awaits the reply.
    pub(super) async fn send_request_in_span<T>(
        &self,
        context: Option<SpanContext>,
        shard: ShardId,
        request: impl FnOnce(Reply<T>) -> Request,
    ) -> Result<T> {
        let (reply, answer) = oneshot::channel();
        self.enqueue_request_in_span(context, shard, request(reply))?;
        answer.await.map_err(|_| BlobError::Stopped)
    }

    /// Sends a request without awaiting a reply.
    pub(crate) fn enqueue_request(&self, shard: ShardId, request: Request) -> Result<()> {
        self.enqueue_request_in_span(trace::sampled_context(), shard, request)
    }

    fn enqueue_request_in_span(
        &self,
        span: Option<SpanContext>,
        shard: ShardId,
        request: Request,
    ) -> Result<()> {
        let queued = QueuedRequest { origin: self.origin, span, request };
        let inbox = &self.shared.inboxes[usize::from(shard.0)];
        inbox.try_send(queued).map_err(|refused| match refused {
            SendError::Full => BlobError::Overloaded,
            SendError::Closed => BlobError::Stopped,
        })
    }

    /// The shard that owns a digest.
    pub(crate) fn owner_shard(&self, digest: &Digest) -> ShardId {
        digest.owner_shard(self.shards())
    }

    /// The shard that owns a hash, which may be the key of an action result.
    pub(super) fn owner_of_hash(&self, hash: &[u8; HASH_BYTES]) -> ShardId {
        owner_of_hash(hash, self.shards())
    }
}
