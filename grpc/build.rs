//! Sets `RINGFORGE_VERSION` to the version and the commit, such as `1.0.0 (1a2b3c4d)`. The commit
//! is left out if the sources are neither a checkout nor from `git archive`.

use std::{path::Path, process::Command};

/// `git archive` replaces this with the commit; see `.gitattributes`.
const ARCHIVED_COMMIT: &str = "$Format:%H$";
const COMMIT_DIGITS: usize = 8;

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    let commit = if ARCHIVED_COMMIT.starts_with('$') {
        checked_out_commit()
    } else {
        Some(ARCHIVED_COMMIT.to_owned())
    };
    let suffix = commit.map(|commit| format!(" ({commit:.COMMIT_DIGITS$})")).unwrap_or_default();
    println!("cargo::rustc-env=RINGFORGE_VERSION={}{suffix}", env!("CARGO_PKG_VERSION"));
}

fn checked_out_commit() -> Option<String> {
    // The log of HEAD changes with every commit. Cargo would rebuild each time for a missing file.
    for name in ["HEAD", "logs/HEAD"] {
        let path = rev_parse(&["--git-path", name])?;
        if Path::new(&path).exists() {
            println!("cargo::rerun-if-changed={path}");
        }
    }
    rev_parse(&["HEAD"])
}

/// Names the repository, so that git does not find another one around a copy of the sources.
fn rev_parse(arguments: &[&str]) -> Option<String> {
    let mut git = Command::new("git");
    let output = git.args(["--git-dir", "../.git", "rev-parse"]).args(arguments).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
