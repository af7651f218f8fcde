//! Divides the node's memory (`limits.memory_bytes_max`) between the index, requests and reports.
//!
//! 1. Code, threads and the caches of each core get a fixed amount.
//! 2. Request buffers get half of the rest, but no more than the data cores can use.
//! 3. Pages and queries about builds get a sixteenth of the rest, up to a limit.
//! 4. The index gets the remainder, but at most three quarters. The page cache has what is unused.
//! 5. Waiting uploads get what open uploads and the index leave of their shares.

use base::text::format_size;
use config::LimitSettings;
use net::transport::CoreBufferLimits;
use std::{fmt, fs};

const FIXED_BYTES: u64 = 64 << 20;
/// Its hot records and buffer pools.
const FIXED_BYTES_PER_CORE: u64 = 48 << 20;
/// A container may see all CPUs of a large machine, and have little memory.
const BYTES_PER_CORE_MIN: u64 = 256 << 20;
/// With this much, the other limits of a core are reached first.
const CORE_BUFFER_BYTES_MAX: u64 = 2 << 30;
/// With this much, the limits on concurrent pages and queries are reached first.
const REPORT_BYTES_MAX: u64 = 1 << 30;
/// An open upload has a window, a part of a message and a write buffer.
const UPLOAD_BYTES: u64 = 400 << 10;
/// A queued request may hold a small message.
const QUEUED_REQUEST_BYTES: u64 = 64 << 10;
/// A node that can't take this many uploads on each core is of no use to a build.
const UPLOADS_MIN: u64 = 16;

/// The shares of the node's memory, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct MemoryBudget {
    total: u64,
    /// Of all shards.
    pub(crate) index: u64,
    /// What pages and queries about builds may read.
    pub(crate) reports: u64,
    /// Of each data core.
    core_buffers: u64,
    /// What the index leaves.
    spare: u64,
    shards: u64,
}

impl MemoryBudget {
    pub(crate) fn new(limits: &LimitSettings, shards: u16) -> Self {
        Self::divide(total_bytes(limits), shards.into())
    }

    /// The number of data cores for which there is enough memory.
    pub(crate) fn cores_max(limits: &LimitSettings) -> usize {
        (total_bytes(limits) / BYTES_PER_CORE_MIN).max(1) as usize
    }

    /// For the windows of reads from the upstream, and again for those from peers. They fill only
    /// if their readers stall.
    pub(crate) fn upstream_windows(limits: &LimitSettings) -> u64 {
        total_bytes(limits) / 8
    }

    fn divide(total: u64, shards: u64) -> Self {
        let rest = total - (FIXED_BYTES + shards * FIXED_BYTES_PER_CORE).min(total / 2);
        let core_buffers = (rest / 2 / shards).min(CORE_BUFFER_BYTES_MAX);
        let reports = (rest / 16).min(REPORT_BYTES_MAX);
        let remainder = rest - reports - core_buffers * shards;
        let index = remainder.min(rest / 4 * 3);
        Self { total, index, reports, core_buffers, spare: remainder - index, shards }
    }

    /// Open uploads of one core, which may have half of its buffers.
    pub(crate) fn uploads_max(&self) -> usize {
        (self.core_buffers / 2 / UPLOAD_BYTES).max(UPLOADS_MIN) as usize
    }

    /// The memory of one core's uploads that wait while `open` ones are being stored.
    pub(crate) fn waiting_upload_bytes(&self, open: usize) -> usize {
        let unused = (self.core_buffers / 2).saturating_sub(open as u64 * UPLOAD_BYTES);
        (unused + self.spare / self.shards).min(CORE_BUFFER_BYTES_MAX) as usize
    }

    pub(crate) fn inbox_len_max(&self) -> usize {
        ((self.total / self.shards).max(BYTES_PER_CORE_MIN) / QUEUED_REQUEST_BYTES) as usize
    }

    /// Received bytes of one core's uploads that wait for the disk.
    pub(crate) const fn upload_queue_bytes(&self) -> u32 {
        (self.core_buffers / 16) as u32
    }

    pub(crate) const fn connection_buffers(&self) -> CoreBufferLimits {
        let sixteenth = (self.core_buffers / 16) as usize;
        CoreBufferLimits {
            message_bytes: 2 * sixteenth,
            waiting_bytes: 2 * sixteenth,
            window_growth_bytes: sixteenth,
        }
    }
}

impl fmt::Display for MemoryBudget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [total, index, buffers] =
            [self.total, self.index, self.core_buffers * self.shards].map(format_size);
        write!(f, "{total}: up to {index} for the index and {buffers} for requests")
    }
}

fn total_bytes(limits: &LimitSettings) -> u64 {
    match limits.memory_bytes_max {
        0 => machine_memory().unwrap_or(u64::MAX),
        bytes => bytes,
    }
}

/// The machine's memory, or the limit of this process's cgroup if that is lower.
pub(crate) fn machine_memory() -> Option<u64> {
    let text = fs::read_to_string("/proc/meminfo").ok()?;
    let line = text.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    let kibibytes: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
    let machine = kibibytes.saturating_mul(1024);
    Some(sandbox::own_memory_limit().map_or(machine, |limit| limit.min(machine)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_shares_fit_into_the_memory_of_any_machine() {
        // MiB in all and shards; MiB for the index, and uploads of one core.
        for (total, shards, index, uploads) in [
            (64, 1, 14, 20),
            (160, 1, 35, 51),
            (1 << 10, 1, 399, 583),
            (1 << 10, 64, 224, 16),
            (32 << 10, 4, 23_296, 2621),
            (512 << 10, 63, 390_900, 2621),
        ] {
            let budget = MemoryBudget::divide(total << 20, shards);
            assert_eq!((budget.index >> 20, budget.uploads_max()), (index, uploads), "{budget}");
            let shares = budget.index
                + budget.reports
                + budget.core_buffers * shards
                + budget.waiting_upload_bytes(uploads) as u64 * shards;
            assert!(shares < budget.total, "{budget}");
        }
        assert!(MemoryBudget::divide(u64::MAX, 1).index > 1 << 62);
    }
}
