//! Starts the writeback of a growing file in small steps.
//!
//! Otherwise the next sync writes tens of megabytes at once. That takes a CPU for milliseconds,
//! and the writer waits for all of it when it finishes the file.

use crate::{executor, ring_file::RingFile};
use std::{
    cell::{Cell, RefCell},
    ops::Range,
};
use tokio::sync::oneshot::{Receiver, error::TryRecvError};
use uring::{Completion, FileOperation};

/// Writeback covers whole steps, so that it stays off the pages that the next append changes.
const STEP_BYTES: u64 = 1 << 20;
/// The most that one operation covers after the disk has fallen behind.
const RANGE_BYTES_MAX: u64 = 16 * STEP_BYTES;

/// How far the writeback of one file was started.
#[derive(Default)]
pub(crate) struct Writeback {
    end: Cell<u64>,
    /// At most one, because each takes a kernel worker while the device's queue is full.
    in_flight: RefCell<Option<Receiver<Completion>>>,
}

impl Writeback {
    /// Notes that the file has `length` bytes now. Failures are left to the next sync.
    pub(crate) fn advance(&self, file: RingFile, length: u64) {
        let Some(range) = next_range(self.end.get(), length) else { return };
        let mut in_flight = self.in_flight.borrow_mut();
        let has_ended = |last: &mut Receiver<_>| last.try_recv().err() != Some(TryRecvError::Empty);
        if in_flight.as_mut().is_none_or(has_ended) {
            let (position, length) = (range.start, (range.end - range.start) as u32);
            let operation = FileOperation::StartWriteback { position, length };
            *in_flight = Some(executor::start_on_ring(file, operation));
            self.end.set(range.end);
        }
    }
}

fn next_range(start: u64, length: u64) -> Option<Range<u64>> {
    let end = (length - length % STEP_BYTES).min(start + RANGE_BYTES_MAX);
    (start < end).then_some(start..end)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        executor::{IoBackend, spawn_executor},
        file_system::File,
    };
    use futures_lite::future::yield_now;
    use std::sync::Arc;

    const STEP: u64 = STEP_BYTES;

    #[test]
    fn ranges_are_whole_steps_and_limited() {
        for (start, length, expected) in [
            (0, STEP - 1, None),
            (0, STEP, Some(0..STEP)),
            (STEP, 2 * STEP - 1, None),
            (STEP, 4 * STEP + 1, Some(STEP..4 * STEP)),
            (STEP, 100 * STEP, Some(STEP..STEP + RANGE_BYTES_MAX)),
        ] {
            assert_eq!(next_range(start, length), expected, "{start} {length}");
        }
    }

    #[test]
    fn the_next_range_starts_when_the_last_has_ended() {
        let test = async || {
            let file = Arc::new(File::from(tempfile::tempfile().unwrap()));
            let writeback = Writeback::default();
            let advance = |length| {
                writeback.advance(RingFile::of(&file).unwrap(), length);
                writeback.end.get()
            };
            assert_eq!((advance(STEP), advance(3 * STEP)), (STEP, STEP));
            while advance(3 * STEP) == STEP {
                yield_now().await;
            }
            assert_eq!(writeback.end.get(), 3 * STEP);
            assert_eq!(writeback.in_flight.take().unwrap().await.unwrap().result.unwrap(), 0);
        };
        spawn_executor("core", IoBackend::IoUring, None, test).unwrap().join().unwrap();
    }
}
