//! Checks the directory of secrets for actions.

use anyhow::{Context, bail};
use config::{ImageRoot, SandboxSettings};
use std::{fs, path::Path};

/// Returns a line that describes the directory.
///
/// # Errors
/// The directory is unreadable, or actions would see it without a grant.
pub(crate) fn check_directory(
    directory: &Path,
    sandbox: &SandboxSettings,
) -> anyhow::Result<String> {
    let context = || format!("execution.secrets: {}", directory.display());
    let entries = fs::read_dir(directory).with_context(context)?.flatten();
    let count = entries.filter(|entry| entry.path().is_file()).count();
    let resolved = directory.canonicalize().with_context(context)?;
    let images = sandbox.images.iter().filter_map(|(_, root)| match root {
        ImageRoot::Directory(path) => Some(path),
        ImageRoot::Toolchain => None,
    });
    for visible in sandbox.toolchain.iter().chain(images) {
        if visible.canonicalize().is_ok_and(|visible| resolved.starts_with(visible)) {
            bail!(
                "{} is inside {}, which actions can read (sandbox.toolchain, sandbox.images); move \
                 it elsewhere",
                context(),
                visible.display()
            );
        }
    }
    Ok(format!("{count} in {}", directory.display()))
}
