//! Maps the errors of executions to gRPC statuses, and those of other nodes back.
#![deny(clippy::wildcard_enum_match_arm)]

use action::ExecError;
use base::reapi::message::MessageError;
use proto::{any::of_any, rpc};
use protocol::error_status::{
    RETRY_AFTER, blob_status, detailed_status, error_info, missing_inputs_status, retry_info,
    retryable_status, shorten_message,
};
use std::borrow::Borrow;
use tonic::{Code, Status};

/// The ErrorInfo of an action that was killed for lack of memory, and the key of its peak memory.
const OUT_OF_MEMORY_REASON: &str = "OUT_OF_MEMORY";
const PEAK_BYTES_KEY: &str = "peak_bytes";

pub fn message_status(error: MessageError) -> Status {
    exec_status(ExecError::from(error))
}

pub fn exec_status(error: impl Borrow<ExecError>) -> Status {
    let error = error.borrow();
    let message = shorten_message(error.to_string());
    match error {
        ExecError::Invalid(_) => Status::invalid_argument(message),
        ExecError::TooLarge(_) => Status::resource_exhausted(message),
        ExecError::MissingBlobs(digests) => missing_inputs_status(message, digests),
        ExecError::NoWorker(_) | ExecError::InvalidOutput(_) => {
            Status::failed_precondition(message)
        }
        ExecError::TimedOut => Status::deadline_exceeded(message),
        ExecError::OutOfMemory { peak_bytes, .. } => out_of_memory_status(message, *peak_bytes),
        ExecError::Cancelled | ExecError::Abandoned => Status::cancelled(message),
        ExecError::Overloaded => retryable_status(Code::ResourceExhausted, message),
        ExecError::Draining | ExecError::Unsettled(_) => {
            retryable_status(Code::Unavailable, message)
        }
        ExecError::ImageUnavailable(_) => {
            let details = vec![retry_info(RETRY_AFTER), image_unavailable_info()];
            detailed_status(Code::Unavailable, message, details)
        }
        ExecError::UnknownOperation(_) => Status::not_found(message),
        ExecError::WorkerFailed(_) | ExecError::Sandbox(_) => Status::internal(message),
        ExecError::Store(error) => blob_status(error),
        ExecError::Disk(_) => retryable_status(Code::Unavailable, message),
    }
}

/// Has no RetryInfo: the scheduler has already retried the action with more memory.
fn out_of_memory_status(message: String, peak_bytes: u64) -> Status {
    let info = error_info(OUT_OF_MEMORY_REASON, [(PEAK_BYTES_KEY, peak_bytes.to_string())]);
    detailed_status(Code::ResourceExhausted, message, vec![info])
}

/// The [`ExecError::OutOfMemory`] that another node reported; `None` for any other status.
pub fn out_of_memory_error(status: &rpc::Status) -> Option<ExecError> {
    let mut infos = status.details.iter().filter_map(of_any::<rpc::ErrorInfo>);
    let info = infos.find(|info| info.reason == OUT_OF_MEMORY_REASON)?;
    let peak_bytes = info.metadata.get(PEAK_BYTES_KEY)?.parse().ok()?;
    Some(ExecError::OutOfMemory { peak_bytes, message: shorten_message(status.message.clone()) })
}

fn image_unavailable_info() -> prost_types::Any {
    error_info("IMAGE_UNAVAILABLE", [])
}

/// Whether a node has answered that it can't fetch an action's image now.
pub fn says_image_unavailable(details: &[prost_types::Any]) -> bool {
    details.contains(&image_unavailable_info())
}

#[cfg(test)]
mod tests {
    use super::*;
    use base::{
        blob_error::BlobError,
        digest::{Digest, DigestFunction},
    };
    use prost::Message;
    use protocol::{
        error_status::{
            EVICTION_REMEDY, MESSAGE_BYTES_MAX, missing_chunks_status, read_status,
            resource_name_status, status_to_proto,
        },
        resource_name::ResourceNameError,
    };

    #[test]
    fn a_kill_for_memory_is_recognized_by_another_node() {
        let error = ExecError::OutOfMemory { peak_bytes: 7, message: "out of memory".to_owned() };
        let status = status_to_proto(&exec_status(&error));
        assert_eq!(status.code, Code::ResourceExhausted as i32);
        assert_eq!(format!("{:?}", out_of_memory_error(&status)), format!("{:?}", Some(error)));
        assert!(out_of_memory_error(&status_to_proto(&blob_status(BlobError::Full))).is_none());
    }

    /// Headers of a response that clients take (grpc-java, `DEFAULT_MAX_HEADER_LIST_SIZE`).
    const HEADER_BYTES_MAX: usize = 8 << 10;

    #[test]
    fn a_status_with_a_long_message_fits_into_headers() {
        let long = "ü".repeat(100_000);
        let name = ResourceNameError::Form(long.clone(), "no");
        let statuses = [
            exec_status(ExecError::Invalid(long.clone())),
            exec_status(ExecError::UnknownOperation(long.clone())),
            retryable_status(Code::Unavailable, long.clone()),
            resource_name_status(&name),
            missing_chunks_status(&[DigestFunction::Blake3.digest(&[7; 1000]); 1000]),
        ];
        for status in statuses {
            assert!(status_to_proto(&status).message.len() <= MESSAGE_BYTES_MAX);
            let mut headers = http::HeaderMap::new();
            status.add_header(&mut headers).unwrap();
            let bytes = headers.iter().map(|(name, value)| name.as_str().len() + value.len() + 32);
            assert!(bytes.sum::<usize>() < HEADER_BYTES_MAX / 4 * 3, "{status:?}");
        }
    }

    #[test]
    fn missing_inputs_are_reported_as_reapi_requires() {
        let digest = Digest::of(b"x");
        let status = exec_status(ExecError::MissingBlobs(vec![digest]));
        assert_eq!(status.code(), Code::FailedPrecondition);
        let wire = status_to_proto(&status);
        let failure = rpc::PreconditionFailure::decode(&*wire.details[0].value).unwrap();
        assert_eq!(failure.violations[0].r#type, "MISSING");
        assert_eq!(failure.violations[0].subject, format!("blobs/{}/1", digest.hex()));
    }

    #[test]
    fn a_blob_that_is_gone_comes_with_what_to_do() {
        let digest = Digest::of(b"x");
        let [read, execute] = [
            read_status(BlobError::NotFound(digest)),
            exec_status(ExecError::MissingBlobs(vec![digest; 1000])),
        ];
        assert_eq!((read.code(), execute.code()), (Code::NotFound, Code::FailedPrecondition));
        for status in [read, execute] {
            assert!(status.message().contains(&digest.hex()), "{status:?}");
            assert!(status.message().ends_with(EVICTION_REMEDY), "{status:?}");
        }
        assert_eq!(read_status(BlobError::Full).code(), Code::ResourceExhausted);
    }
}
