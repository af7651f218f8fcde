//! Downloads the content of one request into the store:
//!
//! 1. Ask the URIs in turn, and again after a pause as long as one of them may still have it.
//! 2. Receive a file. After a broken connection go on where it ended, if the server can tell that
//!    it has the same content. Of a git repository receive one commit.
//! 3. Compare the checksum, and give the content to the store as an upload.
//! 4. Remember for what the content is the answer.

use crate::{
    assets::{
        DownloadCounts,
        asset_records::{AssetRecord, AssetRecords},
        git::{self, Repository, Revision},
        origin::{OriginClient, OriginError, OriginRequest},
        received_content::ReceivedContent,
        request::{AssetKind, AssetRequest, DownloadUrl},
    },
    protocol::error_status::shorten_message,
};
use engine::{
    digest::Digest,
    store::blob::BlobError,
    upstream::{BlobAccess, action_cache::TreeLimits},
};
use http::{
    HeaderMap, HeaderValue, StatusCode,
    header::{CONTENT_RANGE, ETAG, IF_RANGE, LAST_MODIFIED, RANGE},
};
use reqwest::{Response, Url};
use std::{
    path::PathBuf,
    sync::Arc,
    time::{Duration, SystemTime},
};
use tokio::time::sleep;
use tonic::Code;

/// Pauses before all URIs are asked again.
const PAUSES: [Duration; 2] = [Duration::from_millis(200), Duration::from_secs(1)];
/// How often the download from one URI goes on after a broken connection.
const RESUMPTIONS_MAX: u32 = 5;
/// The pause before that; each one is longer by this.
const RESUMPTION_PAUSE: Duration = Duration::from_millis(200);

/// What a request needs besides its URIs.
pub(crate) struct DownloadJob {
    pub(crate) request: AssetRequest,
    pub(crate) instance: String,
    /// For a thread that is no core.
    pub(crate) blobs: BlobAccess,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct DownloadedAsset {
    pub(crate) content: Digest,
    pub(crate) uri: String,
}

/// Why there is no content.
#[derive(Clone, Debug)]
pub(crate) enum DownloadError {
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
    pub(crate) client: OriginClient,
    /// Where files lie until they are complete, on the store's file system.
    pub(crate) directory: PathBuf,
    pub(crate) blob_bytes_max: u64,
    pub(crate) tree_limits: TreeLimits,
    pub(crate) counts: Arc<DownloadCounts>,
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
        let mut pauses = PAUSES.iter();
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
                        let is_transient = error.is_transient();
                        failures_now.push((target.uri, shown_url(&target.url), error));
                        again.extend(is_transient.then_some(target));
                    }
                }
            }
            failures.retain(|(uri, ..)| failures_now.iter().all(|(now, ..)| now != uri));
            failures.append(&mut failures_now);
            match pauses.next() {
                Some(pause) if !again.is_empty() => sleep(*pause).await,
                _ => return Err(summarize(&failures)),
            }
            left = again;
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
        let headers = job.request.qualifiers.headers_for(target);
        let mut content: Option<ReceivedContent> = None;
        let mut resumptions = 0;
        while let Err(error) = self.receive(job, (&target.url, &headers), &mut content).await {
            let has_bytes = content.as_ref().is_some_and(|content| content.length() > 0);
            if !error.is_transient() || !has_bytes || resumptions == RESUMPTIONS_MAX {
                return Err(error);
            }
            resumptions += 1;
            self.counts.resumed.add(1);
            sleep(RESUMPTION_PAUSE * resumptions).await;
        }
        let content = content.ok_or(BlobError::Stopped)?;
        let upload = content.finish(job.request.qualifiers.checksum.as_ref()).await?;
        let digest = upload.finish(job.blobs.store()).await?;
        job.blobs.write_upstream(vec![digest]).await?;
        Ok(digest)
    }

    /// Sends one request and receives its answer, as far as the connection holds. Goes on with the
    /// content that is there.
    async fn receive(
        &self,
        job: &DownloadJob,
        (url, client_headers): (&Url, &HeaderMap),
        content: &mut Option<ReceivedContent>,
    ) -> Result<(), OriginError> {
        let checksum = job.request.qualifiers.checksum.as_ref();
        let start = content.as_ref().map_or(0, ReceivedContent::length);
        let validator = content.as_ref().and_then(|content| content.validator.clone());
        let headers = validator.map_or_else(HeaderMap::new, |known| rest_headers(start, known));
        let is_verified = checksum.is_some();
        let request = OriginRequest { url, client_headers, headers, is_verified };
        let mut response = self.client.get(&request).await?;
        let is_rest = start > 0 && continues_at(&response, start);
        if !is_rest && response.status() != StatusCode::OK {
            return Err(self.client.status_error(&response));
        }
        let mut received = match content.take().filter(|_| is_rest) {
            Some(received) => received,
            None => {
                let mut received = self.begin_content(job).await?;
                received.validator = validator_of(response.headers());
                received
            }
        };
        let size = received.length().saturating_add(response.content_length().unwrap_or_default());
        if size > self.blob_bytes_max {
            return Err(BlobError::TooLarge { size, size_max: self.blob_bytes_max }.into());
        }
        let ended = loop {
            match response.chunk().await {
                Ok(Some(piece)) => {
                    self.counts.bytes.add(piece.len() as u64);
                    received.add(piece).await?;
                }
                Ok(None) => break Ok(()),
                Err(error) => break Err(error.into()),
            }
        };
        *content = Some(received);
        ended
    }

    async fn begin_content(&self, job: &DownloadJob) -> Result<ReceivedContent, BlobError> {
        let (function, checksum) = (job.request.function, job.request.qualifiers.checksum.as_ref());
        ReceivedContent::begin(&self.directory, function, self.blob_bytes_max, checksum).await
    }

    /// Downloads a directory of a git repository.
    async fn download_directory(
        &self,
        job: &DownloadJob,
        target: &DownloadUrl<'_>,
    ) -> Result<Digest, OriginError> {
        let qualifiers = &job.request.qualifiers;
        let revision = qualifiers.revision();
        let is_verified = matches!(revision, Revision::Commit(_));
        let headers = qualifiers.headers_for(target);
        let address = (&target.url, &headers);
        let repository = Repository::find(&self.client, address, is_verified).await?;
        let commit = repository.commit(&revision).await?;
        let mut pack = self.begin_content(job).await?;
        let received = repository.receive_pack(&commit, &mut pack).await;
        self.counts.bytes.add(pack.length());
        received?;
        let wanted = (commit, qualifiers.directory().to_owned());
        let stored = git::unpack(pack, job.blobs.store(), job.request.function, wanted).await?;
        job.blobs.write_upstream(stored.blobs).await?;
        Ok(stored.root)
    }

    /// What can't be remembered is downloaded again.
    async fn remember(&self, job: &DownloadJob, asset: &DownloadedAsset, retrieved_at: SystemTime) {
        let DownloadJob { request, instance, blobs } = job;
        let Some(key) = request.key_of_download(&asset.uri) else { return };
        let record = AssetRecord {
            content: asset.content,
            referenced_blobs: Vec::new(),
            referenced_directories: Vec::new(),
            retrieved_at,
            expires_at: None,
        };
        let records = AssetRecords { blobs, instance, tree_limits: self.tree_limits };
        if let Err(error) = records.put(request, key, &record).await {
            tracing::debug!(%error, "the store did not remember a download");
        }
    }
}

/// The headers that ask for the bytes from `start` on, if the server has the same content still.
fn rest_headers(start: u64, validator: HeaderValue) -> HeaderMap {
    let range = HeaderValue::try_from(format!("bytes={start}-"));
    let range = range.into_iter().map(|range| (RANGE, range));
    HeaderMap::from_iter(range.chain([(IF_RANGE, validator)]).filter(|_| start > 0))
}

/// What `If-Range` takes: a strong ETag, or a date.
fn validator_of(headers: &HeaderMap) -> Option<HeaderValue> {
    let strong = headers.get(ETAG).filter(|tag| !tag.as_bytes().starts_with(b"W/"));
    strong.or_else(|| headers.get(LAST_MODIFIED)).cloned()
}

/// Whether an answer has the bytes from `start` on.
fn continues_at(response: &Response, start: u64) -> bool {
    let range = response.headers().get(CONTENT_RANGE).and_then(|range| range.to_str().ok());
    let first = range.and_then(|range| range.strip_prefix("bytes ")?.split('-').next());
    response.status() == StatusCode::PARTIAL_CONTENT
        && first.and_then(|first| first.parse().ok()) == Some(start)
}

/// A URL without user and query, which may be secrets.
fn shown_url(url: &Url) -> String {
    format!("{}{}", url.origin().ascii_serialization(), url.path())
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
