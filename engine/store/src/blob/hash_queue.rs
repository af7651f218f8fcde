//! Hashes the received pieces of several blobs in parallel. A CPU without SHA-256 instructions
//! hashes eight pieces in little more time than two.
//!
//! 1. The blobs of a batch join the queue when it arrives, together with other batches. An upload
//!    joins with its next pieces, and if there are other uploads it lets them do the same.
//! 2. The first task to need its hash hashes everything queued.
//! 3. Large amounts are hashed in several turns, one per poll of the core's loop, so that the core
//!    serves other requests in between.
//!
//! A single BLAKE3 blob saturates a CPU, so it has its own queue, and takes turns.

use base::digest::{Digest, DigestFunction, Hasher};
use bytes::Bytes;
use futures_lite::future::yield_now;
use runtime::executor::current_poll;
use std::{
    cell::{Cell, RefCell, RefMut},
    collections::VecDeque,
    rc::{Rc, Weak},
};

/// Bytes of one blob that are hashed in one turn.
const BLOB_TURN_BYTES_MAX: usize = 16 << 10;
/// After so many bytes of all blobs the others wait for the next turn. It is as much as eight blobs
/// side by side have, which take about one time slice.
const TURN_BYTES_MAX: usize = 8 * BLOB_TURN_BYTES_MAX;
/// So often do blobs wait for the next poll. One does not end while the core has requests.
const WAITS_MAX: u32 = 256;
/// Pieces are not cut into shorter ones: each costs as much as some hundred bytes.
const CUT_BYTES_MIN: usize = 4 << 10;

/// The blobs of one core that have bytes to hash. One that nobody waits for any more is dropped.
#[derive(Default)]
pub(crate) struct HashQueue {
    blobs: RefCell<Vec<Weak<RefCell<QueuedBlob>>>>,
    /// The poll in which blobs were hashed last ([`current_poll`]).
    last_poll: Cell<Option<u64>>,
    /// How often blobs have waited since.
    waits: Cell<u32>,
}

struct QueuedBlob {
    hasher: Hasher,
    /// The next pieces.
    pieces: VecDeque<Bytes>,
    /// Whether these are the last ones.
    is_complete: bool,
    /// Set after the last piece.
    digest: Option<Digest>,
    /// Whether there is something left to hash.
    is_queued: bool,
}

/// Hashes a blob that arrives in pieces, together with others.
pub(crate) struct QueuedHasher {
    queue: Rc<HashQueue>,
    blob: Rc<RefCell<QueuedBlob>>,
}

impl QueuedBlob {
    fn new(function: DigestFunction) -> Rc<RefCell<Self>> {
        let (hasher, pieces) = (Hasher::new(function), VecDeque::new());
        let blob = Self { hasher, pieces, is_complete: false, digest: None, is_queued: false };
        Rc::new(RefCell::new(blob))
    }

    /// Takes at most `length` bytes from the next piece; none after the last.
    fn take(&mut self, length: usize) -> Bytes {
        let Some(piece) = self.pieces.front_mut() else { return Bytes::new() };
        if piece.len() > length {
            return piece.split_to(length);
        }
        self.pieces.pop_front().unwrap_or_default()
    }
}

impl HashQueue {
    /// Adds a whole blob.
    pub(crate) fn add_blob(
        self: &Rc<Self>,
        function: DigestFunction,
        bytes: Bytes,
    ) -> QueuedHasher {
        let hasher = QueuedHasher::new(function, self.clone());
        hasher.blob.borrow_mut().is_complete = true;
        hasher.queue.add(&hasher.blob, [bytes]);
        hasher
    }

    fn add(&self, blob: &Rc<RefCell<QueuedBlob>>, pieces: impl IntoIterator<Item = Bytes>) {
        let mut queued = blob.borrow_mut();
        queued.pieces.extend(pieces);
        if !std::mem::replace(&mut queued.is_queued, true) {
            self.blobs.borrow_mut().push(Rc::downgrade(blob));
        }
    }

    /// Returns when all bytes that `blob` has in the queue are hashed.
    async fn hash(&self, blob: &RefCell<QueuedBlob>) {
        while blob.borrow().is_queued {
            if self.begins_turn(current_poll()) {
                self.hash_turn();
            }
            if blob.borrow().is_queued {
                yield_now().await;
            }
        }
    }

    fn begins_turn(&self, poll: Option<u64>) -> bool {
        let is_next = poll.is_none() || self.last_poll.replace(poll) != poll;
        let begins = is_next || self.waits.get() == WAITS_MAX;
        self.waits.set(if begins { 0 } else { self.waits.get() + 1 });
        begins
    }

    /// Hashes the next bytes of the first blobs in the queue. Those that have more go to its end.
    fn hash_turn(&self) {
        let mut waiting = self.blobs.take().into_iter();
        let (mut blobs, mut bytes) = (Vec::with_capacity(waiting.len()), 0);
        while bytes < TURN_BYTES_MAX
            && let Some(blob) = waiting.next()
        {
            let Some(blob) = blob.upgrade() else { continue };
            let length = blob.borrow().pieces.iter().map(Bytes::len).sum::<usize>();
            bytes += length.min(BLOB_TURN_BYTES_MAX);
            blobs.push(blob);
        }
        self.blobs.borrow_mut().extend(waiting);
        let mut queued: Vec<_> = blobs.iter().map(|blob| blob.borrow_mut()).collect();
        let mut left = BLOB_TURN_BYTES_MAX;
        while left > 0 {
            let next = queued.iter().filter_map(|blob| blob.pieces.front());
            let Some(shortest) = next.map(Bytes::len).min() else { break };
            // As much of each blob, so that none is hashed alone behind the others.
            let length = shortest.max(CUT_BYTES_MIN).min(left);
            left -= length;
            let pieces: Vec<_> = queued.iter_mut().map(|blob| blob.take(length)).collect();
            let hashers = queued.iter_mut().map(|blob| &mut blob.hasher);
            Hasher::update_each(hashers.zip(pieces.iter().map(|piece| &piece[..])));
        }
        finish_complete_blobs(&mut queued);
        drop(queued);
        let unfinished = blobs.iter().filter(|blob| blob.borrow().is_queued);
        self.blobs.borrow_mut().extend(unfinished.map(Rc::downgrade));
    }
}

/// Takes the blobs without further pieces out of the queue, and computes the digests of those that
/// are complete.
fn finish_complete_blobs(queued: &mut [RefMut<'_, QueuedBlob>]) {
    let mut complete = Vec::new();
    for blob in queued.iter_mut().filter(|blob| blob.pieces.is_empty()) {
        blob.is_queued = false;
        if blob.is_complete {
            complete.push(blob);
        }
    }
    let hashers = complete.iter().map(|blob| blob.hasher.clone()).collect();
    for (blob, digest) in complete.into_iter().zip(Hasher::finish_each(hashers)) {
        blob.digest = Some(digest);
    }
}

impl QueuedHasher {
    /// A hasher without any bytes.
    pub(crate) fn new(function: DigestFunction, queue: Rc<HashQueue>) -> Self {
        let queue = match function {
            DigestFunction::Sha256 => queue,
            DigestFunction::Blake3 => Rc::default(),
        };
        Self { queue, blob: QueuedBlob::new(function) }
    }

    /// Hashes the next pieces.
    pub(crate) async fn update(&self, pieces: impl Iterator<Item = Bytes>) {
        self.queue.add(&self.blob, pieces);
        // The shard has the queue, too. An upload that is alone with it has nobody to wait for.
        if Rc::strong_count(&self.queue) > 2 {
            yield_now().await;
        }
        self.queue.hash(&self.blob).await;
    }

    /// Bytes so far.
    pub(crate) fn size(&self) -> u64 {
        self.blob.borrow().hasher.size()
    }

    /// The digest of all bytes.
    pub(crate) async fn digest(&self) -> Digest {
        self.queue.hash(&self.blob).await;
        let blob = self.blob.borrow();
        blob.digest.unwrap_or_else(|| blob.hasher.clone().finish())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_lite::future::{block_on, poll_once};
    use futures_util::future::{join, join_all};
    use std::pin::pin;

    const SIZES: [usize; 7] =
        [0, 1, 64, 1000, BLOB_TURN_BYTES_MAX - 1, BLOB_TURN_BYTES_MAX, 200_000];

    fn blob(size: usize) -> Bytes {
        (0..size).map(|at| (at * 31 / 17) as u8).collect::<Vec<_>>().into()
    }

    #[test]
    fn a_poll_without_end_holds_up_no_blob() {
        let queue = HashQueue::default();
        let turns = (0..=2 * (WAITS_MAX + 1)).filter(|_| queue.begins_turn(Some(1))).count();
        assert_eq!((turns, queue.begins_turn(Some(3))), (3, true));
    }

    #[test]
    fn blobs_and_uploads_side_by_side_get_their_own_digests() {
        let queue = Rc::new(HashQueue::default());
        let functions = || DigestFunction::ALL.into_iter().cycle().zip(SIZES);
        let whole = functions().map(|(function, size)| queue.add_blob(function, blob(size)));
        let whole: Vec<_> = whole.collect();
        let whole = join_all(whole.iter().map(QueuedHasher::digest));
        let upload = async |function: DigestFunction, size: usize| {
            let hasher = QueuedHasher::new(function, queue.clone());
            for pieces in blob(size).chunks(100_000) {
                let pieces = pieces.chunks(1 + size / 7).map(Bytes::copy_from_slice);
                hasher.update(pieces).await;
            }
            assert_eq!(hasher.size(), size as u64);
            hasher.digest().await
        };
        let uploads = join_all(functions().map(|(function, size)| upload(function, size)));
        let expected: Vec<_> =
            functions().map(|(function, size)| function.digest(&blob(size))).collect();
        let (whole, uploads) = block_on(join(whole, uploads));
        assert_eq!((&whole, &uploads), (&expected, &expected));
        assert!(queue.blobs.borrow().is_empty());
    }

    #[test]
    fn much_is_hashed_in_turns_and_nothing_for_nobody() {
        let queue = Rc::new(HashQueue::default());
        let add = |size| queue.add_blob(DigestFunction::Sha256, blob(size));
        let (long, short) = (add(3 * BLOB_TURN_BYTES_MAX), add(7));
        drop(add(1_000_000));
        let mut digest = pin!(long.digest());
        assert_eq!(block_on(poll_once(&mut digest)), None);
        assert_eq!(short.blob.borrow().digest, Some(Digest::of(&blob(7))), "with the first turn");
        assert_eq!(block_on(poll_once(&mut digest)), None);
        assert_eq!(
            block_on(poll_once(&mut digest)),
            Some(Digest::of(&blob(3 * BLOB_TURN_BYTES_MAX)))
        );
    }

    #[test]
    fn a_turn_is_short_however_many_blobs_there_are() {
        let queue = Rc::new(HashQueue::default());
        let long = blob(BLOB_TURN_BYTES_MAX);
        let add = |_| queue.add_blob(DigestFunction::Sha256, long.clone());
        let blobs: Vec<_> = (0..20).map(add).collect();
        let hashed = || blobs.iter().filter(|one| one.blob.borrow().digest.is_some()).count();
        assert_eq!(block_on(blobs[0].digest()), Digest::of(&long));
        assert_eq!(hashed(), TURN_BYTES_MAX / BLOB_TURN_BYTES_MAX);
        assert_eq!(block_on(blobs[19].digest()), Digest::of(&long));
        assert_eq!(hashed(), 20);
    }

    #[test]
    fn an_upload_waits_for_others_only_if_there_are_any() {
        let queue = Rc::new(HashQueue::default());
        let alone = QueuedHasher::new(DigestFunction::Sha256, queue.clone());
        assert_eq!(block_on(poll_once(alone.update([blob(10)].into_iter()))), Some(()));
        let other = QueuedHasher::new(DigestFunction::Sha256, queue.clone());
        let mut first = pin!(alone.update([blob(20)].into_iter()));
        let mut second = pin!(other.update([blob(30)].into_iter()));
        assert_eq!(block_on(poll_once(&mut first)), None);
        assert_eq!(block_on(poll_once(&mut second)), None);
        assert_eq!(block_on(poll_once(&mut first)), Some(()));
        assert_eq!(other.size(), 30, "hashed with the first");
        assert_eq!(block_on(poll_once(&mut second)), Some(()));
    }
}
