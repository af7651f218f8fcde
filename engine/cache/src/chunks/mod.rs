//! Blobs as lists of chunks: SplitBlob and SpliceBlob of REAPI.
//!
//! A chunk list is a record in the action cache that names the blob and its chunks. So it survives
//! a restart, is replicated, and is valid only while all of them are available. Chunks beside their
//! whole blob only save transfers, so they hold no lease.
//!
//! Versions of a large file share most chunks, but each is also stored whole. With compression on,
//! the whole blob is removed once it is unused (`copy_removal.rs`), and later reassembled from its
//! chunks (`chunk_source.rs`).

mod chunk_list;
mod chunk_source;
mod copy_removal;

pub(crate) use self::{
    chunk_list::{CHUNK_BYTES_MAX, LISTS_INSTANCE, decode_stored_list, list_keys},
    chunk_source::open_chunk_source,
    copy_removal::remove_unused_copies,
};

use self::chunk_list::{StoredList, decode_list, encode_list, list_key};
use crate::{Cas, Upload};
use base::{
    blob_error::BlobError,
    chunking::{Chunker, ChunkingFunction},
    digest::{Digest, DigestFunction, HashedBlob},
};
use bytes::Bytes;
use futures_util::stream::{self, StreamExt, TryStreamExt};
use std::collections::HashSet;
use store::{BlockingReader, Store, blob::Result};

/// Blobs whose chunks are looked up concurrently.
const LOOKUPS_MAX: usize = 32;
/// The most chunks of one blob. Their digests fit gRPC's default message limit of 4 MiB.
pub const CHUNKS_MAX: usize = 50_000;
/// Chunks that are hashed and stored together, in bytes.
const BATCH_BYTES: usize = 4 << 20;

/// The chunks of a blob, in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChunkList {
    /// The digests of the chunks.
    pub chunks: Vec<Digest>,
    /// The function that made them. `None` if that is not known.
    pub function: Option<ChunkingFunction>,
}

/// The chunks of blobs. Cheap to clone.
#[derive(Clone)]
pub struct ChunkedBlobs {
    /// For whole blobs.
    blobs: Cas,
    /// For chunks. It takes no leases.
    chunks: Cas,
    /// For chunk lists, which stay within the cluster.
    lists: Cas,
}

/// Whether a blob may be cut into chunks by this function. A larger one would have too many.
#[must_use]
pub const fn can_be_split(blob: Digest, function: ChunkingFunction) -> bool {
    blob.size() <= *function.chunk_bytes().start() * CHUNKS_MAX as u64
}

/// The digest of the blob with the function and hash of `named`, if the store has all its chunks.
pub(crate) async fn find_by_hash(store: &Store, named: Digest) -> Result<Option<Digest>> {
    Ok(StoredList::find_renewed(store, named).await?.map(|list| list.blob))
}

/// Removes the blobs from `missing` whose chunks are all in the store.
pub(crate) async fn find_missing(store: &Store, mut missing: Vec<Digest>) -> Result<Vec<Digest>> {
    let large = missing.iter().filter(|blob| blob.size() > CHUNK_BYTES_MAX);
    let lookups: Vec<_> = large.map(|blob| find_by_hash(store, *blob)).collect();
    let found: HashSet<_> = stream::iter(lookups).buffered(LOOKUPS_MAX).try_collect().await?;
    missing.retain(|blob| blob.size() <= CHUNK_BYTES_MAX || !found.contains(&Some(*blob)));
    Ok(missing)
}

impl ChunkedBlobs {
    /// The chunks of the blobs in a CAS.
    #[must_use]
    pub fn new(blobs: Cas) -> Self {
        let chunks = blobs.clone().without_leases();
        let lists = chunks.in_instance(LISTS_INSTANCE).without_upstream();
        Self { blobs, chunks, lists }
    }

    /// The same handle for a thread that is not a data core.
    #[must_use]
    pub fn for_other_threads(self) -> Self {
        Self::new(self.blobs.for_other_threads())
    }

    /// The chunks of a blob, if they are known and available. `function`: `None` for any.
    pub async fn find(
        &self,
        blob: Digest,
        function: Option<ChunkingFunction>,
    ) -> Result<Option<ChunkList>> {
        let others = ChunkingFunction::ALL.map(Some);
        let others = others.into_iter().filter(|_| function.is_none());
        for function in [function].into_iter().chain(others) {
            let decode = |result| decode_list(&result, blob.function());
            let list = self.lists.action_cache().get_record(list_key(blob, function), decode);
            if let Some((_, chunks)) = list.await?.filter(|(listed, _)| *listed == blob) {
                let will_stay = self.lease_only_copy(blob, &chunks).await?
                    || self.promise(&chunks).await.is_ok();
                return Ok(will_stay.then_some(ChunkList { chunks, function }));
            }
        }
        Ok(None)
    }

    /// Leases the chunks of a blob that is stored only as chunks, so that they stay even in a full
    /// store. Returns whether it has.
    async fn lease_only_copy(&self, blob: Digest, chunks: &[Digest]) -> Result<bool> {
        let Cas { store, tiers, .. } = &self.blobs;
        let may_be_only_copy = tiers.chunks.is_some() && blob.size() > CHUNK_BYTES_MAX;
        if !may_be_only_copy
            || !self.blobs.takes_leases()
            || self.blobs.written_upstream().is_some()
        {
            return Ok(false);
        }
        let lacks_whole = !store.for_background().find_missing(vec![blob]).await?.is_empty();
        Ok(lacks_whole && store.find_missing(chunks.to_vec()).await?.is_empty())
    }

    /// Whether this caller may have new chunks made. One that may only read must not write them to
    /// the upstream.
    #[must_use]
    pub fn may_split(&self) -> bool {
        self.blobs.takes_leases() || self.blobs.written_upstream().is_none()
    }

    /// Makes sure that a client can read the chunks that it is about to be told of. They hold no
    /// lease, so the store must not be about to evict them. A load balancer may send the reads to
    /// another node with the same upstream, so they cannot wait in the backlog.
    async fn promise(&self, chunks: &[Digest]) -> Result<()> {
        if self.chunks.store.may_evict_recent_blobs().await?
            || !self.lists.find_missing(chunks.to_vec()).await?.is_empty()
        {
            return Err(BlobError::Full);
        }
        match self.blobs.written_upstream() {
            Some((upstream, _)) if !self.may_split() => {
                let missing = upstream.tier.find_missing(chunks.to_vec()).await?;
                missing.first().map_or(Ok(()), |chunk| Err(BlobError::NotFound(*chunk)))
            }
            _ => self.chunks.write_upstream(chunks.to_vec()).await,
        }
    }

    /// Notes that a client has sent the chunk list of a blob that is stored. The leases from
    /// uploading or finding the chunks have served their purpose.
    pub fn release(&self, chunks: Vec<Digest>) {
        self.chunks.store.release_leases(chunks);
    }

    /// Cuts a blob into chunks, and stores them and their list. Blocks while it reads and hashes.
    pub async fn split(&self, blob: Digest, function: ChunkingFunction) -> Result<ChunkList> {
        if self.chunks.store.may_evict_recent_blobs().await? {
            return Err(BlobError::Full);
        }
        if !self.blobs.fetch_missing(vec![blob]).await?.is_empty() {
            return Err(BlobError::NotFound(blob));
        }
        let chunks = self.store_chunks(blob, Chunker::new(function)).await?;
        self.promise(&chunks).await?;
        let list = ChunkList { chunks, function: Some(function) };
        self.remember(blob, &list).await;
        Ok(list)
    }

    async fn store_chunks(&self, blob: Digest, mut chunker: Chunker) -> Result<Vec<Digest>> {
        let mut reader = BlockingReader::open(self.blobs.store.clone(), blob).await?;
        let (mut digests, mut batch, mut batch_bytes) = (Vec::new(), Vec::new(), 0);
        loop {
            let piece = reader.next().await?;
            match &piece {
                Some(piece) => chunker.push(piece),
                None => chunker.finish(),
            }
            while let Some(chunk) = chunker.next_chunk() {
                batch_bytes += chunk.len();
                batch.push(chunk);
            }
            if batch_bytes >= BATCH_BYTES || piece.is_none() {
                let stored = self.store_batch(blob.function(), std::mem::take(&mut batch));
                digests.append(&mut stored.await?);
                batch_bytes = 0;
            }
            if piece.is_none() {
                return Ok(digests);
            }
        }
    }

    /// Stores the chunks that are not there yet. Returns the digests of all.
    async fn store_batch(
        &self,
        function: DigestFunction,
        chunks: Vec<Bytes>,
    ) -> Result<Vec<Digest>> {
        let mut chunks = HashedBlob::each(function, chunks);
        let digests: Vec<Digest> = chunks.iter().map(HashedBlob::digest).collect();
        let missing = self.lists.find_missing(digests.clone()).await?;
        let mut missing: HashSet<Digest> = missing.into_iter().collect();
        // A blob may have the same chunk twice.
        chunks.retain(|chunk| missing.remove(&chunk.digest()));
        for stored in self.lists.put_batch(chunks.into()).await? {
            stored?;
        }
        Ok(digests)
    }

    /// Assembles a blob from its chunks, and stores it and the list. Returns the missing chunks;
    /// the blob is stored only if there are none. Blocks while it reads.
    pub async fn splice(&self, blob: Digest, list: ChunkList) -> Result<Vec<Digest>> {
        let different: HashSet<Digest> = list.chunks.iter().copied().collect();
        let missing = self.chunks.make_available(different.into_iter().collect()).await?;
        if !missing.is_empty() {
            return Ok(missing);
        }
        let mut upload = self.blobs.upload(None, blob).await?;
        let written = self.write_chunks(&mut upload, &list.chunks).await;
        // A dropped upload would wait to be resumed, but an incomplete one is removed.
        let finished = upload.finish().await;
        match written {
            // The chunk was corrupt, and has been removed.
            Err(BlobError::NotFound(chunk)) => return Ok(vec![chunk]),
            written => written.and(finished)?,
        }
        let list = with_likely_function(list);
        self.remember(blob, &list).await;
        self.release(list.chunks);
        Ok(missing)
    }

    async fn write_chunks(&self, upload: &mut Upload, chunks: &[Digest]) -> Result<()> {
        for &chunk in chunks {
            let mut reader = match BlockingReader::open(self.chunks.store.clone(), chunk).await {
                // This node is full, and another one has the chunk.
                Err(BlobError::NotFound(_)) if !self.chunks.is_local() => {
                    let chunk = self.chunks.read(chunk, BATCH_BYTES as u64).await?;
                    upload.write(vec![chunk]).await?;
                    continue;
                }
                reader => reader?,
            };
            while let Some(piece) = reader.next().await? {
                upload.write(vec![piece]).await?;
            }
        }
        Ok(())
    }

    /// If the list cannot be stored, the next request splits the blob again.
    async fn remember(&self, blob: Digest, list: &ChunkList) {
        let (action, result) = (list_key(blob, list.function), encode_list(blob, &list.chunks));
        let put = self.lists.action_cache().put(action, &result);
        if let Err(error) = put.await {
            tracing::debug!(%blob, %error, "the list of chunks is not kept");
        }
    }
}

/// Clears the chunking function if it cannot have produced these chunks, which clients refuse.
fn with_likely_function(list: ChunkList) -> ChunkList {
    let function = list.function.filter(|function| {
        let (sizes, last) = (function.chunk_bytes(), list.chunks.len().saturating_sub(1));
        let mut chunks = list.chunks.iter().enumerate();
        chunks.all(|(at, chunk)| {
            chunk.size() <= *sizes.end() && (at == last || chunk.size() >= *sizes.start())
        })
    });
    ChunkList { function, ..list }
}

#[cfg(test)]
mod tests {
    use super::{chunk_source::ChunkSource, copy_removal::remove_once, *};
    use crate::{Access, Cache};
    use base::{
        digest::HASH_BYTES,
        settings::store::Durability,
        tier::{Tier, TierError},
    };
    use futures_util::stream::TryStreamExt;
    use store::sim::{scenario::Scenario, settings::LEASE};

    fn chunked(store: &Store) -> ChunkedBlobs {
        ChunkedBlobs::new(
            Cache::simulated(store.clone(), base::clock::Clock::start()).cas("", Access::Client),
        )
    }

    fn new_node() -> Scenario {
        Scenario::for_all_seeds(Durability::Epoch).next().expect("there are seeds")
    }

    fn content(function: DigestFunction, numbers: u32) -> (Digest, Bytes) {
        let numbers = (0..numbers).map(|at| at.wrapping_mul(0x9e37_79b9).rotate_left(at % 32));
        let bytes: Bytes = numbers.flat_map(u32::to_le_bytes).collect();
        (function.digest(&bytes), bytes)
    }

    #[test]
    fn a_split_blob_can_be_spliced_on_another_node() {
        for function in DigestFunction::ALL {
            let (blob, bytes) = content(function, 100_000);
            let chunks = new_node().run_node(async move |session| {
                let chunked = chunked(&session.store);
                assert!(matches!(
                    chunked.split(blob, ChunkingFunction::RepMaxCdc).await,
                    Err(BlobError::NotFound(missing)) if missing == blob
                ));
                session.store.put(blob, bytes).await.unwrap();
                let digests = chunked.store_chunks(blob, Chunker::with_small_chunks()).await;
                let digests = digests.unwrap();
                assert!(digests.len() > 100);
                session.store.get_many(digests).await.unwrap()
            });
            let chunks: Vec<Bytes> = chunks.into_iter().map(|chunk| chunk.unwrap()).collect();
            new_node().run_node(async move |session| {
                let (store, chunked) = (&session.store, chunked(&session.store));
                let digests = function.digest_each(chunks.iter().map(|chunk| &**chunk));
                let list = ChunkList { chunks: digests.clone(), function: None };
                let missing = chunked.splice(blob, list.clone()).await.unwrap();
                assert_eq!(missing.len(), digests.iter().collect::<HashSet<_>>().len());

                let stored = store.put_many(digests.iter().copied().zip(chunks).collect()).await;
                assert!(stored.unwrap().iter().all(Result::is_ok));
                let mut swapped = list.clone();
                swapped.chunks.swap(0, 1);
                let short = ChunkList { chunks: digests[1..].to_vec(), function: None };
                for wrong in [swapped, short] {
                    let spliced = chunked.splice(blob, wrong).await;
                    assert!(matches!(
                        spliced,
                        Err(BlobError::Mismatch(_) | BlobError::Incomplete(_))
                    ));
                    assert_eq!(store.find_missing(vec![blob]).await.unwrap(), [blob]);
                    assert_eq!(chunked.find(blob, None).await.unwrap(), None);
                }
                assert!(chunked.splice(blob, list.clone()).await.unwrap().is_empty());
                let whole = store.read(blob, u64::MAX).await.unwrap();
                assert!(blob.matches(&whole));
                assert_eq!(chunked.find(blob, None).await.unwrap(), Some(list));
                let other = chunked.find(blob, Some(ChunkingFunction::FastCdc2020)).await;
                assert_eq!(other.unwrap(), None);
            });
        }
    }

    #[test]
    fn an_unused_blob_needs_only_its_chunks() {
        new_node().run_node(async move |session| {
            let (store, chunked) = (&session.store, chunked(&session.store));
            let source = ChunkSource { store: store.clone() };
            let after_lease = || session.env.timers.sleep(LEASE * 2);
            let remove = || remove_once(store, LEASE.as_secs() as u32);
            let (blob, bytes) = content(DigestFunction::Blake3, 600_000);
            let (other, other_bytes) = content(DigestFunction::Sha256, 600_001);
            store.put(blob, bytes.clone()).await.unwrap();
            store.put(other, other_bytes).await.unwrap();
            let list = chunked.split(blob, ChunkingFunction::RepMaxCdc).await.unwrap();
            remove().await.unwrap();
            assert_eq!(store.find_missing(vec![blob]).await.unwrap(), [], "it has a lease");

            after_lease().await;
            remove().await.unwrap();
            assert_eq!(store.find_missing(vec![blob, other]).await.unwrap(), [blob]);
            assert_eq!(source.find_missing(vec![blob, other]).await.unwrap(), [other]);
            for offset in [0, 1, list.chunks[0].size(), blob.size() - 1] {
                let pieces = source.read(blob, offset).await.unwrap();
                let read: Vec<Bytes> = pieces.try_collect().await.unwrap();
                assert!(read.concat() == bytes[offset as usize..], "from {offset}");
            }
            let deletion = chunked.blobs.action_cache().delete_naming(blob).await.unwrap();
            assert_eq!(deletion.deleted, 0, "the list of its chunks is no result");
            let named = Digest::from_parts(blob.function(), *blob.hash(), 1);
            assert_eq!(find_by_hash(store, named).await.unwrap(), Some(blob));

            // A blob that has lost a chunk is absent, and one that comes back keeps its copy.
            after_lease().await;
            let lost = vec![list.chunks[1]];
            assert_eq!(store.remove_unused_copies(lost.clone()).await.unwrap(), lost);
            assert_eq!(source.find_missing(vec![blob]).await.unwrap(), [blob]);
            assert!(matches!(source.read(blob, 0).await, Err(TierError::NotFound)));
            store.put(blob, bytes).await.unwrap();
            after_lease().await;
            remove().await.unwrap();
            assert_eq!(store.find_missing(vec![blob]).await.unwrap(), []);
        });
    }

    #[test]
    fn a_list_keeps_its_function_only_if_the_chunks_can_be_from_it() {
        let chunk = |size| Digest::from_parts(DigestFunction::Sha256, [7; HASH_BYTES], size);
        for (sizes, fast_cdc, rep_max_cdc) in [
            (&[300 << 10, 400 << 10][..], true, true),
            (&[300 << 10, 1], true, true),
            (&[1, 300 << 10], false, false),
            (&[2 << 20, 300 << 10], true, false),
            (&[(2 << 20) + 1, 300 << 10], false, false),
        ] {
            for (function, is_kept) in
                ChunkingFunction::ALL.into_iter().zip([fast_cdc, rep_max_cdc])
            {
                let chunks = sizes.iter().copied().map(chunk).collect();
                let list = with_likely_function(ChunkList { chunks, function: Some(function) });
                assert_eq!(list.function, is_kept.then_some(function), "{sizes:?}");
            }
        }
    }
}
