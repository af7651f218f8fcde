//! Replaces a file so that readers never see a part of it.

use std::{fs, io, path::Path};

/// Creates the directory if needed. A crash may leave a file with the extension `new`, and nothing
/// is synced.
pub(crate) fn replace_file(path: &Path, content: &[u8]) -> io::Result<()> {
    path.parent().map_or(Ok(()), fs::create_dir_all)?;
    let unfinished = path.with_extension("new");
    fs::write(&unfinished, content)?;
    fs::rename(unfinished, path)
}
