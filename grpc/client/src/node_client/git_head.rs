//! The commit of a checkout, read from its files. A job's container may lack Git, and Git refuses a
//! checkout of another user.

use std::{fs, path::Path, process::Command};

pub(super) fn repository_of(directory: &Path) -> Option<&Path> {
    directory.ancestors().find(|parent| parent.join(".git").exists())
}

/// A text that changes with the commit. With reftable and without Git, any reference changes it.
pub(super) fn commit_of(checkout: &Path) -> Option<String> {
    let read = |file: &Path| Some(fs::read_to_string(file).ok()?.trim().to_owned());
    let root = repository_of(checkout)?;
    // Worktrees and submodules have a file that names their directory.
    let link = read(&root.join(".git"));
    let own = root.join(link.as_deref().map_or(Some(".git"), |it| it.strip_prefix("gitdir: "))?);
    let common = own.join(read(&own.join("commondir")).unwrap_or_default());
    let head = read(&own.join("HEAD"))?;
    let Some(name) = head.strip_prefix("ref: ") else { return Some(head) };
    let packed = || {
        let lines = read(&common.join("packed-refs"))?;
        let mut references = lines.lines().filter_map(|line| line.split_once(' '));
        references.find(|(_, other)| *other == name).map(|(commit, _)| commit.to_owned())
    };
    let of_git = || {
        let git =
            Command::new("git").args(["rev-parse", "HEAD"]).current_dir(root).output().ok()?;
        git.status.success().then(|| String::from_utf8_lossy(&git.stdout).trim().to_owned())
    };
    let tables = || {
        let list = |directory: &Path| read(&directory.join("reftable/tables.list"));
        Some(list(&own)? + &list(&common)?)
    };
    read(&common.join(name)).or_else(packed).or_else(of_git).or_else(tables)
}
