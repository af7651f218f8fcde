//! Prints the text of commands. It may contain names that clients or other servers chose, so
//! control characters are escaped here, whatever the command has done about them.

use anyhow::Context;
use config::text::escape_controls;
use std::io::{self, Write};

/// Writes text or JSON to standard output.
///
/// # Errors
/// Standard output is closed or full.
pub(crate) fn print_text(text: &str) -> anyhow::Result<()> {
    io::stdout().write_all(escape_controls(text).as_bytes()).context("printing")
}

/// Writes a message to standard error, each line with the name of the binary.
pub(crate) fn print_message(message: &str) {
    for line in escape_controls(message).lines() {
        // The reader may be gone: `ringforge check 2>&1 | head -1`.
        let _ = writeln!(io::stderr(), "ringforge: {line}");
    }
}
