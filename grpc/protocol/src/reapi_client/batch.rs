//! Calls for many small blobs: FindMissingBlobs, BatchReadBlobs, BatchUpdateBlobs. Each response is
//! matched with its request by digest, whatever the server sends in whatever order.

use crate::{
    error_status,
    reapi::{digest_function_to_proto, digest_to_proto},
    reapi_client::{
        ReapiClient,
        errors::{batch_entry_error, may_be_too_large, upstream_error},
        is_stored_code,
    },
};
use base::{
    digest::{Digest, DigestFunction, digest_from_proto},
    tier::{TierError, TierResult, batches::split_into_batches, transfer_time},
};
use bytes::{Bytes, BytesMut};
use futures_util::{StreamExt, TryStreamExt, stream};
use proto::{
    reapi::{
        BatchReadBlobsRequest, BatchUpdateBlobsRequest, FindMissingBlobsRequest,
        batch_update_blobs_request, compressor,
    },
    rpc,
};
use std::collections::{HashSet, VecDeque};
use tokio::time::timeout;
use tonic::{Code, Response, Status};

/// Digests in one FindMissingBlobs. They need a fifth of the 4 MiB that servers accept.
const DIGESTS_MAX: usize = 10_000;
/// Bytes of a digest in a message.
const DIGEST_BYTES: u64 = 80;
/// No server refuses a smaller message for its size.
const REFUSED_BYTES_MIN: u64 = 64 << 10;
/// Bytes that a blob needs in a message in addition: hash, sizes, tags, a status.
const ENTRY_BYTES: u64 = 160;

/// Why a whole batch failed.
#[derive(Debug)]
enum BatchError {
    /// The server may have refused its size.
    MaybeTooLarge(TierError),
    /// Anything else.
    Other(TierError),
}

impl From<BatchError> for TierError {
    fn from(error: BatchError) -> Self {
        match error {
            BatchError::MaybeTooLarge(error) | BatchError::Other(error) => error,
        }
    }
}

/// The batches of one call, in order. A server may accept less than it says, or than is usual: a
/// batch that it refuses is sent again in halves, until they are too small for that to be the
/// reason.
struct BatchQueue<T> {
    batches: VecDeque<Vec<T>>,
    /// Bytes of the smallest batch that the server refused.
    refused_bytes: Option<u64>,
}

impl<T> BatchQueue<T> {
    fn new(batches: Vec<Vec<T>>) -> Self {
        Self { batches: batches.into(), refused_bytes: None }
    }

    /// Puts the halves of a refused batch in front. Gives it back where its size is not the reason,
    /// or where it has one item.
    fn halve(&mut self, mut batch: Vec<T>, bytes: u64) -> Result<(), Vec<T>> {
        if batch.len() < 2 || bytes < REFUSED_BYTES_MIN {
            return Err(batch);
        }
        self.refused_bytes = Some(bytes);
        let second = batch.split_off(batch.len() / 2);
        self.batches.push_front(second);
        self.batches.push_front(batch);
        Ok(())
    }
}

impl ReapiClient {
    pub async fn find_missing_blobs(&self, digests: Vec<Digest>) -> TierResult<Vec<Digest>> {
        let mut missing = HashSet::new();
        let of_each_function = DigestFunction::ALL.map(|function| {
            let is_one = |digest: &&Digest| digest.function() == function;
            digests.iter().filter(is_one).copied().collect::<Vec<_>>()
        });
        let batches = of_each_function.iter().flat_map(|digests| digests.chunks(DIGESTS_MAX));
        let mut queue = BatchQueue::new(batches.map(<[_]>::to_vec).collect());
        while let Some(batch) = queue.batches.pop_front() {
            let function = batch[0].function();
            if !self.supports(function).await {
                missing.extend(batch);
                continue;
            }
            let request = FindMissingBlobsRequest {
                instance_name: self.settings.instance.clone(),
                blob_digests: batch.iter().map(digest_to_proto).collect(),
                digest_function: digest_function_to_proto(function),
            };
            let mut client = self.cas_client();
            let call = client.find_missing_blobs(self.with_deadline(request));
            let missing_digests = match self.await_batch(0, call).await {
                Ok(response) => response.missing_blob_digests,
                Err(BatchError::MaybeTooLarge(error)) => {
                    let bytes = batch.len() as u64 * DIGEST_BYTES;
                    queue.halve(batch, bytes).map_err(|_| error)?;
                    continue;
                }
                Err(error) => return Err(error.into()),
            };
            // A malformed digest could stand for any blob, so that the whole response is useless.
            for digest in missing_digests {
                let digest = digest_from_proto(function, Some(&digest)).ok_or_else(|| {
                    let why = format!("it sent the malformed digest {:?}", digest.hash);
                    TierError::Unreachable(error_status::shorten_message(why))
                })?;
                missing.insert(digest);
            }
        }
        Ok(digests.into_iter().filter(|digest| missing.remove(digest)).collect())
    }

    /// Reads blobs of one digest function.
    pub(crate) async fn read_blobs(
        &self,
        function: DigestFunction,
        digests: Vec<Digest>,
    ) -> TierResult<Vec<TierResult<Bytes>>> {
        if !self.supports(function).await {
            return Ok(digests.iter().map(|_| Err(TierError::NotFound)).collect());
        }
        let bytes_max = self.server_features().await.batch_bytes_max;
        let expected = digests.len();
        let mut answers = Vec::with_capacity(expected);
        let digest_bytes = |digest: &Digest| entry_bytes(digest.size());
        let mut queue = BatchQueue::new(split_into_batches(digests, digest_bytes, bytes_max));
        while let Some(batch) = queue.batches.pop_front() {
            let bytes = batch.iter().map(digest_bytes).fold(0, u64::saturating_add);
            let batch_answers = match batch[..] {
                [digest] if digest.size() > bytes_max => {
                    single_answer(self.read_whole_blob(digest).await)
                }
                _ => match self.read_batch(function, &batch, bytes).await {
                    Err(BatchError::MaybeTooLarge(error)) => match &queue.halve(batch, bytes) {
                        Ok(()) => continue,
                        Err(batch) => match batch[..] {
                            [digest] => single_answer(self.read_whole_blob(digest).await),
                            _ => Err(error),
                        },
                    },
                    answered => self.learn_limit(&queue, bytes, answered),
                },
            };
            if !append_answers(&mut answers, batch_answers, expected)? {
                break;
            }
        }
        Ok(answers)
    }

    async fn read_batch(
        &self,
        function: DigestFunction,
        digests: &[Digest],
        bytes: u64,
    ) -> Result<Vec<TierResult<Bytes>>, BatchError> {
        let request = BatchReadBlobsRequest {
            instance_name: self.settings.instance.clone(),
            digests: digests.iter().map(digest_to_proto).collect(),
            acceptable_compressors: Vec::new(),
            digest_function: digest_function_to_proto(function),
        };
        let mut client = self.cas_client();
        let call = client.batch_read_blobs(self.with_time_for(bytes, request));
        let response = self.await_batch(bytes, call).await?;
        let answers = response.responses.into_iter().filter_map(|one| {
            let digest = digest_from_proto(function, one.digest.as_ref())?;
            let is_uncompressed = one.compressor == compressor::Value::Identity as i32;
            let bytes = match response_error(one.status.as_ref()) {
                Some(error) => Err(error),
                None if !is_uncompressed || one.data.len() as u64 != digest.size() => {
                    Err(TierError::Corrupt(digest))
                }
                None => Ok(one.data),
            };
            Some((digest, bytes))
        });
        Ok(order_answers(digests.iter().copied(), answers))
    }

    /// Reads a blob that is too large for a batch.
    async fn read_whole_blob(&self, digest: Digest) -> TierResult<Bytes> {
        let pieces = self.read_blob(digest, 0).await?;
        let add = |mut whole: BytesMut, piece: Bytes| async move {
            whole.extend_from_slice(&piece);
            Ok(whole)
        };
        pieces.try_fold(BytesMut::new(), add).await.map(BytesMut::freeze)
    }

    /// Writes blobs of one digest function.
    pub(crate) async fn write_blobs(
        &self,
        function: DigestFunction,
        blobs: Vec<(Digest, Bytes)>,
    ) -> TierResult<Vec<TierResult<()>>> {
        if !self.supports(function).await {
            return Ok(blobs.iter().map(|_| Err(TierError::Unsupported(function))).collect());
        }
        let bytes_max = self.server_features().await.batch_bytes_max;
        let expected = blobs.len();
        let mut answers = Vec::with_capacity(expected);
        let blob_bytes = |(_, bytes): &(Digest, Bytes)| entry_bytes(bytes.len() as u64);
        let mut queue = BatchQueue::new(split_into_batches(blobs, blob_bytes, bytes_max));
        while let Some(batch) = queue.batches.pop_front() {
            let bytes = batch.iter().map(blob_bytes).fold(0, u64::saturating_add);
            let batch_answers = match &batch[..] {
                [(digest, blob)] if blob.len() as u64 > bytes_max => {
                    single_answer(self.write_whole_blob(*digest, blob.clone()).await)
                }
                _ => match self.write_batch(function, &batch, bytes).await {
                    Err(BatchError::MaybeTooLarge(error)) => match &queue.halve(batch, bytes) {
                        Ok(()) => continue,
                        Err(batch) => match &batch[..] {
                            [(digest, blob)] => {
                                single_answer(self.write_whole_blob(*digest, blob.clone()).await)
                            }
                            _ => Err(error),
                        },
                    },
                    answered => self.learn_limit(&queue, bytes, answered),
                },
            };
            if !append_answers(&mut answers, batch_answers, expected)? {
                break;
            }
        }
        Ok(answers)
    }

    async fn write_batch(
        &self,
        function: DigestFunction,
        blobs: &[(Digest, Bytes)],
        bytes: u64,
    ) -> Result<Vec<TierResult<()>>, BatchError> {
        let requests = blobs.iter().map(|(digest, bytes)| batch_update_blobs_request::Request {
            digest: Some(digest_to_proto(digest)),
            data: bytes.clone(),
            compressor: compressor::Value::Identity as i32,
        });
        let request = BatchUpdateBlobsRequest {
            instance_name: self.settings.instance.clone(),
            requests: requests.collect(),
            digest_function: digest_function_to_proto(function),
        };
        let mut client = self.cas_client();
        let call = client.batch_update_blobs(self.with_time_for(bytes, request));
        let answers =
            self.await_batch(bytes, call).await?.responses.into_iter().filter_map(|one| {
                let digest = digest_from_proto(function, one.digest.as_ref())?;
                Some((digest, response_error(one.status.as_ref()).map_or(Ok(()), Err)))
            });
        Ok(order_answers(blobs.iter().map(|(digest, _)| *digest), answers))
    }

    /// Writes a blob that is too large for a batch.
    async fn write_whole_blob(&self, digest: Digest, blob: Bytes) -> TierResult<()> {
        self.write_blob(digest, stream::iter([Ok(blob)]).boxed()).await
    }

    /// Waits for the response to a batch with `bytes` of blobs.
    async fn await_batch<T>(
        &self,
        bytes: u64,
        call: impl Future<Output = Result<Response<T>, Status>>,
    ) -> Result<T, BatchError> {
        match timeout(self.settings.call_deadline + transfer_time(bytes), call).await {
            Ok(Ok(response)) => Ok(response.into_inner()),
            Ok(Err(status)) => {
                let error = self.capabilities.forget_if_unreachable(upstream_error(&status));
                Err(match may_be_too_large(&status) {
                    true => BatchError::MaybeTooLarge(error),
                    false => BatchError::Other(error),
                })
            }
            Err(_) => Err(BatchError::Other(TierError::TimedOut)),
        }
    }

    /// Remembers the size of a batch that the server took after it had refused a larger one.
    fn learn_limit<T, B>(
        &self,
        queue: &BatchQueue<B>,
        bytes: u64,
        answered: Result<T, BatchError>,
    ) -> TierResult<T> {
        if let (Ok(_), Some(refused)) = (&answered, queue.refused_bytes) {
            self.capabilities.limit_batches(bytes, refused);
        }
        Ok(answered?)
    }
}

/// The answers of a batch that consists of one blob. An outage is the failure of the whole call.
fn single_answer<T>(answer: TierResult<T>) -> TierResult<Vec<TierResult<T>>> {
    match answer {
        Err(error) if error.is_outage() => Err(error),
        answer => Ok(vec![answer]),
    }
}

/// Adds the answers of one batch, and returns whether to go on. After a failed batch all further
/// blobs get its error. Where the first batch fails, the whole call does.
fn append_answers<T>(
    answers: &mut Vec<TierResult<T>>,
    batch_answers: TierResult<Vec<TierResult<T>>>,
    expected: usize,
) -> TierResult<bool> {
    match batch_answers {
        Ok(more) => answers.extend(more),
        Err(error) if answers.is_empty() => return Err(error),
        Err(error) => {
            answers.resize_with(expected, || Err(error.clone()));
            return Ok(false);
        }
    }
    Ok(true)
}

/// Sorts the answers by the digests of the request. A blob without an answer gets an error.
fn order_answers<T: Clone>(
    asked: impl Iterator<Item = Digest>,
    answers: impl Iterator<Item = (Digest, TierResult<T>)>,
) -> Vec<TierResult<T>> {
    let mut by_digest = foldhash::HashMap::default();
    by_digest.reserve(asked.size_hint().0);
    for (digest, answer) in answers {
        by_digest.entry(digest).or_insert(answer);
    }
    let left_out =
        |digest| Err(TierError::Unreachable(format!("the response has no entry for {digest}")));
    asked.map(|one| by_digest.get(&one).cloned().unwrap_or_else(|| left_out(one))).collect()
}

/// Bytes that a blob of this size needs in a message.
const fn entry_bytes(size: u64) -> u64 {
    size.saturating_add(ENTRY_BYTES)
}

/// The error of one blob, if there is one. A missing status means success.
fn response_error(status: Option<&rpc::Status>) -> Option<TierError> {
    let status = status.filter(|status| !is_stored_code(Code::from_i32(status.code)))?;
    Some(batch_entry_error(status))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_batch_fits_into_a_message() {
        let e = ENTRY_BYTES;
        for (sizes, bytes_max, lengths) in [
            (vec![], 1000, vec![]),
            (vec![1], 0, vec![1]),
            (vec![1, 1], 2 * (e + 1), vec![2]),
            (vec![1, 1], 2 * e + 1, vec![1, 1]),
            (vec![1, 5000, 1, 1], 1000, vec![1, 1, 2]),
            (vec![u64::MAX, u64::MAX, 1], 1000, vec![1, 1, 1]),
        ] {
            let batches = split_into_batches(sizes.clone(), |&size| entry_bytes(size), bytes_max);
            assert_eq!(batches.iter().map(Vec::len).collect::<Vec<_>>(), lengths, "{sizes:?}");
            assert_eq!(batches.concat(), sizes);
        }
    }

    #[test]
    fn answers_are_matched_by_digest() {
        let [a, b, c] = [b"a", b"b", b"c"].map(|text| Digest::of(text));
        let answers = [(c, Ok(9)), (b, Ok(2)), (b, Ok(3)), (b, Err(TierError::NotFound))];
        let placed = order_answers([a, b, b].into_iter(), answers.into_iter());
        assert!(matches!(placed[..], [Err(TierError::Unreachable(_)), Ok(2), Ok(2)]));
    }

    #[test]
    fn a_failed_batch_keeps_the_answers_before_it() {
        let mut answers: Vec<TierResult<u8>> = Vec::new();
        assert!(append_answers(&mut answers, Err(TierError::TimedOut), 3).is_err());
        assert!(append_answers(&mut answers, Ok(vec![Ok(1)]), 3).unwrap());
        assert!(!append_answers(&mut answers, Err(TierError::TimedOut), 3).unwrap());
        assert!(matches!(answers[..], [Ok(1), Err(TierError::TimedOut), Err(TierError::TimedOut)]));
    }
}
