//! Measures the tmpfs behind /tmp while an action runs. Compilers and `sort` delete their temporary
//! files when a write fails, so a look at the end would miss that.

use std::{os::fd::OwnedFd, time::Duration};

use crate::spec::{ScratchLimit, ScratchUse};

/// With less than this part of its bytes or inodes free, the tmpfs is nearly full.
const MARGIN_DIVISOR: u64 = 8;
/// Many times the rates at which a process fills a tmpfs.
const BYTES_PER_MICROSECOND_MAX: u64 = 32 << 10;
const INODES_PER_MICROSECOND_MAX: u64 = 4;
/// The limits of the time between two measurements.
const PAUSE_MIN: Duration = Duration::from_millis(2);
const PAUSE_MAX: Duration = Duration::from_millis(100);

/// Adds a measurement to `found`, and returns the time until the next one.
pub(crate) fn measure_scratch(scratch: &[OwnedFd], found: &mut ScratchUse) -> Duration {
    let Some(Ok(stat)) = scratch.first().map(rustix::fs::fstatvfs) else { return PAUSE_MAX };
    found.limit = found.limit.or(match (stat.f_bavail, stat.f_ffree) {
        (0, _) => Some(ScratchLimit::Bytes),
        (_, 0) => Some(ScratchLimit::Inodes),
        _ => None,
    });
    found.was_nearly_full |= stat.f_bavail < stat.f_blocks / MARGIN_DIVISOR
        || stat.f_ffree < stat.f_files / MARGIN_DIVISOR;
    let for_bytes = stat.f_bavail.saturating_mul(stat.f_frsize) / BYTES_PER_MICROSECOND_MAX;
    let microseconds = for_bytes.min(stat.f_ffree / INODES_PER_MICROSECOND_MAX);
    Duration::from_micros(microseconds).clamp(PAUSE_MIN, PAUSE_MAX)
}
