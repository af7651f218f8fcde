//! A test that can't run on a machine says so and passes. `scripts/test --all` then fails, unless
//! the reason begins with "this kernel".

use std::io::{self, Write};

/// Reports that the current test, or a part of it, is skipped.
pub fn skip(reason: &str) {
    let thread = std::thread::current();
    // Unlike `println!`, this is also shown for a test that passes.
    let _ = writeln!(io::stdout(), "SKIPPED {}: {reason}", thread.name().unwrap_or("a test"));
}

/// Whether this process is root. If not, reports that the test is skipped.
#[must_use]
pub fn is_root() -> bool {
    let is_root = rustix::process::geteuid().is_root();
    if !is_root {
        skip("needs root");
    }
    is_root
}

/// Skips the rest of a test unless this process is root.
#[macro_export]
macro_rules! require_root {
    () => {
        if !$crate::is_root() {
            return;
        }
    };
}
