//! Starts programs under a seccomp filter, as a container runtime does.

use seccompiler::{BpfProgram, SeccompAction, SeccompFilter};
use std::{panic::resume_unwind, thread};

/// io_uring_setup, io_uring_enter and io_uring_register, on every architecture.
pub const IO_URING_CALLS: [i64; 3] = [425, 426, 427];
/// What the default profiles of Docker and containerd return.
pub const REFUSE: SeccompAction = SeccompAction::Errno(1);

/// Runs `start` on a thread on which, and in whose child processes, `calls` meet with `action`.
pub fn with_filter<T: Send>(
    calls: &[i64],
    action: SeccompAction,
    start: impl FnOnce() -> T + Send,
) -> T {
    let rules = calls.iter().map(|&call| (call, Vec::new())).collect();
    let architecture = std::env::consts::ARCH.try_into().expect("a supported architecture");
    let filter = SeccompFilter::new(rules, SeccompAction::Allow, action, architecture);
    let filter = filter.and_then(BpfProgram::try_from).expect("a valid filter");
    let filtered = move || {
        seccompiler::apply_filter(&filter).expect("the filter is applied");
        start()
    };
    thread::scope(|scope| scope.spawn(filtered).join()).unwrap_or_else(|panic| resume_unwind(panic))
}
