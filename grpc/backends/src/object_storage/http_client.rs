//! The HTTP client of object stores and HTTP caches.
//!
//! 1. A request may take as long as its bytes move. Only silence ends it, so that a slow connection
//!    delivers blobs of any size.
//! 2. A store that is busy gets the request again after a pause, and so does one where another
//!    write of the same object is going on. An upload in parts also survives a short outage,
//!    because callers can't retry a single part.
//! 3. The response to a failed request is kept as an [`HttpFailure`]: the library would drop its
//!    headers and hide its status.

use crate::object_storage::{
    client_options::reqwest_client,
    errors::{HttpFailure, find_cause, is_handled_by_library},
};
use base::{
    backoff::Backoff,
    random::SeededRandom,
    tier::{TierError, transfer_time},
};
use bytes::Bytes;
use futures_util::{
    TryStreamExt,
    stream::{self, Stream},
};
use http::{Method, StatusCode};
use http_body_util::{BodyExt, Limited};
use object_store::{
    ClientOptions,
    client::{
        HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse,
        HttpResponseBody, HttpService,
    },
};
use parking_lot::{Mutex, MutexGuard};
use std::{error::Error, sync::Arc, time::Duration};
use tokio::time::{Instant, sleep, sleep_until, timeout};

/// Bytes of a body that are passed on at a time: few enough to see that a slow connection moves.
const PIECE_BYTES_MAX: usize = 64 << 10;
/// Bytes of a body that have been passed on and may still wait for the connection.
const BUFFERED_BYTES_MAX: u64 = 4 << 20;
/// A store may need minutes to make one object of thousands of parts.
const COMPLETION_TIME_MAX: Duration = Duration::from_secs(600);
/// Bytes of the answer to that.
const COMPLETION_BYTES_MAX: usize = 1 << 20;
/// How long an upload in parts waits for a store that is busy.
const BUSY_TIME_MAX: Duration = Duration::from_secs(60);
/// Attempts while another write of the object is going on.
const CONFLICTS_MAX: u32 = 4;
/// Attempts for a part during an outage.
const PART_ATTEMPTS_MAX: u32 = 3;
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(5));

/// The limits for silence.
#[derive(Clone, Copy, Debug)]
pub(crate) struct HttpTimeouts {
    /// For TCP and TLS.
    pub connect: Duration,
    /// From the end of a request to the start of its response.
    pub response: Duration,
    /// Between two pieces of a request.
    pub idle: Duration,
}

/// In the extensions of a request that is not to be repeated.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SingleAttempt;

/// Makes the clients of the library.
#[derive(Debug)]
pub(crate) struct StoreConnector(pub(crate) HttpTimeouts);

impl HttpConnector for StoreConnector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(StoreHttpClient::new(options, self.0)?))
    }
}

/// The client of one store. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct StoreHttpClient {
    client: reqwest::Client,
    timeouts: HttpTimeouts,
}

/// What a request is for, as far as its time and its repetition depend on that.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RequestKind {
    /// Reads or writes an object.
    Whole,
    /// Belongs to an upload in parts.
    Part,
    /// Makes an object of its parts.
    Completion,
}

impl RequestKind {
    fn of(request: &HttpRequest) -> Self {
        let query = request.uri().query().unwrap_or_default();
        let has = |name: &str| query.split('&').any(|pair| pair.split('=').next() == Some(name));
        if query.split('&').any(|pair| pair == "comp=blocklist")
            || (request.method() == Method::POST && has("uploadId"))
        {
            Self::Completion
        } else if has("uploads") || has("uploadId") || has("blockid") {
            Self::Part
        } else {
            Self::Whole
        }
    }

    const fn belongs_to_parts(self) -> bool {
        matches!(self, Self::Part | Self::Completion)
    }
}

impl StoreHttpClient {
    /// Prepares the client. Makes no request yet.
    ///
    /// # Errors
    /// An option is malformed.
    pub(super) fn new(
        options: &ClientOptions,
        timeouts: HttpTimeouts,
    ) -> object_store::Result<Self> {
        Ok(Self { client: reqwest_client(options, timeouts.connect)?, timeouts })
    }

    /// Makes a request, and repeats it where that may help. Returns when the response starts.
    pub(super) async fn execute(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let kind = RequestKind::of(&request);
        let is_repeated = request.extensions().get::<SingleAttempt>().is_none();
        let started = Instant::now();
        let mut attempts = 0;
        loop {
            let answer = self.execute_once(request.clone(), kind).await;
            attempts += 1;
            match self.next_pause(kind, &answer, attempts, started.elapsed()) {
                Some(pause) if is_repeated => sleep(pause).await,
                _ => return answer,
            }
        }
    }

    /// The pause before a request is made again; `None` where that would not help.
    fn next_pause(
        &self,
        kind: RequestKind,
        answer: &Result<HttpResponse, HttpError>,
        attempts: u32,
        elapsed: Duration,
    ) -> Option<Duration> {
        let (attempts_max, retry_after) = match answer {
            Ok(response) if response.status() == StatusCode::CONFLICT => (CONFLICTS_MAX, None),
            Ok(_) => return None,
            Err(error) => match find_cause::<HttpFailure>(error).map(HttpFailure::upstream_error) {
                Some(TierError::Busy { retry_after, .. }) => (u32::MAX, retry_after),
                Some(error) if error.is_outage() && kind.belongs_to_parts() => {
                    (PART_ATTEMPTS_MAX, None)
                }
                None if error.kind() != HttpErrorKind::Timeout && kind.belongs_to_parts() => {
                    (PART_ATTEMPTS_MAX, None)
                }
                _ => return None,
            },
        };
        // Callers repeat other requests too, and have to learn in time that the store is busy.
        let time_max =
            if kind.belongs_to_parts() { BUSY_TIME_MAX } else { self.timeouts.response * 2 / 3 };
        // Only half of the pause is random, so that the few attempts outlast a short outage.
        let jitter = BACKOFF.jittered_pause(attempts, &mut SeededRandom::unseeded());
        let pause = retry_after.unwrap_or_default().max((BACKOFF.pause(attempts) + jitter) / 2);
        (attempts < attempts_max && elapsed + pause < time_max).then_some(pause)
    }

    async fn execute_once(
        &self,
        request: HttpRequest,
        kind: RequestKind,
    ) -> Result<HttpResponse, HttpError> {
        let (parts, body) = request.into_parts();
        let invalid = |error| HttpError::new(HttpErrorKind::Decode, error);
        let url = parts.uri.to_string().parse().map_err(invalid)?;
        let mut message = reqwest::Request::new(parts.method.clone(), url);
        *message.headers_mut() = parts.headers;
        let (progress, body) = match body.as_bytes() {
            // Short texts, and no body at all.
            Some(bytes) => (UploadProgress::new(0), bytes.clone().into()),
            None => {
                let progress = UploadProgress::new(body.content_length() as u64);
                let body = progress.track(body.into_data_stream());
                (progress, body)
            }
        };
        *message.body_mut() = Some(body);
        let is_completion = kind == RequestKind::Completion;
        let time = if is_completion { COMPLETION_TIME_MAX } else { self.timeouts.response };
        let response = self.send(message, &progress, time).await?;
        if !is_handled_by_library(&parts.method, response.status()) {
            return Err(self.read_failure(response).await);
        }
        if is_completion && response.status().is_success() {
            return read_completion(response).await;
        }
        let (parts, body) = http::Response::from(response).into_parts();
        let body = HttpResponseBody::new(body.map_err(transport_error));
        Ok(HttpResponse::from_parts(parts, body))
    }

    /// Sends a request once, and returns when its response starts, whatever its status.
    /// `response_time` is the time for that after the last byte of the request.
    pub(super) async fn send(
        &self,
        request: reqwest::Request,
        progress: &UploadProgress,
        response_time: Duration,
    ) -> Result<reqwest::Response, HttpError> {
        tokio::select! {
            response = self.client.execute(request) => response.map_err(transport_error),
            () = progress.wait_for_silence(self.timeouts.idle, response_time) => {
                Err(HttpError::new(HttpErrorKind::Timeout, SilentStore))
            }
        }
    }

    /// Reads the response to a failed request.
    pub(crate) async fn read_failure(&self, response: reqwest::Response) -> HttpError {
        let failure = timeout(self.timeouts.response, HttpFailure::read(response)).await;
        match failure {
            // The library never repeats this kind of error.
            Ok(failure) => HttpError::new(HttpErrorKind::Decode, failure),
            Err(_) => HttpError::new(HttpErrorKind::Timeout, SilentStore),
        }
    }
}

/// Reads the answer to a completed upload. S3 says that it begins, and only at its end whether it
/// succeeded; in between it sends spaces.
async fn read_completion(response: reqwest::Response) -> Result<HttpResponse, HttpError> {
    let (parts, body) = http::Response::from(response).into_parts();
    let whole = timeout(COMPLETION_TIME_MAX, Limited::new(body, COMPLETION_BYTES_MAX).collect());
    let silent = |_| HttpError::new(HttpErrorKind::Timeout, SilentStore);
    let whole = whole.await.map_err(silent)?;
    let whole =
        whole.map_err(|error| HttpError::new_boxed(HttpErrorKind::Interrupted, error))?.to_bytes();
    let text = String::from_utf8_lossy(&whole);
    if text.contains("<Error>") {
        let is_busy = text.contains("SlowDown");
        let status = match is_busy {
            true => StatusCode::SERVICE_UNAVAILABLE,
            false => StatusCode::INTERNAL_SERVER_ERROR,
        };
        return Err(HttpError::new(HttpErrorKind::Decode, HttpFailure::new(status, &text)));
    }
    Ok(HttpResponse::from_parts(parts, whole.into()))
}

impl HttpService for StoreHttpClient {
    // The signature that `async_trait` would generate.
    fn call<'own, 'call>(
        &'own self,
        request: HttpRequest,
    ) -> std::pin::Pin<Box<dyn Future<Output = Result<HttpResponse, HttpError>> + Send + 'call>>
    where
        'own: 'call,
        Self: 'call,
    {
        Box::pin(self.execute(request))
    }
}

/// Neither reads nor answers.
#[derive(Debug, thiserror::Error)]
#[error("timed out while sending the request or waiting for the response")]
struct SilentStore;

/// The error of a connection, without the URL, which may have a signature.
fn transport_error(error: reqwest::Error) -> HttpError {
    let kind = if error.is_timeout() {
        HttpErrorKind::Timeout
    } else if error.is_connect() {
        HttpErrorKind::Connect
    } else {
        HttpErrorKind::Unknown
    };
    HttpError::new(kind, error.without_url())
}

/// How far the body of a request is.
#[derive(Clone, Debug)]
pub(crate) struct UploadProgress(Arc<Mutex<SentBytes>>);

#[derive(Debug)]
struct SentBytes {
    whole: u64,
    sent: u64,
    moved_at: Instant,
}

impl UploadProgress {
    /// The progress of a body with `whole` bytes.
    pub(super) fn new(whole: u64) -> Self {
        Self(Arc::new(Mutex::new(SentBytes { whole, sent: 0, moved_at: Instant::now() })))
    }

    /// Makes a body whose progress is recorded here.
    pub(crate) fn track<E>(
        &self,
        bytes: impl Stream<Item = Result<Bytes, E>> + Send + 'static,
    ) -> reqwest::Body
    where
        E: Into<Box<dyn Error + Send + Sync>> + Send + 'static,
    {
        let progress = self.clone();
        let pieces =
            bytes.map_ok(|bytes| stream::iter(split_into_pieces::<E>(bytes))).try_flatten();
        reqwest::Body::wrap_stream(pieces.inspect_ok(move |piece: &Bytes| {
            let mut bytes = progress.lock();
            bytes.sent += piece.len() as u64;
            bytes.moved_at = Instant::now();
        }))
    }

    /// Waits until nothing has moved for `idle`, or for `response` after the last byte.
    async fn wait_for_silence(&self, idle: Duration, response: Duration) {
        loop {
            let due = {
                let bytes = self.lock();
                let silence = if bytes.sent < bytes.whole { idle } else { response };
                // Bytes that were taken may still wait for a slow connection.
                let buffered = transfer_time(bytes.sent.min(BUFFERED_BYTES_MAX));
                bytes.moved_at + silence + buffered
            };
            if due <= Instant::now() {
                return;
            }
            sleep_until(due).await;
        }
    }

    fn lock(&self) -> MutexGuard<'_, SentBytes> {
        self.0.lock()
    }
}

fn split_into_pieces<E>(mut bytes: Bytes) -> impl Iterator<Item = Result<Bytes, E>> {
    std::iter::from_fn(move || {
        let length = bytes.len().min(PIECE_BYTES_MAX);
        (length > 0).then(|| Ok(bytes.split_to(length)))
    })
}
