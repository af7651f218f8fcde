//! How a [`Cas`] writes blobs:
//!
//! 1. Store the blob on this node. A full node of a cluster forwards it to its replicas instead.
//! 2. Replicate it, and wait for as many replicas as `cluster.write` requires.
//! 3. Write it to the upstream, or add it to the backlog, as the instance's write mode says.

use super::{ReplicaUse, pending_writes::PendingWrite, read::SEGMENT_BLOB_BYTES};
use crate::{
    Cas,
    backlog::BacklogItem,
    cluster::{ResultKey, WaitFor},
};
use base::{
    blob_error::BlobError,
    digest::{BlobBatch, Digest, HASH_BYTES},
    settings::upstream::WriteMode,
};
use bytes::Bytes;
use runtime::Env;
use std::rc::Rc;
use store::{BlobUpload, CompressedUpload, blob::Result};

/// A blob that arrives in pieces. If it is dropped before its end, a client can resume it.
pub struct Upload {
    cas: Cas,
    upload: BlobUpload,
}

impl Upload {
    /// Bytes that were uploaded so far, by this connection and earlier ones.
    #[must_use]
    pub fn committed_bytes(&self) -> u64 {
        self.upload.committed_bytes()
    }

    /// Sends the next bytes. Waits while the receiver is behind.
    pub async fn write(&mut self, pieces: Vec<Bytes>) -> Result<()> {
        self.upload.write(pieces).await
    }

    /// Ends the upload, and returns when the blob is stored. An incomplete upload is removed.
    pub async fn finish(self) -> Result<()> {
        let (digest, is_forwarded) = (self.upload.digest(), self.upload.is_redirected());
        if is_forwarded {
            // It has reached its replicas and the upstream already.
            return self.upload.finish().await;
        }
        let write = self.cas.begin_write([digest]);
        self.upload.finish().await?;
        self.cas.publish_write(vec![digest], write).await
    }
}

impl Cas {
    /// Writes one blob.
    pub async fn put(&self, digest: Digest, bytes: Bytes) -> Result<()> {
        self.put_many(vec![(digest, bytes)]).await?.pop().unwrap_or(Err(BlobError::Stopped))
    }

    /// Writes blobs, and returns one result for each, in order.
    pub async fn put_many(&self, blobs: Vec<(Digest, Bytes)>) -> Result<Vec<Result<()>>> {
        self.put_batch(blobs.into()).await
    }

    /// As [`Self::put_many`]. Blobs that the caller has hashed are not hashed again.
    pub async fn put_batch(&self, batch: BlobBatch) -> Result<Vec<Result<()>>> {
        if self.writes_locally() {
            return self.store.put_batch(batch).await;
        }
        Box::pin(self.put_and_publish(batch)).await
    }

    async fn put_and_publish(&self, batch: BlobBatch) -> Result<Vec<Result<()>>> {
        let blobs = batch.blobs();
        let write = self.begin_write(blobs.iter().map(|(digest, _)| *digest));
        let mut answers = self.store.put_batch(batch.clone()).await?;
        let (mut stored, mut forwarded) = (Vec::new(), Vec::new());
        for at in (0..blobs.len()).filter(|&at| !blobs[at].0.is_empty()) {
            match answers[at] {
                Ok(()) => stored.push(at),
                Err(BlobError::Full) => forwarded.push(at),
                Err(_) => {}
            }
        }
        let digests = |all: &[usize]| all.iter().map(|&at| blobs[at].0).collect::<Vec<_>>();
        let contents = |all: &[usize]| all.iter().map(|&at| blobs[at].clone()).collect::<Vec<_>>();
        let mut published = Ok(());
        if let Some(replicas) = self.other_nodes() {
            published = replicas.replicate_contents(contents(&stored)).await;
        }
        drop(write);
        if let Some(replicas) = self.other_nodes().filter(|_| !forwarded.is_empty()) {
            let written = replicas.forward_blobs(contents(&forwarded)).await;
            forwarded.iter().zip(written).for_each(|(&at, answer)| answers[at] = answer);
        }
        forwarded.retain(|&at| answers[at].is_ok());
        if let Some((upstream, mode)) = self.written_upstream() {
            upstream.note_fresh(&digests(&stored));
            // The backlog reads from the store, so forwarded blobs cannot wait there.
            let mut written_now = forwarded;
            if mode == WriteMode::Sync {
                written_now.extend(&stored);
            } else {
                published = published.and(self.add_to_backlog(digests(&stored)).await);
            }
            if !written_now.is_empty() {
                let written = upstream.tier.write_many(contents(&written_now)).await?;
                written_now.into_iter().zip(written).for_each(|(at, answer)| answers[at] = answer);
            }
        }
        if published.is_err() {
            stored.into_iter().for_each(|at| answers[at] = published.clone());
        }
        Ok(answers)
    }

    /// Starts an upload, or resumes the one with this name. Without a name it cannot be resumed.
    /// With one, it waits while too many uploads are open, and fails with `Overloaded` while
    /// another connection has it open.
    pub async fn upload(&self, name: Option<[u8; HASH_BYTES]>, digest: Digest) -> Result<Upload> {
        let random_name = || *Digest::of(uuid::Uuid::new_v4().as_bytes()).hash();
        let mut upload = match name {
            Some(name) => self.store.open_client_upload(name, digest).await?,
            None => self.store.open_upload(random_name(), digest).await?,
        };
        if let Some(replicas) = self.other_nodes() {
            // Other errors end the upload at its first bytes.
            if let Err(BlobError::Full) = upload.wait_for_room().await {
                let upstream = self.written_upstream().map(|(upstream, _)| upstream.tier.clone());
                upload = replicas.forward_upload(upload, upstream)?;
            } else {
                replicas.replicate_upload(&upload);
            }
        }
        Ok(Upload { cas: self.clone(), upload })
    }

    /// Bytes that the upload with this name has stored so far; `None` if there is no such upload.
    pub async fn upload_status(
        &self,
        name: [u8; HASH_BYTES],
        digest: Digest,
    ) -> Result<Option<u64>> {
        self.store.upload_status(name, digest).await
    }

    /// Whether a client can skip its upload because this node has the blob. A copy upstream is not
    /// enough: it may be corrupt, and the client has the right bytes at hand.
    pub async fn is_already_stored(&self, digest: Digest) -> Result<bool> {
        let is_stored = self.find_missing_locally(vec![digest]).await?.is_empty();
        // An earlier write may have failed halfway, or come from an instance with another mode.
        if is_stored && !digest.is_empty() {
            Box::pin(self.publish(vec![digest])).await?;
        }
        Ok(is_stored)
    }

    /// Keeps the compressed bytes of an upload beside the blob. `None` if the store declines them.
    pub async fn keep_compressed(&self, env: &Rc<Env>, digest: Digest) -> Option<CompressedUpload> {
        if digest.size() <= SEGMENT_BLOB_BYTES {
            return None;
        }
        CompressedUpload::open(&self.store, env, digest).await.ok()?
    }

    /// As [`Self::keep_compressed`], for a stored blob whose compressed bytes are in memory.
    pub async fn keep_whole_compressed(&self, env: &Rc<Env>, digest: Digest, bytes: &[u8]) {
        if let Some(mut upload) = self.keep_compressed(env, digest).await
            && upload.write(bytes).await.is_ok()
        {
            // If this fails, the blob only takes more space.
            drop(upload.finish().await);
        }
    }

    /// Comes before step 1, and lasts until step 2 has ended.
    pub(super) fn begin_write(
        &self,
        digests: impl IntoIterator<Item = Digest>,
    ) -> Option<PendingWrite<'_>> {
        let replicas = self.other_nodes()?;
        let hidden = digests.into_iter().filter(|digest| !replicas.is_found_here(digest));
        let hidden: Vec<Digest> = hidden.collect();
        (!hidden.is_empty()).then(|| self.tiers.pending_writes.begin(hidden))
    }

    /// Steps 2 and 3, for blobs that are stored on this node.
    pub(crate) fn publish(&self, digests: Vec<Digest>) -> impl Future<Output = Result<()>> {
        self.publish_write(digests, None)
    }

    pub(super) async fn publish_write(
        &self,
        digests: Vec<Digest>,
        write: Option<PendingWrite<'_>>,
    ) -> Result<()> {
        if self.other_nodes().is_some() {
            self.replicate(digests.clone(), None).await?;
        }
        drop(write);
        match self.written_upstream() {
            None => Ok(()),
            Some((_, WriteMode::Async)) => self.add_to_backlog(digests).await,
            Some(_) => self.write_upstream(digests).await,
        }
    }

    /// Step 2, for blobs and a record that are stored on this node.
    pub(crate) async fn replicate(
        &self,
        blobs: Vec<Digest>,
        record: Option<ResultKey>,
    ) -> Result<()> {
        match self.other_nodes() {
            Some(replicas) if self.replica_use == ReplicaUse::WriteElsewhere => {
                replicas.replicate(blobs, record, WaitFor::OtherNode).await
            }
            Some(replicas) => replicas.replicate(blobs, record, WaitFor::Replicas).await,
            None => Ok(()),
        }
    }

    /// Writes those blobs to the upstream that it lacks, from wherever in the cluster they are.
    pub(crate) async fn write_upstream(&self, digests: Vec<Digest>) -> Result<()> {
        let Some((upstream, _)) = self.written_upstream() else { return Ok(()) };
        upstream.note_fresh(&digests);
        upstream.tier.write_missing(self.transfer_source(), digests).await
    }

    pub(crate) async fn add_to_backlog(&self, digests: Vec<Digest>) -> Result<()> {
        let Some((upstream, _)) = self.written_upstream() else { return Ok(()) };
        upstream.note_fresh(&digests);
        Ok(upstream.backlog.enqueue(digests.into_iter().map(BacklogItem::Blob).collect()).await?)
    }
}
