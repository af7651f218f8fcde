//! Selects the I/O backend of the data cores: io_uring if this process may use it, otherwise epoll.

use crate::check::machine::{MachineProblem, limit_text, raise_limit};
use config::IoBackendSetting;
use io_uring::{IoUring, Probe};
use runtime::executor::IoBackend;
use rustix::{io::Errno, process::Resource};
use std::{fs, io};

/// Locked memory for the io_uring instance of one core, in bytes.
const MEMLOCK_BYTES_MIN: u64 = 128 << 10;
/// Entries of the ring that is created only as a test.
const PROBE_ENTRIES: u32 = 8;
/// Reported instead of a check: a seccomp filter may kill a process that merely tries io_uring.
pub const EPOLL_CONFIGURED: &str = "not used, because server.io_backend is epoll";

/// The backend, and the line of the startup report that explains the choice.
///
/// # Errors
/// The setting demands io_uring, and this process cannot use it.
pub(crate) fn select_io_backend(
    setting: IoBackendSetting,
) -> Result<(IoBackend, String), MachineProblem> {
    if setting == IoBackendSetting::Epoll {
        return Ok((IoBackend::Epoll, EPOLL_CONFIGURED.to_owned()));
    }
    match raise_memlock_limit().and_then(|_| check_io_uring()) {
        Ok(text) if setting == IoBackendSetting::Glommio => {
            Ok((IoBackend::Glommio, format!("{text}, through glommio")))
        }
        Ok(text) => Ok((IoBackend::IoUring, text)),
        Err(problem) if setting == IoBackendSetting::Auto => {
            Ok((IoBackend::Epoll, with_fallback(problem).to_string()))
        }
        Err(problem) => Err(without_fallback(problem)),
    }
}

/// Adds to an obstacle to io_uring that the node works around it.
pub fn with_fallback(problem: MachineProblem) -> MachineProblem {
    let MachineProblem { what, remedy } = problem;
    MachineProblem::new(
        format!("{what}, so the node uses epoll"),
        format!("for io_uring, {remedy}"),
    )
}

/// Adds to an obstacle to io_uring which setting makes it an error.
pub fn without_fallback(problem: MachineProblem) -> MachineProblem {
    let MachineProblem { what, remedy } = problem;
    MachineProblem::new(what, format!("{remedy}; or set server.io_backend: auto to use epoll"))
}

/// Whether this process may use io_uring, and if not, what forbids it.
pub fn check_io_uring() -> Result<String, MachineProblem> {
    let Err(error) = try_io_uring() else { return Ok("usable".to_owned()) };
    let disabled = fs::read_to_string("/proc/sys/kernel/io_uring_disabled");
    let is_filtered = has_seccomp_filter();
    let is_denied = error.raw_os_error() == Some(Errno::PERM.raw_os_error());
    let remedy = match disabled.as_deref().map(str::trim) {
        Ok("2") => "set kernel.io_uring_disabled = 0 (sysctl)",
        Ok("1") if is_denied && !is_filtered => {
            "set kernel.io_uring_disabled = 0 (sysctl), or set kernel.io_uring_group to the node's \
             group"
        }
        _ if is_filtered => {
            "allow io_uring_setup, io_uring_enter and io_uring_register in the container's \
             seccomp profile"
        }
        _ => "run on Linux 5.8 or newer with CONFIG_IO_URING, and allow it in the security policy",
    };
    let filtered = if is_filtered { "; this process has a seccomp filter" } else { "" };
    Err(MachineProblem::new(format!("io_uring can't be used ({error}{filtered})"), remedy))
}

/// Makes each of the three system calls, because a filter may refuse any of them.
fn try_io_uring() -> io::Result<()> {
    let ring = IoUring::new(PROBE_ENTRIES)?;
    ring.submitter().register_probe(&mut Probe::new())?;
    ring.submit().map(drop)
}

pub(super) fn has_seccomp_filter() -> bool {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mode = status.lines().find_map(|line| line.strip_prefix("Seccomp:"));
    mode.is_some_and(|mode| mode.trim() == "2")
}

/// Raises the limit on locked memory, and checks that it suffices for io_uring.
pub fn raise_memlock_limit() -> Result<String, MachineProblem> {
    let memlock = raise_limit(Resource::Memlock);
    if memlock >= MEMLOCK_BYTES_MIN {
        return Ok(limit_text(memlock));
    }
    let what = format!(
        "locked memory is limited to {memlock} bytes and io_uring needs {MEMLOCK_BYTES_MIN} for \
         each data core"
    );
    let remedy = "raise the limit (ulimit -l 8192, LimitMEMLOCK=8M, or --ulimit memlock)";
    Err(MachineProblem::new(what, remedy))
}
