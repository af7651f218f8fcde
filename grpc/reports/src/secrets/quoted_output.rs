//! Finds the output of successful actions in Bazel's console, so that it can be withheld while the
//! errors and the output of failures stay readable.

use crate::terminal::without_escapes;
use std::{collections::HashSet, ops::Range};

/// Bazel quotes at most this much of an action's output by default.
pub const LOOK_BEHIND_BYTES: usize = 1 << 20;
const NOTICE: &str =
    "[withheld: the command of an action is gone, so its output can't be masked]\n";
/// Bazel prints this line before the output of an action that has succeeded.
const HEADER: &str = "INFO: From ";
/// It prints these before the log of any test.
const TEST_HEADERS: [&str; 2] = ["INFO: From Testing ", "==================== Test output for "];
/// Other lines do not end an output, because an action may have printed them.
const SUMMARY_LINES: [&str; 3] = ["INFO: Found ", "INFO: Analyzed ", "INFO: Elapsed time: "];

/// The byte ranges of those outputs. `is_from_start`: whether `log` begins where the console does.
/// Otherwise it may begin within an output.
pub fn find(log: &[u8], is_from_start: bool) -> Vec<Range<usize>> {
    let (mut ranges, mut failed_tests) = (Vec::<Range<usize>>::new(), HashSet::new());
    let (mut is_quoted, mut start) = (!is_from_start, 0);
    for line in log.split_inclusive(|byte| *byte == b'\n') {
        let (text, end) = (without_escapes(line), start + line.len());
        let text = without_timestamp(&text);
        if let Some(label) = TEST_HEADERS.iter().find_map(|header| text.strip_prefix(header)) {
            is_quoted = !failed_tests.contains(first_word(label));
        } else if text.starts_with(HEADER) {
            is_quoted = true;
        } else if let Some(label) = failed_test(text) {
            failed_tests.insert(label.to_owned());
            is_quoted = false;
        } else if is_error(text) || SUMMARY_LINES.iter().any(|line| text.starts_with(line)) {
            is_quoted = false;
        } else if is_quoted {
            match ranges.last_mut().filter(|last| last.end == start) {
                Some(last) => last.end = end,
                None => ranges.push(start..end),
            }
        }
        start = end;
    }
    ranges
}

/// Replaces each of the ordered `ranges` of `log` by a notice.
pub fn withhold(log: &[u8], ranges: &[Range<usize>]) -> Vec<u8> {
    let (mut shown, mut start) = (Vec::with_capacity(log.len()), 0);
    for range in ranges {
        shown.extend_from_slice(&log[start..range.start]);
        shown.extend_from_slice(NOTICE.as_bytes());
        start = range.end;
    }
    shown.extend_from_slice(&log[start..]);
    shown
}

/// `--show_timestamps` puts `(12:00:00) ` before Bazel's lines.
fn without_timestamp(line: &str) -> &str {
    let stamped = line.strip_prefix('(').and_then(|rest| rest.split_once(") "));
    stamped.filter(|(time, _)| time.contains(':')).map_or(line, |(_, rest)| rest)
}

fn first_word(text: &str) -> &str {
    text.split(' ').next().unwrap_or_default().trim_end_matches(':')
}

fn failed_test(line: &str) -> Option<&str> {
    line.strip_prefix("FAIL: ").filter(|rest| rest.starts_with(['/', '@'])).map(first_word)
}

/// Bazel's errors begin with the place in a BUILD or .bzl file.
fn is_error(line: &str) -> bool {
    let place = line.strip_prefix("ERROR: ").and_then(|rest| rest.split_once(": "));
    place.is_some_and(|(place, _)| {
        ["BUILD:", ".bazel:", ".bzl:"].iter().any(|it| place.contains(it))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_output_of_successful_actions_is_withheld() {
        // `*` is a withheld line, `|` ends a line, and `~` begins a log that was cut.
        for text in [
            "Loading:|INFO: Analyzed 1 target|INFO: Found 1 target...|a",
            "a|INFO: From Compiling a.cc:|*|INFO: From Linking b:|*|INFO: Found 2 targets...|b",
            "\x1b[1A\x1b[K\x1b[32mINFO: \x1b[0mFrom Compiling a.cc:\r|*",
            "(12:00:00) INFO: From a:|*|(12:00:01) ERROR: /w/BUILD:1:2: Compiling b failed: |b",
            "INFO: From a:|*|ERROR: C:/w/BUILD.bazel:1:2: Compiling b failed: |b",
            "FAIL: //:a (see a.log)|INFO: From Testing //:a (shard 1 of 2):|a",
            "FAIL: //:a (see a.log)|INFO: From Testing //:ab:|*|INFO: From Testing //:a:|a",
            "INFO: Found 1 test|==================== Test output for //:a:|*",
            "~*|INFO: Elapsed time: 1s|a",
        ] {
            let secret = "INFO: a|ERROR: b: c|FAIL: test_d|[1 / 2] e|hunter2";
            let lines = |text: &str| text.trim_start_matches('~').replace('|', "\n") + "\n";
            let log = lines(&text.replace('*', secret));
            let shown = withhold(log.as_bytes(), &find(log.as_bytes(), !text.starts_with('~')));
            assert_eq!(String::from_utf8(shown).unwrap(), lines(text).replace("*\n", NOTICE));
        }
    }
}
