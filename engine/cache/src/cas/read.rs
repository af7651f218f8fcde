//! How a [`Cas`] finds and reads blobs. A local hit is a direct call to the store.

use crate::{
    Cas, TierHandle,
    cas::tier_search::{
        is_unavailable, search_tiers, search_tiers_for_missing, search_tiers_for_one,
    },
    chunks,
    cluster::WaitFor,
    stored_blob,
    tier::handle::BlobFetch,
};
use base::{
    blob_error::BlobError,
    digest::Digest,
    tier::{BlobStream, batches::split_into_batches},
};
use bytes::Bytes;
use futures_util::{
    future::{BoxFuture, OptionFuture, join},
    stream::{self, StreamExt, TryStreamExt},
};
use runtime::Env;
use std::{collections::HashSet, ops::Range, rc::Rc};
use store::{BlobReader, CompressedReader, blob::Result};

/// Batches and large blobs that any request may fetch concurrently.
const FETCHES_MIN: usize = 4;
/// Bytes of small blobs in one of these batches.
const SMALL_FETCH_BYTES_MAX: u64 = 4 << 20;
/// By default a blob up to this size is stored in a segment, and has no compressed file.
pub(super) const SEGMENT_BLOB_BYTES: u64 = 64 << 10;

impl Cas {
    /// Reads whole blobs, and returns one result for each digest, in order. The caller limits their
    /// total size. A blob is `NotFound` only if every tier has reported it absent.
    pub async fn get_many(&self, digests: Vec<Digest>) -> Result<Vec<Result<Bytes>>> {
        if self.all_tiers().next().is_none() && !self.waits_for_writes {
            return self.store.get_many(digests).await;
        }
        let mut answers = self.store.get_many(digests.clone()).await?;
        self.wait_for_writes(&digests).await;
        let found = |hit| digests.iter().zip(&answers).filter(move |(_, read)| read.is_ok() == hit);
        if let Some(upstream) = self.upstream() {
            upstream.renew(found(true).map(|(digest, _)| digest));
            upstream.note_fresh(found(false).map(|(digest, _)| digest));
        }
        let read = |tier, digests| self.read_whole(tier, digests);
        search_tiers(self.all_tiers(), &digests, &mut answers, read).await?;
        Ok(answers)
    }

    /// Reads the small blobs in one request, and then the large ones.
    async fn read_whole(
        &self,
        tier: &TierHandle,
        digests: Vec<Digest>,
    ) -> Result<Vec<Result<Bytes>>> {
        let small: Vec<_> = digests.iter().copied().filter(|it| !tier.is_large(it)).collect();
        let mut small = match small.is_empty() {
            true => Vec::new().into_iter(),
            false => tier.read_many(small, self.fetch_options()).await?.into_iter(),
        };
        let mut answers = Vec::with_capacity(digests.len());
        for digest in digests {
            answers.push(match tier.is_large(&digest) {
                true => self.fetch_and_read(tier, digest).await,
                false => small.next().unwrap_or(Err(BlobError::NotFound(digest))),
            });
        }
        Ok(answers)
    }

    async fn fetch_large(&self, tier: &TierHandle, digest: Digest) -> Result<()> {
        tier.fetch(digest, self.fetch_options()).await?.wait_until_stored(digest).await
    }

    async fn fetch_and_read(&self, tier: &TierHandle, digest: Digest) -> Result<Bytes> {
        match self.fetch_large(tier, digest).await {
            Ok(()) => match self.store.read(digest, digest.size()).await {
                // The store has evicted it already, but the tier still has it.
                Err(BlobError::NotFound(_)) => {}
                read => return read,
            },
            Err(error) if does_not_fit(&error) => {}
            Err(error) => return Err(error),
        }
        tier.read_unstored(digest)?.read_all().await
    }

    /// Reads a whole blob of up to `size_max` bytes.
    pub async fn read(&self, digest: Digest, size_max: u64) -> Result<Bytes> {
        let stored = self.store.read(digest, size_max).await;
        if !stored.as_ref().is_err_and(is_unavailable) || self.all_tiers().next().is_none() {
            self.note_served(digest).await;
            return stored;
        }
        let mut answers = self.get_many(vec![digest]).await?;
        answers.pop().unwrap_or(Err(BlobError::NotFound(digest)))
    }

    /// Opens `range` of a blob on a data core. A blob from a tier can be read while it arrives.
    pub async fn open(
        &self,
        env: Rc<Env>,
        digest: Digest,
        range: Range<u64>,
    ) -> Result<BlobReader> {
        let store = self.store.clone();
        match BlobReader::open(store, env.clone(), digest, range.clone()).await {
            Err(error) if is_unavailable(&error) => {
                Box::pin(self.open_in_tiers(env, digest, range, error)).await
            }
            Err(error) => Err(error),
            Ok(reader) => {
                self.note_served(digest).await;
                Ok(reader)
            }
        }
    }

    /// Opens a blob that the store has failed to open with `error`.
    async fn open_in_tiers(
        &self,
        env: Rc<Env>,
        digest: Digest,
        range: Range<u64>,
        error: BlobError,
    ) -> Result<BlobReader> {
        if let Some(tier) = self.relayed_tier(&digest)
            && let Some(fetch) = tier.join_fetch(digest).await
            && let Ok(reader) = self.follow(fetch, env.clone(), digest, range.clone()).await
        {
            return Ok(reader);
        }
        self.upstream().inspect(|upstream| upstream.note_fresh([&digest]));
        let open = |tier| self.open_in_tier(tier, env.clone(), digest, range.clone());
        search_tiers_for_one(self.all_tiers(), digest, error, open).await
    }

    /// Proxies the blob, or fetches it into the store.
    async fn open_in_tier(
        &self,
        tier: &TierHandle,
        env: Rc<Env>,
        digest: Digest,
        range: Range<u64>,
    ) -> Result<BlobReader> {
        if let Some(reader) = self.open_proxied(tier, &env, digest, &range).await {
            return Ok(reader);
        }
        if tier.is_large(&digest) {
            return self.fetch_and_open(tier, env, digest, range).await;
        }
        let fetched = tier.read_many(vec![digest], self.fetch_options()).await?.pop();
        let bytes = fetched.unwrap_or(Err(BlobError::NotFound(digest)))?;
        Ok(BlobReader::from_bytes(self.store.clone(), env, &bytes, &range))
    }

    /// See [`TierHandle::proxy_first_read`]. Small blobs are cheaper in shared calls.
    async fn open_proxied(
        &self,
        tier: &TierHandle,
        env: &Rc<Env>,
        digest: Digest,
        range: &Range<u64>,
    ) -> Option<BlobReader> {
        if digest.size() <= SEGMENT_BLOB_BYTES || *range != (0..digest.size()) {
            return None;
        }
        let (store, blob) = (self.store.clone(), tier.proxy_first_read(digest)?);
        let reader = BlobReader::from_unstored_blob(store, env.clone(), blob, range.clone());
        reader.read_first().await.ok()
    }

    async fn fetch_and_open(
        &self,
        tier: &TierHandle,
        env: Rc<Env>,
        digest: Digest,
        range: Range<u64>,
    ) -> Result<BlobReader> {
        let opened = async {
            let fetch = tier.fetch(digest, self.fetch_options()).await?;
            self.follow(fetch, env.clone(), digest, range.clone()).await
        };
        match opened.await {
            Err(error) if does_not_fit(&error) => {
                let (store, blob) = (self.store.clone(), tier.read_unstored(digest)?);
                BlobReader::from_unstored_blob(store, env, blob, range).read_first().await
            }
            opened => opened,
        }
    }

    /// Opens a blob that is being fetched.
    async fn follow(
        &self,
        fetch: BlobFetch,
        env: Rc<Env>,
        digest: Digest,
        range: Range<u64>,
    ) -> Result<BlobReader> {
        let (store, partial_blob) = (self.store.clone(), fetch.partial_blob());
        // The reader holds the fetch, which would be cancelled without a subscriber.
        let fetch = Box::new(fetch);
        BlobReader::from_partial_blob(store, env, (digest, range), partial_blob, fetch)
            .read_first()
            .await
    }

    /// Opens the compressed file of a blob on this node, from `position` on. Returns `None` if
    /// there is none, or after an error, which [`Self::open`] then reports.
    pub async fn open_compressed(
        &self,
        env: &Rc<Env>,
        digest: Digest,
        position: u64,
    ) -> Option<CompressedReader> {
        if digest.size() <= SEGMENT_BLOB_BYTES {
            return None;
        }
        let reader = CompressedReader::open(&self.store, env, digest, position).await.ok()??;
        self.note_served(digest).await;
        Some(reader)
    }

    /// Streams a blob on a tokio runtime, without storing it. Returns once the blob is found.
    pub async fn stream(&self, digest: Digest) -> Result<BlobStream> {
        match stored_blob::stream_stored_blob(&self.store, digest).await {
            Err(error) => {
                let stream = |tier| stream_from(tier, digest);
                search_tiers_for_one(self.all_tiers(), digest, error, stream).await
            }
            stored => stored,
        }
    }

    /// Returns the digests that no tier has, and renews the leases of the others. A tier that fails
    /// counts as empty, so that the client uploads the blob again, unless
    /// [`Self::with_unknown_as_error`] applies.
    pub async fn find_missing(&self, digests: Vec<Digest>) -> Result<Vec<Digest>> {
        // A peer may ask in order to replicate the same blob, so the two would wait for each other.
        let waits = self.other_nodes().is_some();
        let queried = if waits || self.upstream().is_some() { digests.clone() } else { Vec::new() };
        let mut copies = self.unconfirmed_copies(&digests);
        let missing = self.store.find_missing(digests).await?;
        if !copies.is_empty() {
            let missing: foldhash::HashSet<&Digest> = missing.iter().collect();
            copies.retain(|digest| !missing.contains(digest));
        }
        let missing = self.find_missing_as_chunks(missing).await?;
        if waits {
            self.wait_for_writes(&queried).await;
        }
        if let Some(upstream) = self.upstream() {
            let missing: HashSet<&Digest> = missing.iter().collect();
            upstream.renew(queried.iter().filter(|digest| !missing.contains(digest)));
        }
        if copies.is_empty() && missing.is_empty() || self.remote_tiers().next().is_none() {
            return Ok(missing);
        }
        let query = |tier, digests| self.find_missing_in(tier, digests);
        let search = search_tiers_for_missing(self.remote_tiers(), missing, query);
        Box::pin(join(search, self.confirm_copies(copies))).await.0
    }

    async fn find_missing_in(
        &self,
        tier: &TierHandle,
        digests: Vec<Digest>,
    ) -> Result<Vec<Digest>> {
        match tier.find_missing(digests.clone()).await {
            Ok(missing) => {
                self.repair_found(&digests, &missing);
                Ok(missing)
            }
            Err(error) if self.reports_unknown && tier.client().sharded().is_some() => Err(error),
            Err(error) => {
                tracing::debug!(tier = tier.name(), %error, "a tier counts as empty");
                Ok(digests)
            }
        }
    }

    /// Returns the digests that this node has neither whole nor as chunks.
    pub(crate) async fn find_missing_locally(&self, digests: Vec<Digest>) -> Result<Vec<Digest>> {
        self.find_missing_as_chunks(self.store.find_missing(digests).await?).await
    }

    async fn find_missing_as_chunks(&self, missing: Vec<Digest>) -> Result<Vec<Digest>> {
        match &self.tiers.chunks {
            Some(tier) if missing.iter().any(|digest| tier.may_have(digest)) => {
                Box::pin(chunks::find_missing(&self.store, missing)).await
            }
            _ => Ok(missing),
        }
    }

    /// Finds the blob with the function and hash of `named`, for protocols that name no size.
    pub async fn find_by_hash(&self, named: Digest) -> Result<Option<Digest>> {
        let mut found = self.find_size(named).await?;
        if found.is_none() && self.tiers.chunks.is_some() {
            found = chunks::find_by_hash(&self.store, named).await?;
        }
        if let Some(digest) = found {
            self.note_served(digest).await;
        }
        if found.is_some() || self.is_local() {
            return Ok(found);
        }
        if let Some(replicas) = self.other_nodes()
            && let Some(digest) = replicas.find_by_hash(named).await
        {
            return Ok(Some(digest));
        }
        match self.tiers.known_sizes.get(&named) {
            Some(digest) if self.find_missing(vec![digest]).await?.is_empty() => Ok(Some(digest)),
            _ => Ok(None),
        }
    }

    /// As [`Self::find_by_hash`], for callers to whom the size is only a hint. It makes no request
    /// to another machine.
    pub async fn find_size(&self, named: Digest) -> Result<Option<Digest>> {
        self.store.find_by_hash(named).await
    }

    /// Makes blobs readable by their hash alone, at any node. Returns whether all are available.
    pub async fn make_available_by_hash(&self, digests: Vec<Digest>) -> Result<bool> {
        let mut only_upstream = Vec::new();
        if self.upstream().and(self.other_nodes()).is_some() {
            only_upstream = self.clone().without_upstream().find_missing(digests.clone()).await?;
        }
        let missing = match self.fetch_missing(digests.clone()).await {
            Err(error) if does_not_fit(&error) => {
                self.tiers.known_sizes.insert(&digests);
                self.find_missing(digests).await?
            }
            fetched => fetched?,
        };
        if let Some(replicas) = self.other_nodes() {
            let unstored = self.store.find_missing(only_upstream.clone()).await?;
            let unstored: HashSet<Digest> = unstored.into_iter().collect();
            only_upstream.retain(|digest| !unstored.contains(digest));
            replicas.replicate(only_upstream, None, WaitFor::Replicas).await?;
        }
        Ok(missing.is_empty())
    }

    /// As [`Self::fetch_missing`], but a full node leaves the blobs on the other nodes.
    pub async fn make_available(&self, digests: Vec<Digest>) -> Result<Vec<Digest>> {
        match self.fetch_missing(digests.clone()).await {
            Err(BlobError::Full) if self.other_nodes().is_some() => {
                self.find_missing(digests).await
            }
            fetched => fetched,
        }
    }

    /// Copies the blobs that this node lacks to its store. Returns those that no tier has.
    pub async fn fetch_missing(&self, digests: Vec<Digest>) -> Result<Vec<Digest>> {
        let missing = self.store.find_missing(digests).await?;
        if let Some(upstream) = self.upstream() {
            upstream.note_fresh(&missing);
        }
        let fetch = |tier, digests| self.fetch_from(tier, digests);
        search_tiers_for_missing(self.all_tiers(), missing, fetch).await
    }

    /// Copies blobs from one tier to the store. Returns those that the store still lacks.
    async fn fetch_from(&self, tier: &TierHandle, digests: Vec<Digest>) -> Result<Vec<Digest>> {
        let (large, small): (Vec<_>, Vec<_>) = digests.iter().partition(|it| tier.is_large(it));
        let mut fetches = split_into_batches(small, Digest::size, SMALL_FETCH_BYTES_MAX);
        fetches.extend(large.into_iter().map(|digest| vec![digest]));
        let try_acquire = |_| self.tiers.extra_fetches.try_acquire().ok();
        let permits: Vec<_> = (FETCHES_MIN..fetches.len()).map_while(try_acquire).collect();
        let fetches = stream::iter(fetches).map(Ok);
        let fetch = |digests| self.fetch_into_store(tier, digests);
        fetches.try_for_each_concurrent(FETCHES_MIN + permits.len(), fetch).await?;
        self.store.find_missing(digests).await
    }

    /// Copies blobs that will be read soon to this node, in as few round trips as possible. Errors
    /// are left to those reads.
    pub async fn prefetch(&self, digests: impl Iterator<Item = Digest>) {
        if self.remote_tiers().next().is_some() {
            let mut digests: Vec<Digest> = digests.filter(|digest| !digest.is_empty()).collect();
            digests.sort_unstable();
            digests.dedup();
            drop(Box::pin(self.fetch_missing(digests)).await);
        }
    }

    /// Fetches one large blob, or small ones.
    async fn fetch_into_store(&self, tier: &TierHandle, digests: Vec<Digest>) -> Result<()> {
        if let [digest] = digests[..]
            && tier.is_large(&digest)
        {
            return skip_unavailable(self.fetch_large(tier, digest).await).map(drop);
        }
        let answers = tier.fetch_many(digests.clone(), self.fetch_options()).await?;
        // The tier returns a blob even if the store was too full to keep it.
        let missing = self.store.find_missing(digests.clone()).await?;
        let mut unstored = Vec::new();
        for (digest, answer) in digests.into_iter().zip(answers) {
            let bytes = skip_unavailable(answer)?.filter(|_| missing.contains(&digest));
            unstored.extend(bytes.map(|bytes| (digest, bytes)));
        }
        self.store.put_many(unstored).await?.into_iter().collect()
    }

    /// Follows a local hit: the client may rely on the blob at any node.
    async fn note_served(&self, digest: Digest) {
        self.upstream().inspect(|upstream| upstream.renew([&digest]));
        self.wait_for_writes(&[digest]).await;
    }

    /// Returns when those of the blobs that are being written here have reached a replica.
    pub fn wait_for_writes(&self, digests: &[Digest]) -> OptionFuture<BoxFuture<'static, ()>> {
        self.waits_for_writes.then(|| self.tiers.pending_writes.end_of(digests)).flatten().into()
    }
}

/// Returns when the first piece has arrived.
async fn stream_from(tier: &TierHandle, digest: Digest) -> Result<BlobStream> {
    let (mut blob, mut rest) = (tier.read_unstored(digest)?, 0..digest.size());
    let first = blob.next_of(&mut rest).await?;
    let others = stream::try_unfold((blob, rest), |(mut blob, mut rest)| async move {
        let piece = blob.next_of(&mut rest).await?;
        Ok(piece.map(|piece| (piece, (blob, rest))))
    });
    Ok(stream::iter(first.map(Ok)).chain(others).boxed())
}

/// Whether the store cannot keep a blob that the caller can still read.
const fn does_not_fit(error: &BlobError) -> bool {
    matches!(error, BlobError::Full | BlobError::TooLarge { .. })
}

/// Returns `None` if the next tier may have the blob. An error of the store ends the search.
fn skip_unavailable<T>(fetched: Result<T>) -> Result<Option<T>> {
    match fetched {
        Err(error) if is_unavailable(&error) => Ok(None),
        other => other.map(Some),
    }
}
