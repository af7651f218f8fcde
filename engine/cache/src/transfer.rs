//! [`Transfer`]: the one way in which blobs of this node are written to a tier.
//!
//! 1. Query which of the blobs the tier lacks.
//! 2. Write small blobs in batches, and stream each large one.
//! 3. Stop at the first request that fails as a whole. The caller decides whether to retry.

use crate::Cas;
use async_trait::async_trait;
use base::{
    blob_error::BlobError,
    digest::Digest,
    tier::{BlobStream, Tier, TierError, TierResult, batches::split_into_batches},
};
use bytes::Bytes;
use futures_util::{
    future::ready,
    stream::{self, StreamExt},
};
use std::collections::{HashMap, HashSet};
use store::blob::Result;

/// Larger blobs are streamed, each in its own request: in a batch they would delay the others.
pub(crate) const STREAMED_BLOB_BYTES_MIN: u64 = 1 << 20;

/// Where a transfer reads its blobs.
#[async_trait]
pub trait BlobSource: Send + Sync {
    /// Reads small blobs, and returns one result for each, in order.
    async fn read_blobs(&self, digests: Vec<Digest>) -> Result<Vec<Result<Bytes>>>;

    /// Streams a blob.
    async fn open_blob(&self, digest: Digest) -> Result<BlobStream>;
}

#[async_trait]
impl BlobSource for Cas {
    async fn read_blobs(&self, digests: Vec<Digest>) -> Result<Vec<Result<Bytes>>> {
        self.get_many(digests).await
    }

    async fn open_blob(&self, digest: Digest) -> Result<BlobStream> {
        self.stream(digest).await
    }
}

/// Blobs that are in memory, and may not be in the store.
pub struct MemoryBlobs(pub HashMap<Digest, Bytes>);

impl MemoryBlobs {
    fn get(&self, digest: Digest) -> Result<Bytes> {
        self.0.get(&digest).cloned().ok_or(BlobError::NotFound(digest))
    }
}

#[async_trait]
impl BlobSource for MemoryBlobs {
    async fn read_blobs(&self, digests: Vec<Digest>) -> Result<Vec<Result<Bytes>>> {
        ready(Ok(digests.into_iter().map(|digest| self.get(digest)).collect())).await
    }

    async fn open_blob(&self, digest: Digest) -> Result<BlobStream> {
        ready(self.get(digest).map(|bytes| stream::iter([Ok(bytes)]).boxed())).await
    }
}

/// A source, a destination, and the limits of the requests between them.
pub struct Transfer<'a> {
    /// Supplies the blobs.
    pub source: &'a dyn BlobSource,
    /// Receives them.
    pub tier: &'a dyn Tier,
    /// Bytes of the largest blob that is sent in a batch.
    pub small_bytes_max: u64,
    /// Bytes of one batch.
    pub batch_bytes_max: u64,
    /// Batches and streams in flight.
    pub concurrency: usize,
}

/// How a transfer ended.
pub struct TransferReport {
    /// For each blob, in order: whether it had to be written, or why it was not stored. `None` if
    /// `failure` ended the transfer first.
    pub blobs: Vec<Option<TierResult<bool>>>,
    /// The error of a request that failed as a whole.
    pub failure: Option<TierError>,
}

impl<'a> Transfer<'a> {
    /// A transfer of one request at a time, each as large as the tier allows.
    pub fn new(source: &'a dyn BlobSource, tier: &'a dyn Tier) -> Self {
        let batch_bytes_max = tier.properties().batch_bytes_max;
        let small_bytes_max = batch_bytes_max.min(STREAMED_BLOB_BYTES_MIN);
        Self { source, tier, small_bytes_max, batch_bytes_max, concurrency: 1 }
    }

    /// Writes the blobs, except those that `is_checked` selects and the tier has already.
    ///
    /// # Errors
    /// The presence query failed, and nothing was written.
    pub async fn run(
        &self,
        digests: &[Digest],
        is_checked: impl Fn(&Digest) -> bool,
    ) -> TierResult<TransferReport> {
        let checked = digests.iter().filter(|digest| !digest.is_empty() && is_checked(digest));
        let mut missing: Vec<Digest> = checked.copied().collect();
        if !missing.is_empty() {
            missing = self.tier.find_missing(missing).await?;
        }
        let missing: HashSet<Digest> = missing.into_iter().collect();
        let mut report = TransferReport { blobs: vec![None; digests.len()], failure: None };
        let (mut small, mut large) = (Vec::new(), Vec::new());
        for (at, digest) in digests.iter().enumerate() {
            if digest.is_empty() || (is_checked(digest) && !missing.contains(digest)) {
                report.blobs[at] = Some(Ok(false));
            } else if digest.size() <= self.small_bytes_max {
                small.push(at);
            } else {
                large.push(vec![at]);
            }
        }
        let batches = split_into_batches(small, |&at| digests[at].size(), self.batch_bytes_max);
        let write = |positions: Vec<usize>| async move {
            let written = self.write(positions.iter().map(|&at| digests[at]).collect()).await;
            (positions, written)
        };
        let writes = stream::iter(batches.into_iter().chain(large)).map(write);
        let mut writes = writes.buffer_unordered(self.concurrency);
        while let Some((positions, written)) = writes.next().await {
            let results = match written {
                Ok(results) => results,
                Err(error @ TierError::Unsupported(_)) => vec![Err(error); positions.len()],
                Err(error) => return Ok(TransferReport { failure: Some(error), ..report }),
            };
            for (at, result) in positions.into_iter().zip(results) {
                report.blobs[at] = Some(match result {
                    Err(TierError::Unsupported(_)) => Ok(false),
                    result => result.map(|()| true),
                });
            }
        }
        Ok(report)
    }

    /// Writes one large blob or a batch of small ones, and returns one result for each.
    async fn write(&self, digests: Vec<Digest>) -> TierResult<Vec<TierResult<()>>> {
        if let [digest] = digests[..]
            && digest.size() > self.small_bytes_max
        {
            let write =
                async { self.tier.write(digest, self.source.open_blob(digest).await?).await };
            return match write.await {
                Err(error) if error.is_outage() => Err(error),
                written => Ok(vec![written]),
            };
        }
        let contents = self.source.read_blobs(digests.clone()).await?;
        let blobs = digests.into_iter().zip(&contents);
        let blobs: Vec<_> =
            blobs.filter_map(|(digest, bytes)| Some((digest, bytes.clone().ok()?))).collect();
        let written =
            if blobs.is_empty() { Vec::new() } else { self.tier.write_many(blobs).await? };
        let mut written = written.into_iter();
        let results = contents.into_iter().map(|bytes| {
            bytes?;
            written.next().unwrap_or_else(|| Err(TierError::incomplete_response()))
        });
        Ok(results.collect())
    }
}
