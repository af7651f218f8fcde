//! Downloads the content of one request into the store:
//!
//! 1. Ask the URIs in turn, and again after a pause as long as one of them may still have it.
//! 2. Receive a file. After a broken connection go on where it ended, if the server can tell that
//!    it has the same content. Of a git repository receive one commit.
//! 3. Decode a gzip `Content-Encoding`, compare the checksum, and upload the content to the store.
//! 4. Remember for what the content is the answer.

use crate::assets::{
    DownloadCounts,
    content_encoding::{decode_gzip, is_gzip_encoded, names_compressed_file, names_gzip_file},
    git::{self, Repository},
    http_client::HttpError,
    origin::{OriginClient, OriginError, OriginRequest},
    received_content::{CompleteContent, ReceivedContent},
    request::{AssetRequest, DownloadUrl},
};
use base::{backoff::Backoff, blob_error::BlobError, digest::Digest};
use cache::{
    BlockingSpool, Cas,
    action_cache::{AssetKind, AssetRecord},
};
use http::{
    HeaderMap, HeaderValue, StatusCode,
    header::{ACCEPT_ENCODING, CONTENT_RANGE, ETAG, IF_RANGE, LAST_MODIFIED, RANGE},
};
use protocol::error_status::shorten_message;
use reqwest::{Response, Url};
use std::{
    sync::Arc,
    time::{Duration, SystemTime},
};
use tokio::time::sleep;
use tonic::Code;

/// Pauses before the URIs are tried again: about 12 s for all attempts together.
const RETRY_BACKOFF: Backoff =
    Backoff::new(Duration::from_millis(400), Duration::from_millis(2300));
/// How often the download from one URI resumes after a broken connection.
const RESUMPTIONS_MAX: u32 = 5;
const RESUME_BACKOFF: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(1));

/// What a request needs besides its URIs.
pub struct DownloadJob {
    pub request: AssetRequest,
    /// For a thread that is no core.
    pub blobs: Cas,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DownloadedAsset {
    pub content: Digest,
    pub uri: String,
}

/// Why there is no content.
#[derive(Clone, Debug)]
pub enum DownloadError {
    /// No server gave it: the URI that says most, the code for the client, and what each server
    /// said.
    Origins { uri: String, code: Code, message: String },
    /// The store did not take it.
    Store(BlobError),
    /// Too many downloads wait.
    Busy,
}

/// What all downloads of a node have in common.
pub(crate) struct Downloader {
    pub client: OriginClient,
    pub counts: Arc<DownloadCounts>,
}

/// The body of a response as far as it has arrived, before any decoding.
struct PartialBody {
    content: ReceivedContent,
    /// An ETag or a date, by which the server knows whether it still has the same content.
    validator: Option<HeaderValue>,
    is_gzip_encoded: bool,
    /// Whether the URL, before or after redirects, names a gzip file.
    is_gzip_file: bool,
}

impl Downloader {
    /// # Errors
    /// `Origins`, `Store`.
    pub(crate) async fn download(
        &self,
        job: &DownloadJob,
    ) -> Result<DownloadedAsset, DownloadError> {
        let retrieved_at = SystemTime::now();
        let mut left: Vec<DownloadUrl<'_>> = job.request.download_urls().collect();
        let mut failures: Vec<(&str, String, OriginError)> = Vec::new();
        let mut attempts = 1;
        loop {
            let (mut again, mut failures_now) = (Vec::new(), Vec::new());
            for target in left {
                match self.download_from(job, &target).await {
                    Ok(content) => {
                        let uri = target.uri.to_owned();
                        let asset = DownloadedAsset { content, uri };
                        self.remember(job, &asset, retrieved_at).await;
                        return Ok(asset);
                    }
                    // Where one server has too large a file, another may have the right one.
                    Err(OriginError::Store(error))
                        if !matches!(error, BlobError::TooLarge { .. }) =>
                    {
                        return Err(DownloadError::Store(error));
                    }
                    Err(error) => {
                        let is_retried = attempts < error.attempts_max();
                        failures_now.push((target.uri, target.shown(), error));
                        again.extend(is_retried.then_some(target));
                    }
                }
            }
            failures.retain(|(uri, ..)| failures_now.iter().all(|(now, ..)| now != uri));
            failures.append(&mut failures_now);
            if again.is_empty() {
                return Err(summarize(&failures));
            }
            sleep(RETRY_BACKOFF.pause(attempts)).await;
            (left, attempts) = (again, attempts + 1);
        }
    }

    async fn download_from(
        &self,
        job: &DownloadJob,
        target: &DownloadUrl<'_>,
    ) -> Result<Digest, OriginError> {
        match job.request.kind {
            AssetKind::Blob => self.download_blob(job, target).await,
            AssetKind::Directory => self.download_directory(job, target).await,
        }
    }

    async fn download_blob(
        &self,
        job: &DownloadJob,
        target: &DownloadUrl<'_>,
    ) -> Result<Digest, OriginError> {
        let mut body: Option<PartialBody> = None;
        let mut resumptions = 0;
        while let Err(error) = self.receive(job, target, &mut body).await {
            let has_bytes = body.as_ref().is_some_and(|body| body.content.length() > 0);
            if error.attempts_max() == 1 || !has_bytes || resumptions == RESUMPTIONS_MAX {
                return Err(error);
            }
            resumptions += 1;
            self.counts.resumed.add(1);
            sleep(RESUME_BACKOFF.pause(resumptions)).await;
        }
        let upload = self.decode_and_verify(job, body.ok_or(BlobError::Stopped)?).await?;
        Ok(upload.finish().await?)
    }

    /// Sends one request and receives its response, as far as the connection holds. Resumes `body`
    /// if the server supports that.
    async fn receive(
        &self,
        job: &DownloadJob,
        target: &DownloadUrl<'_>,
        body: &mut Option<PartialBody>,
    ) -> Result<(), OriginError> {
        let headers_for = |hop: &Url| file_headers(&job.request, target, hop);
        let wants_range = headers_for(&target.url).contains_key(RANGE);
        let start = body.as_ref().map_or(0, |body| body.content.length());
        let validator = body.as_ref().and_then(|body| body.validator.clone());
        let validator = validator.filter(|_| start > 0 && !wants_range);
        let is_resuming = validator.is_some();
        let request = OriginRequest {
            url: &target.url,
            headers_for: &headers_for,
            headers: validator.map_or_else(HeaderMap::new, |known| rest_headers(start, known)),
            is_verified: job.request.qualifiers.checksum.is_some(),
        };
        let mut response = self.client.get(&request).await?;
        let is_rest = is_resuming && continues_at(&response, start);
        let is_whole = response.status() == StatusCode::OK
            || wants_range && response.status() == StatusCode::PARTIAL_CONTENT;
        if !is_rest && !is_whole {
            return Err(self.client.status_error(&response));
        }
        let is_gzip_encoded = is_gzip_encoded(response.headers());
        let received = match body.take().filter(|_| is_rest) {
            Some(begun) if begun.is_gzip_encoded == is_gzip_encoded => body.insert(begun),
            // The next attempt starts from the beginning.
            Some(_) => {
                let why = "the server resumed the download with a different Content-Encoding";
                return Err(HttpError::Connection(why.to_owned()).into());
            }
            None => body.insert(PartialBody {
                content: self.begin_content(job, response.content_length()).await?,
                validator: validator_of(response.headers()),
                is_gzip_encoded,
                is_gzip_file: names_gzip_file(&target.url) || names_gzip_file(response.url()),
            }),
        };
        while let Some(piece) = response.chunk().await? {
            self.counts.bytes.add(piece.len() as u64);
            received.content.add(piece).await?;
        }
        Ok(())
    }

    /// Bazel also leaves the encoding in place if a rule says `type = "tar.gz"`, which it does not
    /// tell the node. So a checksum may match either form, and without one the URL decides.
    async fn decode_and_verify(
        &self,
        job: &DownloadJob,
        body: PartialBody,
    ) -> Result<BlockingSpool, OriginError> {
        let checksum = job.request.qualifiers.checksum.as_ref();
        let CompleteContent { upload, mismatch } = body.content.finish(checksum).await?;
        match &mismatch {
            None if checksum.is_some() || body.is_gzip_file || !body.is_gzip_encoded => {
                return Ok(upload);
            }
            Some(hash) if !body.is_gzip_encoded => return Err(OriginError::Checksum(hash.clone())),
            _ => {}
        }
        let decode = async {
            let mut content = self.begin_content(job, None).await?;
            decode_gzip(upload.into_file()?, &mut content).await?;
            match content.finish(checksum).await? {
                CompleteContent { upload, mismatch: None } => Ok(upload),
                CompleteContent { mismatch: Some(hash), .. } => Err(OriginError::Checksum(hash)),
            }
        };
        // The error names the hash that Bazel would have computed.
        let mismatch = mismatch.filter(|_| body.is_gzip_file);
        decode.await.map_err(|error| mismatch.map_or(error, OriginError::Checksum))
    }

    async fn begin_content(
        &self,
        job: &DownloadJob,
        declared: Option<u64>,
    ) -> Result<ReceivedContent, BlobError> {
        let (function, checksum) = (job.request.function, job.request.qualifiers.checksum.as_ref());
        ReceivedContent::begin(&job.blobs, function, declared, checksum).await
    }

    /// Downloads a directory of a git repository.
    async fn download_directory(
        &self,
        job: &DownloadJob,
        target: &DownloadUrl<'_>,
    ) -> Result<Digest, OriginError> {
        let qualifiers = &job.request.qualifiers;
        let sources: Vec<_> = job.request.download_urls().collect();
        let headers_for = |hop: &Url| qualifiers.headers_for(target, hop, &sources);
        let revision = qualifiers.revision();
        let repository =
            Repository::find(&self.client, &target.url, &headers_for, revision).await?;
        let spool = git::PackSpool { cas: &job.blobs, received_bytes: &self.counts.bytes };
        let commit = repository.fetch_commit(&spool).await?;
        commit.store(&job.blobs, job.request.function, qualifiers.directory().to_owned()).await
    }

    /// What can't be remembered is downloaded again.
    async fn remember(&self, job: &DownloadJob, asset: &DownloadedAsset, retrieved_at: SystemTime) {
        let DownloadJob { request, blobs } = job;
        let Some(key) = request.key_of_download(&asset.uri) else { return };
        let record = AssetRecord {
            content: asset.content,
            referenced_blobs: Vec::new(),
            referenced_directories: Vec::new(),
            retrieved_at,
            expires_at: None,
        };
        if let Err(error) = request.remember(blobs, key, &record).await {
            tracing::debug!(%error, "can't record a download in the store");
        }
    }
}

/// The client's headers for one step of a file's download. The node chooses the encoding, as Bazel
/// does. A range of an encoded file could not be decoded.
fn file_headers(request: &AssetRequest, target: &DownloadUrl<'_>, hop: &Url) -> HeaderMap {
    let sources: Vec<_> = request.download_urls().collect();
    let mut headers = request.qualifiers.headers_for(target, hop, &sources);
    headers.remove(ACCEPT_ENCODING);
    let is_compressed = names_compressed_file(&target.url) || names_compressed_file(hop);
    if !is_compressed && !headers.contains_key(RANGE) {
        headers.insert(ACCEPT_ENCODING, HeaderValue::from_static("gzip"));
    }
    headers
}

/// The headers that ask for the bytes from `start` on, if the server has the same content still.
fn rest_headers(start: u64, validator: HeaderValue) -> HeaderMap {
    let range = HeaderValue::try_from(format!("bytes={start}-"));
    let range = range.into_iter().map(|range| (RANGE, range));
    HeaderMap::from_iter(range.chain([(IF_RANGE, validator)]))
}

/// What `If-Range` takes: a strong ETag, or a date. A date does not identify the bytes of a file
/// that the server compresses on the fly.
fn validator_of(headers: &HeaderMap) -> Option<HeaderValue> {
    let strong = headers.get(ETAG).filter(|tag| !tag.as_bytes().starts_with(b"W/"));
    strong.or_else(|| headers.get(LAST_MODIFIED).filter(|_| !is_gzip_encoded(headers))).cloned()
}

/// Whether an answer has the bytes from `start` on.
fn continues_at(response: &Response, start: u64) -> bool {
    let range = response.headers().get(CONTENT_RANGE).and_then(|range| range.to_str().ok());
    let first = range.and_then(|range| range.strip_prefix("bytes ")?.split('-').next());
    response.status() == StatusCode::PARTIAL_CONTENT
        && first.and_then(|first| first.parse().ok()) == Some(start)
}

/// One error for the client. A server that has no such content says least.
fn summarize(failures: &[(&str, String, OriginError)]) -> DownloadError {
    // The status for this error names the settings that limit the size.
    if let [(.., OriginError::Store(error))] = failures {
        return DownloadError::Store(error.clone());
    }
    let says_most = failures.iter().find(|(.., error)| error.code() != Code::NotFound);
    let (uri, code) = match says_most.or(failures.first()) {
        Some((uri, _, error)) => ((*uri).to_owned(), error.code()),
        None => (String::new(), Code::NotFound),
    };
    let each = failures.iter().map(|(_, url, error)| format!("{url}: {error}"));
    let message = shorten_message(each.collect::<Vec<_>>().join("; "));
    DownloadError::Origins { uri, code, message }
}
