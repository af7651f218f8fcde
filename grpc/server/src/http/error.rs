//! Maps errors of the HTTP cache to statuses and messages.
//!
//! No `match` over our own errors has a wildcard arm: whoever adds an error has to choose its
//! status.
#![deny(clippy::wildcard_enum_match_arm)]

use crate::http::path::PathError;
use base::{blob_error::BlobError, digest::DigestFunction, text::printable};
use bytes::Bytes;
use http::{
    HeaderValue, Response, StatusCode,
    header::{ALLOW, CONTENT_LENGTH, CONTENT_RANGE, CONTENT_TYPE, RETRY_AFTER, WWW_AUTHENTICATE},
};
use net::auth::AccessDenied;
use protocol::error_status::shorten_message;
use tonic::{Code, Status};

/// After this time a client may retry where the node was overloaded or full.
const RETRY_SECONDS: HeaderValue = HeaderValue::from_static("1");
const BLOB_METHODS: HeaderValue = HeaderValue::from_static("GET, HEAD, PUT");
const RESULT_METHODS: HeaderValue = HeaderValue::from_static("GET, HEAD, PUT, DELETE");
/// Maven sends its credentials only after a Basic challenge. A token may be the password.
const CHALLENGES: [&str; 2] = ["Basic realm=\"ringforge\"", "Bearer realm=\"ringforge\""];

#[derive(Debug, derive_more::From)]
pub enum HttpCacheError {
    Path(PathError),
    /// For a result of an action, or a raw entry.
    Method,
    /// For a blob.
    BlobMethod,
    HeadersTooLarge,
    /// The cache stores bodies as they are sent, so that an encoded body would be stored encoded.
    ContentEncoding,
    InvalidBody(String),
    /// The largest body allowed, in bytes, and the setting for it.
    BodyTooLarge(u64, &'static str),
    /// The client stopped sending.
    BodyTimeout,
    /// The connection ended within the body.
    BodyInterrupted,
    NotFound,
    /// The size of the blob.
    RangeNotSatisfiable(u64),
    #[from]
    Blob(BlobError),
    AccessDenied(AccessDenied),
    /// From code that the cache shares with the gRPC services.
    #[from]
    Status(Status),
}

impl HttpCacheError {
    fn status_and_text(&self) -> (StatusCode, String) {
        let fixed = |status, text: &str| (status, text.to_owned());
        match self {
            Self::Path(PathError::NoSuchPath) => fixed(
                StatusCode::NOT_FOUND,
                "unknown path; use [/INSTANCE]/cas/HASH, [/INSTANCE]/ac/HASH or \
                 [/INSTANCE]/raw/KEY",
            ),
            Self::Path(PathError::Malformed(why)) | Self::InvalidBody(why) => {
                (StatusCode::BAD_REQUEST, why.clone())
            }
            Self::Method => fixed(StatusCode::METHOD_NOT_ALLOWED, "use GET, HEAD, PUT or DELETE"),
            Self::BlobMethod => fixed(
                StatusCode::METHOD_NOT_ALLOWED,
                "use GET, HEAD or PUT; blobs can't be deleted while builds may rely on them, so \
                 delete the action results that reference the blob: ringforge delete --output HASH",
            ),
            Self::HeadersTooLarge => fixed(
                StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE,
                "the headers are larger than server.header_bytes_max",
            ),
            Self::ContentEncoding => {
                fixed(StatusCode::UNSUPPORTED_MEDIA_TYPE, "send the body without Content-Encoding")
            }
            Self::BodyTooLarge(limit, setting) => {
                let text = format!("the body is larger than {limit} bytes ({setting})");
                (StatusCode::PAYLOAD_TOO_LARGE, text)
            }
            Self::BodyTimeout => {
                fixed(StatusCode::REQUEST_TIMEOUT, "the body stalled for limits.upload_idle")
            }
            Self::BodyInterrupted => {
                fixed(StatusCode::BAD_REQUEST, "the connection closed before the end of the body")
            }
            Self::NotFound => fixed(StatusCode::NOT_FOUND, "not found"),
            Self::RangeNotSatisfiable(size) => {
                (StatusCode::RANGE_NOT_SATISFIABLE, format!("the blob has {size} bytes"))
            }
            Self::AccessDenied(denied) => (denied.http_status(), denied.to_string()),
            // Bazel does not say by itself which function it uses.
            Self::Blob(error @ BlobError::Mismatch(digest))
                if digest.function() == DigestFunction::Sha256 =>
            {
                let hint = "if this is a BLAKE3 hash, send the header X-Digest-Function: blake3";
                (blob_error_status(error), format!("{error}; {hint}"))
            }
            Self::Blob(error) => (blob_error_status(error), error.to_string()),
            Self::Status(status) => (http_status_of(status), status.message().to_owned()),
        }
    }

    pub(crate) fn audit_text(&self) -> String {
        let (status, text) = self.status_and_text();
        shorten_message(format!("{}: {text}", status.as_u16()))
    }

    pub(crate) fn to_response(&self) -> Response<Bytes> {
        let (status, text) = self.status_and_text();
        let mut reply = text_response(status, printable(&shorten_message(text)) + "\n");
        let headers = reply.headers_mut();
        if matches!(status, StatusCode::SERVICE_UNAVAILABLE | StatusCode::INSUFFICIENT_STORAGE) {
            headers.insert(RETRY_AFTER, RETRY_SECONDS);
        }
        match self {
            Self::Method => drop(headers.insert(ALLOW, RESULT_METHODS)),
            Self::BlobMethod => drop(headers.insert(ALLOW, BLOB_METHODS)),
            Self::AccessDenied(denied) => {
                if let Some(after) = denied.retry_after() {
                    headers.insert(RETRY_AFTER, after);
                }
                if status == StatusCode::UNAUTHORIZED {
                    for challenge in CHALLENGES {
                        headers.append(WWW_AUTHENTICATE, HeaderValue::from_static(challenge));
                    }
                    // Nx shows the text only if the type has no parameter.
                    headers.insert(CONTENT_TYPE, HeaderValue::from_static("text/plain"));
                }
            }
            Self::RangeNotSatisfiable(size) => {
                if let Ok(range) = HeaderValue::try_from(format!("bytes */{size}")) {
                    headers.insert(CONTENT_RANGE, range);
                }
            }
            Self::Path(_)
            | Self::HeadersTooLarge
            | Self::ContentEncoding
            | Self::InvalidBody(_)
            | Self::BodyTooLarge(..)
            | Self::BodyTimeout
            | Self::BodyInterrupted
            | Self::NotFound
            | Self::Blob(_)
            | Self::Status(_) => {}
        }
        reply
    }
}

pub(crate) fn text_response(status: StatusCode, text: String) -> Response<Bytes> {
    // HEAD gets the length too, but no text.
    let length = HeaderValue::from(text.len());
    let mut reply = Response::new(Bytes::from(text));
    *reply.status_mut() = status;
    let headers = reply.headers_mut();
    headers.insert(CONTENT_LENGTH, length);
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    reply
}

fn blob_error_status(error: &BlobError) -> StatusCode {
    match error {
        BlobError::NotFound(_) => StatusCode::NOT_FOUND,
        BlobError::Mismatch(_) | BlobError::Incomplete(_) => StatusCode::BAD_REQUEST,
        BlobError::TooLarge { .. } => StatusCode::PAYLOAD_TOO_LARGE,
        BlobError::Full => StatusCode::INSUFFICIENT_STORAGE,
        // Not 404: the node does not know whether the blob exists.
        BlobError::Overloaded
        | BlobError::Stopped
        | BlobError::Disk(_)
        | BlobError::Upstream(_) => StatusCode::SERVICE_UNAVAILABLE,
    }
}

fn http_status_of(status: &Status) -> StatusCode {
    match status.code() {
        Code::Ok => StatusCode::OK,
        Code::InvalidArgument | Code::FailedPrecondition | Code::Aborted => StatusCode::BAD_REQUEST,
        Code::OutOfRange => StatusCode::RANGE_NOT_SATISFIABLE,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::AlreadyExists => StatusCode::CONFLICT,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::ResourceExhausted | Code::Unavailable | Code::Cancelled | Code::DeadlineExceeded => {
            StatusCode::SERVICE_UNAVAILABLE
        }
        Code::Unknown | Code::Internal | Code::DataLoss => StatusCode::INTERNAL_SERVER_ERROR,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use base::digest::Digest;

    #[test]
    fn errors_map_to_http_statuses() {
        let digest = Digest::of(b"x");
        let disk = BlobError::Disk(std::sync::Arc::new(std::io::Error::other("EIO")));
        let malformed = PathError::Malformed("why".to_owned());
        for (refusal, status, retry) in [
            (HttpCacheError::Path(PathError::NoSuchPath), 404, false),
            (HttpCacheError::Path(malformed), 400, false),
            (HttpCacheError::Method, 405, false),
            (HttpCacheError::BlobMethod, 405, false),
            (HttpCacheError::HeadersTooLarge, 431, false),
            (HttpCacheError::ContentEncoding, 415, false),
            (HttpCacheError::InvalidBody("why".to_owned()), 400, false),
            (HttpCacheError::BodyTooLarge(1, "a.setting"), 413, false),
            (HttpCacheError::BodyTimeout, 408, false),
            (HttpCacheError::BodyInterrupted, 400, false),
            (HttpCacheError::NotFound, 404, false),
            (HttpCacheError::RangeNotSatisfiable(1), 416, false),
            (BlobError::NotFound(digest).into(), 404, false),
            (BlobError::Mismatch(digest).into(), 400, false),
            (BlobError::Incomplete(digest).into(), 400, false),
            (BlobError::TooLarge { size: 2, size_max: 1 }.into(), 413, false),
            (BlobError::Full.into(), 507, true),
            (BlobError::Overloaded.into(), 503, true),
            (BlobError::Stopped.into(), 503, true),
            (disk.into(), 503, true),
            (BlobError::Upstream("gone".into()).into(), 503, true),
            (Status::unauthenticated("who?").into(), 401, false),
            (Status::permission_denied("no").into(), 403, false),
        ] {
            let reply = refusal.to_response();
            assert_eq!(reply.status().as_u16(), status, "{refusal:?}");
            assert_eq!(reply.headers().contains_key(RETRY_AFTER), retry, "{refusal:?}");
            assert!(reply.body().ends_with(b"\n"));
        }
    }
}
