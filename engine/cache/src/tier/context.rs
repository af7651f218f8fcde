//! [`TierContext`]: what every request to a tier needs.

use crate::{
    BlobSource, Transfer, TransferReport,
    tier::{counters::TierCounters, fetch_table::FetchTable},
};
use base::{
    blob_error::BlobError,
    digest::Digest,
    tier::{ServerNumber, Tier, TierError, TierProperties},
};
use std::{sync::Arc, time::Duration};
use store::{Store, blob::Result};

/// Batches and large blobs that one request writes concurrently.
const WRITES_MAX: usize = 4;

/// The limits of one tier.
#[derive(Clone, Debug)]
pub struct TierConfig {
    /// Concurrent requests on each thread; further ones wait.
    pub jobs_max: usize,
    /// How long the node remembers that the tier does not have a blob.
    pub absent_kept: Duration,
    /// Bytes of the largest blob that is fetched.
    pub blob_bytes_max: u64,
}

#[derive(Clone)]
pub(crate) struct TierContext {
    /// What errors call the tier.
    pub(crate) role: &'static str,
    pub(crate) client: Arc<dyn Tier>,
    pub(crate) properties: TierProperties,
    pub(crate) store: Store,
    pub(crate) counters: Arc<TierCounters>,
    pub(crate) table: Arc<FetchTable>,
}

impl TierContext {
    /// What a failed call means for the request that needs `digest`.
    pub(crate) fn blob_error(&self, digest: Digest, error: TierError) -> BlobError {
        match error {
            TierError::NotFound | TierError::Corrupt(_) => BlobError::NotFound(digest),
            TierError::LocalStore(error) => error,
            other => {
                if let TierError::Refused(why) = &other {
                    tracing::warn!(tier = self.client.name(), why, "a tier refused a request");
                }
                self.counters.failed.add(1);
                let name = match other {
                    TierError::Inconclusive(_) => String::new(),
                    _ => format!("{}: ", self.client.name()),
                };
                BlobError::Upstream(format!("{} is unavailable: {name}{other}", self.role).into())
            }
        }
    }

    /// Small queries with the same number share calls. `None` if that would save nothing.
    pub(crate) fn server_of(&self, digest: &Digest) -> Option<ServerNumber> {
        match self.client.sharded() {
            Some(tier) => tier.server_of(digest),
            // A server may refuse one digest function, which must not fail queries with another.
            None => self.properties.has_batch_calls.then_some(digest.function() as ServerNumber),
        }
    }

    /// Writes blobs, and returns one result for each. With `is_checked`, it skips those that the
    /// tier has intact.
    pub(crate) async fn write(
        &self,
        source: &dyn BlobSource,
        digests: &[Digest],
        is_checked: bool,
    ) -> Vec<Result<()>> {
        let corrupt = self.table.find_corrupt(digests);
        let is_checked = |digest: &Digest| is_checked && !corrupt.contains(digest);
        let transfer = Transfer { concurrency: WRITES_MAX, ..Transfer::new(source, &*self.client) };
        let TransferReport { mut blobs, failure } = match transfer.run(digests, is_checked).await {
            Ok(report) => report,
            Err(error) => TransferReport { blobs: Vec::new(), failure: Some(error) },
        };
        blobs.resize(digests.len(), None);
        // In response to a write, "not found" does not mean that this node lacks the blob.
        let error_for = |digest: Digest, error: TierError| match error {
            TierError::NotFound | TierError::Corrupt(_) => {
                BlobError::Upstream(format!("{} did not store {digest}", self.role).into())
            }
            error => self.blob_error(digest, error),
        };
        let failure = failure.zip(digests.first()).map(|(error, first)| error_for(*first, error));
        let results = digests.iter().zip(blobs).map(|(digest, result)| {
            let result = match result {
                Some(result) => result.map_err(|error| error_for(*digest, error)),
                None => failure.clone().map_or(Ok(false), Err),
            };
            if result? {
                self.counters.written.add(1);
                self.counters.written_bytes.add(digest.size());
            }
            self.table.mark_written(digest);
            Ok(())
        });
        results.collect()
    }
}
