//! The node and its commands.

mod commands;
mod node;

use crate::commands::Cli;
use clap::FromArgMatches;
use std::process::ExitCode;

/// Requests allocate many small, short-lived values: half of glibc's cost.
#[global_allocator]
static ALLOCATOR: allocator::CachingAllocator = allocator::CachingAllocator;

/// Reads the command line and runs the command that it names.
pub fn main() -> ExitCode {
    if std::env::args_os().nth(1).is_some_and(|first| first == sandbox::SPAWNER_ARGUMENT) {
        sandbox::spawner_main();
    }
    set_umask();
    abort_on_panic();
    let arguments = config::home::expand_arguments(std::env::args_os());
    let matches = commands::help::command_with_groups().get_matches_from(arguments);
    match commands::run(Cli::from_arg_matches(&matches).unwrap_or_else(|error| error.exit())) {
        Ok(code) => code,
        Err(error) => {
            commands::output::print_message(&format!("{error:#}"));
            ExitCode::FAILURE
        }
    }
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
