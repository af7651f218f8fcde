//! Which system calls of a simulated disk fail, and how often.

use base::random::SeededRandom;
use rustix::io::Errno;
use std::time::Duration;

/// System calls, grouped by the errors they can return.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SystemCall {
    /// open(2) of an existing file.
    Open,
    /// open(2) of a new file, with or without a name.
    Create,
    /// stat(2), readdir(3), statvfs(3), fchmod(2), futimens(2).
    Stat,
    /// pread(2).
    Read,
    /// preadv2(2) with RWF_NOWAIT.
    ReadCached,
    /// pwrite(2), ftruncate(2).
    Write,
    /// linkat(2), rename(2), unlink(2).
    Rename,
    /// fdatasync(2), fsync(2), syncfs(2).
    Sync,
}

/// The state of a whole disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum DiskCondition {
    #[default]
    Working,
    /// Every call fails.
    Failed,
    /// Every call that writes fails.
    ReadOnly,
    /// No background task runs.
    Hung,
}

/// How a call fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// With this error.
    Error(Errno),
    /// It reads or writes only a part.
    Partial,
}

/// The faults from now on. Frequencies are in thousandths.
#[derive(Clone, Debug)]
pub struct FaultPlan {
    /// At this call the process or the machine stops.
    pub halt_at: Option<u64>,
    /// This call fails.
    pub fail_at: Option<(u64, Fault)>,
    /// Calls other than syncs that fail.
    pub failed_calls: u64,
    /// Syncs that fail.
    pub failed_syncs: u64,
    /// Reads and writes that do only a part.
    pub partial_calls: u64,
    /// Reads that are not in the page cache.
    pub uncached_reads: u64,
    /// The longest time of a background task. Slow ones take fifty times as long.
    pub background_delay_max: Duration,
    pub slow_jobs: u64,
    /// Size of the disk in pages.
    pub disk_pages: u64,
    /// Hard links that one file can have.
    pub links_max: u32,
}

impl Default for FaultPlan {
    /// A disk without faults.
    fn default() -> Self {
        Self {
            halt_at: None,
            fail_at: None,
            failed_calls: 0,
            failed_syncs: 0,
            partial_calls: 0,
            uncached_reads: 200,
            background_delay_max: Duration::from_micros(500),
            slow_jobs: 0,
            disk_pages: 1 << 20,
            links_max: 65_000,
        }
    }
}

impl FaultPlan {
    pub(crate) fn draw_fault(&self, call: SystemCall, random: &mut SeededRandom) -> Option<Fault> {
        if call == SystemCall::ReadCached && random.chance_per_mille(self.uncached_reads) {
            return Some(Fault::Error(Errno::AGAIN));
        }
        if matches!(call, SystemCall::Read | SystemCall::ReadCached | SystemCall::Write)
            && random.chance_per_mille(self.partial_calls)
        {
            return Some(Fault::Partial);
        }
        let frequency =
            if call == SystemCall::Sync { self.failed_syncs } else { self.failed_calls };
        random.chance_per_mille(frequency).then(|| Fault::Error(random.choose(errors_of(call))))
    }
}

/// The errors that a call can return on a faulty disk.
const fn errors_of(call: SystemCall) -> &'static [Errno] {
    match call {
        SystemCall::Open => &[Errno::IO, Errno::MFILE, Errno::NFILE, Errno::NOMEM],
        SystemCall::Create => &[Errno::IO, Errno::NOSPC, Errno::DQUOT, Errno::MFILE, Errno::ROFS],
        SystemCall::Stat => &[Errno::IO, Errno::NOMEM],
        SystemCall::Read | SystemCall::ReadCached => &[Errno::IO, Errno::INTR],
        SystemCall::Write => &[Errno::IO, Errno::NOSPC, Errno::DQUOT, Errno::INTR],
        SystemCall::Rename => &[Errno::IO, Errno::NOSPC, Errno::MLINK, Errno::ROFS],
        SystemCall::Sync => &[Errno::IO, Errno::NOSPC, Errno::DQUOT],
    }
}
