//! Prints the text of commands. It may contain names that clients or other servers chose, so
//! control characters are escaped here, whatever the command has done about them.

use anyhow::Context;
use base::text::{align_columns, escape_controls, format_duration, printable};
use protocol::invitation::Invitation;
use std::{
    io::{self, Write},
    time::Duration,
};

/// Writes text or JSON to standard output.
///
/// # Errors
/// Standard output is closed or full.
pub fn print_text(text: &str) -> anyhow::Result<()> {
    io::stdout().write_all(escape_controls(text).as_bytes()).context("printing")
}

/// Writes a message to standard error, each line with the name of the binary. An invitation
/// that a user has passed in the wrong place is left out.
pub fn print_message(message: &str) {
    for line in escape_controls(message).lines() {
        let has_token = |word: &str| Invitation::may_be_in(word) && word.contains('_');
        let words = line.split(' ').map(|word| if has_token(word) { "INVITATION" } else { word });
        let line = words.collect::<Vec<_>>().join(" ");
        // The reader may be gone: `ringforge check 2>&1 | head -1`.
        let _ = writeln!(io::stderr(), "ringforge: {line}");
    }
}

/// Joins the texts that are not empty.
pub(crate) fn paragraphs(texts: impl IntoIterator<Item = String>) -> String {
    texts.into_iter().filter(|text| !text.is_empty()).collect::<Vec<_>>().join("\n")
}

/// Aligns rows below their titles, and makes them printable. Empty without rows.
pub fn table<const N: usize>(titles: [&str; N], rows: impl Iterator<Item = [String; N]>) -> String {
    let rows = rows.map(|row| row.map(|cell| printable(&cell)));
    let rows: Vec<_> = [titles.map(str::to_owned)].into_iter().chain(rows).collect();
    if rows.len() > 1 { align_columns(&rows) } else { String::new() }
}

pub fn format_millis(millis: u64) -> String {
    format_duration(Duration::from_millis(millis))
}
