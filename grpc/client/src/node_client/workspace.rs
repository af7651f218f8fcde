//! The Bazel workspace in which a command runs, and the imports in its rc files.

use crate::system::System;
use base::text::shell_word;
use std::{
    env, fs,
    path::{Path, PathBuf},
};

const ROOT_FILES: [&str; 4] = ["MODULE.bazel", "REPO.bazel", "WORKSPACE", "WORKSPACE.bazel"];

pub(crate) fn find_workspace() -> Option<PathBuf> {
    workspace_of(&env::current_dir().ok()?)
}

pub(crate) fn workspace_of(path: &Path) -> Option<PathBuf> {
    let is_root = |directory: &&Path| ROOT_FILES.iter().any(|name| directory.join(name).is_file());
    path.ancestors().find(is_root).map(Path::to_owned)
}

pub(crate) fn import_line(file: &Path) -> String {
    format!("try-import {}", bazel_word(&bazel_path(file)))
}

pub(crate) fn bazel_path(file: &Path) -> String {
    System::CURRENT.portable_path(&file.to_string_lossy()).into_owned()
}

pub(crate) fn has_line(file: &Path, line: &str) -> bool {
    let bytes = fs::read(file).unwrap_or_default();
    String::from_utf8_lossy(&bytes).lines().any(|other| other.trim() == line)
}

/// Quotes a word of a `.bazelrc` if needed. There, a backslash is an escape within quotes too.
pub(crate) fn bazel_word(word: &str) -> String {
    let is_plain = |letter: char| letter.is_ascii_alphanumeric() || "-_=:/.[]".contains(letter);
    if word.chars().all(is_plain) {
        word.to_owned()
    } else {
        shell_word(&word.replace('\\', r"\\"))
    }
}
