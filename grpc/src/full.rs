//! The start of the full binary, which can run a node.

use std::process::ExitCode;

/// Requests allocate many small, short-lived values: half of glibc's cost.
#[global_allocator]
static ALLOCATOR: allocator::CachingAllocator = allocator::CachingAllocator;

pub(crate) fn main(version: &'static str) -> ExitCode {
    if std::env::args_os().nth(1).is_some_and(|first| first == sandbox::SPAWNER_ARGUMENT) {
        sandbox::spawner_main();
    }
    set_umask();
    abort_on_panic();
    commands::main(version)
}

/// Other users read inputs, execution roots and blobs, so the umask of the shell that started the
/// node must not apply. The umask belongs to the process: set it once, before any thread starts.
fn set_umask() {
    rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o022));
}

/// A panic in any thread aborts the process. Without its core a shard would answer nobody, while a
/// restart takes a second.
fn abort_on_panic() {
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        report(panic);
        std::process::abort();
    }));
}
