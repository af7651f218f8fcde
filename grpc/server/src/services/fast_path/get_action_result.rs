//! GetActionResult: what an action produced when it ran before.

use crate::services::{
    ServiceContext,
    action_cache::{find_complete_result, inline_outputs, parse_action_hash},
};
use base::{
    digest::Digest,
    tier::results::{EDGE_HEADER, InlineOutputs},
};
use builds::calls::{BuildCall, has_printed};
use cache::{
    Cas,
    action_cache::{CompleteResult, add_confirmation},
};
use net::{
    auth::{Permission, RequestHead},
    protocol::encoded_message::EncodedMessage,
};
use proto::message_fields::{FieldValue, InvalidMessage, MessageFields};
use protocol::{
    error_status::blob_status,
    reapi::{SentDigest, parse_digest, parse_digest_function},
};
use tonic::Status;

/// The size in an action's digest with which bazel-remote asks for a result by the hash alone.
const SIZE_NOT_KNOWN: i64 = -1;

/// The message of a miss. It is always the same, so that the reply can be encoded once.
pub(crate) const NO_RESULT: &str = "no complete result is cached for this action";

/// Fields of an ActionResult.
const STDOUT_RAW: u32 = 5;
const STDOUT_DIGEST: u32 = 6;
const STDERR_RAW: u32 = 7;
const STDERR_DIGEST: u32 = 8;

/// A GetActionResultRequest.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct ResultRequest<'a> {
    pub(super) instance: &'a str,
    pub(super) action: Option<SentDigest<'a>>,
    pub(super) digest_function: i32,
    pub(super) inline: InlineOutputs,
}

pub(super) async fn serve(
    context: &ServiceContext,
    head: RequestHead<'_>,
    build: Option<&BuildCall>,
    message: &[u8],
) -> Result<EncodedMessage, Status> {
    proto::bounded::check::<proto::reapi::GetActionResultRequest>(message)?;
    let request = ResultRequest::decode(message)?;
    let blobs = context.cas_for(head, request.instance, Permission::Read)?;
    let action = find_action(&blobs, &request).await?;
    let is_edge = head.header(EDGE_HEADER).is_some();
    let blobs = if is_edge { blobs.without_cluster_leases() } else { blobs };
    let found = find_complete_result(context, &blobs, action, &request.inline).await?;
    if let Some(build) = build {
        build.count_lookup(action, found.is_some());
        if found.as_ref().is_some_and(has_output) {
            build.note_printed();
        }
    }
    if context.executions.is_some() {
        if let Some(connection) = context.peering.as_ref().and_then(|_| head.connection()) {
            connection.looks_up_results.get_or_init(|| ());
        }
        if found.is_none() {
            context.lookups.recent_misses().insert(request.instance, &action, build.is_some());
        }
    }
    let no_result = || Status::not_found(NO_RESULT);
    let mut result = match found.ok_or_else(no_result)? {
        CompleteResult::Encoded(result)
            if !is_edge && !has_outputs_to_inline(&result, &request.inline) =>
        {
            return Ok(EncodedMessage::from_encoded(result));
        }
        result => result.into_message().ok_or_else(no_result)?,
    };
    inline_outputs(&blobs, action.function(), &mut result, &request.inline).await;
    if is_edge {
        add_confirmation(&mut result, lease_seconds(context, &blobs));
    }
    Ok(EncodedMessage::encode(&result))
}

/// How long the outputs of a hit stay for this caller.
fn lease_seconds(context: &ServiceContext, blobs: &Cas) -> u32 {
    let own = if blobs.takes_leases() { context.store_settings.leases().lease } else { 0 };
    // Zero means that the other nodes do not announce their leases.
    let others = blobs.other_nodes().map(|nodes| nodes.leases().seconds).filter(|it| *it > 0);
    own.min(others.unwrap_or(own))
}

async fn find_action(blobs: &Cas, request: &ResultRequest<'_>) -> Result<Digest, Status> {
    let function = parse_digest_function(request.digest_function)?;
    match request.action.filter(|action| action.size_bytes == SIZE_NOT_KNOWN) {
        Some(action) => {
            let by_hash = parse_action_hash(action.hash, function)?;
            Ok(blobs.find_size(by_hash).await.map_err(blob_status)?.unwrap_or(by_hash))
        }
        None => parse_digest(request.action, function),
    }
}

/// As [`has_printed`], without decoding an encoded result.
fn has_output(result: &CompleteResult) -> bool {
    let is_output = |(number, value): (u32, FieldValue<'_>)| match (number, value.bytes()) {
        (STDOUT_RAW | STDERR_RAW, Ok(text)) => !text.is_empty(),
        (STDOUT_DIGEST | STDERR_DIGEST, Ok(digest)) => {
            SentDigest::decode(digest).is_ok_and(|digest| digest.size_bytes > 0)
        }
        _ => false,
    };
    match result {
        CompleteResult::Decoded(result) => has_printed(result),
        CompleteResult::Encoded(result) => MessageFields::new(result).flatten().any(is_output),
    }
}

/// Whether an encoded result may name an output that the client wants inside of it. Most actions
/// print nothing.
fn has_outputs_to_inline(result: &[u8], inline: &InlineOutputs) -> bool {
    let is_wanted = |number| match number {
        STDOUT_DIGEST => inline.stdout,
        STDERR_DIGEST => inline.stderr,
        _ => false,
    };
    let prints = inline.stdout || inline.stderr;
    !inline.files.is_empty()
        || prints && MessageFields::new(result).flatten().any(|(number, _)| is_wanted(number))
}

impl<'a> ResultRequest<'a> {
    pub(super) fn decode(message: &'a [u8]) -> Result<Self, InvalidMessage> {
        let mut request = Self::default();
        for field in MessageFields::new(message) {
            match field? {
                (1, value) => request.instance = value.text()?,
                (2, value) => {
                    let earlier = request.action.unwrap_or_default();
                    request.action = Some(earlier.merge(value.bytes()?)?);
                }
                (3, value) => request.inline.stdout = value.flag()?,
                (4, value) => request.inline.stderr = value.flag()?,
                (5, value) => request.inline.files.push(value.text()?.to_owned()),
                (6, value) => request.digest_function = value.int32()?,
                _ => {}
            }
        }
        Ok(request)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use prost::Message;
    use proto::reapi::{self, ActionResult};

    #[test]
    fn a_result_is_decoded_only_for_outputs_that_it_has() {
        let digest = || Some(reapi::Digest { hash: "ab".to_owned(), size_bytes: 3 });
        let printing = |stdout_digest, stderr_digest| {
            ActionResult { stdout_digest, stderr_digest, ..Default::default() }.encode_to_vec()
        };
        let inline = |stdout, stderr, files: &[&str]| InlineOutputs {
            stdout,
            stderr,
            files: files.iter().map(|&file| file.to_owned()).collect(),
        };
        for (result, inline, expected) in [
            (printing(digest(), digest()), inline(false, false, &[]), false),
            (printing(None, None), inline(true, true, &[]), false),
            (printing(digest(), None), inline(true, false, &[]), true),
            (printing(digest(), None), inline(false, true, &[]), false),
            (printing(None, digest()), inline(true, true, &[]), true),
            (printing(None, None), inline(false, false, &["a.d"]), true),
        ] {
            assert_eq!(has_outputs_to_inline(&result, &inline), expected, "{inline:?}");
        }
    }
}
