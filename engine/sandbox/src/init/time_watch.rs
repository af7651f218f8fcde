//! Notices when an action whose scratch directories are saved gives a file an old time.
//!
//! Tools take a file with the same path, size and time for unchanged. The node chooses the times
//! of what it stages, and new files get the current time. An action can get the time of a later
//! run's files only by setting it. It may delete the file again, so the init looks at each such
//! call before the kernel makes it.

use std::{
    fs::File,
    io::{self, ErrorKind},
    os::unix::fs::FileExt,
};

use nix::libc;
use rustix::time::{ClockId, clock_gettime};

use crate::{seccomp::file_times::TimeCall, spec::TimeReport};

/// The watch of one run.
pub(crate) struct TimeWatch {
    /// In the clock of file times, which lags behind the precise one.
    started_seconds: i64,
    pub(crate) report: TimeReport,
}

impl TimeWatch {
    pub(crate) fn new(has_listener: bool) -> Self {
        Self {
            started_seconds: clock_gettime(ClockId::RealtimeCoarse).tv_sec,
            report: TimeReport { has_unseen_call: !has_listener, ..TimeReport::default() },
        }
    }

    pub(crate) fn observe(&mut self, pid: u32, call: &TimeCall) {
        match read_seconds(pid, call) {
            Ok(Some(seconds)) if !self.is_current(seconds) => {
                let (first, last) = self.report.set_times.unwrap_or((seconds, seconds));
                self.report.set_times = Some((first.min(seconds), last.max(seconds)));
            }
            Ok(_) => {}
            Err(_) => self.report.has_unseen_call = true,
        }
    }

    fn is_current(&self, seconds: i64) -> bool {
        (self.started_seconds..=clock_gettime(ClockId::Realtime).tv_sec).contains(&seconds)
    }
}

/// The modification time that a stopped call sets. `None` for the current or the file's own.
fn read_seconds(pid: u32, call: &TimeCall) -> io::Result<Option<i64>> {
    let TimeCall::SetTime { address, has_nanoseconds } = *call else {
        return Err(ErrorKind::Unsupported.into());
    };
    let memory = File::open(format!("/proc/{pid}/mem"))?;
    let number = |address: u64| {
        let mut bytes = [0; 8];
        memory.read_exact_at(&mut bytes, address).map(|()| i64::from_ne_bytes(bytes))
    };
    let fraction = has_nanoseconds.then(|| number(address.wrapping_add(8))).transpose()?;
    let is_fixed = !matches!(fraction, Some(libc::UTIME_NOW | libc::UTIME_OMIT));
    is_fixed.then(|| number(address)).transpose()
}
