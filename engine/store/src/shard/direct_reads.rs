//! Decides which reads of small blobs bypass the page cache (`docs/plan/0014-file-io.md`).
//!
//! A blob is read directly if it is not in the page cache, unless the page cache is likely to pay
//! off: its last read was direct too, or a neighbour was just read, so that readahead helps.

use crate::shard::{
    Shard,
    index::blob_entry::NO_SEGMENT,
    segments::format::{self, RecordLocation},
};
use base::{digest::Digest, trace};
use bytes::Bytes;
use std::cell::Cell;

/// A miss adds this to the score and a hit subtracts one, so it rises above a third of misses.
const MISS_SCORE: u8 = 2;
/// From this score on, reads are expected to miss.
const COLD_SCORE: u8 = 8;
const SCORE_MAX: u8 = 32;
/// Misses that are remembered to detect neighbours.
const RECENT_MISSES: usize = 8;
/// Records that begin within this distance are neighbours.
const NEIGHBOUR_BYTES_MAX: u32 = 32 * 1024;

/// What a write does with the page cache, or a read whose record is not in it.
#[derive(Clone, Copy)]
pub(crate) enum PageCache {
    Fill,
    MayBypass,
}

/// How the recent reads of a shard have fared in the page cache.
pub(crate) struct MissHistory {
    score: Cell<u8>,
    /// The latest first.
    recent: Cell<[RecordLocation; RECENT_MISSES]>,
}

impl Default for MissHistory {
    fn default() -> Self {
        let none = RecordLocation { segment: NO_SEGMENT, offset: 0 };
        Self { score: Cell::new(0), recent: Cell::new([none; RECENT_MISSES]) }
    }
}

impl MissHistory {
    /// Whether a read should not simply try the page cache, where a miss would start readahead.
    pub(crate) fn expects_miss(&self) -> bool {
        self.score.get() >= COLD_SCORE
    }

    pub(crate) fn count(&self, is_hit: bool) {
        let score = self.score.get();
        self.score.set(match is_hit {
            true => score.saturating_sub(1),
            false => (score + MISS_SCORE).min(SCORE_MAX),
        });
    }

    /// Remembers a miss, and returns whether a neighbour has missed recently.
    fn follows_neighbour(&self, record: RecordLocation) -> bool {
        let mut recent = self.recent.get();
        let is_neighbour = |other: &RecordLocation| {
            other.segment == record.segment
                && other.offset.abs_diff(record.offset) <= NEIGHBOUR_BYTES_MAX
        };
        let follows = recent.iter().any(is_neighbour);
        recent.copy_within(..RECENT_MISSES - 1, 1);
        recent[0] = record;
        self.recent.set(recent);
        follows
    }
}

impl Shard {
    /// A record of `length` bytes with its header and a valid checksum. `None` if it is to be read
    /// through the page cache.
    pub(crate) async fn read_record_directly(
        &self,
        digest: &Digest,
        record: RecordLocation,
        length: usize,
    ) -> Option<Bytes> {
        // The buffered read reports an error.
        let segment = self.segments.open(record.segment).await.ok()??;
        let position = record.header_position();
        let is_cached = self.env.disk.is_cached(&segment.file, position, length);
        let direct = if is_cached == Some(false) { segment.direct() } else { None };
        // Where direct reads are impossible, expecting a miss gains nothing.
        self.misses.count(direct.is_none());
        let direct = direct?;
        if self.misses.follows_neighbour(record)
            || !self.index.borrow_mut().get_mut(digest)?.toggle_direct_read()
        {
            return None;
        }
        let _span = trace::start_span_with_bytes("disk.read", length as u64);
        let read = async { Ok(direct.read(position, length).await) };
        let read = self.env.disk.wait_for(read).await.ok()??;
        format::verified_payload(&read, digest.hash()).map(|_| read)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn misses_are_expected_while_they_are_frequent() {
        let history = MissHistory::default();
        // In this order: the hits after each miss, and the result.
        for (hits, expects_miss) in [(3, false), (0, true), (1, true), (9, false), (1, true)] {
            for _ in 0..50 {
                history.count(false);
                (0..hits).for_each(|_| history.count(true));
            }
            assert_eq!(history.expects_miss(), expects_miss, "{hits}");
        }
    }

    #[test]
    fn neighbours_are_detected_among_other_misses() {
        let near = NEIGHBOUR_BYTES_MAX;
        for (segment, offset, others, follows) in [
            (1, 2 * near, 0, true),
            (1, 0, RECENT_MISSES - 1, true),
            (1, 0, RECENT_MISSES, false),
            (1, 2 * near + 1, 0, false),
            (2, near, 0, false),
        ] {
            let history = MissHistory::default();
            assert!(!history.follows_neighbour(RecordLocation { segment: 1, offset: near }));
            for segment in (100..).take(others) {
                assert!(!history.follows_neighbour(RecordLocation { segment, offset: near }));
            }
            assert_eq!(history.follows_neighbour(RecordLocation { segment, offset }), follows);
        }
    }
}
