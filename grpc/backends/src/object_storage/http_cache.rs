//! An upstream that is an HTTP cache in Bazel's layout, as nginx, a bucket behind a proxy,
//! bazel-remote or `http.listen` of another node offer it.
//!
//! ```text
//! PREFIX/cas/HASH    a blob
//! PREFIX/ac/HASH     an ActionResult, by the hash of its action
//! ```
//!
//! The layout has no instances. Results of non-default instances are stored under a hash of the
//! instance and the action. Such caches check blobs against SHA-256, so that blobs and results of
//! other digest functions are left out. Earlier versions of ringforge used the layout of an object
//! store here, which is still read.

use crate::object_storage::{
    BATCH_BYTES_MAX, ObjectBody, ObjectStorageClient, ObjectStorageSettings,
    ObjectStorageSettingsError,
    errors::request_error,
    find_missing_each,
    http_client::{SingleAttempt, StoreHttpClient, UploadProgress},
    if_found,
    keys::RESULT_BYTES_MAX,
    multipart::{PART_BYTES_MIN, PartSplitter},
    settings,
};
use async_trait::async_trait;
use base::{
    digest::{Digest, DigestFunction, hex},
    tier::{
        BlobStream, Tier, TierError, TierProperties, TierResult, UnverifiedBlobStream,
        completion_time,
        results::{InlineOutputs, RESULT_AGE_HEADER, result_age_micros, result_key},
        transfer_time,
    },
};
use bytes::{Buf, Bytes};
use futures_util::{StreamExt, TryFutureExt, TryStreamExt, future::ready, stream};
use http::{
    HeaderMap, HeaderValue, Method, StatusCode,
    header::{CONTENT_LENGTH, RANGE},
};
use http_body_util::{BodyExt, Limited};
use object_store::{
    PutPayload,
    client::{HttpRequest, HttpRequestBody, HttpResponse},
};
use prost::Message;
use proto::reapi::ActionResult;
use std::{
    sync::atomic::{AtomicU32, Ordering},
    time::{Duration, SystemTime},
};
use tokio::{
    sync::{OnceCell, Semaphore},
    time::timeout,
};

/// Questions in a row that the earlier layout could not answer, before nobody asks it any more.
const EARLIER_MISSES_MAX: u32 = 1000;

/// The client of an HTTP cache.
pub(crate) struct HttpCacheClient {
    name: String,
    /// The scheme and the host.
    origin: String,
    /// The path before `/cas` and `/ac`; empty, or with a slash in front.
    prefix: String,
    http: StoreHttpClient,
    default_instance: String,
    permits: Semaphore,
    concurrency: usize,
    request_timeout: Duration,
    idle_timeout: Duration,
    earlier: EarlierLayout,
    has_directories: OnceCell<()>,
}

/// The objects of earlier versions. Most caches have none, and are soon asked no longer.
struct EarlierLayout {
    client: ObjectStorageClient,
    misses: AtomicU32,
}

impl EarlierLayout {
    /// Awaits the answer of the earlier layout, if it is still asked.
    async fn find<T>(
        &self,
        lookup: impl Future<Output = TierResult<Option<T>>>,
    ) -> TierResult<Option<T>> {
        if self.misses.load(Ordering::Relaxed) >= EARLIER_MISSES_MAX {
            return Ok(None);
        }
        match lookup.await {
            // Some caches refuse paths that are not Bazel's.
            Ok(None) | Err(TierError::NotFound | TierError::Refused(_)) => {
                self.misses.fetch_add(1, Ordering::Relaxed);
                Ok(None)
            }
            found => found.inspect(|_| self.misses.store(0, Ordering::Relaxed)),
        }
    }
}

impl HttpCacheClient {
    /// Prepares the client. Makes no request yet.
    pub(crate) fn new(
        settings: &ObjectStorageSettings,
    ) -> Result<Self, ObjectStorageSettingsError> {
        let url = settings::parse_url(settings)?;
        // Before the clients: it also installs the provider for TLS.
        let earlier = ObjectStorageClient::new(settings)?;
        Ok(Self {
            name: settings.url.clone(),
            origin: url.origin().ascii_serialization(),
            prefix: url.path().trim_end_matches('/').to_owned(),
            http: settings::open_http_client(&url, settings)?,
            default_instance: settings.default_instance.clone(),
            permits: Semaphore::new(settings.concurrency.min(Semaphore::MAX_PERMITS)),
            concurrency: settings.concurrency,
            request_timeout: settings.request_timeout,
            idle_timeout: settings.idle_timeout,
            earlier: EarlierLayout { client: earlier, misses: AtomicU32::new(0) },
            has_directories: OnceCell::new(),
        })
    }

    fn url(&self, path: &str) -> String {
        format!("{}{}/{path}", self.origin, self.prefix)
    }

    fn result_path(&self, instance: &str, action: Digest) -> String {
        match instance == self.default_instance {
            true => format!("ac/{}", action.hex()),
            false => format!("ac/{}", hex(&result_key(instance, action))),
        }
    }

    /// Makes a request, and returns the response unless it is a failure that has no meaning here.
    async fn request(
        &self,
        method: Method,
        url: String,
        headers: HeaderMap,
        body: HttpRequestBody,
    ) -> TierResult<HttpResponse> {
        let invalid = |error| TierError::Refused(format!("{url}: {error}"));
        let uri = url.parse().map_err(invalid)?;
        let mut request = HttpRequest::new(body);
        *request.method_mut() = method;
        *request.uri_mut() = uri;
        *request.headers_mut() = headers;
        let _permit = self.acquire_permit().await?;
        self.http.execute(request).await.map_err(request_error)
    }

    async fn acquire_permit(&self) -> TierResult<tokio::sync::SemaphorePermit<'_>> {
        let closed = |_| TierError::Unreachable("the client is closed".to_owned());
        self.permits.acquire().await.map_err(closed)
    }

    async fn get(&self, path: &str, offset: u64) -> TierResult<HttpResponse> {
        let mut headers = HeaderMap::new();
        if offset > 0 {
            let range = HeaderValue::from_str(&format!("bytes={offset}-"));
            headers.insert(RANGE, range.expect("a number"));
        }
        let body = HttpRequestBody::empty();
        check_status(self.request(Method::GET, self.url(path), headers, body).await?)
    }

    /// `written_at`: when a client wrote a result that was delayed.
    async fn put(
        &self,
        path: &str,
        bytes: PutPayload,
        written_at: Option<SystemTime>,
    ) -> TierResult<()> {
        let put = || {
            let mut headers =
                HeaderMap::from_iter([(CONTENT_LENGTH, bytes.content_length().into())]);
            if let Some(written_at) = written_at {
                headers.insert(RESULT_AGE_HEADER, result_age_micros(written_at).into());
            }
            self.request(Method::PUT, self.url(path), headers, bytes.clone().into())
        };
        let mut response = put().await?;
        if matches!(response.status(), StatusCode::NOT_FOUND | StatusCode::CONFLICT) {
            self.make_directories(path).await;
            response = put().await?;
        }
        let refusal = || TierError::Refused("HTTP 404 in response to a write".to_owned());
        if_found(check_status(response))?.map(drop).ok_or_else(refusal)
    }

    /// Makes the directories of a path, which a WebDAV server wants to have before a write. Other
    /// servers refuse that, and it does not matter.
    async fn make_directories(&self, path: &str) {
        let mut url = self.origin.clone();
        let whole = format!("{}/{path}", self.prefix);
        let segments: Vec<_> = whole.split('/').filter(|segment| !segment.is_empty()).collect();
        for segment in &segments[..segments.len().saturating_sub(1)] {
            url = format!("{url}/{segment}");
            let method = Method::from_bytes(b"MKCOL").expect("a method of WebDAV");
            let body = HttpRequestBody::empty();
            let made = self.request(method, url.clone(), HeaderMap::new(), body).await;
            tracing::debug!(url, made = made.is_ok(), "creating a directory in the HTTP cache");
        }
    }

    async fn has_blob(&self, digest: Digest) -> TierResult<bool> {
        if check_function(digest).is_err() {
            return Ok(false);
        }
        let head = |method| {
            let (url, body) = (self.url(&blob_path(digest)), HttpRequestBody::empty());
            self.request(method, url, HeaderMap::new(), body)
        };
        let response = match head(Method::HEAD).await {
            // Bazel itself needs GET and PUT alone. The body of this answer is not read.
            Err(TierError::Refused(why)) if why.starts_with("405") => head(Method::GET).await?,
            Err(TierError::Unreachable(why)) if why.starts_with("501") => head(Method::GET).await?,
            response => response?,
        };
        if let Some(response) = if_found(check_status(response))? {
            return Ok(content_length(response.headers()).is_none_or(|size| size == digest.size()));
        }
        let earlier = self.earlier.client.has_blob(digest).map_ok(|has| has.then_some(()));
        Ok(self.earlier.find(earlier).await?.is_some())
    }

    async fn read_blob(&self, digest: Digest) -> TierResult<Bytes> {
        let whole = async {
            let pieces: Vec<Bytes> = self.read(digest, 0).await?.try_collect().await?;
            Ok(pieces.concat().into())
        };
        let time = self.request_timeout + transfer_time(digest.size());
        timeout(time, whole).await.unwrap_or(Err(TierError::TimedOut))
    }

    /// Writes a blob that memory should not hold. It can't be sent twice.
    async fn write_stream(&self, digest: Digest, bytes: BlobStream) -> TierResult<()> {
        let first = || async {
            // The empty blob makes the directory. Some servers refuse it, which does not matter.
            let _ = self.put(&blob_path(Digest::of(b"")), PutPayload::new(), None).await;
        };
        self.has_directories.get_or_init(first).await;
        let url = self.url(&blob_path(digest));
        let url =
            url.parse().map_err(|_| TierError::Refused(format!("{url} is not a valid URL")))?;
        let progress = UploadProgress::new(digest.size());
        let mut request = reqwest::Request::new(Method::PUT, url);
        request.headers_mut().insert(CONTENT_LENGTH, digest.size().into());
        *request.body_mut() = Some(progress.track(bytes));
        let time = self.request_timeout + completion_time(digest.size());
        let _permit = self.acquire_permit().await?;
        let response = self.http.send(request, &progress, time).await.map_err(request_error)?;
        match response.status().is_success() {
            true => Ok(()),
            false => Err(request_error(self.http.read_failure(response).await)),
        }
    }

    async fn read_result(&self, path: &str) -> TierResult<ActionResult> {
        let whole = async {
            let body = self.get(path, 0).await?.into_body();
            let bytes_max = usize::try_from(RESULT_BYTES_MAX).unwrap_or(usize::MAX);
            let whole = Limited::new(body, bytes_max).collect().await;
            let broken = |error| {
                TierError::Unreachable(format!(
                    "the download of an action result was interrupted: {error}"
                ))
            };
            Ok(whole.map_err(broken)?.to_bytes())
        };
        let whole = timeout(self.request_timeout, whole).await;
        let whole = whole.unwrap_or(Err(TierError::TimedOut))?;
        let result =
            proto::bounded::decode::<ActionResult>(&*whole).ok().filter(|_| !whole.is_empty());
        if result.is_none() {
            tracing::warn!(tier = %self.name, path, "a stored action result is corrupt");
        }
        result.ok_or(TierError::NotFound)
    }
}

#[async_trait]
impl Tier for HttpCacheClient {
    fn name(&self) -> &str {
        &self.name
    }

    fn properties(&self) -> TierProperties {
        TierProperties { ends_stalled_writes: true, ..TierProperties::new(BATCH_BYTES_MAX) }
    }

    async fn probe(&self) -> TierResult<()> {
        let mut request = HttpRequest::new(HttpRequestBody::empty());
        let url = self.url(&blob_path(Digest::of(b"")));
        *request.method_mut() = Method::HEAD;
        *request.uri_mut() =
            url.parse().map_err(|_| TierError::Refused(format!("{url} is not a valid URL")))?;
        request.extensions_mut().insert(SingleAttempt);
        match self.http.execute(request).await.map_err(request_error).and_then(check_status) {
            Ok(_) | Err(TierError::NotFound) => Ok(()),
            Err(TierError::Refused(why)) if why.starts_with("405") => Ok(()),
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
        check_function(digest).map_err(|_| TierError::NotFound)?;
        let path = blob_path(digest);
        let response = match timeout(self.request_timeout, self.get(&path, offset)).await {
            Ok(Err(TierError::NotFound)) => {
                let earlier = self.earlier.client.read(digest, offset).map_ok(Some);
                return self.earlier.find(earlier).await?.ok_or(TierError::NotFound);
            }
            Ok(response) => response?,
            Err(_) => return Err(TierError::TimedOut),
        };
        // A server may ignore the range, and send the whole.
        let is_range = response.status() == StatusCode::PARTIAL_CONTENT;
        let (expected, mut skipped) = if is_range { (left, 0) } else { (digest.size(), offset) };
        if content_length(response.headers()).is_some_and(|size| size != expected) {
            return Err(TierError::NotFound);
        }
        let bytes = response.into_body().bytes_stream().try_filter_map(move |mut piece: Bytes| {
            let length = skipped.min(piece.len() as u64);
            piece.advance(usize::try_from(length).unwrap_or(piece.len()));
            skipped -= length;
            ready(Ok((!piece.is_empty()).then_some(piece)))
        });
        let library_error =
            |error| object_store::Error::Generic { store: "HTTP", source: Box::new(error) };
        let bytes = bytes.map_err(library_error).boxed();
        Ok(ObjectBody { digest, bytes, left, idle_timeout: self.idle_timeout }.into_stream())
    }

    async fn read_many(&self, digests: Vec<Digest>) -> TierResult<Vec<TierResult<Bytes>>> {
        let reads = digests.into_iter().map(|digest| self.read_blob(digest));
        let reads = stream::iter(reads).buffered(self.concurrency);
        Ok(reads.collect().await)
    }

    async fn write(&self, digest: Digest, bytes: BlobStream) -> TierResult<()> {
        check_function(digest)?;
        if digest.size() > PART_BYTES_MIN {
            return self.write_stream(digest, bytes).await;
        }
        let mut splitter = PartSplitter::new(digest, bytes, u64::MAX);
        let whole = splitter.next_part().await?.unwrap_or_default();
        self.put(&blob_path(digest), whole, None).await
    }

    async fn write_many(&self, blobs: Vec<(Digest, Bytes)>) -> TierResult<Vec<TierResult<()>>> {
        let writes = blobs.into_iter().map(move |(digest, bytes)| async move {
            check_function(digest)?;
            self.put(&blob_path(digest), bytes.into(), None).await
        });
        let writes = stream::iter(writes).buffered(self.concurrency);
        Ok(writes.collect().await)
    }

    async fn get_action_result(
        &self,
        instance: &str,
        action: Digest,
        _: Option<&InlineOutputs>,
    ) -> TierResult<Option<ActionResult>> {
        check_function(action)?;
        match if_found(self.read_result(&self.result_path(instance, action)).await)? {
            None => {
                self.earlier
                    .find(self.earlier.client.get_action_result(instance, action, None))
                    .await
            }
            found => Ok(found),
        }
    }

    async fn put_action_result(
        &self,
        instance: &str,
        action: Digest,
        result: ActionResult,
    ) -> TierResult<()> {
        check_function(action)?;
        self.put(&self.result_path(instance, action), result.encode_to_vec().into(), None).await
    }

    async fn put_delayed_result(
        &self,
        instance: &str,
        action: Digest,
        result: ActionResult,
        written_at: SystemTime,
    ) -> TierResult<()> {
        check_function(action)?;
        let path = self.result_path(instance, action);
        self.put(&path, result.encode_to_vec().into(), Some(written_at)).await
    }
}

/// # Errors
/// [`TierError::Unsupported`] where the cache can't have the blob, or the result of the action.
const fn check_function(digest: Digest) -> TierResult<()> {
    match digest.function() {
        DigestFunction::Sha256 => Ok(()),
        function @ DigestFunction::Blake3 => Err(TierError::Unsupported(function)),
    }
}

fn blob_path(digest: Digest) -> String {
    format!("cas/{}", digest.hex())
}

fn content_length(headers: &HeaderMap) -> Option<u64> {
    headers.get(CONTENT_LENGTH)?.to_str().ok()?.parse().ok()
}

/// The meaning of a status that the HTTP client does not take for a failure.
fn check_status(response: HttpResponse) -> TierResult<HttpResponse> {
    match response.status() {
        status if status.is_success() => Ok(response),
        StatusCode::NOT_FOUND => Err(TierError::NotFound),
        status => Err(TierError::Refused(status.to_string())),
    }
}

#[cfg(test)]
mod tests;
