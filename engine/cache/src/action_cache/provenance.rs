//! Reads records together with their action, writer and time.

use super::stored_result::{decode_stored, is_from_upstream, is_newer, stored_origin};
use crate::{
    ActionCache,
    action_cache::is_private_instance,
    cluster::{Replicas, ResultKey, Role},
};
use base::{blob_error::BlobError, digest::Digest, tier::results::result_key};
use bytes::Bytes;
use prost::Message;
use proto::{
    node::{ResultWriter, StoredResult},
    reapi::ActionResult,
};
use store::blob::Result;

/// A stored result and its provenance.
#[derive(Clone, Debug)]
pub struct ResultRecord {
    /// The instance of the action.
    pub instance: String,
    /// The action, or the key of a record that is not an action result.
    pub action: Digest,
    /// The result.
    pub result: ActionResult,
    /// `None` in records of earlier versions, and in those from the upstream.
    pub writer: Option<ResultWriter>,
    /// When it was written, in Unix milliseconds; 0 if unknown.
    pub time_ms: i64,
}

/// Why stored bytes are not a [`ResultRecord`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UnusableRecord {
    /// A tombstone, a corrupt record, or one that the node keeps for itself, such as a chunk list.
    NoResult,
    /// A result of version 0.1.0, which does not name its action.
    Unnamed,
}

impl ResultRecord {
    /// Decodes the stored bytes of a record.
    pub fn decode(stored: &Bytes) -> std::result::Result<Self, UnusableRecord> {
        let result = decode_stored(stored).ok_or(UnusableRecord::NoResult)?;
        let (instance, action) = stored_origin(stored).ok_or(UnusableRecord::Unnamed)?;
        if instance.starts_with('\0') && !is_private_instance(&instance) {
            return Err(UnusableRecord::NoResult);
        }
        let fields = StoredResult::decode(stored.clone()).unwrap_or_default();
        let micros = if is_from_upstream(stored) { 0 } else { fields.written_at_micros };
        let time_ms = (micros / 1000).cast_signed();
        Ok(Self { instance, action, result, writer: fields.writer, time_ms })
    }
}

impl ActionCache<'_> {
    /// The record of an action on this node or at its replicas. Its blobs may be missing.
    pub async fn find_record(self, action: Digest) -> Result<Option<ResultRecord>> {
        Ok(self.find_stored(action).await?.and_then(|stored| ResultRecord::decode(&stored).ok()))
    }

    /// The same in its stored form.
    pub(super) async fn find_stored(self, action: Digest) -> Result<Option<Bytes>> {
        let key = result_key(&self.cas.instance, action);
        let own = self.peek(key).await?;
        let is_outdated = |all: &&dyn Replicas| own.is_none() || all.role(&key) != Role::Owner;
        let Some(replicas) = self.cas.other_nodes().filter(is_outdated) else { return Ok(own) };
        let copy = replicas.find_result(key).await;
        let copy = copy.filter(|copy| !self.cas.tiers.deletions.voids(&key, copy));
        Ok(copy.filter(|copy| own.as_ref().is_none_or(|own| is_newer(copy, own))).or(own))
    }

    /// This node's record, unless it is deleted. This does not count as a use.
    pub(crate) async fn peek(self, key: ResultKey) -> Result<Option<Bytes>> {
        let stored = self.cas.store.peek_action_result(key).await?;
        Ok(stored.filter(|stored| !self.cas.tiers.deletions.voids(&key, stored)))
    }

    /// The same for a replica or the upstream, which would serve it. While this node may lack a
    /// deletion of the record, this fails with an error that is retried.
    pub(crate) async fn peek_to_send(self, key: ResultKey) -> Result<Option<Bytes>> {
        let is_in_doubt = self.cas.tiers.deletions.is_in_doubt(&key);
        match self.peek(key).await? {
            Some(_) if is_in_doubt => Err(BlobError::Overloaded),
            record => Ok(record),
        }
    }
}
