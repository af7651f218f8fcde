//! Maps errors of the engine and of this program to gRPC statuses.
//!
//! No `match` here has a wildcard arm: whoever adds an error has to choose its status.
#![deny(clippy::wildcard_enum_match_arm)]

use crate::{resource_name::ResourceNameError, zstd_stream::ZstdError};
use base::{
    blob_error::BlobError,
    digest::{Digest, DigestFunction},
    text::escape_controls,
};
use prost::Message;
use proto::{
    any::any,
    rpc::{self, precondition_failure::Violation},
};
use std::{borrow::Borrow, time::Duration};
use tonic::{Code, Status};

/// After this time a client may retry where the node was overloaded or unavailable.
pub const RETRY_AFTER: Duration = Duration::from_millis(500);
/// Missing blobs that one status names, so that it fits into a message. The client uploads these,
/// executes again and is told the rest.
const VIOLATIONS_MAX: usize = 10_000;
/// Missing chunks that a status names. It travels in headers, of which clients take 8 KiB.
const MISSING_CHUNKS_MAX: usize = 40;

/// Bytes of one message. A status travels in HTTP headers, twice: as text with escapes, and in its
/// details as base64. grpc-java and gRPC's C library take 8 KiB of headers.
pub const MESSAGE_BYTES_MAX: usize = 1000;

/// Between the message of a status and a note of the node, in the message of an ExecuteResponse.
pub const MESSAGE_SEPARATOR: &str = "; ";

/// Shortens a text to what fits into a status or a log line. The middle is left out: an error
/// begins with what failed, may repeat long text of the client, and ends with what to do.
/// Control characters are escaped, because clients print the text.
pub fn shorten_message(text: impl Into<String>) -> String {
    const GAP: &str = " … ";
    let text = escape_controls(&text.into()).into_owned();
    if text.len() <= MESSAGE_BYTES_MAX {
        return text;
    }
    let kept = (MESSAGE_BYTES_MAX - GAP.len()) / 2;
    let start = &text[..text.floor_char_boundary(kept)];
    let end = &text[text.ceil_char_boundary(text.len() - kept)..];
    [start, GAP, end].concat()
}

/// What to do about a blob that is gone while a client relies on it.
pub const EVICTION_REMEDY: &str = "If the cache evicted it during the build: with Bazel, retry \
    automatically with --experimental_remote_cache_eviction_retries=5, and set \
    --experimental_remote_cache_ttl below store.lease. With Buck2, run `buck2 kill`, then set \
    cas_ttl_secs and ttl_refresh_enabled. A larger store evicts less";

/// The status for a blob that a client reads by itself. It was told before that the blob is there.
pub fn read_status(error: impl Borrow<BlobError>) -> Status {
    let error = error.borrow();
    if let BlobError::NotFound(_) = error {
        return Status::not_found(format!("{error}. {EVICTION_REMEDY}"));
    }
    blob_status(error)
}

/// The status for a blob that would never fit into this node.
pub fn too_large_status(size: u64, size_max: u64) -> Status {
    Status::invalid_argument(format!(
        "the blob has {size} bytes, and this node stores at most {size_max}: raise \
         store.blob_bytes_max or store.bytes_max, or keep it out of the cache (Bazel: tags = \
         [\"no-remote-cache\"])"
    ))
}

pub fn blob_status(error: impl Borrow<BlobError>) -> Status {
    let error = error.borrow();
    let message = shorten_message(error.to_string());
    match error {
        BlobError::NotFound(_) => Status::not_found(message),
        // Both functions have 64 digits, and SHA-256 is the default.
        BlobError::Mismatch(digest) if digest.function() == DigestFunction::Sha256 => {
            let hint = "if this is a BLAKE3 hash, the request must name that digest function";
            Status::invalid_argument(format!("{message}; {hint}"))
        }
        BlobError::Mismatch(_) => Status::invalid_argument(message),
        BlobError::TooLarge { size, size_max } => too_large_status(*size, *size_max),
        BlobError::Incomplete(_) => Status::aborted(message),
        BlobError::Overloaded => retryable_status(Code::ResourceExhausted, message),
        BlobError::Full => {
            let details = vec![retry_info(RETRY_AFTER), no_room_info()];
            detailed_status(Code::ResourceExhausted, message, details)
        }
        BlobError::Stopped => retryable_status(Code::Unavailable, message),
        // Not NOT_FOUND: the node does not know whether the blob exists.
        BlobError::Disk(_) | BlobError::Upstream(_) => retryable_status(Code::Unavailable, message),
    }
}

/// FAILED_PRECONDITION with a violation `MISSING` for each blob that the client has to upload
/// (REAPI, Execute).
pub fn missing_inputs_status(message: String, digests: &[Digest]) -> Status {
    let message = format!("{message}. The client has to upload them again. {EVICTION_REMEDY}");
    let details = vec![missing_blobs_detail(digests, VIOLATIONS_MAX)];
    detailed_status(Code::FailedPrecondition, message, details)
}

/// NOT_FOUND with a violation `MISSING` for each chunk that the client has to upload (REAPI,
/// SpliceBlob).
pub fn missing_chunks_status(digests: &[Digest]) -> Status {
    let message = format!("missing chunks: {}; upload them and try again", digests.len());
    let details = vec![missing_blobs_detail(digests, MISSING_CHUNKS_MAX)];
    detailed_status(Code::NotFound, message, details)
}

fn missing_blobs_detail(digests: &[Digest], count_max: usize) -> prost_types::Any {
    let violations = digests.iter().take(count_max).map(|digest| Violation {
        r#type: "MISSING".to_owned(),
        subject: format!("blobs/{digest}"),
        description: String::new(),
    });
    any(&rpc::PreconditionFailure { violations: violations.collect() })
}

pub fn resource_name_status(error: impl Borrow<ResourceNameError>) -> Status {
    let error = error.borrow();
    let message = shorten_message(error.to_string());
    match error {
        ResourceNameError::Form(..) | ResourceNameError::Digest(_) => {
            Status::invalid_argument(message)
        }
        ResourceNameError::Unsupported(..) => Status::unimplemented(message),
    }
}

impl From<ZstdError> for Status {
    fn from(error: ZstdError) -> Self {
        let message = shorten_message(error.to_string());
        match error {
            ZstdError::Format(_) | ZstdError::TooLong | ZstdError::TooShort => {
                Self::invalid_argument(message)
            }
        }
    }
}

/// The status as a message, for responses that carry one status for each blob.
pub fn status_to_proto(status: &Status) -> rpc::Status {
    if let Ok(wire) = rpc::Status::decode(status.details())
        && !wire.details.is_empty()
    {
        return wire;
    }
    rpc::Status {
        code: status.code() as i32,
        message: status.message().to_owned(),
        details: Vec::new(),
    }
}

/// A status with which the client retries after half a second.
pub fn retryable_status(code: Code, message: String) -> Status {
    retry_after_status(code, message, RETRY_AFTER)
}

/// A status with the time after which the client may retry.
pub fn retry_after_status(code: Code, message: String, after: Duration) -> Status {
    detailed_status(code, message, vec![retry_info(after)])
}

pub fn retry_info(after: Duration) -> prost_types::Any {
    let delay = prost_types::Duration {
        seconds: i64::try_from(after.as_secs()).unwrap_or(i64::MAX),
        nanos: i32::try_from(after.subsec_nanos()).unwrap_or(0),
    };
    any(&rpc::RetryInfo { retry_delay: Some(delay) })
}

pub fn error_info(
    reason: &str,
    metadata: impl IntoIterator<Item = (&'static str, String)>,
) -> prost_types::Any {
    any(&rpc::ErrorInfo {
        reason: reason.to_owned(),
        domain: "ringforge".to_owned(),
        metadata: metadata.into_iter().map(|(key, value)| (key.to_owned(), value)).collect(),
    })
}

/// Says that the store is full. Other nodes wait for one that is only busy.
fn no_room_info() -> prost_types::Any {
    error_info("STORE_FULL", [])
}

/// Whether a node has answered that its store is full.
pub fn says_no_room(details: &[prost_types::Any]) -> bool {
    details.contains(&no_room_info())
}

/// A status with details in the form that gRPC clients decode.
pub fn detailed_status(code: Code, message: String, details: Vec<prost_types::Any>) -> Status {
    let message = shorten_message(message);
    let wire = rpc::Status { code: code as i32, message: message.clone(), details };
    Status::with_details(code, message, wire.encode_to_vec().into())
}

/// The status of a call whose work ends because the node stops.
pub fn stopping_status() -> Status {
    retryable_status(Code::Unavailable, "the node is shutting down".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use base::digest::{Digest, DigestFunction};

    #[test]
    fn errors_map_to_status_codes() {
        let digest = Digest::of(b"x");
        let disk = BlobError::Disk(std::sync::Arc::new(std::io::Error::other("EIO")));
        for (error, code) in [
            (BlobError::NotFound(digest), Code::NotFound),
            (BlobError::Mismatch(digest), Code::InvalidArgument),
            (BlobError::Incomplete(digest), Code::Aborted),
            (BlobError::TooLarge { size: 2, size_max: 1 }, Code::InvalidArgument),
            (BlobError::Overloaded, Code::ResourceExhausted),
            (BlobError::Full, Code::ResourceExhausted),
            (BlobError::Stopped, Code::Unavailable),
            (disk, Code::Unavailable),
            (BlobError::Upstream("gone".into()), Code::Unavailable),
        ] {
            assert_eq!(blob_status(&error).code(), code, "{error}");
        }
    }

    #[test]
    fn messages_keep_their_beginning_and_their_end() {
        for letter in ["a", "ü", "€"] {
            for length in [0, 1, MESSAGE_BYTES_MAX / letter.len()] {
                let text = letter.repeat(length);
                assert_eq!(shorten_message(&*text), text);
            }
            for length in [MESSAGE_BYTES_MAX + 1, 100_000] {
                let text = shorten_message(format!("what {} to do", letter.repeat(length)));
                assert!(text.len() <= MESSAGE_BYTES_MAX, "{}", text.len());
                assert!(text.starts_with("what ") && text.ends_with(" to do"), "{text}");
            }
        }
    }

    #[test]
    fn an_overloaded_node_says_when_to_retry() {
        let status = blob_status(BlobError::Full);
        let wire = status_to_proto(&status);
        assert_eq!(wire.code, Code::ResourceExhausted as i32);
        assert!(wire.details[0].type_url.ends_with("google.rpc.RetryInfo"));
    }

    #[test]
    fn a_mismatch_by_the_default_function_hints_at_blake3() {
        for function in DigestFunction::ALL {
            let status = blob_status(BlobError::Mismatch(function.digest(b"a")));
            assert_eq!(
                status.message().contains("BLAKE3 hash"),
                function == DigestFunction::Sha256
            );
        }
    }
}
