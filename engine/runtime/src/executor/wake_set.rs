//! Tells an executor which of its tasks other threads have woken.
//!
//! Both sides are wait-free. In a lock-free queue the receiver waits for a sender that has claimed
//! a slot, so a sender that loses its CPU at that moment stops the core for milliseconds.

use std::sync::atomic::{AtomicU64, Ordering};

const WORD_BITS: usize = u64::BITS as usize;
/// Keys that differ by a multiple of this share a bit.
const BITS: usize = WORD_BITS * WORD_BITS;

/// A set of keys with false positives.
pub(super) struct WakeSet {
    /// One bit for each word that may have a bit set.
    summary: AtomicU64,
    words: [AtomicU64; WORD_BITS],
}

impl WakeSet {
    pub(super) const fn new() -> Self {
        Self { summary: AtomicU64::new(0), words: [const { AtomicU64::new(0) }; WORD_BITS] }
    }

    pub(super) fn insert(&self, key: usize) {
        let word = key % BITS / WORD_BITS;
        self.words[word].fetch_or(1 << (key % WORD_BITS), Ordering::Release);
        self.summary.fetch_or(1 << word, Ordering::Release);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.summary.load(Ordering::Relaxed) == 0
    }

    /// Empties the set, and visits the keys below `end` that may have been inserted.
    pub(super) fn drain(&self, end: usize, mut visit: impl FnMut(usize)) {
        for word in take_bits(&self.summary) {
            for bit in take_bits(&self.words[word]) {
                (word * WORD_BITS + bit..end).step_by(BITS).for_each(&mut visit);
            }
        }
    }
}

/// Clears a word, and returns the positions of the bits that were set.
fn take_bits(word: &AtomicU64) -> impl Iterator<Item = usize> {
    let mut bits = word.swap(0, Ordering::Acquire);
    std::iter::from_fn(move || {
        let lowest = (bits != 0).then_some(bits.trailing_zeros() as usize)?;
        bits &= bits - 1;
        Some(lowest)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_drain_visits_each_inserted_key_once_and_those_that_share_its_bit() {
        let cases: [(&[usize], usize, &[usize]); 4] = [
            (&[], 100, &[]),
            (&[64, 0, 63, 64, 4095], BITS, &[0, 63, 64, 4095]),
            (&[BITS + 7], 2 * BITS + 7, &[7, BITS + 7]),
            (&[7, BITS + 7], 2 * BITS + 8, &[7, BITS + 7, 2 * BITS + 7]),
        ];
        for (inserted, end, expected) in cases {
            let (set, mut visited) = (WakeSet::new(), Vec::new());
            inserted.iter().for_each(|&key| set.insert(key));
            assert_eq!(set.is_empty(), inserted.is_empty());
            set.drain(end, |key| visited.push(key));
            assert!(set.is_empty());
            set.drain(end, |key| visited.push(key));
            assert_eq!(visited, expected);
        }
    }
}
