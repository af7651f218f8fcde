//! Finds and reads a blob on whichever disk has it. The methods are those of [`Shard`].
//!
//! A blob can be on two disks, such as while one is drained. If one copy proves to be lost, the
//! other is read.

use crate::{
    blob::{BlobContent, BlobLocation, LinkSource, OpenBlobFile, Result},
    shard::Shard,
    shard_set::{ShardSet, TriedDisks},
};
use base::{
    blob_error::BlobError,
    checksums::BlockChecksums,
    digest::{Digest, HASH_BYTES},
};
use bytes::Bytes;
use futures_util::future::join_all;
use runtime::device::Device;
use std::{ops::Range, pin::pin};

/// The answer for a blob that no disk has. The empty blob is always present.
fn without_holder(digest: &Digest) -> Result<Bytes> {
    if digest.is_empty() { Ok(Bytes::new()) } else { Err(BlobError::NotFound(*digest)) }
}

impl ShardSet {
    pub(crate) fn retain_missing(&self, digests: &mut Vec<Digest>) {
        let disks = self.disks.borrow();
        if disks.is_empty() {
            digests.retain(|digest| !digest.is_empty());
        }
        disks.iter().for_each(|disk| disk.shard.retain_missing(digests));
    }

    pub(crate) fn find_by_hash(&self, named: &Digest) -> Option<Digest> {
        self.disks.borrow().iter().find_map(|disk| disk.shard.find_by_hash(named))
    }

    pub(crate) fn extend_leases(
        &self,
        blobs: &[Digest],
        results: &[[u8; HASH_BYTES]],
        seconds: u32,
    ) {
        self.disks.borrow().iter().for_each(|it| it.shard.extend_leases(blobs, results, seconds));
    }

    pub(crate) fn mark_spare(&self, digests: &[Digest]) {
        self.disks.borrow().iter().for_each(|disk| disk.shard.mark_spare(digests));
    }

    pub(crate) fn release_leases(&self, digests: &[Digest]) {
        self.disks.borrow().iter().for_each(|disk| disk.shard.release_leases(digests));
    }

    pub(crate) fn find_leased(&self, digests: Vec<Digest>) -> Vec<(Digest, u32)> {
        let (disks, now) = (self.disks.borrow(), self.env.clock.seconds());
        let leases = digests.into_iter().filter_map(|digest| {
            let entries = disks.iter().filter_map(|disk| disk.shard.peek_blob(&digest));
            Some((digest, entries.map(|entry| entry.lease_left(now)).max()?))
        });
        leases.filter(|(_, seconds)| *seconds > 0).collect()
    }

    pub(crate) fn add_leases(&self, leases: &[(Digest, u32)]) {
        self.disks.borrow().iter().for_each(|disk| disk.shard.add_leases(leases));
    }

    pub(crate) fn blobs_in_parts(&self, parts: Range<usize>) -> Vec<(Digest, u32)> {
        let (disks, mut all) = (self.disks.borrow(), Vec::new());
        for (at, disk) in disks.iter().enumerate() {
            let mut blobs = disk.shard.blobs_in_parts(parts.clone());
            blobs.retain(|(digest, _)| !disks[..at].iter().any(|it| it.shard.has_blob(digest)));
            all.append(&mut blobs);
        }
        all
    }

    pub(crate) fn get_cached(&self, digest: &Digest) -> Option<Result<BlobContent>> {
        match self.holder(digest, TriedDisks::default()) {
            Some(disk) => disk.shard.get_cached(digest),
            None => Some(without_holder(digest).map(BlobContent::Bytes)),
        }
    }

    pub(crate) fn read_cached(&self, digest: &Digest) -> Option<Result<Bytes>> {
        match self.holder(digest, TriedDisks::default()) {
            Some(disk) => disk.shard.read_cached(digest),
            None => Some(without_holder(digest)),
        }
    }

    pub(crate) fn read_many_cached(&self, digests: &[Digest]) -> Vec<Option<Result<Bytes>>> {
        let disks = self.disks.borrow();
        if let [only] = &disks[..] {
            return only.shard.read_many_cached(digests);
        }
        let mut answers: Vec<_> = digests.iter().map(|it| Some(without_holder(it))).collect();
        let mut unplaced: Vec<usize> = (0..digests.len()).collect();
        for disk in disks.iter() {
            disk.shard.prefetch(unplaced.iter().map(|at| &digests[*at]));
            let held: Vec<usize> =
                unplaced.extract_if(.., |at| disk.shard.has_blob(&digests[*at])).collect();
            if !held.is_empty() {
                let wanted: Vec<Digest> = held.iter().map(|at| digests[*at]).collect();
                let read = disk.shard.read_many_cached(&wanted);
                held.into_iter().zip(read).for_each(|(at, answer)| answers[at] = answer);
            }
        }
        answers
    }

    pub(crate) async fn read_many(&self, digests: Vec<Digest>) -> Vec<Result<Bytes>> {
        let mut answers = self.read_many_cached(&digests);
        let uncached = answers.iter_mut().zip(digests).filter(|(answer, _)| answer.is_none());
        join_all(uncached.map(|(answer, digest)| async move {
            *answer = Some(self.read(digest, u64::MAX).await);
        }))
        .await;
        answers.into_iter().flatten().collect()
    }

    pub(crate) async fn get(&self, digest: Digest) -> Result<BlobContent> {
        let found = self.on_holders(&digest, async |shard| shard.get(digest).await).await;
        found.unwrap_or_else(|| without_holder(&digest).map(BlobContent::Bytes))
    }

    pub(crate) async fn read(&self, digest: Digest, size_max: u64) -> Result<Bytes> {
        let found = self.on_holders(&digest, async |shard| shard.read(digest, size_max).await);
        found.await.unwrap_or_else(|| without_holder(&digest))
    }

    pub(crate) async fn get_compressed(&self, digest: Digest) -> Result<Option<OpenBlobFile>> {
        let found = self.on_holders(&digest, async |shard| shard.get_compressed(digest).await);
        found.await.unwrap_or(Ok(None))
    }

    pub(crate) async fn prepare_links(&self, digests: Vec<Digest>) -> Result<Vec<LinkSource>> {
        let mut links = Vec::with_capacity(digests.len());
        for digest in digests {
            let found = self.on_holders(&digest, async |shard| shard.link_source(digest).await);
            links.push(found.await.unwrap_or(Err(BlobError::NotFound(digest)))?);
        }
        Ok(links)
    }

    /// Runs `read` on the disks that have the blob, until one answers. `None` if none is left.
    async fn on_holders<T>(
        &self,
        digest: &Digest,
        read: impl AsyncFn(&Shard) -> Result<T>,
    ) -> Option<Result<T>> {
        let mut tried = TriedDisks::default();
        loop {
            let disk = self.holder(digest, tried)?;
            tried.add(&disk);
            let answer = self.run_on(&disk, pin!(read(&disk.shard))).await;
            match answer {
                Err(_) if disk.disk.device.is_retired() => self.remove_retired(),
                Err(BlobError::NotFound(_)) => {}
                answer => return Some(answer),
            }
        }
    }

    /// `device` is that of the file that the reader has hashed.
    pub(crate) async fn record_verification(
        &self,
        (digest, location): (Digest, BlobLocation),
        device: Option<&Device>,
        checksums: BlockChecksums,
    ) {
        let disks = self.disks();
        let Some(disk) = disks.iter().find(|it| Some(&it.disk.device) == device) else { return };
        let record = async {
            disk.shard.record_verification(digest, location, Some(checksums)).await;
            Ok(())
        };
        // If the report is lost, the next reader verifies the file again.
        drop(self.run_on(disk, pin!(record)).await);
    }

    /// Verifies this file of a blob on all disks that have one.
    pub(crate) async fn verify_file(&self, digest: &Digest, location: BlobLocation) -> Result<()> {
        let mut outcome = None;
        for disk in self.disks().iter() {
            if disk.shard.peek_blob(digest).is_some_and(|entry| entry.is_in(location)) {
                let verified =
                    self.run_on(disk, pin!(disk.shard.verify_file(digest, location))).await;
                outcome = Some(outcome.unwrap_or(Ok(())).and(verified));
            }
        }
        outcome.unwrap_or(Err(BlobError::NotFound(*digest)))
    }
}
