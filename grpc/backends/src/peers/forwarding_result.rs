//! Decides what a peer's answer to a forwarded action means: the action has ended, it returns to
//! the queue, or the peer never accepted it. A failure of the peer is no failure of the action.

use crate::execution_status::{out_of_memory_error, says_image_unavailable};
use action::{ExecError, ExecuteOutcome};
use base::digest::{Digest, parse_digest_text};
use prost::Message;
use proto::{
    reapi::ExecuteResponse,
    rpc::{self, PreconditionFailure, RetryInfo},
};
use protocol::error_status::{self, MESSAGE_SEPARATOR};
use scheduler::ForwardedActionEnd;
use tonic::{Code, Status};

/// For a call that the peer refused, or that did not reach it. Unless the action `runs_here`, the
/// peer is the first to check it fully, and its verdict that it is invalid is final.
pub(crate) fn end_of_refused_call(status: &Status, runs_here: bool) -> ForwardedActionEnd {
    let wire = error_status::status_to_proto(status);
    let message = || error_status::shorten_message(status.message());
    let is_unoffered = status.code() == Code::FailedPrecondition && missing_blobs(&wire).is_none();
    match status.code() {
        Code::InvalidArgument if !runs_here => {
            let error = Some(ExecError::Invalid(message()));
            ForwardedActionEnd::Finished(Box::new(ExecuteOutcome { error, ..Default::default() }))
        }
        // Another node may have the image, or a working registry.
        _ if is_unoffered && !runs_here => unfit_end(status.message()),
        _ if says_image_unavailable(&wire.details) => {
            ForwardedActionEnd::Unfit(ExecError::ImageUnavailable(message()))
        }
        // The peer is full or stops, and has not accepted the action.
        Code::ResourceExhausted => ForwardedActionEnd::Declined,
        Code::Unavailable if has_detail::<RetryInfo>(&wire) => ForwardedActionEnd::Declined,
        // The peer is down, does not know this node, or does not accept its calls. It has not seen
        // the action. A connection that breaks later is UNKNOWN to tonic, and counts as an attempt:
        // the action itself may bring its peers down.
        Code::Unavailable
        | Code::PermissionDenied
        | Code::Unauthenticated
        | Code::Unimplemented => {
            ForwardedActionEnd::Unreachable(error_status::shorten_message(status.to_string()))
        }
        // The peer has an earlier version, whose offer is not fully known.
        _ if is_unoffered => ForwardedActionEnd::Declined,
        _ => ForwardedActionEnd::Failed(error_status::shorten_message(status.to_string())),
    }
}

/// For the response to an action that the peer accepted. The outputs are still on the peer.
pub(crate) fn end_of_response(response: ExecuteResponse) -> ForwardedActionEnd {
    let status = response.status.unwrap_or_default();
    let message = status.message.clone();
    let metadata = response.result.as_ref().and_then(|result| result.execution_metadata.as_ref());
    let is_unstarted = metadata.is_some_and(|times| times.execution_start_timestamp.is_none());
    let error = match Code::from(status.code) {
        Code::Ok => None,
        Code::InvalidArgument => Some(ExecError::Invalid(message)),
        Code::DeadlineExceeded => Some(ExecError::TimedOut),
        Code::ResourceExhausted if !has_detail::<RetryInfo>(&status) => {
            out_of_memory_error(&status).or(Some(ExecError::TooLarge(message)))
        }
        Code::FailedPrecondition => match missing_blobs(&status) {
            Some(missing) => Some(ExecError::MissingBlobs(missing)),
            None if is_unstarted => return unfit_end(&message),
            None => Some(ExecError::InvalidOutput(message)),
        },
        code => {
            let why = format!("{code:?}: {message}");
            return ForwardedActionEnd::Failed(error_status::shorten_message(why));
        }
    };
    if error.is_none() && response.result.is_none() {
        return ForwardedActionEnd::Failed(
            "the response has neither a result nor an error".to_owned(),
        );
    }
    let cached = response.cached_result;
    let note = match response.message.strip_prefix(&status.message) {
        Some(note) => note.trim_start_matches(MESSAGE_SEPARATOR).to_owned(),
        None => response.message,
    };
    let note = error_status::shorten_message(note);
    let outcome =
        ExecuteOutcome { result: response.result, error, cached, note, ..Default::default() };
    ForwardedActionEnd::Finished(Box::new(outcome))
}

/// For a machine that lacks something which another one may have.
pub(crate) fn unfit_end(why: &str) -> ForwardedActionEnd {
    ForwardedActionEnd::Unfit(ExecError::NoWorker(error_status::shorten_message(why)))
}

/// The blobs that a status reports as missing; `None` where it reports something else.
fn missing_blobs(status: &rpc::Status) -> Option<Vec<Digest>> {
    let failure: PreconditionFailure = find_detail(status)?;
    let digests =
        failure.violations.iter().map(|one| parse_digest_text(one.subject.strip_prefix("blobs/")?));
    digests.collect()
}

fn has_detail<M: Message + Default + prost::Name>(status: &rpc::Status) -> bool {
    find_detail::<M>(status).is_some()
}

fn find_detail<M: Message + Default + prost::Name>(status: &rpc::Status) -> Option<M> {
    let is_one =
        |any: &&prost_types::Any| any.type_url.rsplit('/').next() == Some(&*M::full_name());
    let named = status.details.iter().find(is_one)?;
    M::decode(&*named.value).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::execution_status::exec_status;
    use base::{blob_error::BlobError, digest::DigestFunction};
    use protocol::error_status::{blob_status, status_to_proto};

    fn response(error: &ExecError) -> ExecuteResponse {
        let status = Some(status_to_proto(&exec_status(error)));
        ExecuteResponse { status, ..ExecuteResponse::default() }
    }

    fn kind(end: &ForwardedActionEnd) -> &'static str {
        match end {
            ForwardedActionEnd::Finished(_) => "finished",
            ForwardedActionEnd::Failed(_) => "returned",
            ForwardedActionEnd::Unfit(_) => "unfit",
            ForwardedActionEnd::Declined => "declined",
            ForwardedActionEnd::Unreachable(_) => "unreached",
            ForwardedActionEnd::Orphaned => "orphaned",
        }
    }

    #[test]
    fn failures_of_the_action_end_it_and_failures_of_the_peer_do_not() {
        let digest = Digest::of(b"x");
        for (error, expected) in [
            (ExecError::Invalid("no".to_owned()), "finished"),
            (ExecError::TooLarge("no".to_owned()), "finished"),
            (ExecError::MissingBlobs(vec![digest]), "finished"),
            (ExecError::InvalidOutput("no".to_owned()), "finished"),
            (ExecError::TimedOut, "finished"),
            (ExecError::Cancelled, "returned"),
            (ExecError::Draining, "returned"),
            (ExecError::Overloaded, "returned"),
            (ExecError::WorkerFailed("gone".to_owned()), "returned"),
            (ExecError::Store(BlobError::Full), "returned"),
        ] {
            assert_eq!(kind(&end_of_response(response(&error))), expected, "{error}");
        }
        assert_eq!(kind(&end_of_response(ExecuteResponse::default())), "returned");
    }

    #[test]
    fn a_missing_input_is_reported_by_its_digest() {
        let digests = DigestFunction::ALL.map(|function| function.digest(b"x"));
        let end = end_of_response(response(&ExecError::MissingBlobs(digests.to_vec())));
        let ForwardedActionEnd::Finished(outcome) = end else { panic!("{end:?}") };
        assert!(
            matches!(outcome.error, Some(ExecError::MissingBlobs(missing)) if missing == digests)
        );
    }

    #[test]
    fn a_peer_that_is_full_or_down_has_not_accepted_the_action() {
        for (status, expected) in [
            (exec_status(ExecError::Overloaded), "declined"),
            (exec_status(ExecError::Draining), "declined"),
            (blob_status(BlobError::Full), "declined"),
            (exec_status(ExecError::NoWorker("64GiB".to_owned())), "declined"),
            (exec_status(ExecError::ImageUnavailable("later".to_owned())), "unfit"),
            (Status::unavailable("connection refused"), "unreached"),
            (Status::permission_denied("who are you"), "unreached"),
            (Status::unimplemented("nothing is executed here"), "unreached"),
            (Status::internal("a fault of its own"), "returned"),
            (Status::unknown("connection reset"), "returned"),
            (exec_status(ExecError::MissingBlobs(vec![Digest::of(b"x")])), "returned"),
        ] {
            assert_eq!(kind(&end_of_refused_call(&status, true)), expected, "{status}");
        }
    }

    #[test]
    fn only_an_invalid_action_ends_with_the_refusal_of_one_peer() {
        for (error, expected) in [
            (ExecError::Invalid("no".to_owned()), "finished"),
            (ExecError::NoWorker("no such image".to_owned()), "unfit"),
            (ExecError::ImageUnavailable("later".to_owned()), "unfit"),
            (ExecError::Draining, "declined"),
            (ExecError::Overloaded, "declined"),
            (ExecError::MissingBlobs(vec![Digest::of(b"x")]), "returned"),
        ] {
            assert_eq!(
                kind(&end_of_refused_call(&exec_status(&error), false)),
                expected,
                "{error}"
            );
        }
    }
}
