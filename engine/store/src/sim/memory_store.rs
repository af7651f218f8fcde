//! A store in memory, which answers the requests that replication needs.

use crate::{
    ACTION_RESULT_PARTS, BLOB_PARTS, Store,
    blob::BlobContent,
    request::{QueuedRequest, Request},
};
use base::{
    blob_error::BlobError,
    digest::{Digest, HASH_BYTES},
    limits::Limits,
};
use bytes::Bytes;
use futures_util::stream::StreamExt;
use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard},
};
use tokio::time::Instant;

/// Requests that wait. To allocate room for more would take much of a history's time.
const INBOX_LEN_MAX: usize = 500;

/// What a store has, and since when, by the part in which it is listed.
#[derive(Debug, Default)]
pub struct StoreContents {
    /// Whether it takes no more blobs.
    pub is_full: bool,
    /// Whether the reserve for results is used up too.
    pub refuses_results: bool,
    blobs: BTreeMap<usize, BTreeMap<Digest, (Bytes, Instant)>>,
    results: BTreeMap<usize, BTreeMap<[u8; HASH_BYTES], (Bytes, Instant)>>,
}

fn part_of(hash: &[u8; HASH_BYTES]) -> usize {
    usize::from(hash[2])
}

/// The contents of one node's disk, which outlive the node.
#[derive(Clone, Debug, Default)]
pub struct MemoryDisk(Arc<Mutex<StoreContents>>);

impl MemoryDisk {
    pub fn lock(&self) -> MutexGuard<'_, StoreContents> {
        self.0.lock().expect("nobody panics with it")
    }

    /// A store with these contents, and the work behind it.
    pub fn open(&self) -> (Store, impl Future<Output = ()> + Send + use<>) {
        let (store, mut inboxes) =
            Store::new(1, &Limits { inbox_len_max: INBOX_LEN_MAX, ..Limits::FOR_TESTS });
        let (mut requests, disk) = (inboxes.remove(0).requests, self.clone());
        let work = async move {
            while let Some(QueuedRequest { request, .. }) = requests.next().await {
                disk.lock().answer(request);
            }
        };
        (store, work)
    }
}

fn age_since(instant: Instant) -> u32 {
    u32::try_from(instant.elapsed().as_secs()).unwrap_or(u32::MAX)
}

impl StoreContents {
    pub fn blob(&self, digest: &Digest) -> Option<&Bytes> {
        self.blobs.get(&part_of(digest.hash()))?.get(digest).map(|(bytes, _)| bytes)
    }

    pub fn result(&self, key: &[u8; HASH_BYTES]) -> Option<&Bytes> {
        self.results.get(&part_of(key))?.get(key).map(|(bytes, _)| bytes)
    }

    /// Removes a blob or a result, as if there had been no room for it any more.
    pub fn evict(&mut self, hash: &[u8; HASH_BYTES]) {
        for blobs in self.blobs.values_mut() {
            blobs.retain(|digest, _| digest.hash() != hash);
        }
        for results in self.results.values_mut() {
            results.remove(hash);
        }
    }

    fn get(&self, digest: Digest) -> Result<Bytes, BlobError> {
        self.blob(&digest).cloned().ok_or(BlobError::NotFound(digest))
    }

    fn put(&mut self, digest: Digest, bytes: Bytes) -> Result<(), BlobError> {
        if self.blob(&digest).is_none() {
            if self.is_full {
                return Err(BlobError::Full);
            }
            let part = self.blobs.entry(part_of(digest.hash())).or_default();
            part.insert(digest, (bytes, Instant::now()));
        }
        Ok(())
    }

    fn answer(&mut self, request: Request) {
        // Whoever has asked may be gone.
        match request {
            Request::FindMissing { mut digests, reply } => {
                digests.retain(|digest| self.blob(digest).is_none());
                drop(reply.send(Ok(digests)));
            }
            Request::Get { digest, reply } => {
                drop(reply.send(self.get(digest).map(BlobContent::Bytes)));
            }
            Request::GetMany { digests, reply } => {
                drop(reply.send(digests.into_iter().map(|digest| self.get(digest)).collect()));
            }
            Request::Read { digest, reply, .. } => drop(reply.send(self.get(digest))),
            Request::PutMany { blobs, reply, .. } => {
                let puts = blobs.into_iter().map(|(digest, bytes)| self.put(digest, bytes));
                drop(reply.send(puts.collect()));
            }
            Request::ListBlobs { parts, reply } => {
                let blobs = self.blobs.range(parts).flat_map(|(_, blobs)| blobs);
                let blobs = blobs.map(|(digest, (_, since))| (*digest, age_since(*since)));
                drop(reply.send(blobs.collect()));
            }
            Request::FindLeased { mut digests, reply } => {
                // It has no leases, so half of the blobs count as leased.
                digests.retain(|digest| digest.hash()[3].is_multiple_of(2));
                drop(reply.send(digests.into_iter().map(|digest| (digest, 1)).collect()));
            }
            Request::MarkSpare { .. } => {}
            request => self.answer_about_results(request),
        }
    }

    fn answer_about_results(&mut self, request: Request) {
        match request {
            Request::GetActionResult { key, reply } | Request::PeekActionResult { key, reply } => {
                drop(reply.send(Ok(self.result(&key).cloned())));
            }
            Request::PutActionResult { reply, .. } if self.refuses_results => {
                drop(reply.send(Err(BlobError::Full)));
            }
            Request::PutActionResult { key, bytes, update, reply } => {
                let earlier = update.as_ref().and(self.result(&key)).cloned();
                let merged = match update {
                    Some(update) => update.apply(bytes, earlier.as_ref()),
                    None => Some(bytes),
                };
                if let Some(bytes) = merged {
                    let part = self.results.entry(part_of(&key)).or_default();
                    part.insert(*key, (bytes, Instant::now()));
                }
                drop(reply.send(Ok(earlier)));
            }
            Request::DeleteActionResult { key, newer, reply } => {
                let is_replaced = |stored: &Bytes| {
                    newer.is_none_or(|(newer, merge)| merge(newer, stored).is_some())
                };
                let is_deleted = self.result(&key).is_some_and(is_replaced);
                if is_deleted {
                    self.evict(&key);
                }
                drop(reply.send(Ok(is_deleted)));
            }
            Request::ListActionResults { parts, reply } => {
                let results = self.results.range(parts).flat_map(|(_, results)| results);
                let results = results.map(|(key, (_, since))| (*key, age_since(*since)));
                drop(reply.send(results.collect()));
            }
            _ => panic!("replication needs no such request"),
        }
    }
}

const _: () = assert!(BLOB_PARTS == 256 && ACTION_RESULT_PARTS == 256);
