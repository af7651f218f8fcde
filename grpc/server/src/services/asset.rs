//! Remote Asset API: finds content by its URIs and qualifiers, has it downloaded where that is
//! allowed, and remembers what clients push. `assets` does the work.

use crate::services::ServiceContext;
use action::ExecError;
use backends::execution_status::exec_status;
use base::{
    digest::{Digest, DigestFunction},
    text::printable,
};
use builds::calls::BuildCall;
use cache::{
    Cas,
    action_cache::{AssetKind, AssetRecord},
};
use fetch::assets::{AssetKey, AssetRequest, DownloadError, DownloadJob};
use futures_util::future::{Either, select};
use net::auth::{AuditEntry, Permission, RequestHead};
use prost::Message;
use proto::{
    asset::{
        FetchBlobRequest, FetchBlobResponse, FetchDirectoryRequest, FetchDirectoryResponse,
        PushBlobRequest, PushBlobResponse, PushDirectoryRequest, PushDirectoryResponse,
        fetch_server::Fetch, push_server::Push,
    },
    node::FailedDownload,
    reapi, rpc,
};
use protocol::{
    error_status::{blob_status, retryable_status, shorten_message, status_to_proto},
    reapi::{
        decode_binary_header, digest_function_to_proto, digest_to_proto, parse_digest,
        parse_digest_function,
    },
};
use std::{
    borrow::Cow,
    pin::pin,
    sync::Arc,
    time::{Duration, SystemTime},
};
use tonic::{Code, Request, Response, Status};

#[derive(Clone)]
pub(crate) struct AssetService {
    pub context: ServiceContext,
}

/// The common fields of both responses. Without content the status says why.
struct FetchResult {
    status: rpc::Status,
    uri: String,
    content: Option<Digest>,
}

impl FetchResult {
    fn found(content: Digest, uri: impl Into<String>) -> Self {
        Self { status: rpc::Status::default(), uri: uri.into(), content: Some(content) }
    }

    fn failed(code: Code, message: impl Into<String>, uri: impl Into<String>) -> Self {
        let status = status_to_proto(&Status::new(code, message));
        Self { status, uri: uri.into(), content: None }
    }
}

/// Logs a failed download and adds it to its build. It does so when dropped, which also covers a
/// client that cancels the call. With a local fallback the client shows nothing of a failure.
struct FailureReport<'a> {
    build: Option<&'a Arc<BuildCall>>,
    url: String,
    /// `None` after a success.
    reason: Option<Cow<'static, str>>,
}

impl<'a> FailureReport<'a> {
    fn new(head: RequestHead<'a>, request: &AssetRequest) -> Self {
        let reason = "the client stopped waiting before the download ended (Bazel: raise \
                      --remote_timeout)";
        let (build, url) = (head.extension(), request.shown_url());
        Self { build, url, reason: Some(reason.into()) }
    }
}

impl Drop for FailureReport<'_> {
    fn drop(&mut self) {
        let Some(reason) = self.reason.take() else { return };
        let reason = reason.strip_prefix(&format!("{}: ", self.url)).unwrap_or(&reason);
        let shown = |text: &str| printable(&shorten_message(text));
        let (url, reason) = (shown(&self.url), shown(reason));
        let metadata = self.build.and_then(|build| decode_binary_header(&build.metadata));
        let metadata = metadata.and_then(|bytes| reapi::RequestMetadata::decode(&*bytes).ok());
        let build = metadata.map(|metadata| shown(&metadata.tool_invocation_id));
        tracing::warn!(url, reason, build, "a download failed");
        if let Some(build) = self.build {
            build.fail_download(FailedDownload { url, reason, count: 1 });
        }
    }
}

#[tonic::async_trait]
impl Fetch for AssetService {
    async fn fetch_blob(
        &self,
        request: Request<FetchBlobRequest>,
    ) -> Result<Response<FetchBlobResponse>, Status> {
        let (metadata, extensions, sent) = request.into_parts();
        let head = RequestHead::of(&metadata, &extensions);
        let (function, fetched) = self.fetch(head, AssetKind::Blob, sent).await?;
        Ok(Response::new(FetchBlobResponse {
            status: Some(fetched.status),
            uri: fetched.uri,
            blob_digest: fetched.content.as_ref().map(digest_to_proto),
            digest_function: digest_function_to_proto(function),
            ..FetchBlobResponse::default()
        }))
    }

    async fn fetch_directory(
        &self,
        request: Request<FetchDirectoryRequest>,
    ) -> Result<Response<FetchDirectoryResponse>, Status> {
        let (metadata, extensions, sent) = request.into_parts();
        let head = RequestHead::of(&metadata, &extensions);
        let sent = FetchBlobRequest {
            instance_name: sent.instance_name,
            timeout: sent.timeout,
            oldest_content_accepted: sent.oldest_content_accepted,
            uris: sent.uris,
            qualifiers: sent.qualifiers,
            digest_function: sent.digest_function,
        };
        let (function, fetched) = self.fetch(head, AssetKind::Directory, sent).await?;
        Ok(Response::new(FetchDirectoryResponse {
            status: Some(fetched.status),
            uri: fetched.uri,
            root_directory_digest: fetched.content.as_ref().map(digest_to_proto),
            digest_function: digest_function_to_proto(function),
            ..FetchDirectoryResponse::default()
        }))
    }
}

impl AssetService {
    /// Finds content, or downloads it. The common part of both Fetch methods, whose requests have
    /// the same fields.
    async fn fetch(
        &self,
        head: RequestHead<'_>,
        kind: AssetKind,
        sent: FetchBlobRequest,
    ) -> Result<(DigestFunction, FetchResult), Status> {
        let blobs = self.context.cas_for(head, &sent.instance_name, Permission::Read)?;
        let function = parse_digest_function(sent.digest_function)?;
        let request = AssetRequest::parse(kind, function, &sent.uris, &sent.qualifiers)?;
        // BuildStream takes this answer to an empty request as the sign that the service is there.
        if request.names_nothing() {
            return Err(Status::invalid_argument("the request has neither URIs nor qualifiers"));
        }
        let oldest_accepted = parse_time(sent.oldest_content_accepted)?;
        let request = AssetRequest { oldest_accepted, ..request };
        let result = match self.find(&blobs, &request).await? {
            Some(found) => found,
            // BuildStream looks up names that are no URLs. A miss of those is no failure.
            None if request.download_urls().next().is_none() => {
                let why = "the node has no asset for these URIs and qualifiers, and can download \
                    only from http and https URLs";
                FetchResult::failed(Code::NotFound, why, first_uri(&request))
            }
            None => {
                let mut report = FailureReport::new(head, &request);
                let result = self.download(head, &sent.instance_name, request, sent.timeout).await;
                report.reason = match &result {
                    Ok(fetched) if fetched.content.is_some() => None,
                    Ok(fetched) => Some(fetched.status.message.clone().into()),
                    Err(status) => Some(status.message().to_owned().into()),
                };
                result?
            }
        };
        Ok((function, result))
    }

    /// What the node has already.
    async fn find(
        &self,
        blobs: &Cas,
        request: &AssetRequest,
    ) -> Result<Option<FetchResult>, Status> {
        // Who names no time and no id takes any blob with the right hash. A node without downloads
        // does not learn for which id a blob is.
        let is_enough = self.context.downloads.is_none()
            || request.oldest_accepted.is_none() && request.qualifiers.are_a_checksum_alone();
        let checksum = request.qualifiers.checksum.as_ref();
        let checksum = checksum.filter(|_| request.kind == AssetKind::Blob && is_enough);
        let hashes = checksum.into_iter().flat_map(|one| one.digest_hashes(request.function));
        let hashes: Vec<_> = hashes.collect();
        for hash in hashes {
            // The size is not known.
            let named = Digest::from_parts(request.function, hash, 1);
            let found = blobs.find_by_hash(named).await.map_err(blob_status)?;
            if let Some(content) = found {
                return Ok(Some(FetchResult::found(content, first_uri(request))));
            }
        }
        let found = request.find(blobs).await.map_err(blob_status)?;
        Ok(found.map(|(content, key)| {
            FetchResult::found(content, key.uri().unwrap_or_else(|| first_uri(request)))
        }))
    }

    /// Downloads what the node does not have.
    async fn download(
        &self,
        head: RequestHead<'_>,
        instance: &str,
        request: AssetRequest,
        client_timeout: Option<prost_types::Duration>,
    ) -> Result<FetchResult, Status> {
        let uri = first_uri(&request).to_owned();
        request.qualifiers.check_supported()?;
        let Some(downloads) = &self.context.downloads else {
            let why = "the node has no asset for these URIs and qualifiers, and downloads are \
                disabled: assets.hosts is empty";
            return Ok(FetchResult::failed(Code::NotFound, why, uri));
        };
        let time = client_timeout.map(Duration::try_from).transpose();
        let time = time.map_err(|_| Status::invalid_argument("the timeout is negative"))?;
        let blobs = self.context.cas_for(head, instance, Permission::WriteCas)?;
        let timed_out =
            time.map(|time| DownloadError::timed_out(&request, time, "the request's timeout"));
        let job = DownloadJob { request, blobs: blobs.for_other_threads() };
        let download = pin!(downloads.download(job));
        let downloaded = match time.zip(timed_out) {
            None => download.await,
            // A download that runs goes on, and the next request finds it.
            Some((time, timed_out)) => match select(download, pin!(self.context.sleep(time))).await
            {
                Either::Left((downloaded, _)) => downloaded,
                Either::Right(_) => Err(timed_out),
            },
        };
        match downloaded {
            Ok(asset) => {
                self.context.charge_bytes(head, asset.content.size())?;
                Ok(FetchResult::found(asset.content, asset.uri))
            }
            Err(DownloadError::Origins { uri, code, message }) => {
                Ok(FetchResult::failed(code, message, uri))
            }
            Err(DownloadError::Store(error)) => Err(blob_status(error)),
            Err(DownloadError::Busy) => {
                let message = "too many downloads are queued: retry, or raise assets.downloads_max"
                    .to_owned();
                Err(retryable_status(Code::ResourceExhausted, message))
            }
        }
    }
}

/// The common fields of both Push requests.
struct SentPush {
    kind: AssetKind,
    instance: String,
    uris: Vec<String>,
    qualifiers: Vec<proto::asset::Qualifier>,
    expire_at: Option<prost_types::Timestamp>,
    content: Option<reapi::Digest>,
    references_blobs: Vec<reapi::Digest>,
    references_directories: Vec<reapi::Digest>,
    digest_function: i32,
}

#[tonic::async_trait]
impl Push for AssetService {
    async fn push_blob(
        &self,
        request: Request<PushBlobRequest>,
    ) -> Result<Response<PushBlobResponse>, Status> {
        let (metadata, extensions, sent) = request.into_parts();
        let push = SentPush {
            kind: AssetKind::Blob,
            instance: sent.instance_name,
            uris: sent.uris,
            qualifiers: sent.qualifiers,
            expire_at: sent.expire_at,
            content: sent.blob_digest,
            references_blobs: sent.references_blobs,
            references_directories: sent.references_directories,
            digest_function: sent.digest_function,
        };
        let head = RequestHead::of(&metadata, &extensions);
        self.push_audited(head, "PushBlob", push).await?;
        Ok(Response::new(PushBlobResponse {}))
    }

    async fn push_directory(
        &self,
        request: Request<PushDirectoryRequest>,
    ) -> Result<Response<PushDirectoryResponse>, Status> {
        let (metadata, extensions, sent) = request.into_parts();
        let push = SentPush {
            kind: AssetKind::Directory,
            instance: sent.instance_name,
            uris: sent.uris,
            qualifiers: sent.qualifiers,
            expire_at: sent.expire_at,
            content: sent.root_directory_digest,
            references_blobs: sent.references_blobs,
            references_directories: sent.references_directories,
            digest_function: sent.digest_function,
        };
        let head = RequestHead::of(&metadata, &extensions);
        self.push_audited(head, "PushDirectory", push).await?;
        Ok(Response::new(PushDirectoryResponse {}))
    }
}

impl AssetService {
    /// Whoever pushes decides what others get for a URI, as with the results of actions.
    async fn push_audited(
        &self,
        head: RequestHead<'_>,
        method: &str,
        push: SentPush,
    ) -> Result<(), Status> {
        let instance = shorten_message(push.instance.clone());
        let digest = push.content.as_ref().map(|digest| shorten_message(digest.hash.clone()));
        let pushed = self.push(head, push).await;
        let outcome = match &pushed {
            Ok(()) => "ok".to_owned(),
            Err(status) => format!("{:?}: {}", status.code(), status.message()),
        };
        let (instance, digest) = (Some(&*instance), digest.as_deref());
        self.context.record_audit(head, AuditEntry { method, instance, digest, outcome: &outcome });
        pushed
    }

    async fn push(&self, head: RequestHead<'_>, push: SentPush) -> Result<(), Status> {
        let blobs = self.context.cas_for(head, &push.instance, Permission::WriteAc)?;
        if push.uris.is_empty() {
            return Err(Status::invalid_argument("the request has no URI"));
        }
        let function = parse_digest_function(push.digest_function)?;
        let request = AssetRequest::parse(push.kind, function, &push.uris, &push.qualifiers)?;
        let parse_all = |digests: &[reapi::Digest]| -> Result<Vec<Digest>, Status> {
            digests.iter().map(|digest| parse_digest(Some(digest), function)).collect()
        };
        let record = AssetRecord {
            content: parse_digest(push.content.as_ref(), function)?,
            referenced_blobs: parse_all(&push.references_blobs)?,
            referenced_directories: parse_all(&push.references_directories)?,
            retrieved_at: SystemTime::now(),
            expires_at: parse_time(push.expire_at)?,
        };
        let mut named = vec![record.content];
        named.extend(record.referenced_blobs.iter().chain(&record.referenced_directories));
        let missing = blobs.find_missing(named).await.map_err(blob_status)?;
        if !missing.is_empty() {
            return Err(exec_status(ExecError::MissingBlobs(missing)));
        }
        for uri in &request.uris {
            let key = AssetKey::Pushed(uri);
            request.remember(&blobs, key, &record).await.map_err(blob_status)?;
        }
        Ok(())
    }
}

fn first_uri(request: &AssetRequest) -> &str {
    request.uris.first().map_or("", String::as_str)
}

fn parse_time(time: Option<prost_types::Timestamp>) -> Result<Option<SystemTime>, Status> {
    let time = time.map(SystemTime::try_from).transpose();
    time.map_err(|_| Status::invalid_argument("a timestamp is out of range"))
}
