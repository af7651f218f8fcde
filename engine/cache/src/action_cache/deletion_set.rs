//! [`DeletionSet`]: the action results that were deleted in a cluster. Every node has all of it,
//! apart from its store, so eviction never touches it.
//!
//! A record notes the last deletion of its key that its writer knew of. It is void if the set has a
//! later one. So a deletion voids every earlier record, whatever the writer's clock showed.
//!
//! Two sets merge by the later deletion of each key. Beyond [`ENTRIES_MAX`], the oldest entries are
//! replaced by a *horizon*, which voids all records from before them. A node that was away for any
//! time therefore needs nothing but the set.

use crate::cluster::ResultKey;
use base::digest::Digest;
use bytes::Bytes;
use futures_util::stream::{self, StreamExt};
use parking_lot::{Mutex, RwLock};
use prost::Message;
use proto::node::{
    Deletion, Deletions, ShareDeletionsRequest, ShareDeletionsResponse, StoredResult,
};
use std::{
    collections::{BTreeMap, HashSet},
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::SeqCst},
    },
    time::Duration,
};
use store::{Store, blob::Result};
use tokio::sync::watch;

/// Each takes 47 bytes on a disk, and about twice that in memory.
const ENTRIES_MAX: usize = if cfg!(test) { 100 } else { 500_000 };
/// How far a writer's clock may be ahead of the horizon. Nodes refuse each other beyond it.
const CLOCK_SKEW_MICROS: u64 = 300_000_000;
/// Void records that are removed from the store concurrently.
const REMOVALS_MAX: usize = 32;
const SAVE_RETRY_PAUSE: Duration = Duration::from_secs(5);

/// The last deletion of a key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Entry {
    time: u64,
    spares_later: bool,
}

impl Entry {
    fn voids(self, record: &StoredResult) -> bool {
        record.after_deletion < self.time
            && !(self.spares_later && record.written_at_micros > self.time)
    }

    fn checksum(self, key: &ResultKey) -> u64 {
        let time = self.time.to_le_bytes();
        Digest::of(&[key, &time[..], &[self.spares_later.into()]].concat()).hash_prefix()
    }

    fn encode(self, key: &ResultKey) -> Deletion {
        Deletion { key: key.to_vec(), time: self.time, spares_later: self.spares_later }
    }
}

/// The entries with one first byte of the key. A lookup does not lock an empty bucket.
#[derive(Default)]
struct Bucket {
    /// The sum over the entries.
    checksum: AtomicU64,
    entries: RwLock<BTreeMap<ResultKey, Entry>>,
}

/// The last attempt to save the set.
#[derive(Clone, Default)]
struct Saved {
    version: u64,
    error: Option<String>,
}

/// The deletions that one node knows of.
pub struct DeletionSet {
    buckets: [Bucket; 256],
    horizon: AtomicU64,
    /// Whether records may have been deleted without this node's knowledge.
    is_outdated: AtomicBool,
    /// The keys that were written since then. A timestamp can't tell, because clocks differ.
    written_since: Mutex<HashSet<ResultKey>>,
    /// Counts the changes.
    version: watch::Sender<u64>,
    saved: watch::Sender<Saved>,
}

impl Default for DeletionSet {
    fn default() -> Self {
        Self {
            buckets: std::array::from_fn(|_| Bucket::default()),
            horizon: 0.into(),
            is_outdated: false.into(),
            written_since: Default::default(),
            version: Default::default(),
            saved: Default::default(),
        }
    }
}

fn fields_of(record: &Bytes) -> StoredResult {
    StoredResult::decode(record.clone()).unwrap_or_default()
}

impl DeletionSet {
    fn get(&self, key: &ResultKey) -> Option<Entry> {
        let bucket = &self.buckets[usize::from(key[0])];
        (bucket.checksum.load(SeqCst) != 0).then(|| bucket.entries.read().get(key).copied())?
    }

    /// What a new record of this key notes; 0 if it was never deleted.
    pub(crate) fn last_time(&self, key: &ResultKey) -> u64 {
        self.get(key).unwrap_or_default().time.max(self.horizon.load(SeqCst))
    }

    /// Whether the set has an entry for this key.
    #[must_use]
    pub fn contains(&self, key: &ResultKey) -> bool {
        self.get(key).is_some()
    }

    /// Whether a record is deleted.
    pub(crate) fn voids(&self, key: &ResultKey, record: &Bytes) -> bool {
        // In this order, because the horizon advances before an entry is dropped.
        let entry = self.get(key);
        let horizon = self.horizon.load(SeqCst);
        if entry.is_none() && horizon == 0 {
            return false;
        }
        let record = fields_of(record);
        entry.is_some_and(|entry| entry.voids(&record))
            || record.after_deletion < horizon
                && record.written_at_micros <= horizon.saturating_add(CLOCK_SKEW_MICROS)
    }

    /// Whether this node knows that its own record is not deleted.
    pub(crate) fn may_serve(&self, key: &ResultKey, record: &Bytes) -> bool {
        !self.is_in_doubt(key) && !self.voids(key, record)
    }

    /// Whether this node's record may be deleted without its knowledge.
    pub(super) fn is_in_doubt(&self, key: &ResultKey) -> bool {
        !self.is_current() && !self.written_since.lock().contains(key)
    }

    /// Notes that this node has stored a new record, or a copy that its sender may serve.
    pub(super) fn note_write(&self, key: ResultKey) {
        if !self.is_current() {
            let mut keys = self.written_since.lock();
            if keys.len() >= ENTRIES_MAX {
                keys.clear();
            }
            keys.insert(key);
        }
    }

    /// Whether this node has all deletions of its cluster, as far as it can know.
    #[must_use]
    pub fn is_current(&self) -> bool {
        !self.is_outdated.load(SeqCst)
    }

    /// Makes this node serve and replicate only the records that it stores from now on.
    pub fn mark_outdated(&self) {
        self.is_outdated.store(true, SeqCst);
    }

    /// Ends [`Self::mark_outdated`].
    pub fn mark_current(&self) {
        self.is_outdated.store(false, SeqCst);
        *self.written_since.lock() = HashSet::new();
    }

    /// Deletes the records of these keys, at `time` or else just after their previous deletions.
    pub(super) async fn add(
        &self,
        store: &Store,
        keys: &[ResultKey],
        time: u64,
        spares_later: bool,
    ) {
        let entry = |key| {
            let time = time.max(self.last_time(key).saturating_add(1));
            Entry { time, spares_later }.encode(key)
        };
        self.apply(store, Deletions { entries: keys.iter().map(entry).collect(), horizon: 0 })
            .await;
    }

    /// Merges deletions, and removes their records from the store.
    pub(crate) async fn apply(&self, store: &Store, deletions: Deletions) {
        let remove = |key| async move {
            // The record stays void if this fails.
            drop(self.remove_void(store, key).await);
        };
        stream::iter(self.merge(deletions)).for_each_concurrent(REMOVALS_MAX, remove).await;
    }

    /// Removes the record of a key if it is void. Its timestamp could win over a later record.
    pub(super) async fn remove_void(&self, store: &Store, key: ResultKey) -> Result<()> {
        if self.last_time(&key) > 0
            && let Some(record) = store.peek_action_result(key).await?
            && self.voids(&key, &record)
        {
            let if_same = |record: Bytes, stored: &Bytes| (record == stored).then_some(record);
            store.delete_replaced_result(key, record, if_same).await?;
        }
        Ok(())
    }

    /// Returns the keys whose entries are new.
    fn merge(&self, Deletions { entries, horizon }: Deletions) -> Vec<ResultKey> {
        self.advance_horizon(horizon);
        let mut changed = Vec::new();
        for Deletion { key, time, spares_later } in entries {
            let Ok(key) = ResultKey::try_from(key) else { continue };
            let (bucket, entry) =
                (&self.buckets[usize::from(key[0])], Entry { time, spares_later });
            let mut known = bucket.entries.write();
            if time > self.horizon.load(SeqCst) && known.get(&key) < Some(&entry) {
                let replaced = known.insert(key, entry).map_or(0, |old| old.checksum(&key));
                bucket.checksum.fetch_add(entry.checksum(&key).wrapping_sub(replaced), SeqCst);
                changed.push(key);
            }
        }
        if !changed.is_empty() {
            self.version.send_modify(|version| *version += 1);
            self.enforce_limit();
        }
        changed
    }

    /// Drops at least a tenth, so that the horizon seldom moves.
    fn enforce_limit(&self) {
        if self.buckets.iter().map(|it| it.entries.read().len()).sum::<usize>() > ENTRIES_MAX {
            let mut times = Vec::new();
            for bucket in &self.buckets {
                times.extend(bucket.entries.read().values().map(|entry| entry.time));
            }
            times.sort_unstable_by(|one, other| other.cmp(one));
            tracing::warn!(
                ENTRIES_MAX,
                "too many deletions; results from before the oldest are misses"
            );
            self.advance_horizon(times.get(ENTRIES_MAX / 10 * 9).copied().unwrap_or(0));
        }
    }

    fn advance_horizon(&self, horizon: u64) {
        if self.horizon.fetch_max(horizon, SeqCst) >= horizon {
            return;
        }
        for bucket in &self.buckets {
            let mut entries = bucket.entries.write();
            for (key, entry) in entries.extract_if(.., |_, entry| entry.time <= horizon) {
                bucket.checksum.fetch_sub(entry.checksum(&key), SeqCst);
            }
        }
        self.version.send_modify(|version| *version += 1);
    }

    fn list(&self, buckets: impl IntoIterator<Item = u8>) -> Deletions {
        let mut entries = Vec::new();
        for bucket in buckets {
            let known = self.buckets[usize::from(bucket)].entries.read();
            entries.extend(known.iter().map(|(key, entry)| entry.encode(key)));
        }
        Deletions { entries, horizon: self.horizon.load(SeqCst) }
    }

    /// The checksum of each bucket.
    pub fn checksums(&self) -> impl Iterator<Item = u64> {
        self.buckets.iter().map(|bucket| bucket.checksum.load(SeqCst))
    }

    /// The request that offers these buckets to another node.
    #[must_use]
    pub fn request(&self, buckets: &[u8]) -> ShareDeletionsRequest {
        ShareDeletionsRequest {
            checksum: self.checksums().fold(0, u64::wrapping_add),
            buckets: buckets.to_vec(),
            deletions: Some(self.list(buckets.iter().copied())),
        }
    }

    /// Serves such a request. An error says why the set is not on a disk.
    pub(crate) async fn respond(
        &self,
        store: &Store,
        mut request: ShareDeletionsRequest,
    ) -> std::result::Result<ShareDeletionsResponse, String> {
        // Read first: a set that becomes current meanwhile may have more than the response.
        let is_current = self.is_current();
        let theirs = request.deletions.unwrap_or_default();
        request.buckets.sort_unstable();
        request.buckets.dedup();
        let mut own = self.list(request.buckets);
        let known: BTreeMap<_, _> = theirs.entries.iter().map(|it| (&it.key, it)).collect();
        own.entries.retain(|entry| known.get(&entry.key) != Some(&entry));
        self.apply(store, theirs).await;
        self.wait_until_saved().await?;
        let mut checksums: Vec<u64> = self.checksums().collect();
        if checksums.iter().copied().fold(0, u64::wrapping_add) == request.checksum {
            checksums.clear();
        }
        Ok(ShareDeletionsResponse { checksums, deletions: Some(own), is_current })
    }

    /// Adds what [`Self::keep_saved`] has written. Returns false if the file is damaged.
    pub fn load(&self, file: &[u8]) -> bool {
        let checked = file
            .split_first_chunk()
            .filter(|(crc, rest)| u32::from_le_bytes(**crc) == crc32fast::hash(rest));
        let deletions = checked.and_then(|(_, rest)| Deletions::decode(rest).ok());
        deletions.map(|deletions| self.merge(deletions)).is_some()
    }

    /// Passes the whole set to `save` after each change, and again after a failure. Never returns.
    pub async fn keep_saved<F: Future<Output = io::Result<()>>>(
        &self,
        save: impl Fn(Arc<[u8]>) -> F,
    ) {
        let mut versions = self.version.subscribe();
        loop {
            // The sender is part of the set.
            drop(versions.wait_for(|version| *version > self.saved.borrow().version).await);
            loop {
                let version = *versions.borrow();
                let encoded = self.list(0..=u8::MAX).encode_to_vec();
                let file = [&crc32fast::hash(&encoded).to_le_bytes(), &encoded[..]].concat();
                let error = save(file.into()).await.err();
                let error = error.map(|error| format!("can't save the deletions: {error}"));
                self.saved.send_replace(Saved { version, error: error.clone() });
                let Some(error) = error else { break };
                tracing::warn!("{error}");
                tokio::time::sleep(SAVE_RETRY_PAUSE).await;
            }
        }
    }

    /// Waits until the changes so far are on a disk, or have failed to get there.
    pub(super) async fn wait_until_saved(&self) -> std::result::Result<(), String> {
        let (version, mut saved) = (*self.version.borrow(), self.saved.subscribe());
        let saved = saved.wait_for(|saved| saved.version >= version).await;
        saved.map_or(Ok(()), |saved| saved.error.clone().map_or(Ok(()), Err))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;

    fn key(number: u64) -> ResultKey {
        *Digest::of(&number.to_le_bytes()).hash()
    }

    fn record(after_deletion: u64, written_at_micros: u64) -> Bytes {
        StoredResult { after_deletion, written_at_micros, ..Default::default() }
            .encode_to_vec()
            .into()
    }

    fn set_of(entries: impl IntoIterator<Item = (u64, u64, bool)>) -> DeletionSet {
        let set = DeletionSet::default();
        for (number, time, spares_later) in entries {
            let entries = vec![Entry { time, spares_later }.encode(&key(number))];
            set.merge(Deletions { entries, horizon: 0 });
        }
        set
    }

    #[test]
    fn a_record_is_void_unless_its_writer_knew_of_the_deletion() {
        for (spares_later, after_deletion, written_at, is_void) in [
            (false, 0, 40, true),
            (false, 0, u64::MAX, true),
            (false, 49, 60, true),
            (false, 50, 1, false),
            (true, 0, 50, true),
            (true, 0, 51, false),
            (true, 50, 1, false),
        ] {
            let (set, record) =
                (set_of([(0, 50, spares_later)]), record(after_deletion, written_at));
            assert_eq!(set.voids(&key(0), &record), is_void, "{after_deletion} {written_at}");
            assert!(!set.voids(&key(1), &record));
        }
    }

    #[test]
    fn a_dropped_entry_leaves_its_record_void() {
        let time = |number: u64| (number + 1) * CLOCK_SKEW_MICROS;
        let set = set_of((0..1000).map(|number| (number, time(number), false)));
        assert!(set.list(0..=u8::MAX).entries.len() <= ENTRIES_MAX);
        let returning = DeletionSet::default();
        returning.merge(set.list(0..=u8::MAX));
        assert!(returning.checksums().eq(set.checksums()));
        for number in 0..1000 {
            assert!(returning.voids(&key(number), &record(0, time(number) + CLOCK_SKEW_MICROS)));
            assert!(!returning.voids(&key(number), &record(set.last_time(&key(number)), 1)));
        }
        assert!(!returning.voids(&key(1000), &record(0, time(950))));
    }

    #[test]
    fn the_order_of_merges_does_not_matter() {
        let entries = (0..90).map(|number| (number % 20, 1 + number * 7 % 13, number % 3 == 0));
        assert!(set_of(entries.clone()).checksums().eq(set_of(entries.rev()).checksums()));
    }

    #[test]
    fn an_outdated_node_serves_only_later_records() {
        let set = DeletionSet::default();
        set.note_write(key(0));
        set.mark_outdated();
        set.note_write(key(1));
        set.mark_outdated();
        let from_fast_clock = record(0, u64::MAX);
        assert_eq!([0, 1].map(|it| set.may_serve(&key(it), &from_fast_clock)), [false, true]);
        set.mark_current();
        assert!(set.may_serve(&key(0), &record(0, 50)));
    }

    #[test]
    fn a_saved_set_is_loaded_whole_or_not_at_all() {
        let (set, file) = (set_of([(0, 50, false), (1, 60, true)]), RwLock::new(Vec::new()));
        assert!(set.wait_until_saved().now_or_never().is_none());
        let save = |bytes: Arc<[u8]>| {
            *file.write() = bytes.to_vec();
            std::future::ready(Ok(()))
        };
        assert!(set.keep_saved(save).now_or_never().is_none());
        assert_eq!(set.wait_until_saved().now_or_never(), Some(Ok(())));
        let (loaded, file) = (DeletionSet::default(), file.into_inner());
        assert!(!loaded.load(&file[..file.len() - 1]) && !loaded.load(&[]));
        assert!(loaded.load(&file) && loaded.checksums().eq(set.checksums()));
    }
}
