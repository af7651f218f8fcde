//! Requests about blobs: their bytes, their presence, their leases.

use crate::{
    blob::{BlobContent, OpenBlobFile, Result},
    core_loop::CoreLoop,
    handle::Store,
    local_core::read_work,
    request::Request,
    shard::index::blob_index::INDEX_PARTS,
};
use base::{
    blob_error::BlobError,
    digest::{BlobBatch, Digest, HASH_BYTES, ShardId},
};
use bytes::Bytes;
use futures_util::future::try_join_all;
use std::ops::Range;

/// The parts in which [`Store::list_blobs`] lists the blobs.
pub const BLOB_PARTS: usize = INDEX_PARTS;

/// Opening a blob costs as much as reading this many bytes.
const OPENED_BLOB_BYTES_MIN: u64 = 32 * 1024;
/// Digests of one request. Requests of other clients wait until it is done.
const FIND_MISSING_BATCH_MAX: usize = 10_000;

/// What [`Store::extend_leases`] sends to a shard.
enum LeasedItem {
    Blob(Digest),
    ActionResult([u8; HASH_BYTES]),
}

impl LeasedItem {
    const fn hash(&self) -> &[u8; HASH_BYTES] {
        match self {
            Self::Blob(digest) => digest.hash(),
            Self::ActionResult(key) => key,
        }
    }
}

impl Store {
    /// The bytes of a small blob, or the open file of a large one.
    pub async fn get(&self, digest: Digest) -> Result<BlobContent> {
        // A large blob is only opened.
        let work = read_work(1, digest.size().min(OPENED_BLOB_BYTES_MIN));
        let (owner, get) =
            (self.owner_shard(&digest), |core: &CoreLoop| core.shards().get_cached(&digest));
        match self.call_directly(owner, work, get) {
            Some(answer) => answer,
            None => self.send_request(owner, |reply| Request::Get { digest, reply }).await?,
        }
    }

    /// The open compressed file of a blob, if it has one.
    pub(crate) async fn get_compressed(&self, digest: Digest) -> Result<Option<OpenBlobFile>> {
        let owner = self.owner_shard(&digest);
        self.run(owner, "shard.get", async move |shards| shards.get_compressed(digest).await).await
    }

    /// The bytes of several blobs, in the order of `digests`. The caller bounds the sum of their
    /// sizes.
    ///
    /// # Errors
    /// `Overloaded` or `Stopped` for the whole call; `NotFound` and `Disk` for each blob.
    pub async fn get_many(&self, digests: Vec<Digest>) -> Result<Vec<Result<Bytes>>> {
        let get = |owner, digests| self.get_many_from(owner, digests);
        self.ask_owners(digests, Digest::hash, get).await
    }

    async fn get_many_from(
        &self,
        owner: ShardId,
        digests: Vec<Digest>,
    ) -> Result<Vec<Result<Bytes>>> {
        let bytes = digests.iter().fold(0_u64, |sum, digest| sum.saturating_add(digest.size()));
        let read = |core: &CoreLoop| Some(core.shards().read_many_cached(&digests));
        let Some(mut answers) = self.call_directly(owner, read_work(digests.len(), bytes), read)
        else {
            return self.send_request(owner, |reply| Request::GetMany { digests, reply }).await;
        };
        let uncached = answers.iter().zip(digests).filter(|(answer, _)| answer.is_none());
        let digests: Vec<Digest> = uncached.map(|(_, digest)| digest).collect();
        if !digests.is_empty() {
            let request = |reply| Request::GetMany { digests, reply };
            let mut read = self.send_request(owner, request).await?.into_iter();
            let uncached = answers.iter_mut().filter(|answer| answer.is_none());
            uncached.for_each(|answer| *answer = read.next());
        }
        Ok(answers.into_iter().map(|answer| answer.unwrap_or(Err(BlobError::Stopped))).collect())
    }

    /// The bytes of a blob of at most `size_max` bytes, wherever it lies.
    pub async fn read(&self, digest: Digest, size_max: u64) -> Result<Bytes> {
        if digest.size() > size_max {
            return Err(BlobError::TooLarge { size: digest.size(), size_max });
        }
        let (owner, work) = (self.owner_shard(&digest), read_work(1, digest.size()));
        let read = |core: &CoreLoop| core.shards().read_cached(&digest);
        match self.call_directly(owner, work, read) {
            Some(answer) => answer,
            None => {
                self.send_request(owner, |reply| Request::Read { digest, size_max, reply }).await?
            }
        }
    }

    /// Stores a blob. After this returns, the blob is found until it is evicted.
    pub async fn put(&self, digest: Digest, bytes: Bytes) -> Result<()> {
        let owner = self.owner_shard(&digest);
        self.send_request(owner, |reply| Request::Put { digest, bytes, reply }).await?
    }

    /// Stores several blobs; the answers are in the order of `blobs`.
    ///
    /// # Errors
    /// `Overloaded` or `Stopped` for the whole call; the others of `put` for each blob.
    pub async fn put_many(&self, blobs: Vec<(Digest, Bytes)>) -> Result<Vec<Result<()>>> {
        self.put_batch(blobs.into()).await
    }

    /// As [`Self::put_many`]. Blobs that the caller has hashed are not hashed again.
    pub async fn put_batch(&self, batch: BlobBatch) -> Result<Vec<Result<()>>> {
        let (blobs, is_hashed) = batch.into_parts();
        let put = |owner, blobs| {
            self.send_request(owner, move |reply| Request::PutMany { blobs, is_hashed, reply })
        };
        self.ask_owners(blobs, |blob| blob.0.hash(), put).await
    }

    /// Returns the digests of blobs that are absent, and renews the leases of the others.
    pub async fn find_missing(&self, digests: Vec<Digest>) -> Result<Vec<Digest>> {
        if digests.is_empty() {
            return Ok(digests);
        }
        if self.shards() == 1 {
            return self.find_missing_in(ShardId(0), digests).await;
        }
        let groups = self.group_by_owner(digests, Digest::hash).into_iter();
        let missing = groups.map(|(owner, digests)| self.find_missing_in(owner, digests));
        Ok(try_join_all(missing).await?.concat())
    }

    async fn find_missing_in(
        &self,
        owner: ShardId,
        mut digests: Vec<Digest>,
    ) -> Result<Vec<Digest>> {
        let work = read_work(digests.len(), 0);
        let find = |core: &CoreLoop| {
            core.shards().retain_missing(&mut digests);
            Some(())
        };
        match self.call_directly(owner, work, find) {
            Some(()) => Ok(digests),
            None if digests.len() <= FIND_MISSING_BATCH_MAX => {
                self.send_request(owner, |reply| Request::FindMissing { digests, reply }).await?
            }
            None => {
                let mut missing = Vec::new();
                for digests in digests.chunks(FIND_MISSING_BATCH_MAX).map(<[_]>::to_vec) {
                    let request = |reply| Request::FindMissing { digests, reply };
                    missing.append(&mut self.send_request(owner, request).await??);
                }
                Ok(missing)
            }
        }
    }

    /// The digest of the blob with the function and hash of `named`, if the store has it, for
    /// protocols that name blobs without their size. Renews the lease, as `find_missing` does.
    pub async fn find_by_hash(&self, named: Digest) -> Result<Option<Digest>> {
        let owner = self.owner_shard(&named);
        let find = move |core: &CoreLoop| core.shards().find_by_hash(&named);
        let found = self.call(owner, "shard.named", read_work(1, 0), find).await?;
        // The empty blob is never stored.
        let empty = named.function().digest(b"");
        Ok(found.or_else(|| (empty.hash() == named.hash()).then_some(empty)))
    }

    /// Extends the leases of blobs and action results that the store has to at least `seconds` from
    /// now. This does not count as a use of them.
    ///
    /// # Errors
    /// `Overloaded`, `Stopped`; some leases may be extended then.
    pub async fn extend_leases(
        &self,
        blobs: Vec<Digest>,
        results: Vec<[u8; HASH_BYTES]>,
        seconds: u32,
    ) -> Result<()> {
        let blobs = blobs.into_iter().map(LeasedItem::Blob);
        let items = blobs.chain(results.into_iter().map(LeasedItem::ActionResult)).collect();
        let groups = self.group_by_owner(items, LeasedItem::hash).into_iter();
        let extended = groups.map(|(owner, items)| self.extend_leases_in(owner, items, seconds));
        try_join_all(extended).await.map(drop)
    }

    async fn extend_leases_in(
        &self,
        owner: ShardId,
        items: Vec<LeasedItem>,
        seconds: u32,
    ) -> Result<()> {
        let work = read_work(items.len(), 0);
        let (mut blobs, mut results) = (Vec::new(), Vec::new());
        for item in items {
            match item {
                LeasedItem::Blob(digest) => blobs.push(digest),
                LeasedItem::ActionResult(key) => results.push(key),
            }
        }
        let extend = move |core: &CoreLoop| core.shards().extend_leases(&blobs, &results, seconds);
        self.call(owner, "shard.hold", work, extend).await
    }

    /// Those of the blobs that have a lease, with the seconds until it ends. This is no use.
    pub async fn find_leased(&self, digests: Vec<Digest>) -> Result<Vec<(Digest, u32)>> {
        let groups = self.group_by_owner(digests, Digest::hash).into_iter();
        let leased = groups.map(|(owner, digests)| {
            self.send_request(owner, |reply| Request::FindLeased { digests, reply })
        });
        Ok(try_join_all(leased).await?.concat())
    }

    /// Leases each blob for so many seconds, but at most for `store.lease`. This is no use.
    pub async fn add_leases(&self, leases: Vec<(Digest, u32)>) -> Result<()> {
        let groups = self.group_by_owner(leases, |(digest, _)| digest.hash()).into_iter();
        let added = groups.map(|(owner, leases)| {
            let work = read_work(leases.len(), 0);
            self.call(owner, "shard.hold", work, move |core| core.shards().add_leases(&leases))
        });
        try_join_all(added).await.map(drop)
    }

    /// Notes that other nodes keep these blobs: unless they are used again, they are evicted before
    /// others once their leases have ended.
    pub fn mark_spare(&self, digests: Vec<Digest>) {
        for (owner, digests) in self.group_by_owner(digests, Digest::hash) {
            // A full inbox loses the note: the blobs then stay as long as others.
            drop(self.enqueue_request(owner, Request::MarkSpare { digests }));
        }
    }

    /// Ends the leases of those blobs that only one request has leased.
    pub fn release_leases(&self, digests: Vec<Digest>) {
        for (owner, digests) in self.group_by_owner(digests, Digest::hash) {
            let release = move |core: &CoreLoop| core.shards().release_leases(&digests);
            // If the inbox is full, the leases expire as usual.
            drop(self.enqueue_request(owner, Request::Call("shard.hold", Box::new(release))));
        }
    }

    /// Whether the store is so full of leased blobs that any other one may be evicted at once.
    pub async fn may_evict_recent_blobs(&self) -> Result<bool> {
        self.run(ShardId(0), "shard.reserve", async |shards| shards.may_evict_recent_blobs()).await
    }

    /// The blobs of these shards in some of [`BLOB_PARTS`] parts of about the same size, each with
    /// the seconds since its last use. Other requests wait until a core has listed its own.
    pub async fn list_blobs(
        &self,
        shards: Range<u16>,
        parts: Range<usize>,
    ) -> Result<Vec<(Digest, u32)>> {
        let lists = shards.map(ShardId).map(|shard| {
            let parts = parts.clone();
            self.send_request(shard, |reply| Request::ListBlobs { parts, reply })
        });
        Ok(try_join_all(lists).await?.concat())
    }
}
