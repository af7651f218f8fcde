//! An upstream that is an object store: S3 and compatible stores, Google Cloud Storage, Azure, a
//! directory, or a cache that speaks HTTP ([`http_cache`]). Callers handle hashing and retries,
//! except retries of a single request ([`http_client`]).
//!
//! The node needs permission to read, to write, and to list: without that a store answers 403 for a
//! missing object. The bucket should have a rule that deletes unfinished multipart uploads, because
//! a node that is killed leaves one behind.

mod client_options;
mod errors;
mod http_cache;
mod http_client;
mod keys;
mod multipart;
mod settings;

pub(crate) use crate::object_storage::{
    http_cache::HttpCacheClient,
    settings::{ObjectStorageSettings, ObjectStorageSettingsError},
};

use crate::object_storage::{
    http_client::SingleAttempt,
    keys::{ObjectKeys, RESULT_BYTES_MAX},
    multipart::{PART_BYTES_MIN, PARTS_IN_FLIGHT_MAX, PartSplitter, UnfinishedUpload},
};
use async_trait::async_trait;
use base::{
    digest::Digest,
    tier::{
        BlobStream, Tier, TierError, TierProperties, TierResult, UnverifiedBlobStream,
        results::InlineOutputs, transfer_time,
    },
};
use bytes::Bytes;
use futures_util::{
    StreamExt, TryStreamExt,
    stream::{self, BoxStream, FuturesUnordered},
};
use object_store::{
    GetOptions, GetRange, GetResult, ObjectStore, ObjectStoreExt, PutPayload, path::Path,
};
use proto::reapi::ActionResult;
use std::{sync::Arc, time::Duration};
use tokio::{sync::Semaphore, time::timeout};

/// Bytes of blobs in one `read_many` or `write_many`. It limits the memory of a call. More would
/// not save round trips, because the store needs one request for each blob.
const BATCH_BYTES_MAX: u64 = 8 << 20;

/// The time for a request that writes, if the store takes a little all the time.
const WRITE_TIME_MAX: Duration = Duration::from_hours(24);

/// Bytes of the largest blob for a store without multipart uploads.
const SINGLE_PUT_BYTES_MAX: u64 = 64 << 20;

/// The client of an object store.
pub(crate) struct ObjectStorageClient {
    name: String,
    store: Arc<dyn ObjectStore>,
    keys: ObjectKeys,
    supports_multipart: bool,
    /// A directory has no HTTP client that would notice a stall.
    is_directory: bool,
    permits: Semaphore,
    concurrency: usize,
    request_timeout: Duration,
    idle_timeout: Duration,
}

impl ObjectStorageClient {
    /// Prepares the client. Makes no request yet.
    pub(crate) fn new(
        settings: &ObjectStorageSettings,
    ) -> Result<Self, ObjectStorageSettingsError> {
        let opened = settings::open_store(settings)?;
        Ok(Self {
            name: settings.url.clone(),
            store: opened.store,
            keys: ObjectKeys::new(opened.prefix),
            supports_multipart: opened.supports_multipart,
            is_directory: opened.is_directory,
            permits: Semaphore::new(settings.concurrency.min(Semaphore::MAX_PERMITS)),
            concurrency: settings.concurrency,
            request_timeout: settings.request_timeout,
            idle_timeout: settings.idle_timeout,
        })
    }

    /// Makes one request. Its timeout starts after it has got a slot, because waiting for a slot is
    /// not the store's fault.
    async fn send_request<T>(
        &self,
        request: impl Future<Output = object_store::Result<T>> + Send,
    ) -> TierResult<T> {
        self.send_within(self.request_timeout, request).await
    }

    /// Makes a request that writes. It may take as long as its bytes move.
    async fn send_write<T>(
        &self,
        request: impl Future<Output = object_store::Result<T>> + Send,
    ) -> TierResult<T> {
        let time = if self.is_directory { self.request_timeout } else { WRITE_TIME_MAX };
        self.send_within(time, request).await
    }

    async fn send_within<T>(
        &self,
        time: Duration,
        request: impl Future<Output = object_store::Result<T>> + Send,
    ) -> TierResult<T> {
        let closed = |_| TierError::Unreachable("the client is closed".to_owned());
        let _permit = self.permits.acquire().await.map_err(closed)?;
        let answer = timeout(time, request).await;
        answer.map_err(|_| TierError::TimedOut)?.map_err(|error| errors::upstream_error(&error))
    }

    /// Whether the store has the blob. An object of another size does not count: it is an
    /// incomplete copy.
    async fn has_blob(&self, digest: Digest) -> TierResult<bool> {
        let key = self.keys.blob(digest);
        let meta = if_found(self.send_request(self.store.head(&key)).await)?;
        Ok(meta.is_some_and(|meta| meta.size == digest.size()))
    }

    /// Reads a whole object, if `expected` accepts its size.
    async fn read_object(
        &self,
        key: &Path,
        options: GetOptions,
        expected: impl Fn(u64) -> bool + Send + Sync,
    ) -> TierResult<Bytes> {
        let whole = async {
            let got: GetResult = self.store.get_opts(key, options).await?;
            if expected(got.meta.size) { got.bytes().await.map(Some) } else { Ok(None) }
        };
        self.send_request(whole).await?.ok_or(TierError::NotFound)
    }

    async fn read_blob(&self, digest: Digest) -> TierResult<Bytes> {
        let key = self.keys.blob(digest);
        let whole = async {
            let got = self.store.get(&key).await?;
            let is_whole = got.meta.size == digest.size();
            if is_whole { got.bytes().await.map(Some) } else { Ok(None) }
        };
        let time = self.request_timeout + transfer_time(digest.size());
        self.send_within(time, whole).await?.ok_or(TierError::NotFound)
    }

    /// Writes an object, and replaces an existing one, which may be an incomplete copy.
    async fn put_object(&self, key: &Path, bytes: PutPayload) -> TierResult<()> {
        let put = self.send_write(self.store.put(key, bytes)).await;
        put.map(drop).map_err(missing_bucket_error)
    }

    async fn write_multipart(&self, digest: Digest, bytes: BlobStream) -> TierResult<()> {
        // No check for an existing object: the caller has made it, or knows that the object is
        // corrupt.
        let key = self.keys.blob(digest);
        let parts =
            self.send_write(self.store.put_multipart(&key)).await.map_err(missing_bucket_error)?;
        let mut upload = UnfinishedUpload::new(parts, self.request_timeout);
        let mut splitter = PartSplitter::new(digest, bytes, multipart::part_bytes(digest.size()));
        let mut sending = FuturesUnordered::new();
        let mut whole = false;
        // Parts are sent while the next one is being filled.
        while !whole || !sending.is_empty() {
            tokio::select! {
                part = splitter.next_part(), if !whole && sending.len() < PARTS_IN_FLIGHT_MAX => {
                    match part? {
                        Some(part) => {
                            let request = upload.parts()?.put_part(part);
                            sending.push(self.send_write(request));
                        }
                        None => whole = true,
                    }
                }
                Some(sent) = sending.next(), if !sending.is_empty() => {
                    sent.map_err(missing_bucket_error)?;
                }
            }
        }
        drop(sending);
        if let Err(error) = self.send_write(upload.parts()?.complete()).await {
            // The upload that was completed first has brought the blob.
            let is_there = errors::has_lost_its_parts(&error) && self.has_blob(digest).await?;
            if !is_there {
                return Err(missing_bucket_error(error));
            }
        }
        upload.mark_complete();
        Ok(())
    }
}

#[async_trait]
impl Tier for ObjectStorageClient {
    fn name(&self) -> &str {
        &self.name
    }

    fn properties(&self) -> TierProperties {
        TierProperties {
            ends_stalled_writes: !self.is_directory,
            ..TierProperties::new(BATCH_BYTES_MAX)
        }
    }

    async fn probe(&self) -> TierResult<()> {
        // Not HEAD: only the body of a "not found" says whether the bucket or the object is
        // missing.
        let mut options = GetOptions::default();
        options.extensions.insert(SingleAttempt);
        match self.read_object(&self.keys.absent_object(), options, |_| false).await {
            Ok(_) | Err(TierError::NotFound) => Ok(()),
            Err(TierError::Refused(why)) if why == "AccessDenied" => {
                Err(TierError::Refused(MISSING_PERMISSION.to_owned()))
            }
            Err(error) => Err(error),
        }
    }

    async fn find_missing(&self, digests: Vec<Digest>) -> TierResult<Vec<Digest>> {
        find_missing_each(digests, self.concurrency, |digest| self.has_blob(digest)).await
    }

    async fn read(&self, digest: Digest, offset: u64) -> TierResult<UnverifiedBlobStream> {
        let Some(left @ 1..) = digest.size().checked_sub(offset) else {
            // An empty range can't be requested.
            let there = offset == digest.size() && self.has_blob(digest).await?;
            return if there { Ok(stream::empty().boxed()) } else { Err(TierError::NotFound) };
        };
        let key = self.keys.blob(digest);
        let range = (offset > 0).then_some(GetRange::Offset(offset));
        let options = GetOptions { range, ..GetOptions::default() };
        let got = match self.send_request(self.store.get_opts(&key, options)).await {
            // In a directory, a range beyond the end of a truncated file is no "not found".
            Err(TierError::Unreachable(_)) if offset > 0 && !self.has_blob(digest).await? => {
                return Err(TierError::NotFound);
            }
            got => got?,
        };
        if got.meta.size != digest.size() {
            return Err(TierError::NotFound);
        }
        let bytes = got.into_stream();
        Ok(ObjectBody { digest, bytes, left, idle_timeout: self.idle_timeout }.into_stream())
    }

    async fn read_many(&self, digests: Vec<Digest>) -> TierResult<Vec<TierResult<Bytes>>> {
        let reads = digests.into_iter().map(|digest| self.read_blob(digest));
        let reads = stream::iter(reads).buffered(self.concurrency);
        Ok(reads.collect().await)
    }

    async fn write(&self, digest: Digest, bytes: BlobStream) -> TierResult<()> {
        if digest.size() > PART_BYTES_MIN && self.supports_multipart {
            return self.write_multipart(digest, bytes).await;
        }
        if digest.size() > SINGLE_PUT_BYTES_MAX {
            let why = format!(
                "the object store does not support multipart uploads, and a single upload is \
                 limited to {SINGLE_PUT_BYTES_MAX} bytes"
            );
            return Err(TierError::Refused(why));
        }
        let mut splitter = PartSplitter::new(digest, bytes, u64::MAX);
        let whole = splitter.next_part().await?.unwrap_or_default();
        self.put_object(&self.keys.blob(digest), whole).await
    }

    async fn write_many(&self, blobs: Vec<(Digest, Bytes)>) -> TierResult<Vec<TierResult<()>>> {
        let writes = blobs
            .into_iter()
            .map(|(digest, bytes)| self.write(digest, stream::iter([Ok(bytes)]).boxed()));
        let writes = stream::iter(writes).buffered(self.concurrency);
        Ok(writes.collect().await)
    }

    async fn get_action_result(
        &self,
        instance: &str,
        action: Digest,
        _: Option<&InlineOutputs>,
    ) -> TierResult<Option<ActionResult>> {
        let key = self.keys.result(instance, action);
        let is_small = |size| size <= RESULT_BYTES_MAX;
        let sealed = self.read_object(&key, GetOptions::default(), is_small).await;
        let Some(sealed) = if_found(sealed)? else { return Ok(None) };
        let result = keys::decode_result(&sealed);
        if result.is_none() {
            tracing::warn!(tier = %self.name, %key, "a stored action result is corrupt");
        }
        Ok(result)
    }

    async fn put_action_result(
        &self,
        instance: &str,
        action: Digest,
        result: ActionResult,
    ) -> TierResult<()> {
        let sealed = keys::encode_result(&result);
        if sealed.len() as u64 > RESULT_BYTES_MAX {
            let why = format!("an action result of {} bytes is too large", sealed.len());
            return Err(TierError::Refused(why));
        }
        self.put_object(&self.keys.result(instance, action), sealed.into()).await
    }
}

/// Returns the digests for which `has_blob` is false, with `concurrency` requests in flight.
async fn find_missing_each<F: Future<Output = TierResult<bool>>>(
    digests: Vec<Digest>,
    concurrency: usize,
    has_blob: impl Fn(Digest) -> F,
) -> TierResult<Vec<Digest>> {
    let found = stream::iter(digests.clone()).map(has_blob).buffered(concurrency);
    let found: Vec<bool> = found.try_collect().await?;
    Ok(digests.into_iter().zip(found).filter(|(_, has)| !has).map(|(digest, _)| digest).collect())
}

/// Turns `NotFound` into `None`.
fn if_found<T>(response: TierResult<T>) -> TierResult<Option<T>> {
    match response {
        Err(TierError::NotFound) => Ok(None),
        response => response.map(Some),
    }
}

/// The error of a write. "Not found" then means that the bucket is missing.
fn missing_bucket_error(error: TierError) -> TierError {
    match error {
        TierError::NotFound => TierError::Refused("there is no such bucket".to_owned()),
        error => error,
    }
}

/// What a store means that denies access to an object which does not exist.
const MISSING_PERMISSION: &str = "AccessDenied for an object that does not exist: the node needs \
                                  permission to read objects and to list the bucket (on S3 \
                                  s3:GetObject and s3:ListBucket)";

/// A blob that is being received.
struct ObjectBody {
    digest: Digest,
    bytes: BoxStream<'static, object_store::Result<Bytes>>,
    left: u64,
    idle_timeout: Duration,
}

impl ObjectBody {
    /// Ends after the last byte, or after an error.
    fn into_stream(self) -> UnverifiedBlobStream {
        stream::unfold(Some(self), |body| async move {
            let mut body = body?;
            let piece = body.next().await?;
            let rest = piece.is_ok().then_some(body);
            Some((piece, rest))
        })
        .boxed()
    }

    /// Returns the next piece. Fails where the body is too short or too long.
    async fn next(&mut self) -> Option<TierResult<Bytes>> {
        match timeout(self.idle_timeout, self.bytes.next()).await {
            Err(_) => Some(Err(TierError::TimedOut)),
            Ok(Some(Err(error))) => Some(Err(errors::upstream_error(&error))),
            Ok(None) if self.left == 0 => None,
            Ok(None) => Some(Err(TierError::Unreachable("the response ended early".to_owned()))),
            Ok(Some(Ok(piece))) => match self.left.checked_sub(piece.len() as u64) {
                None => Some(Err(TierError::Corrupt(self.digest))),
                Some(left) => {
                    self.left = left;
                    Some(Ok(piece))
                }
            },
        }
    }
}

#[cfg(test)]
mod fake_store;
#[cfg(test)]
mod http_client_tests;
#[cfg(test)]
mod s3_tests;
#[cfg(test)]
mod tests;
