//! [`PendingWrites`]: blobs that this node is writing, and that other nodes can't find yet.
//!
//! A write stores a blob on this node before it reaches a replica. A client that found it here in
//! between would then miss it through another node, so such a response waits for the write.

use base::digest::Digest;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicU64, AtomicUsize, Ordering::SeqCst},
};
use tokio::sync::watch;

/// The end of each write, by its blobs and its number.
type Writes = BTreeMap<(Digest, u64), watch::Receiver<()>>;

/// The blobs with one first byte of the hash. Most reads see that it is empty without locking it.
#[derive(Default)]
struct Bucket {
    len: AtomicUsize,
    writes: Mutex<Writes>,
}

impl Bucket {
    fn change(&self, change: impl FnOnce(&mut Writes)) {
        let mut writes = self.writes.lock();
        change(&mut writes);
        self.len.store(writes.len(), SeqCst);
    }
}

/// The writes of all threads. The limits on requests in flight also limit its size.
pub(crate) struct PendingWrites {
    buckets: [Bucket; 256],
    next_number: AtomicU64,
}

impl Default for PendingWrites {
    fn default() -> Self {
        Self { buckets: std::array::from_fn(|_| Bucket::default()), next_number: 0.into() }
    }
}

impl PendingWrites {
    fn bucket(&self, digest: &Digest) -> &Bucket {
        &self.buckets[usize::from(digest.hash()[0])]
    }

    /// Registers a write. Call this before the store has the blobs.
    pub(super) fn begin(&self, digests: Vec<Digest>) -> PendingWrite<'_> {
        let (number, (end, ended)) = (self.next_number.fetch_add(1, SeqCst), watch::channel(()));
        for digest in &digests {
            self.bucket(digest)
                .change(|writes| _ = writes.insert((*digest, number), ended.clone()));
        }
        PendingWrite { all: self, digests, number, _end: end }
    }

    /// The end of the current writes of these blobs, if there are any. Call this after the store
    /// has responded.
    pub(super) fn end_of(&self, digests: &[Digest]) -> Option<BoxFuture<'static, ()>> {
        let mut ends = Vec::new();
        for digest in digests.iter().filter(|digest| self.bucket(digest).len.load(SeqCst) > 0) {
            let writes = self.bucket(digest).writes.lock();
            let of_blob = writes.range((*digest, 0)..=(*digest, u64::MAX));
            ends.extend(of_blob.map(|(_, ended)| ended.clone()));
        }
        if ends.is_empty() {
            return None;
        }
        Some(Box::pin(async move {
            for mut ended in ends {
                // Nothing is ever sent, so this returns when the write is dropped.
                let _ = ended.changed().await;
            }
        }))
    }
}

/// One write. It ends when this is dropped.
pub(super) struct PendingWrite<'a> {
    all: &'a PendingWrites,
    digests: Vec<Digest>,
    number: u64,
    _end: watch::Sender<()>,
}

impl Drop for PendingWrite<'_> {
    fn drop(&mut self) {
        for digest in &self.digests {
            self.all.bucket(digest).change(|writes| _ = writes.remove(&(*digest, self.number)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;

    #[test]
    fn a_reader_waits_for_the_earlier_writes_of_its_blobs_only() {
        let (all, [x, y, z]) =
            (PendingWrites::default(), [b"x", b"y", b"z"].map(|b| Digest::of(b)));
        let (first, second) = (all.begin(vec![x, y, x]), all.begin(vec![x]));
        assert!(all.end_of(&[z]).is_none());
        let mut end = all.end_of(&[z, x]).unwrap();
        let later = all.begin(vec![x]);
        drop(first);
        assert!(all.end_of(&[y]).is_none() && (&mut end).now_or_never().is_none());
        drop(second);
        assert!(end.now_or_never().is_some());
        drop(later);
        assert!(all.buckets.iter().all(|bucket| bucket.writes.lock().is_empty()));
    }
}
