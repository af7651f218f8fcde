//! Requests about uploads that arrive in pieces. A connection opens or resumes one, and gives an
//! unfinished one back.

use crate::{
    blob::Result,
    core_loop::CoreLoop,
    handle::Store,
    local_core::read_work,
    request::{Request, UploadConnection, UploadName},
    shard::{TemporaryRequest, TemporarySpace, files::compressed_uploads::UploadedStream},
    shard_set::ShardSet,
    streams::blob_upload::BlobUpload,
    upload_slots::UploadSlot,
};
use base::{
    digest::{Digest, HASH_BYTES, ShardId},
    trace,
};
use runtime::disk::UnnamedFile;
use tokio::sync::OwnedSemaphorePermit;

impl Store {
    /// Starts the upload `name`, or resumes it where an earlier connection stopped.
    ///
    /// # Errors
    /// `Overloaded` if too many uploads are open or another connection has this one; `TooLarge`,
    /// `Full`.
    pub async fn open_upload(&self, name: [u8; HASH_BYTES], digest: Digest) -> Result<BlobUpload> {
        self.attach_upload(name, digest, None).await
    }

    /// Like [`Self::open_upload`], but waits while too many uploads are open. The caller sets the
    /// timeout.
    pub async fn open_client_upload(
        &self,
        name: [u8; HASH_BYTES],
        digest: Digest,
    ) -> Result<BlobUpload> {
        let slots = &self.shared.upload_slots[usize::from(self.owner_shard(&digest).0)];
        let slot = slots.acquire(digest.size()).await?;
        self.attach_upload(name, digest, Some(slot)).await
    }

    async fn attach_upload(
        &self,
        name: [u8; HASH_BYTES],
        digest: Digest,
        slot: Option<UploadSlot>,
    ) -> Result<BlobUpload> {
        let name: UploadName = Box::new(name);
        let span = trace::start_span_with_bytes("shard.upload", digest.size());
        let context = span.as_ref().map(|span| span.context().clone());
        let (owner, upload) = (self.owner_shard(&digest), name.clone());
        let attach = |reply| Request::AttachUpload { name: upload, digest, slot, reply };
        let connection = self.send_request_in_span(context, owner, attach).await??;
        Ok(BlobUpload::new(self.clone(), name, digest, connection).with_span(span))
    }

    /// Bytes that the upload `name` of `digest` has stored so far; `None` if there is no such
    /// upload.
    pub async fn upload_status(
        &self,
        name: [u8; HASH_BYTES],
        digest: Digest,
    ) -> Result<Option<u64>> {
        let status = move |core: &CoreLoop| core.committed_bytes(&name);
        self.call(self.owner_shard(&digest), "shard.upload_status", read_work(1, 0), status).await
    }

    /// Reserves disk space for a temporary file, and waits for eviction if necessary.
    pub async fn reserve_temporary(&self, request: TemporaryRequest) -> Result<TemporarySpace> {
        let reserve = async move |shards: &ShardSet| shards.reserve_temporary(request).await;
        // Any shard will do: they share the limits.
        self.run(ShardId(0), "shard.reserve", reserve).await
    }

    /// Gives an unfinished upload back to its owner, so that another connection can resume it.
    pub(crate) fn park_upload(
        &self,
        digest: &Digest,
        name: UploadName,
        connection: UploadConnection,
    ) {
        // A full inbox drops the upload: the client starts again.
        let park = Box::new(move |core: &CoreLoop| core.park_upload(&name, connection));
        drop(self.enqueue_request(self.owner_shard(digest), Request::Call("shard.upload", park)));
    }

    /// A file for the compressed bytes of an upload that begins, and the failure epoch of its
    /// owner; `None` if the store would not keep them.
    pub(crate) async fn start_compressed_upload(
        &self,
        digest: Digest,
    ) -> Result<Option<(UnnamedFile, u64)>> {
        let start = async move |shards: &ShardSet| shards.start_compressed_upload(&digest).await;
        self.run(self.owner_shard(&digest), "shard.upload", start).await
    }

    /// Has the owner keep the compressed bytes of an uploaded blob beside the blob.
    pub(crate) async fn adopt_compressed_upload(
        &self,
        digest: Digest,
        stream: UploadedStream,
    ) -> Result<()> {
        let adopt = async move |set: &ShardSet| set.adopt_compressed_upload(digest, stream).await;
        self.run(self.owner_shard(&digest), "shard.adopt", adopt).await
    }

    /// Waits until `length` more bytes may wait between connections and cores.
    pub(crate) async fn reserve_upload_bytes(&self, length: u64) -> Option<OwnedSemaphorePermit> {
        let length = u32::try_from(length).unwrap_or(u32::MAX).min(self.shared.upload_budget_bytes);
        // The semaphore is never closed.
        self.shared.upload_budget.clone().acquire_many_owned(length).await.ok()
    }
}
