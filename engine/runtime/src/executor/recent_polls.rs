//! Decides whether a task that serves requests waits among the transfers.
//!
//! Time alone would not do. Cold CPU caches, interrupts and page faults also slow down a small
//! request, and most of all on a busy core, where the next one must not wait behind all transfers.

use crate::executor::poll_times::TIME_SLICE;
use std::time::Duration;

/// Bytes that a poll of a transfer receives and sends at least.
const TRANSFER_BYTES_MIN: usize = 16 << 10;
/// How many of the last eight polls of a transfer are long.
const LONG_POLLS_MIN: u32 = 3;

/// Which of a task's last eight polls were long, one bit each.
#[derive(Default)]
pub(super) struct RecentPolls(u8);

impl RecentPolls {
    /// A poll is long if it takes a whole time slice, and moves much data or leaves work undone.
    pub(super) fn add(&mut self, time: Duration, socket_bytes: usize, has_yielded: bool) {
        let is_long = time >= TIME_SLICE && (socket_bytes >= TRANSFER_BYTES_MIN || has_yielded);
        self.0 = self.0 << 1 | u8::from(is_long);
    }

    pub(super) const fn are_long(&self) -> bool {
        self.0.count_ones() >= LONG_POLLS_MIN
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_task_whose_polls_stay_long_becomes_a_transfer() {
        let cases: [(&[u64], bool); 6] = [
            (&[20, 20, 20, 20, 20, 20, 20, 20, 5000], false),
            (&[20, 20, 150, 20, 20, 20, 150], false),
            (&[70, 70, 70, 70, 70, 70, 70, 70, 70, 70, 70, 5000], false),
            (&[200, 200, 200], true),
            (&[150, 5, 150, 5, 150, 5, 150, 5, 150, 5, 150, 5], true),
            (&[200, 200, 200, 200, 10, 10, 10, 10, 10, 10], false),
        ];
        let work = [(65_536, false, true), (0, true, true), (1_500, false, false)];
        for (micros, are_long) in cases {
            for (bytes, has_yielded, is_busy) in work {
                let mut polls = RecentPolls::default();
                for &time in micros {
                    polls.add(Duration::from_micros(time), bytes, has_yielded);
                }
                assert_eq!(polls.are_long(), are_long && is_busy, "{micros:?}, {bytes} bytes");
            }
        }
    }
}
