//! Requests about action results.

use crate::{
    blob::Result,
    core_loop::CoreLoop,
    handle::Store,
    local_core::read_work,
    request::Request,
    shard::{MergeResults, UpdateResult, index::blob_index::INDEX_PARTS},
};
use base::digest::{HASH_BYTES, ShardId};
use bytes::Bytes;
use futures_util::future::try_join_all;
use std::ops::Range;

/// The parts in which [`Store::list_action_results`] lists the results.
pub const ACTION_RESULT_PARTS: usize = INDEX_PARTS;

impl Store {
    /// The action result under this key.
    pub async fn get_action_result(&self, key: [u8; HASH_BYTES]) -> Result<Option<Bytes>> {
        let owner = self.owner_of_hash(&key);
        let read = |core: &CoreLoop| core.shards().cached_action_result(&key);
        if let Some(answer) = self.call_directly(owner, read_work(1, 0), read) {
            return answer;
        }
        let key = Box::new(key);
        self.send_request(owner, |reply| Request::GetActionResult { key, reply }).await?
    }

    /// Stores an action result under this key and replaces an earlier one.
    pub async fn put_action_result(&self, key: [u8; HASH_BYTES], bytes: Bytes) -> Result<()> {
        let (owner, key) = (self.owner_of_hash(&key), Box::new(key));
        let request = |reply| Request::PutActionResult { key, bytes, update: None, reply };
        self.send_request(owner, request).await?.map(drop)
    }

    /// Stores an action result under this key. If there is one already, `merge` says what is
    /// stored. Returns the result that was stored before.
    ///
    /// # Errors
    /// As [`Self::put_action_result`].
    pub async fn merge_action_result(
        &self,
        key: [u8; HASH_BYTES],
        bytes: Bytes,
        merge: MergeResults,
    ) -> Result<Option<Bytes>> {
        self.update_action_result(key, bytes, UpdateResult::Merge(merge)).await
    }

    /// Stores an action result only if the key still has `known`.
    pub async fn swap_action_result(
        &self,
        key: [u8; HASH_BYTES],
        known: Option<Bytes>,
        bytes: Bytes,
    ) -> Result<()> {
        let update = UpdateResult::IfUnchanged(known.into());
        self.update_action_result(key, bytes, update).await.map(drop)
    }

    async fn update_action_result(
        &self,
        key: [u8; HASH_BYTES],
        bytes: Bytes,
        update: UpdateResult,
    ) -> Result<Option<Bytes>> {
        let (owner, key) = (self.owner_of_hash(&key), Box::new(key));
        let request = |reply| Request::PutActionResult { key, bytes, update: Some(update), reply };
        self.send_request(owner, request).await?
    }

    /// The encoded action result under this key. This does not count as a use.
    pub async fn peek_action_result(&self, key: [u8; HASH_BYTES]) -> Result<Option<Bytes>> {
        let owner = self.owner_of_hash(&key);
        let read = |core: &CoreLoop| core.shards().peek_cached_action_result(&key);
        if let Some(answer) = self.call_directly(owner, read_work(1, 0), read) {
            return answer;
        }
        let key = Box::new(key);
        self.send_request(owner, |reply| Request::PeekActionResult { key, reply }).await?
    }

    /// Deletes the action result under this key. Returns whether there was one.
    ///
    /// # Errors
    /// `Full` where the disk has no room at all; `Overloaded`, `Stopped`, `Disk`.
    pub async fn delete_action_result(&self, key: [u8; HASH_BYTES]) -> Result<bool> {
        self.send_deletion(key, None).await
    }

    /// The same if `merge` would replace the result by `newer`, for which the store has no room.
    ///
    /// # Errors
    /// As [`Self::delete_action_result`].
    pub async fn delete_replaced_result(
        &self,
        key: [u8; HASH_BYTES],
        newer: Bytes,
        merge: MergeResults,
    ) -> Result<bool> {
        self.send_deletion(key, Some((newer, merge))).await
    }

    async fn send_deletion(
        &self,
        key: [u8; HASH_BYTES],
        newer: Option<(Bytes, MergeResults)>,
    ) -> Result<bool> {
        let (owner, key) = (self.owner_of_hash(&key), Box::new(key));
        self.send_request(owner, |reply| Request::DeleteActionResult { key, newer, reply }).await?
    }

    /// The keys of the action results in some of [`ACTION_RESULT_PARTS`] parts of about the same
    /// size, as [`Self::list_blobs`].
    pub async fn list_action_results(
        &self,
        shards: Range<u16>,
        parts: Range<usize>,
    ) -> Result<Vec<([u8; HASH_BYTES], u32)>> {
        let lists = shards.map(ShardId).map(|shard| {
            let parts = parts.clone();
            self.send_request(shard, |reply| Request::ListActionResults { parts, reply })
        });
        Ok(try_join_all(lists).await?.concat())
    }
}
