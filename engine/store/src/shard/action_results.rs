//! Stores action results as records in the segments, and reads them back.

use crate::{
    blob::Result,
    shard::{
        Shard,
        index::action_result_index::{ActionResultEntry, DELETED_RESULT},
        segments::format::{self, RECORD_HEADER_BYTES, Record, RecordKind},
    },
};
use base::digest::{DigestFunction, HASH_BYTES};
use bytes::Bytes;
use std::ops::Range;

/// What is stored in place of a new result and the one that is stored already, in this order.
/// `None` leaves the stored one.
pub type MergeResults = fn(Bytes, &Bytes) -> Option<Bytes>;

/// How a write depends on the stored result.
pub enum UpdateResult {
    /// If there is one, the function says what is stored.
    Merge(MergeResults),
    /// Compare and swap: the write applies only if this is stored.
    IfUnchanged(Box<Option<Bytes>>),
}

impl UpdateResult {
    /// What to store, if anything.
    pub(crate) fn apply(&self, new: Bytes, stored: Option<&Bytes>) -> Option<Bytes> {
        match (self, stored) {
            (Self::Merge(merge), Some(stored)) => merge(new, stored),
            (Self::IfUnchanged(known), _) if Option::as_ref(known) != stored => None,
            _ => Some(new),
        }
    }
}

impl Shard {
    /// The result under this key; `None` if there is none or its record is damaged.
    pub(crate) async fn get_action_result(&self, key: &[u8; HASH_BYTES]) -> Result<Option<Bytes>> {
        let Some(entry) = self.use_action_result(key) else { return Ok(None) };
        self.read_action_result(&entry).await
    }

    /// The same if it needs no waiting, because the result is in the page cache or there is none.
    pub(crate) fn cached_action_result(
        &self,
        key: &[u8; HASH_BYTES],
    ) -> Option<Result<Option<Bytes>>> {
        let Some(entry) = self.use_action_result(key) else { return Some(Ok(None)) };
        Some(Ok(Some(self.read_cached_result(&entry)?)))
    }

    /// The index entry of a result, which is used now.
    fn use_action_result(&self, key: &[u8; HASH_BYTES]) -> Option<ActionResultEntry> {
        let mut results = self.action_results.borrow_mut();
        let entry = results.get_mut(key)?;
        entry.last_use = self.use_times().now;
        Some(*entry)
    }

    /// Reads a result, which does not count as a use.
    pub(crate) async fn peek_action_result(&self, key: &[u8; HASH_BYTES]) -> Result<Option<Bytes>> {
        let entry = self.action_results.borrow_mut().get_mut(key).copied();
        match entry {
            Some(entry) => self.read_action_result(&entry).await,
            None => Ok(None),
        }
    }

    /// The same if it needs no waiting.
    pub(crate) fn peek_cached_action_result(
        &self,
        key: &[u8; HASH_BYTES],
    ) -> Option<Result<Option<Bytes>>> {
        let entry = self.action_results.borrow_mut().get_mut(key).copied();
        let Some(entry) = entry else { return Some(Ok(None)) };
        self.read_cached_result(&entry).map(|bytes| Ok(Some(bytes)))
    }

    /// The encoded result if its record is in the page cache and not damaged.
    fn read_cached_result(&self, entry: &ActionResultEntry) -> Option<Bytes> {
        if !entry.is_present() {
            return None;
        }
        let length = u64::from(entry.length);
        self.read_cached_record((entry.location, length), (&entry.key, length))
    }

    async fn read_action_result(&self, entry: &ActionResultEntry) -> Result<Option<Bytes>> {
        if !entry.is_present() {
            return Ok(None);
        }
        let length = RECORD_HEADER_BYTES + entry.length as usize;
        let record = self.read_record_buffered(entry.location, length).await?.unwrap_or_default();
        let bytes = format::verified_payload(&record, &entry.key);
        if bytes.is_none() {
            self.forget_damaged_result(&entry.key, entry.location);
        }
        Ok(bytes)
    }

    /// The keys of the results in some parts of the index, each with the seconds since its last
    /// use.
    pub(crate) fn action_results_in_parts(
        &self,
        parts: Range<usize>,
    ) -> Vec<([u8; HASH_BYTES], u32)> {
        let (results, now) = (self.action_results.borrow(), self.env.clock.seconds());
        let stored = parts.flat_map(|part| results.part(part)).filter(|entry| entry.is_present());
        stored.map(|entry| (entry.key, now.saturating_sub(entry.last_use))).collect()
    }

    /// Deletes a result; with `newer` only one that `merge` would replace by that. Returns whether
    /// there was one.
    ///
    /// Its record is replaced, not removed: the next start would otherwise find an older one. That
    /// takes a few bytes, which a full store has, too.
    pub(crate) async fn delete_action_result(
        &self,
        key: &[u8; HASH_BYTES],
        newer: Option<(Bytes, MergeResults)>,
    ) -> Result<bool> {
        let _deleting = self.result_locks.lock_to_remove(key).await;
        let entry = self.action_results.borrow_mut().get_mut(key).copied();
        let Some(entry) = entry.filter(|entry| !entry.is_deleted()) else { return Ok(false) };
        if let Some((newer, merge)) = newer
            && let Some(stored) = self.read_action_result(&entry).await?
            && merge(newer, &stored).is_none()
        {
            return Ok(false);
        }
        self.write_action_result(key, DELETED_RESULT).await?;
        Ok(entry.is_present())
    }

    /// Stores a result and replaces an earlier one.
    pub(crate) async fn put_action_result(
        &self,
        key: &[u8; HASH_BYTES],
        bytes: &[u8],
    ) -> Result<()> {
        let _share =
            self.reserve_result_space(format::record_bytes_with_footer(bytes.len() as u64)).await?;
        let _writing = self.result_locks.lock_to_create(key).await;
        self.write_action_result(key, bytes).await
    }

    /// Reads and writes a result atomically. Returns the result that was stored before.
    pub(crate) async fn update_action_result(
        &self,
        key: &[u8; HASH_BYTES],
        bytes: Bytes,
        update: &UpdateResult,
    ) -> Result<Option<Bytes>> {
        let _share =
            self.reserve_result_space(format::record_bytes_with_footer(bytes.len() as u64)).await?;
        // The lock for removing is held by one request alone.
        let _merging = self.result_locks.lock_to_remove(key).await;
        let earlier = self.peek_action_result(key).await?;
        if let Some(bytes) = update.apply(bytes, earlier.as_ref()) {
            self.write_action_result(key, &bytes).await?;
        }
        Ok(earlier)
    }

    /// The caller has a lock of the key, and has reserved space.
    async fn write_action_result(&self, key: &[u8; HASH_BYTES], bytes: &[u8]) -> Result<()> {
        let function = DigestFunction::Sha256;
        let record = Record::new(RecordKind::ActionResult, function, key, bytes);
        let epoch = self.sync_state.failure_epoch();
        let appended = self.segments.append(&[record]).await?;
        self.sync_state.check_no_failure_since(epoch)?;
        self.count_write();
        let length = u32::try_from(bytes.len()).expect("a batch is bounded");
        let now = self.use_times().now;
        let entry = ActionResultEntry::new(*key, appended.location, length, now);
        if let Some(segment) = self.action_results.borrow_mut().insert(entry) {
            self.segments.set.count_superseded(segment);
        }
        Ok(())
    }
}
