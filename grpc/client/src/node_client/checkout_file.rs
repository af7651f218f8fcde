//! The file in a checkout's `.ringforge` that imports the Bazel settings of a login.
//!
//! A checkout may be shared by several home directories, such as a host's and a container's. The
//! first to log in gets [`SHARED_NAME`]. Each other one, and every CI job, gets a file that is
//! named after a random ID of its home directory.

use crate::{
    node_client::{
        saved_login::{UNDO_FILE, login_directory},
        workspace::{find_workspace, has_line, import_line},
    },
    private_files::{create_private_directory, rewrite_file},
};
use anyhow::Context;
use std::{
    env,
    fs::{self, File},
    path::{Path, PathBuf},
};
use uuid::Uuid;

/// It has a `.gitignore` of its own.
pub(crate) const DIRECTORY: &str = ".ringforge";
pub(crate) const SHARED_NAME: &str = ".ringforge/bazelrc";
/// A CI job's login also applies to the workspaces up to this deep in its checkout.
pub(crate) const NESTING_MAX: usize = 4;
const ID_FILE: &str = ".id";
const LOCK_FILE: &str = ".lock";

/// Waits for other logins and logouts of this user, and gives the home directory its ID.
pub(crate) fn lock_logins() -> anyhow::Result<File> {
    let directory = login_directory()?;
    create_private_directory(&directory)?;
    let lock = File::create(directory.join(LOCK_FILE)).and_then(|it| it.lock().map(|()| it));
    let lock = lock.with_context(|| format!("can't lock {}", directory.display()))?;
    if home_id().is_nil() {
        rewrite_file(&directory.join(ID_FILE), &Uuid::new_v4().to_string())?;
    }
    Ok(lock)
}

/// Nil before the first login.
fn home_id() -> Uuid {
    let read = || fs::read_to_string(login_directory().ok()?.join(ID_FILE)).ok()?.parse().ok();
    read().unwrap_or_default()
}

pub(crate) fn private_name() -> String {
    format!("{DIRECTORY}/{}.bazelrc", home_id().simple())
}

/// The first lines of each file: its owner, and the end of the login for every project.
pub(crate) fn header() -> anyhow::Result<[String; 2]> {
    let owner = format!("# Written by `ringforge login` for {}", home_id().simple());
    Ok([owner, import_line(&login_directory()?.join(UNDO_FILE))])
}

/// A file of 1.1.0 names no owner.
fn is_own(file: &Path) -> bool {
    let is_unnamed = || fs::read(file).is_ok_and(|text| !text.starts_with(b"# Written by"));
    header()
        .is_ok_and(|[owner, undo]| has_line(file, &owner) || has_line(file, &undo) && is_unnamed())
}

/// This home directory's file in a checkout, if it has one.
pub(crate) fn existing(root: &Path) -> Option<PathBuf> {
    let shared = || Some(root.join(SHARED_NAME)).filter(|file| is_own(file));
    Some(root.join(private_name())).filter(|file| file.exists()).or_else(shared)
}

/// The file for a login that is not a CI job's.
pub(crate) fn name_in(root: &Path) -> String {
    let shared = root.join(SHARED_NAME);
    let is_shared = existing(root).map_or_else(|| !shared.exists(), |file| file == shared);
    if is_shared { SHARED_NAME.to_owned() } else { private_name() }
}

/// The file that applies to the working directory.
pub(crate) fn find() -> Option<PathBuf> {
    let (start, depth) = match find_workspace() {
        Some(root) => (root, NESTING_MAX),
        None => (env::current_dir().ok()?, usize::MAX),
    };
    let name = private_name();
    let mut above = start.ancestors().skip(1).take(depth).map(|directory| directory.join(&name));
    existing(&start).or_else(|| above.find(|file| file.exists()))
}
