//! Writes files and directories that hold secrets.

use crate::system_calls::create_private_directories;
use anyhow::Context;
use base::state_file::rewrite_private_file;
use std::path::Path;

pub fn create_private_directory(path: &Path) -> anyhow::Result<()> {
    let created = create_private_directories(path);
    created.with_context(|| format!("can't create {}", path.display()))
}

pub fn rewrite_file(path: &Path, content: &str) -> anyhow::Result<()> {
    rewrite_private_file(path, content).with_context(|| format!("can't write {}", path.display()))
}
