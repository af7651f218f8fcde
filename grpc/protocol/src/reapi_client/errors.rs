//! Maps the status of another server to an [`TierError`]. A new status code has to be added
//! here: there is no wildcard.
#![deny(clippy::wildcard_enum_match_arm)]

use crate::{
    connection::{
        error_chain,
        status_details::{details_of, retry_delay},
    },
    error_status::{says_no_room, shorten_message},
};
use base::tier::TierError;
use http::StatusCode;
use proto::rpc;
use std::error::Error;
use tonic::{Code, Status, TimeoutExpired};

/// The error of a call.
pub(crate) fn upstream_error(status: &Status) -> TierError {
    if is_local_timeout(status) {
        return TierError::TimedOut;
    }
    let why = match status.source() {
        // The cause says more than the message, which is often "transport error".
        Some(source) => error_chain(source),
        None => status.message().to_owned(),
    };
    error_for_code(status.code(), why, &details_of(status))
}

/// Whether the server may have refused a message for its size. There is no code for that: grpc-go,
/// gRPC's C library and Java say `RESOURCE_EXHAUSTED`, tonic `OUT_OF_RANGE`, a server with a limit
/// for all blobs of a batch `INVALID_ARGUMENT`, and a proxy answers with HTTP status 413.
pub(crate) fn may_be_too_large(status: &Status) -> bool {
    match status.code() {
        // An overloaded server says when to come back.
        Code::ResourceExhausted => retry_delay(&details_of(status)).is_none(),
        Code::OutOfRange | Code::InvalidArgument => true,
        Code::Unknown => status.message().contains("413"),
        Code::Ok
        | Code::Cancelled
        | Code::DeadlineExceeded
        | Code::NotFound
        | Code::AlreadyExists
        | Code::PermissionDenied
        | Code::FailedPrecondition
        | Code::Aborted
        | Code::Unimplemented
        | Code::Internal
        | Code::Unavailable
        | Code::DataLoss
        | Code::Unauthenticated => false,
    }
}

/// Whether a status is the server's answer, and not the failure of a connection or a deadline.
pub(crate) fn is_answer(status: &Status) -> bool {
    match status.code() {
        Code::Cancelled
        | Code::DeadlineExceeded
        | Code::ResourceExhausted
        | Code::Aborted
        | Code::Unavailable => false,
        Code::Ok
        | Code::Unknown
        | Code::InvalidArgument
        | Code::NotFound
        | Code::AlreadyExists
        | Code::PermissionDenied
        | Code::FailedPrecondition
        | Code::OutOfRange
        | Code::Unimplemented
        | Code::Internal
        | Code::DataLoss
        | Code::Unauthenticated => status.source().is_none(),
    }
}

/// The error of one blob in a batch.
pub(crate) fn batch_entry_error(status: &rpc::Status) -> TierError {
    error_for_code(Code::from_i32(status.code), status.message.clone(), &status.details)
}

/// The error for an HTTP status without a gRPC status: it comes from a proxy before the server.
pub(crate) fn http_error(status: StatusCode) -> TierError {
    let why = shorten_message(format!("HTTP status {status}"));
    match status {
        StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN | StatusCode::NOT_FOUND => {
            TierError::Refused(why)
        }
        _ => TierError::Unreachable(why),
    }
}

fn error_for_code(code: Code, why: String, details: &[prost_types::Any]) -> TierError {
    let why = shorten_message(if why.is_empty() { code.description().to_owned() } else { why });
    let retry_after = retry_delay(details);
    match code {
        Code::NotFound => TierError::NotFound,
        Code::ResourceExhausted if says_no_room(details) => TierError::Full(why),
        Code::ResourceExhausted | Code::Aborted => TierError::Busy { why, retry_after },
        Code::Unavailable if retry_after.is_some() => TierError::Busy { why, retry_after },
        // Cancelled is a stream that was reset. Unknown and Internal are most errors of HTTP/2.
        Code::Unavailable | Code::Unknown | Code::Internal | Code::Cancelled => {
            TierError::Unreachable(why)
        }
        Code::DeadlineExceeded => TierError::TimedOut,
        Code::Ok
        | Code::InvalidArgument
        | Code::AlreadyExists
        | Code::PermissionDenied
        | Code::FailedPrecondition
        | Code::OutOfRange
        | Code::Unimplemented
        | Code::DataLoss
        | Code::Unauthenticated => TierError::Refused(why),
    }
}

/// Whether this node's own timeout ended the call.
fn is_local_timeout(status: &Status) -> bool {
    let mut source = status.source();
    while let Some(error) = source {
        if error.is::<TimeoutExpired>() {
            return true;
        }
        source = error.source();
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error_status::{blob_status, detailed_status, retryable_status, status_to_proto};
    use base::blob_error::BlobError;
    use proto::any::any;

    fn word(error: &TierError) -> String {
        match error {
            TierError::NotFound => "absent".to_owned(),
            TierError::Busy { retry_after, .. } => format!("busy {retry_after:?}"),
            TierError::Full(_) => "full".to_owned(),
            TierError::Unreachable(_) => "unreachable".to_owned(),
            TierError::Inconclusive(_) => "inconclusive".to_owned(),
            TierError::TimedOut => "timed out".to_owned(),
            TierError::Refused(_) => "refused".to_owned(),
            TierError::Corrupt(_) | TierError::LocalStore(_) | TierError::Unsupported(_) => {
                "another".to_owned()
            }
        }
    }

    #[test]
    fn each_code_has_one_meaning() {
        for (code, expect) in [
            (Code::NotFound, "absent"),
            (Code::ResourceExhausted, "busy None"),
            (Code::Aborted, "busy None"),
            (Code::Unavailable, "unreachable"),
            (Code::Unknown, "unreachable"),
            (Code::Internal, "unreachable"),
            (Code::Cancelled, "unreachable"),
            (Code::DeadlineExceeded, "timed out"),
            (Code::InvalidArgument, "refused"),
            (Code::PermissionDenied, "refused"),
            (Code::FailedPrecondition, "refused"),
            (Code::OutOfRange, "refused"),
            (Code::Unimplemented, "refused"),
            (Code::DataLoss, "refused"),
            (Code::Unauthenticated, "refused"),
        ] {
            let whole = upstream_error(&Status::new(code, "why"));
            assert_eq!(word(&whole), expect, "{code:?}");
            let one = rpc::Status { code: code as i32, ..Default::default() };
            assert_eq!(word(&batch_entry_error(&one)), expect, "{code:?}");
        }
    }

    #[test]
    fn a_server_can_ask_for_a_pause_up_to_a_maximum() {
        for (code, seconds, expect) in [
            (Code::ResourceExhausted, 2, "busy Some(2s)"),
            (Code::Unavailable, 2, "busy Some(2s)"),
            (Code::Unavailable, 1_000_000, "busy Some(300s)"),
            (Code::Unavailable, -5, "unreachable"),
            (Code::InvalidArgument, 2, "refused"),
        ] {
            let delay = prost_types::Duration { seconds, nanos: 0 };
            let info = rpc::RetryInfo { retry_delay: Some(delay) };
            let status = detailed_status(code, "why".to_owned(), vec![any(&info)]);
            assert_eq!(word(&upstream_error(&status)), expect, "{code:?} {seconds}");
        }
    }

    #[test]
    fn a_node_that_is_full_is_not_only_busy() {
        for (error, expect) in
            [(BlobError::Full, "full"), (BlobError::Overloaded, "busy Some(500ms)")]
        {
            let status = blob_status(error);
            assert_eq!(word(&upstream_error(&status)), expect);
            assert_eq!(word(&batch_entry_error(&status_to_proto(&status))), expect);
        }
    }

    #[test]
    fn only_some_refusals_may_be_about_the_size_of_a_message() {
        for (status, expect) in [
            (Status::resource_exhausted("grpc: received message larger than max"), true),
            (Status::out_of_range("decoded message length too large"), true),
            (Status::invalid_argument("a maximum of 4194304 bytes is permitted"), true),
            (Status::unknown("mapped from HTTP status code 413"), true),
            (Status::unknown("mapped from HTTP status code 418"), false),
            (Status::permission_denied("no"), false),
            (retryable_status(Code::ResourceExhausted, "later".to_owned()), false),
        ] {
            assert_eq!(may_be_too_large(&status), expect, "{status:?}");
        }
    }

    #[test]
    fn an_http_status_means_refused_or_unreachable() {
        for (status, expect) in [(403, "refused"), (404, "refused"), (502, "unreachable")] {
            let status = StatusCode::from_u16(status).unwrap();
            assert_eq!(word(&http_error(status)), expect, "{status}");
        }
    }

    #[test]
    fn messages_of_a_server_are_shortened() {
        let TierError::Refused(why) = upstream_error(&Status::not_found("x")) else {
            let long = Status::invalid_argument("x".repeat(100_000));
            assert!(upstream_error(&long).to_string().len() < 1100);
            return;
        };
        panic!("{why}");
    }
}
