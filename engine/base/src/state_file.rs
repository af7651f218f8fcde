//! Replaces a file so that readers never see a part of it. A crash may leave a file with the
//! extension `new` beside it.

use std::{
    fs::{self, File},
    io::{self, Write},
    path::Path,
};

/// Nothing is synced, so a power failure may empty the file.
///
/// # Errors
/// As write(2), rename(2).
pub fn replace_file(path: &Path, content: &[u8]) -> io::Result<()> {
    replace(path, |file| file.write_all(content))
}

/// After a power failure the file has its old content, or all that `write` wrote.
///
/// # Errors
/// Those of `write`, and as fdatasync(2), rename(2).
pub fn replace_file_synced(
    path: &Path,
    write: impl FnOnce(&mut File) -> io::Result<()>,
) -> io::Result<()> {
    replace(path, |file| write(file).and_then(|()| file.sync_data()))
}

/// Replaces a file, also behind a symlink, and keeps its owner and mode. A new file is private.
/// The old content does not return after a power failure.
///
/// # Errors
/// As [`replace_file_synced`].
#[cfg(unix)]
pub fn rewrite_private_file(path: &Path, content: &str) -> io::Result<()> {
    use std::os::unix::fs::{MetadataExt, PermissionsExt, fchown};
    let path = fs::canonicalize(path).or_else(|_| std::path::absolute(path))?;
    let before = fs::metadata(&path).ok();
    replace_file_synced(&path, |file| {
        let mode = before.as_ref().map_or(0o600, MetadataExt::mode);
        file.set_permissions(fs::Permissions::from_mode(mode))?;
        if let Some(before) = &before {
            fchown(&*file, Some(before.uid()), Some(before.gid()))?;
        }
        file.write_all(content.as_bytes())
    })?;
    File::open(path.parent().unwrap_or(&path))?.sync_all()
}

/// On Windows the new file inherits the access list of its directory.
///
/// # Errors
/// As [`replace_file_synced`].
#[cfg(windows)]
pub fn rewrite_private_file(path: &Path, content: &str) -> io::Result<()> {
    let path = fs::canonicalize(path).or_else(|_| std::path::absolute(path))?;
    replace_file_synced(&path, |file| file.write_all(content.as_bytes()))
}

fn replace(path: &Path, write: impl FnOnce(&mut File) -> io::Result<()>) -> io::Result<()> {
    let unfinished = path.with_extension("new");
    let written = File::create(&unfinished).and_then(|mut file| write(&mut file));
    written.and_then(|()| fs::rename(&unfinished, path)).inspect_err(|_| {
        // It would take space on a full disk. An error means that it was never created.
        let _ = fs::remove_file(&unfinished);
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_write_leaves_only_the_old_file() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("state");
        replace_file(&path, b"old").unwrap();
        let fail = |file: &mut File| file.write_all(b"part").and(Err(io::Error::other("full")));
        assert!(replace_file_synced(&path, fail).is_err());
        assert_eq!(fs::read(&path).unwrap(), b"old");
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1);
    }
}
