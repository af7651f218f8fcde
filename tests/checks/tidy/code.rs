//! Rules about every Rust file: its first line, and what only some files may hold.

use crate::tidy::files::File;
use crate::tidy::source::{code, has_word, is_word, lines_where};

const COLUMNS_MAX: usize = 100;

/// Where unsafe code lives, and what it does that safe code cannot.
const UNSAFE_HOMES: [(&str, &str); 8] = [
    ("engine/allocator/src/lib.rs", "the global allocator"),
    ("engine/allocator/src/release.rs", "mi_collect and madvise(2)"),
    ("engine/sandbox/src/sys.rs", "system calls"),
    ("engine/sha256/src/cpu.rs", "calls of functions for instructions that not every CPU has"),
    ("engine/uring/src/lib.rs", "lending buffers to the kernel"),
    ("engine/uring/src/page_cache.rs", "cachestat(2)"),
    ("engine/uring/src/round_trip.rs", "TCP_INFO"),
    ("engine/uring/src/time_slices.rs", "sched_setattr(2)"),
];

/// What a person leaves behind for later; in two parts, so that this file has none.
const REMINDERS: [&str; 4] =
    [concat!("TO", "DO"), concat!("FIX", "ME"), concat!("X", "XX"), concat!("HA", "CK")];

fn rust(files: &[File]) -> impl Iterator<Item = &File> {
    files.iter().filter(|file| file.is_rust())
}

/// `path:line: what` for every such line.
fn at_lines(file: &File, lines: &[usize], what: &str) -> Vec<String> {
    lines.iter().map(|line| format!("{}:{line}: {what}", file.path)).collect()
}

/// Lines of more than [`COLUMNS_MAX`]: rustfmt breaks neither comments nor literals.
pub(crate) fn columns(files: &[File]) -> Vec<String> {
    let long = |line: &str| line.chars().count() > COLUMNS_MAX;
    let what = format!("more than {COLUMNS_MAX} columns");
    rust(files).flat_map(|file| at_lines(file, &lines_where(&file.text, long), &what)).collect()
}

/// Files that do not start with what they are for.
pub(crate) fn preface(files: &[File]) -> Vec<String> {
    rust(files)
        .filter(|file| !file.text.starts_with("//! "))
        .map(|file| format!("{}: must start with `//!` and what it is for", file.path))
        .collect()
}

/// Unsafe code away from its home.
pub(crate) fn unsafe_home(files: &[File]) -> Vec<String> {
    let word = |line: &str| has_word(line, "unsafe");
    let homes = UNSAFE_HOMES.map(|(home, _)| home);
    let what = format!("unsafe code lives in {} alone", homes.join(" and "));
    rust(files)
        .filter(|file| !homes.contains(&file.path.as_str()))
        .flat_map(|file| at_lines(file, &lines_where(&code(&file.text), word), &what))
        .collect()
}

/// Lints switched off: an expectation ends when it is met, an allowance never.
pub(crate) fn allows(files: &[File]) -> Vec<String> {
    let allow = |line: &str| {
        let line: String = line.split_whitespace().collect();
        line.match_indices("allow(").any(|(at, _)| {
            let before = &line[..at];
            before.ends_with("#[") || before.ends_with("#![") || before.contains("cfg_attr(")
        })
    };
    let what = "say #[expect(…, reason = \"…\")]";
    rust(files)
        .flat_map(|file| at_lines(file, &lines_where(&code(&file.text), allow), what))
        .collect()
}

/// Notes to oneself, in any file.
pub(crate) fn reminders(files: &[File]) -> Vec<String> {
    let reminder = |line: &str| REMINDERS.iter().any(|word| has_word(line, word));
    let debug =
        |line: &str| line.match_indices("dbg!").any(|(at, _)| !line[..at].ends_with(is_word));
    let mut broken = Vec::new();
    for file in files {
        broken.extend(at_lines(file, &lines_where(&file.text, reminder), "finish it, or leave it"));
        if file.is_rust() {
            let lines = lines_where(&code(&file.text), debug);
            broken.extend(at_lines(file, &lines, "prints for its author"));
        }
    }
    broken
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tidy::files::made_up;

    /// Runs `rule` on one file with `text`.
    fn check(rule: fn(&[File]) -> Vec<String>, path: &str, text: &str, expect: &[&str]) {
        let mut broken = rule(&[made_up(path, text)]);
        broken.retain(|line| !line.ends_with("needs no exception any more"));
        assert_eq!(broken, expect, "{path}: {text}");
    }

    #[test]
    fn a_long_line_is_found() {
        check(columns, "a.rs", &"→".repeat(COLUMNS_MAX), &[]);
        let long = format!("\n{}", "→".repeat(COLUMNS_MAX + 1));
        check(columns, "a.rs", &long, &["a.rs:2: more than 100 columns"]);
    }

    #[test]
    fn a_file_without_a_preface_is_found() {
        check(preface, "a.rs", "//! Counts things.\n", &[]);
        let expect = "a.rs: must start with `//!` and what it is for";
        check(preface, "a.rs", "use std::fs;\n", &[expect]);
    }

    #[test]
    fn unsafe_code_away_from_home_is_found() {
        let expect = "a.rs:2: unsafe code lives in engine/allocator/src/lib.rs and \
                      engine/allocator/src/release.rs and engine/sandbox/src/sys.rs and \
                      engine/sha256/src/cpu.rs and engine/uring/src/lib.rs and \
                      engine/uring/src/page_cache.rs and engine/uring/src/round_trip.rs and \
                      engine/uring/src/time_slices.rs alone";
        check(unsafe_home, "a.rs", "// unsafe\nunsafe { f() }\n", &[expect]);
        check(unsafe_home, "a.rs", "#![forbid(unsafe_code)]\n", &[]);
        for (home, _) in UNSAFE_HOMES {
            check(unsafe_home, home, "unsafe { f() }\n", &[]);
        }
    }

    #[test]
    fn a_silenced_lint_is_found() {
        let expect = "a.rs:1: say #[expect(…, reason = \"…\")]";
        check(allows, "a.rs", "#[allow(dead_code)]\n", &[expect]);
        check(allows, "a.rs", "#![ allow(dead_code)]\n", &[expect]);
        check(allows, "a.rs", "#[cfg_attr(test, allow(dead_code))]\n", &[expect]);
        check(allows, "a.rs", "#[expect(dead_code, reason = \"…\")]\nif allow(x) {}\n", &[]);
    }

    #[test]
    fn a_reminder_is_found() {
        let text = format!("a\n# {}: b\n", REMINDERS[0]);
        check(reminders, "a.yaml", &text, &["a.yaml:2: finish it, or leave it"]);
        check(reminders, "a.rs", "dbg!(x);\n", &["a.rs:1: prints for its author"]);
        check(reminders, "a.rs", "// dbg! is refused\n", &[]);
    }
}
