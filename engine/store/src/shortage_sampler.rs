//! Measures a disk's free space while actions run on it, so that a short shortage is noticed too.
//!
//! A failed write leaves no trace, and scripts hide its error. But taking space takes time, so the
//! less there is left, the sooner the next measurement follows.

use crate::{
    disk_space_monitor::measure_free_space,
    shard::{SpaceUsage, StoreContext},
};
use runtime::file_system::FreeSpace;
use std::{convert::Infallible, sync::atomic::Ordering, thread, time::Duration};

/// Several times the rates at which programs take space. fallocate(2) reaches 700 GB/s on ext4,
/// and the sandbox checks only the calls of actions.
const BYTES_PER_MICROSECOND_MAX: u64 = 4 << 20;
const FILES_PER_MICROSECOND_MAX: u64 = 4;
/// The limits of the time between two measurements. One takes a few microseconds.
const PAUSE_MIN: Duration = Duration::from_micros(250);
const PAUSE_MAX: Duration = Duration::from_millis(100);
/// The runtime's timers may be a millisecond late, so shorter pauses block the thread.
const TIMER_PAUSE_MIN: Duration = Duration::from_millis(4);

/// Measures the disk whenever a [`SpaceWatch`](crate::disks::SpaceWatch) exists.
pub(crate) async fn sample_during_watches(usage: SpaceUsage, context: StoreContext) -> Infallible {
    loop {
        if usage.disk.watches.load(Ordering::SeqCst) == 0 {
            usage.disk.watch_started.notified().await;
        }
        // The monitor reports errors.
        let pause = measure_free_space(&usage, &context).map_or(PAUSE_MAX, pause_after);
        if pause < TIMER_PAUSE_MIN {
            thread::sleep(pause);
            tokio::task::yield_now().await;
        } else {
            tokio::time::sleep(pause).await;
        }
    }
}

/// A time in which no program takes all of `free`.
fn pause_after(free: FreeSpace) -> Duration {
    let for_files = free.files.map_or(u64::MAX, |files| files / FILES_PER_MICROSECOND_MAX);
    let microseconds = for_files.min(free.bytes / BYTES_PER_MICROSECOND_MAX);
    Duration::from_micros(microseconds).clamp(PAUSE_MIN, PAUSE_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_scarcer_of_bytes_and_inodes_decides_the_pause() {
        for (bytes, files, microseconds) in [
            (1 << 40, None, 100_000),
            (40 << 30, Some(1 << 30), 10_240),
            (40 << 30, Some(8000), 2000),
            (0, None, 250),
        ] {
            let free = FreeSpace { bytes, files, total_bytes: 0, total_files: 0 };
            assert_eq!(pause_after(free), Duration::from_micros(microseconds), "{free:?}");
        }
    }
}
