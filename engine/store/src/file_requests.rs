//! Requests about the files of blobs: those that actions link, and those that a reader finds
//! damaged.

use crate::{
    blob::{BlobLocation, LinkSource, OpenBlobFile, Result},
    handle::Store,
    request::Request,
    shard_set::ShardSet,
};
use base::{
    checksums::BlockChecksums,
    digest::{Digest, DigestFunction},
};
use futures_util::future::try_join_all;
use runtime::file_system::File;

impl Store {
    /// The files of these blobs, for actions to link or copy. Fails if one of them can't be had.
    /// Renews the leases.
    pub async fn prepare_links(&self, digests: Vec<Digest>) -> Result<Vec<LinkSource>> {
        let prepare = |owner, digests| async move {
            self.send_request(owner, |reply| Request::PrepareLinks { digests, reply }).await?
        };
        self.ask_owners(digests, Digest::hash, prepare).await
    }

    /// Makes an action's output file the blob `digest` by linking it, without a copy. The file has
    /// mode 0644 and belongs to this process, and the caller computed digest and checksums
    /// when nobody could write to it any more.
    pub async fn adopt_file(
        &self,
        (digest, checksums): (Digest, BlockChecksums),
        file: File,
    ) -> Result<()> {
        let (owner, file) = (self.owner_shard(&digest), Box::new(file));
        let request = |reply| Request::AdoptFile { digest, checksums, file, reply };
        self.send_request(owner, request).await?
    }

    /// Removes the files of blobs that nobody uses, and that the store has in another way, too.
    /// Returns the digests of the blobs whose files are removed.
    pub async fn remove_unused_copies(&self, digests: Vec<Digest>) -> Result<Vec<Digest>> {
        let groups = self.group_by_owner(digests, Digest::hash).into_iter();
        let removed = groups.map(|(owner, digests)| {
            let remove = async move |shards: &ShardSet| shards.remove_unused_copies(digests).await;
            self.run(owner, "shard.remove_copies", remove)
        });
        Ok(try_join_all(removed).await?.concat())
    }

    /// Has the owner read a blob's file in which the caller found other bytes. Returns when the
    /// file is removed, or has proved to be right.
    pub async fn verify_file(&self, blob: &OpenBlobFile) -> Result<()> {
        self.verify_file_of(blob.digest, blob.location).await
    }

    /// The same for the file whose name has this digest function, and this hash in hex.
    pub async fn verify_file_of_hash(
        &self,
        (function, hash): (DigestFunction, &str),
        executable: bool,
    ) -> Result<()> {
        let Ok(named) = Digest::parse(function, hash, 1) else { return Ok(()) };
        match self.find_by_hash(named).await? {
            Some(digest) => self.verify_file_of(digest, BlobLocation::of_file(executable)).await,
            None => Ok(()),
        }
    }

    async fn verify_file_of(&self, digest: Digest, location: BlobLocation) -> Result<()> {
        let verify = async move |shards: &ShardSet| shards.verify_file(&digest, location).await;
        self.run(self.owner_shard(&digest), "shard.checked", verify).await
    }

    /// Tells the owner that the file of a blob had the right bytes, with these checksums.
    pub(crate) fn report_verification(&self, blob: &OpenBlobFile, checksums: BlockChecksums) {
        let OpenBlobFile { digest, location, .. } = *blob;
        let device = blob.file.device().cloned();
        let request = Request::task("shard.checked", async move |shards| {
            shards.record_verification((digest, location), device.as_ref(), checksums).await;
        });
        // If the inbox is full, the next reader verifies the file again.
        drop(self.enqueue_request(self.owner_shard(&digest), request));
    }
}
