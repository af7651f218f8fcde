//! Stores the blobs of one request. The records of those that are small and new, which are nearly
//! all of them, are appended together; the others are stored like single ones.

use crate::{
    blob::{BlobSource, Result, hash_queue::QueuedHasher},
    shard::{
        Shard,
        index::blob_entry::BlobEntry,
        segments::format::{self, Record},
    },
};
use base::{blob_error::BlobError, digest::Digest};
use bytes::Bytes;
use futures_util::future::{join, join_all};
use runtime::executor::yield_if_needed;

/// Bytes of records that are appended together. The settings allow batches that are larger than
/// what may wait for a write.
const APPENDED_BYTES_MAX: u64 = 8 << 20;
/// Blobs between two checks whether other tasks are due. Each may make a table of the index grow.
const BLOBS_PER_CHECK: usize = 32;

impl Shard {
    /// Stores the blobs whose bytes match their digests. The answers are in the order of `blobs`.
    /// `hashers` are those of `CoreShared::queue_hashes`, or none if the blobs are hashed already.
    pub(crate) async fn put_many(
        &self,
        blobs: &[(Digest, Bytes)],
        hashers: Vec<QueuedHasher>,
    ) -> Vec<Result<()>> {
        let mut answers = vec![Ok(()); blobs.len()];
        let (mut new, mut others) = (Vec::with_capacity(blobs.len()), Vec::new());
        let mut hashers = hashers.into_iter();
        for (at, (digest, _)) in blobs.iter().enumerate() {
            if let Some(hasher) = hashers.next()
                && hasher.digest().await != *digest
            {
                answers[at] = Err(BlobError::Mismatch(*digest));
            } else if self.lacks_only_record(digest) {
                new.push(at);
            } else {
                others.push(at);
            }
            if (at + 1) % BLOBS_PER_CHECK == 0 {
                yield_if_needed().await;
            }
        }
        let space: u64 = new.iter().map(|&at| self.disk_bytes_needed(&blobs[at].0)).sum();
        let reservation = self.reserve_space_for_batch(space).await.ok();
        if reservation.is_none() {
            // The batch does not fit as a whole, but some of its blobs may.
            others.append(&mut new);
        }
        let single = others.iter().map(|&at| async move {
            let (digest, bytes) = blobs[at].clone();
            self.put_unless_stored(digest, &mut BlobSource::Bytes(bytes)).await
        });
        let (written, stored) = join(self.put_records(blobs, &new), join_all(single)).await;
        drop(reservation);
        if let Err(error) = written {
            new.iter().for_each(|&at| answers[at] = Err(error.clone()));
        }
        others.iter().zip(stored).for_each(|(&at, answer)| answers[at] = answer);
        answers
    }

    /// Whether a new record is all that it takes to store a blob.
    fn lacks_only_record(&self, digest: &Digest) -> bool {
        self.is_small(digest)
            && !digest.is_empty()
            && digest.size() <= self.context.settings.blob_bytes_max
            && self.index.borrow().get(digest).is_none()
    }

    /// Stores those of `blobs` that have the indexes `new` and lack only their records.
    async fn put_records(&self, blobs: &[(Digest, Bytes)], new: &[usize]) -> Result<()> {
        let mut rest = new;
        while !rest.is_empty() {
            let lengths = rest.iter().map(|at| blobs[*at].0.size());
            let count = format::records_within(lengths, APPENDED_BYTES_MAX);
            let (together, later) = rest.split_at(count);
            self.append_records(blobs, together).await?;
            rest = later;
        }
        Ok(())
    }

    async fn append_records(&self, blobs: &[(Digest, Bytes)], new: &[usize]) -> Result<()> {
        let records = new.iter().map(|&at| Record::of_blob(&blobs[at].0, &blobs[at].1));
        let records: Vec<_> = records.collect();
        let epoch = self.sync_state.failure_epoch();
        let appended = self.segments.append(&records).await?;
        for (count, (&at, location)) in (1..).zip(new.iter().zip(appended.locations(&records))) {
            self.sync_state.check_no_failure_since(epoch)?;
            let (digest, _) = &blobs[at];
            self.enter_blob(digest, BlobEntry::in_segment(digest, location, true));
            if count % BLOBS_PER_CHECK == 0 {
                yield_if_needed().await;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shard::{
        contract_tests::{content_bytes, test_blob},
        tests::{config_with, with_shards},
    };

    #[test]
    fn each_blob_of_a_batch_has_its_own_answer() {
        const SIZE_MAX: usize = 200_000;
        let directory = tempfile::tempdir().unwrap();
        let config = config_with(directory.path(), |settings| {
            settings.blob_bytes_max = SIZE_MAX as u64;
        });
        with_shards(config, 1, true, async |shards| {
            let shard = &shards[0];
            let blob = |size| (Digest::of(&test_blob(size)), test_blob(size));
            let (digest, bytes) = blob(500);
            shard.put(digest, BlobSource::Bytes(bytes)).await.unwrap();
            let batch = [
                (blob(1), "stored"),
                ((Digest::of(b"other"), Bytes::from_static(b"bytes")), "mismatch"),
                (blob(3000), "stored"),
                (blob(500), "stored"),
                (blob(0), "stored"),
                (blob(SIZE_MAX), "stored"),
                (blob(SIZE_MAX + 1), "too large"),
                (blob(1007), "stored"),
                (blob(3000), "stored"),
            ];
            // The second time all of them are there.
            for _ in 0..2 {
                let blobs: Vec<_> = batch.iter().map(|(blob, _)| blob.clone()).collect();
                let hashers = shard.core.queue_hashes(&blobs);
                let answers = shard.put_many(&blobs, hashers).await;
                let answers: Vec<_> = answers.into_iter().map(answer_name).collect();
                assert_eq!(answers, batch.each_ref().map(|(_, expected)| *expected));
                for ((digest, bytes), _) in batch.iter().filter(|(_, answer)| *answer == "stored") {
                    let content = shard.get(*digest).await.unwrap();
                    assert_eq!(content_bytes(content), *bytes, "{digest}");
                }
            }
        });
    }

    #[test]
    fn a_large_batch_is_appended_in_parts() {
        let directory = tempfile::tempdir().unwrap();
        with_shards(config_with(directory.path(), |_| ()), 1, true, async |shards| {
            let shard = &shards[0];
            let blob = |at: usize| (Digest::of(&test_blob(60_000 + at)), test_blob(60_000 + at));
            let blobs: Vec<_> = (0..150).map(blob).collect();
            let hashers = shard.core.queue_hashes(&blobs);
            let answers = shard.put_many(&blobs, hashers).await;
            assert!(answers.iter().all(Result::is_ok), "{answers:?}");
            for (digest, bytes) in blobs {
                assert_eq!(content_bytes(shard.get(digest).await.unwrap()), bytes, "{digest}");
            }
        });
    }

    #[test]
    fn batches_wait_while_too_many_records_wait_for_a_write() {
        const BLOB_BYTES: usize = 60_000;
        const BLOBS: usize = 100;
        let directory = tempfile::tempdir().unwrap();
        with_shards(config_with(directory.path(), |_| ()), 1, true, async |shards| {
            let (shard, filler) = (&shards[0], test_blob(BLOB_BYTES));
            let blob = |number: usize| {
                let bytes = Bytes::from([&number.to_be_bytes()[..], &filler].concat());
                (Digest::of(&bytes), bytes)
            };
            let count = 2 + base::limits::SEGMENT_BATCH_BYTES_MAX / (BLOBS * BLOB_BYTES);
            let batches = (0..count).map(|at| (at * BLOBS..(at + 1) * BLOBS).map(blob).collect());
            let batches: Vec<Vec<_>> = batches.collect();
            let all: Vec<usize> = (0..BLOBS).collect();
            let written =
                join_all(batches.iter().map(|blobs| shard.put_records(blobs, &all))).await;
            assert!(written.iter().all(Result::is_ok), "{written:?}");
        });
    }

    #[test]
    fn a_batch_with_more_blobs_than_may_wait_is_stored_after_eviction() {
        const STORE_BYTES: u64 = 1 << 20;
        let directory = tempfile::tempdir().unwrap();
        let config = config_with(directory.path(), |settings| settings.bytes_max = STORE_BYTES);
        with_shards(config, 1, true, async |shards| {
            let shard = &shards[0];
            let blobs = crate::shard::eviction_tests::blobs(400, 100);
            let hashers = shard.core.queue_hashes(&blobs);
            shard.space.add_bytes(STORE_BYTES);
            let evict = async {
                while !shard.space.has_waiting_writes() {
                    futures_lite::future::yield_now().await;
                }
                shard.space.sub_bytes(STORE_BYTES);
                shard.space.finish_eviction_round(true);
            };
            let (answers, ()) = join(shard.put_many(&blobs, hashers), evict).await;
            assert_eq!(answers.iter().filter(|answer| answer.is_ok()).count(), 400);
        });
    }

    fn answer_name(answer: Result<()>) -> &'static str {
        match answer {
            Ok(()) => "stored",
            Err(BlobError::Mismatch(_)) => "mismatch",
            Err(BlobError::TooLarge { .. }) => "too large",
            Err(_) => "failed",
        }
    }
}
