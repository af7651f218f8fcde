//! What a result that a client uploads means for reuse.

use crate::prepare::MESSAGE_FIELDS_MAX;
use base::{
    blob_error::BlobError,
    digest::Digest,
    reapi::message::{MESSAGE_BYTES_MAX, decode_message},
};
use cache::{Cas, action_cache::command_key};
use proto::reapi::Action;

/// Supersedes all observed runs of an action's command, because a client uploads a result for it.
/// Clients do not upload the inputs of a local run, so any of these runs may be equivalent.
///
/// # Errors
/// Those of the store.
pub async fn supersede_by_upload(blobs: &Cas, action: Digest) -> cache::Result<()> {
    // A client may use any key. Only a stored Action can be one that an executor has run.
    if action.size() > MESSAGE_BYTES_MAX {
        return Ok(());
    }
    let encoded = match blobs.read(action, MESSAGE_BYTES_MAX).await {
        Err(BlobError::NotFound(_)) => return Ok(()),
        read => read?,
    };
    let Ok(message) = decode_message::<Action>(action, encoded, &mut { MESSAGE_FIELDS_MAX }) else {
        return Ok(());
    };
    let command = command_key(blobs.instance(), &message, action.function());
    blobs.action_cache().note_evidence(command).await?;
    blobs.action_cache().supersede_runs(command, |_| true).await
}
