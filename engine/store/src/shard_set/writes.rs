//! Stores a blob on one of the disks. If that disk fails or is full, the blob goes to another one,
//! unless it is a stream of which a part was written. The methods are those of
//! [`Shard`](crate::shard::Shard).

use crate::{
    blob::{
        BlobSource, Result,
        hash_queue::QueuedHasher,
        source::{UploadChunk, UploadPieces, UploadReceiver},
    },
    disks::no_disk_error,
    shard::{TemporaryRequest, TemporarySpace, files::compressed_uploads::UploadedStream},
    shard_set::{DiskShard, ShardSet, TriedDisks},
};
use base::{
    blob_error::BlobError, checksums::BlockChecksums, digest::Digest, limits::BLOB_READ_BYTES,
};
use bytes::Bytes;
use futures_util::future::{join, join_all};
use runtime::{device::retired_error, disk::UnnamedFile, file_system::File};
use std::{pin::pin, rc::Rc, sync::Arc, time::Duration};

/// Pieces of a copy that are read ahead.
const COPY_PIECES_MAX: usize = 2;

impl ShardSet {
    pub(crate) async fn put(&self, digest: Digest, mut source: BlobSource) -> Result<()> {
        let disk = self.destination(&digest).ok_or_else(no_disk_error)?;
        if let BlobSource::Chunks(chunks) = &mut source {
            chunks.has_other_disk = self.has_several_disks();
        }
        let stored = self.run_on(&disk, pin!(disk.shard.put(digest, &mut source))).await;
        let Err(error) = stored else { return stored };
        Box::pin(self.put_elsewhere((digest, source), &disk, error)).await
    }

    /// Tries the other disks after `failed` has answered with `error`.
    async fn put_elsewhere(
        &self,
        (digest, mut source): (Digest, BlobSource),
        failed: &DiskShard,
        mut error: BlobError,
    ) -> Result<()> {
        let mut tried = TriedDisks::default();
        tried.add(failed);
        while source.can_be_repeated()
            && let Some(disk) = self.alternative(digest.size(), tried, &error)
        {
            tried.add(&disk);
            let put = disk.shard.put(digest, &mut source);
            match self.run_on(&disk, pin!(put)).await {
                Ok(()) => return Ok(()),
                Err(next) => error = next,
            }
        }
        Err(error)
    }

    /// Another disk for a write that has failed with `error`. A full store is waited for only once.
    fn alternative(
        &self,
        bytes: u64,
        tried: TriedDisks,
        error: &BlobError,
    ) -> Option<Rc<DiskShard>> {
        match error {
            BlobError::Disk(_) | BlobError::Overloaded => self.place(bytes, tried),
            BlobError::Full | BlobError::TooLarge { .. } => {
                let has_room = |disk: &Rc<DiskShard>| disk.shard.check_room(bytes).is_ok();
                self.place(bytes, tried).filter(has_room)
            }
            _ => None,
        }
    }

    pub(crate) async fn put_many(
        &self,
        blobs: Vec<(Digest, Bytes)>,
        hashers: Vec<QueuedHasher>,
    ) -> Vec<Result<()>> {
        let is_stored = |(digest, _): &(Digest, Bytes)| self.preferred_holder(digest).is_some();
        if self.has_several_disks() && blobs.iter().any(is_stored) {
            return Box::pin(self.put_mixed(&blobs, hashers)).await;
        }
        let bytes = blobs.iter().map(|(digest, _)| digest.size()).sum();
        self.put_all_on(self.place(bytes, TriedDisks::default()), &blobs, hashers).await
    }

    /// Stores a batch of which some blobs are on a disk already.
    async fn put_mixed(
        &self,
        blobs: &[(Digest, Bytes)],
        hashers: Vec<QueuedHasher>,
    ) -> Vec<Result<()>> {
        let (mut answers, mut hashers) = (vec![Ok(()); blobs.len()], hashers.into_iter());
        let mut groups: Vec<(Option<Rc<DiskShard>>, Vec<usize>)> = Vec::new();
        for (at, (digest, _)) in blobs.iter().enumerate() {
            if let Some(hasher) = hashers.next()
                && hasher.digest().await != *digest
            {
                answers[at] = Err(BlobError::Mismatch(*digest));
                continue;
            }
            let holder = self.preferred_holder(digest);
            let address = holder.as_ref().map(Rc::as_ptr);
            match groups.iter_mut().find(|(disk, _)| disk.as_ref().map(Rc::as_ptr) == address) {
                Some((_, group)) => group.push(at),
                None => groups.push((holder, vec![at])),
            }
        }
        let stored = groups.into_iter().map(|(holder, group)| async move {
            let blobs: Vec<_> = group.iter().map(|at| blobs[*at].clone()).collect();
            let bytes = blobs.iter().map(|(digest, _)| digest.size()).sum();
            let disk = holder.or_else(|| self.place(bytes, TriedDisks::default()));
            group.into_iter().zip(self.put_all_on(disk, &blobs, Vec::new()).await)
        });
        join_all(stored).await.into_iter().flatten().for_each(|(at, answer)| answers[at] = answer);
        answers
    }

    async fn put_all_on(
        &self,
        disk: Option<Rc<DiskShard>>,
        blobs: &[(Digest, Bytes)],
        hashers: Vec<QueuedHasher>,
    ) -> Vec<Result<()>> {
        let Some(disk) = disk else { return vec![Err(no_disk_error()); blobs.len()] };
        let put = async { Ok(disk.shard.put_many(blobs, hashers).await) };
        let answers = self.run_on(&disk, pin!(put)).await;
        let mut answers = answers.unwrap_or_else(|error| vec![Err(error); blobs.len()]);
        let retries = answers.iter_mut().zip(blobs).filter_map(|(answer, (digest, bytes))| {
            let error = answer.as_ref().err()?.clone();
            let retry =
                self.put_elsewhere((*digest, BlobSource::Bytes(bytes.clone())), &disk, error);
            Some(Box::pin(async move { *answer = retry.await }))
        });
        join_all(retries.collect::<Vec<_>>()).await;
        answers
    }

    /// Links the file on its own disk. It is copied only if that disk can't take it.
    pub(crate) async fn adopt_file(
        &self,
        content: (Digest, BlockChecksums),
        file: File,
    ) -> Result<()> {
        let (disks, digest) = (self.disks(), content.0);
        if let [only] = &disks[..] {
            return self.run_on(only, pin!(only.shard.adopt_file(content, file))).await;
        }
        let file_system = file.inode()?.0;
        let is_local = |disk: &&Rc<DiskShard>| disk.disk.file_system == file_system;
        let holder = self.preferred_holder(&digest);
        if let Some(holder) = holder.as_ref().filter(|holder| !is_local(holder)) {
            let check = async { Ok(holder.shard.has_intact_blob(&digest).await) };
            if self.run_on(holder, pin!(check)).await.unwrap_or(false) {
                return Ok(());
            }
        }
        let (mut tried, mut error) = (TriedDisks::default(), no_disk_error());
        for disk in holder.iter().chain(disks.iter()).filter(is_local) {
            if tried.contains(disk) || disk.disk.is_draining() {
                continue;
            }
            tried.add(disk);
            let adopt = disk.shard.adopt_file(content.clone(), file.duplicate()?);
            match self.run_on(disk, pin!(adopt)).await {
                Ok(()) => {
                    self.charge(disk, digest.size());
                    return Ok(());
                }
                Err(next) => error = next,
            }
        }
        let disk = self.alternative(digest.size(), tried, &error).ok_or(error)?;
        self.copy_file(&disk, digest, &Arc::new(file)).await
    }

    /// Stores the content of a file of another disk.
    pub(super) async fn copy_file(
        &self,
        to: &DiskShard,
        digest: Digest,
        file: &Arc<File>,
    ) -> Result<()> {
        let (chunks, receiver) = async_channel::bounded(COPY_PIECES_MAX);
        let read = async move {
            for position in (0..digest.size()).step_by(BLOB_READ_BYTES) {
                let length = (digest.size() - position).min(BLOB_READ_BYTES as u64);
                let piece = self.env.disk.read(file, position, length as usize).await?;
                let chunk = UploadChunk::Bytes(UploadPieces::new(vec![piece], None));
                if chunks.send(chunk).await.is_err() {
                    break;
                }
            }
            // If the write has ended early, it reports why.
            drop(chunks.send(UploadChunk::End).await);
            Ok::<_, BlobError>(())
        };
        let receiver =
            UploadReceiver::new(digest, receiver, self.env.timers.clone(), Duration::MAX);
        let write = async {
            self.run_on(to, pin!(to.shard.put(digest, BlobSource::Chunks(receiver)))).await
        };
        let (read, written) = join(read, write).await;
        read.and(written)
    }

    pub(crate) async fn start_compressed_upload(
        &self,
        digest: &Digest,
    ) -> Result<Option<(UnnamedFile, u64)>> {
        let Some(disk) = self.destination(digest) else { return Ok(None) };
        self.run_on(&disk, pin!(disk.shard.start_compressed_upload(digest))).await
    }

    /// Keeps the stream only if the blob itself went to the same disk.
    pub(crate) async fn adopt_compressed_upload(
        &self,
        digest: Digest,
        stream: UploadedStream,
    ) -> Result<()> {
        let is_same = |disk: &Rc<DiskShard>| Some(&disk.disk.device) == stream.file.file.device();
        let Some(disk) = self.holder(&digest, TriedDisks::default()).filter(is_same) else {
            return Ok(());
        };
        self.run_on(&disk, pin!(disk.shard.adopt_compressed_upload(digest, stream))).await
    }

    pub(crate) async fn reserve_temporary(
        &self,
        request: TemporaryRequest,
    ) -> Result<TemporarySpace> {
        let disks = self.disks();
        let disk =
            disks.iter().find(|disk| disk.disk.number == request.disk).ok_or_else(retired_error)?;
        self.run_on(disk, pin!(disk.shard.reserve_temporary(request))).await
    }

    pub(crate) fn may_evict_recent_blobs(&self) -> Result<bool> {
        let disks = self.disks.borrow();
        let mut answers = disks.iter().map(|disk| disk.shard.may_evict_recent_blobs());
        answers.find(|answer| !matches!(answer, Ok(false))).unwrap_or(Ok(disks.is_empty()))
    }

    pub(crate) async fn remove_unused_copies(&self, digests: Vec<Digest>) -> Result<Vec<Digest>> {
        let (disks, mut removed) = (self.disks(), Vec::new());
        // The chunks may be on any disk, and other cores have written them.
        let sync_all = async || {
            let synced = join_all(disks.iter().map(|disk| async move {
                disk.shard.count_write();
                self.sync(disk).await
            }));
            synced.await.into_iter().all(|is_synced| is_synced)
        };
        for disk in disks.iter() {
            // Not by `run_on`, which could cancel the sync of another disk.
            removed.append(&mut disk.shard.remove_unused_copies(&digests, &sync_all).await?);
        }
        Ok(removed)
    }

    /// Returns whether all writes of a shard are durable.
    pub(super) async fn sync(&self, disk: &DiskShard) -> bool {
        let sync = async { Ok(disk.shard.sync_epoch().await) };
        self.run_on(disk, pin!(sync)).await.unwrap_or(false)
    }
}
