//! The Bazel workspace in which a command runs, and the imports in its rc files.

use crate::system::System;
use base::text::shell_word;
use std::{
    env, fs,
    path::{Path, PathBuf},
};

const ROOT_FILES: [&str; 4] = ["MODULE.bazel", "REPO.bazel", "WORKSPACE", "WORKSPACE.bazel"];
/// Directories of one depth that are searched for workspaces.
const LEVEL_DIRECTORIES_MAX: usize = 100_000;

pub(crate) fn find_workspace() -> Option<PathBuf> {
    workspace_of(&env::current_dir().ok()?)
}

fn is_root(directory: &Path) -> bool {
    ROOT_FILES.iter().any(|name| directory.join(name).is_file())
}

pub(crate) fn workspace_of(path: &Path) -> Option<PathBuf> {
    path.ancestors().find(|directory| is_root(directory)).map(Path::to_owned)
}

/// `root`, and the workspaces with a `.bazelrc` of their own up to `depth` directories below it.
pub(crate) fn workspaces_in(root: &Path, depth: usize) -> Vec<PathBuf> {
    let (mut found, mut level) = (vec![root.to_owned()], vec![root.to_owned()]);
    for _ in 0..depth {
        let entries = level.iter().flat_map(|parent| parent.read_dir().into_iter().flatten());
        let directories = entries.flatten().filter(|it| it.file_type().is_ok_and(|it| it.is_dir()));
        level = directories.map(|entry| entry.path()).take(LEVEL_DIRECTORIES_MAX).collect();
        found
            .extend(level.iter().filter(|it| it.join(".bazelrc").exists() && is_root(it)).cloned());
    }
    found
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
