//! Reads records together with their action, writer and time.

use super::stored_result::{decode_stored, is_from_upstream, stored_origin};
use crate::ActionCache;
use base::{digest::Digest, tier::results::result_key};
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
        if instance.starts_with('\0') {
            return Err(UnusableRecord::NoResult);
        }
        let fields = StoredResult::decode(stored.clone()).unwrap_or_default();
        let micros = if is_from_upstream(stored) { 0 } else { fields.written_at_micros };
        let time_ms = (micros / 1000).cast_signed();
        Ok(Self { instance, action, result, writer: fields.writer, time_ms })
    }
}

impl ActionCache<'_> {
    /// The record of an action on this node, or else at its replicas. Its blobs may be missing.
    pub async fn find_record(self, action: Digest) -> Result<Option<ResultRecord>> {
        let key = result_key(&self.cas.instance, action);
        let mut stored = self.cas.store.peek_action_result(key).await?;
        if let Some(replicas) = self.cas.other_nodes().filter(|_| stored.is_none()) {
            stored = replicas.find_result(key).await;
        }
        Ok(stored.and_then(|stored| ResultRecord::decode(&stored).ok()))
    }
}
