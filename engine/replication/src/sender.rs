//! [`Sender`]: sends blobs and action results to one other node, and counts them.

use crate::{ReplicationCounters, fan_out::Node, pace::Pace};
use async_trait::async_trait;
use base::{
    blob_error::BlobError,
    digest::Digest,
    tier::{BlobStream, Tier, TierError, TierResult, batches::split_into_batches},
};
use bytes::Bytes;
use cache::{
    BlobSource, Result, Transfer, TransferReport,
    cluster::{LocalReplica, NodeCache, ResultCopy, ResultKey},
    transfer_threads::{TransferKey, run_transfer, split_by_thread},
};
use futures_util::stream::{self, StreamExt};
use std::{collections::HashSet, sync::Arc};

/// Bytes of results in one call.
const RESULT_BYTES_MAX: u64 = 1 << 20;

/// Results that are read concurrently.
const READS_MAX: usize = 32;

/// Paced requests in flight. They are small, and one alone would leave a long link mostly idle.
const PACED_REQUESTS_MAX: usize = 4;

/// Transfer threads that send parts of one batch to one node at the same time. They share the
/// limit of concurrent calls with the reads from that node.
pub(super) const PARALLEL_TRANSFERS_MAX: usize = 8;

/// Which connections of a node a transfer uses.
#[derive(Clone, Copy)]
pub(super) enum Urgency {
    /// The copies of clients' writes.
    Foreground,
    Background,
}

/// The end of a transfer that is not worth a retry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Sent {
    /// The other node has the item.
    Stored,
    /// It will never take the item.
    Refused,
    /// This node has lost the item, or cannot read it.
    Unreadable,
}

/// The source of the data, and how it is sent.
#[derive(Clone)]
pub(super) struct Sender {
    pub(super) store: LocalReplica,
    pub(super) counters: Arc<ReplicationCounters>,
    /// Smaller blobs are sent without a presence query, which would cost as much.
    pub(super) checked_bytes_min: u64,
    /// `None` for no bandwidth limit.
    pub(super) pace: Option<Arc<Pace>>,
}

#[async_trait]
impl BlobSource for Sender {
    async fn read_blobs(&self, digests: Vec<Digest>) -> Result<Vec<Result<Bytes>>> {
        let blobs = self.store.cas().get_many(digests).await?;
        self.keep_pace(blobs.iter().flatten().map(|bytes| bytes.len() as u64).sum()).await;
        Ok(blobs)
    }

    async fn open_blob(&self, digest: Digest) -> Result<BlobStream> {
        let bytes = self.store.cas().stream(digest).await?;
        Ok(self.pace.iter().cloned().fold(bytes, |bytes, pace| pace.slow_down(bytes)))
    }
}

impl Sender {
    /// Writes the blobs that `node` lacks. An error is worth a retry, and is never `Refused`.
    pub(super) async fn send_blobs(
        &self,
        node: &Node,
        urgency: Urgency,
        digests: &[Digest],
    ) -> Vec<TierResult<Sent>> {
        let groups = split_by_thread(digests);
        let send = |positions: Vec<usize>| {
            let digests: Vec<Digest> = positions.iter().map(|&at| digests[at]).collect();
            let (sender, node) = (self.clone(), node.cache.clone());
            run_transfer(TransferKey::of(&digests), async move {
                let sent = match urgency {
                    Urgency::Foreground => {
                        sender.send_blobs_from(&sender, node.blobs(), &digests).await
                    }
                    Urgency::Background => {
                        let sent = sender.send_in_background(&*node, &digests).await;
                        sent.unwrap_or_else(|error| vec![Err(error); digests.len()])
                    }
                };
                (positions, sent)
            })
        };
        let mut sends = stream::iter(groups).map(send).buffer_unordered(PARALLEL_TRANSFERS_MAX);
        let mut results = vec![Ok(Sent::Unreadable); digests.len()];
        while let Some((positions, sent)) = sends.next().await {
            positions.into_iter().zip(sent).for_each(|(at, sent)| results[at] = sent);
        }
        results
    }

    /// Also leases what is leased here. A full node would otherwise evict its new replicas first,
    /// and those whose leases it has lost in a restart.
    async fn send_in_background(
        &self,
        node: &dyn NodeCache,
        digests: &[Digest],
    ) -> TierResult<Vec<TierResult<Sent>>> {
        // These leases end with this node's, or two nodes would renew each other's forever.
        let leases = self.store.find_leased(digests.to_vec()).await?;
        if !leases.is_empty()
            && let Err(error) = node.copy_leases(&leases).await
            && error.is_outage()
        {
            return Err(error);
        }
        let (results, written) = self.transfer(self, node.blobs_in_background(), digests).await;
        let leased: HashSet<Digest> = leases.into_iter().map(|(digest, _)| digest).collect();
        let new: Vec<Digest> = written.into_iter().filter(|blob| leased.contains(blob)).collect();
        if !new.is_empty() {
            // The query leases them, and finds those that were evicted already.
            let sent = self.send_blobs_from(self, node.blobs(), &new).await;
            sent.into_iter().try_for_each(|sent| sent.map(drop))?;
        }
        Ok(results)
    }

    /// As [`Self::send_blobs`], from any source and on the calling thread.
    pub(super) async fn send_blobs_from(
        &self,
        source: &dyn BlobSource,
        node: &dyn Tier,
        digests: &[Digest],
    ) -> Vec<TierResult<Sent>> {
        self.transfer(source, node, digests).await.0
    }

    /// Also returns the blobs that were written.
    async fn transfer(
        &self,
        source: &dyn BlobSource,
        node: &dyn Tier,
        digests: &[Digest],
    ) -> (Vec<TierResult<Sent>>, Vec<Digest>) {
        let mut transfer = Transfer::new(source, node);
        if let Some(pace) = &self.pace {
            transfer.batch_bytes_max = pace.batch_bytes().min(transfer.batch_bytes_max);
            transfer.concurrency = PACED_REQUESTS_MAX;
        }
        let report = transfer.run(digests, |digest| digest.size() >= self.checked_bytes_min).await;
        let (blobs, failure) = match report {
            Ok(TransferReport { blobs, failure }) => (blobs, failure),
            Err(error) => (vec![None; digests.len()], Some(error)),
        };
        let failure = failure.map(|error| match error {
            TierError::Refused(_) => TierError::Inconclusive(error.to_string()),
            error => error,
        });
        let written = digests.iter().zip(&blobs).filter(|(_, it)| matches!(it, Some(Ok(true))));
        let written = written.map(|(digest, _)| *digest).collect();
        let results = digests.iter().zip(blobs).map(|(digest, result)| match result {
            Some(Ok(false)) => Ok(Sent::Stored),
            Some(result) => self.count_write(*digest, result.map(drop)),
            None => failure.clone().map_or(Ok(Sent::Unreadable), Err),
        });
        (results.collect(), written)
    }

    /// Streams a blob at the pace of its client. Such a write must not hold a slot of the
    /// connection for client requests.
    pub(super) async fn stream(
        &self,
        node: TierResult<Node>,
        digest: Digest,
        bytes: BlobStream,
    ) -> TierResult<Sent> {
        let node = node?.cache;
        let write = async move { node.blobs_in_background().write(digest, bytes).await };
        self.count_write(digest, run_transfer(TransferKey::of([&digest]), write).await)
    }

    /// Writes results, except those that this node has lost or cannot read.
    pub(super) async fn send_results(
        &self,
        node: &dyn NodeCache,
        keys: Vec<ResultKey>,
    ) -> TierResult<Vec<Sent>> {
        let (mut results, mut sent) = (Vec::with_capacity(keys.len()), Vec::new());
        let reads = stream::iter(keys).map(|key| async move {
            let stored = self.store.result_to_replicate(key).await;
            (key, stored.map(|stored| stored.map(|bytes| ResultCopy { key, bytes })))
        });
        let mut reads = reads.buffered(READS_MAX);
        while let Some((key, read)) = reads.next().await {
            // A deletion may have overtaken the write.
            let is_intact = matches!(read, Ok(Some(_))) || self.store.deletions().contains(&key);
            sent.push(if is_intact { Sent::Stored } else { Sent::Unreadable });
            match read {
                Err(error) if is_unreadable(&error) => {
                    tracing::debug!(%error, "a result is not replicated");
                }
                read => results.extend(read?),
            }
        }
        let size = |result: &ResultCopy| result.bytes.len() as u64;
        let mut outcome = Ok(sent);
        for batch in split_into_batches(results, size, RESULT_BYTES_MAX) {
            let (count, bytes) = (batch.len() as u64, batch.iter().map(size).sum());
            self.keep_pace(bytes).await;
            match node.put_results(batch).await {
                // A full node must still delete its older versions of the remaining results.
                Err(refused @ TierError::Refused(_)) => outcome = Err(refused),
                answer => {
                    answer?;
                    self.counters.results.add(count);
                }
            }
        }
        outcome
    }

    fn count_write(&self, digest: Digest, written: TierResult<()>) -> TierResult<Sent> {
        match written {
            Ok(()) => {
                self.counters.count_blob(digest.size());
                Ok(Sent::Stored)
            }
            Err(error) if error.is_outage() => Err(error),
            Err(TierError::LocalStore(error)) if !is_unreadable(&error) => Err(error.into()),
            Err(error) => {
                tracing::debug!(%digest, %error, "a blob is not replicated");
                let is_refused = !matches!(error, TierError::LocalStore(_));
                self.counters.refused.add(is_refused.into());
                Ok(if is_refused { Sent::Refused } else { Sent::Unreadable })
            }
        }
    }

    async fn keep_pace(&self, bytes: u64) {
        if let Some(pace) = &self.pace {
            pace.wait_for(bytes).await;
        }
    }
}

/// Whether this node has lost an item, or cannot read it. Retries would block the other
/// items for the same node.
const fn is_unreadable(error: &BlobError) -> bool {
    matches!(error, BlobError::NotFound(_) | BlobError::Disk(_))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io;

    #[test]
    fn only_copies_that_may_succeed_later_are_tried_again() {
        let (store, counters) = (cache::Cache::stopped().replica(), Arc::default());
        let sender = Sender { store, counters, checked_bytes_min: 0, pace: None };
        let unreadable = BlobError::from(io::Error::other("a broken disk"));
        for (error, is_tried_again) in [
            (TierError::TimedOut, true),
            (TierError::LocalStore(BlobError::Overloaded), true),
            (TierError::LocalStore(unreadable), false),
            (TierError::Refused("too large".to_owned()), false),
        ] {
            let answer = sender.count_write(Digest::of(b"a"), Err(error.clone()));
            assert_eq!(answer.is_err(), is_tried_again, "{error}");
        }
    }
}
