//! A layer on disk, in a form that any number of images can share:
//!
//! ```text
//! index   the entries of the archive, in order (postcard)
//! N       the content, mode and time of entry number N, if it is a file
//! ```
//!
//! No path of the archive is used here. [`crate::images::unpack`] replays the index into the root
//! file system of an image, with hard links to these files.

use crate::images::{
    archive::{Entry, EntryKind, read_entries},
    unpack::{ENTRY_BYTES, ReserveSpace, UnpackError, inner_path, times},
};
use rustix::fs::{Mode, fchmod, futimens};
use std::{
    fs::{self, File},
    io::{self, BufWriter, Read},
    path::{Path, PathBuf},
};

const INDEX_NAME: &str = "index";
const BUFFER_BYTES: u64 = 128 << 10;
/// Files, directories and links of one layer.
const ENTRIES_MAX: usize = 1_000_000;
/// Bytes of the paths and link targets of all entries, which are held in memory.
const PATH_BYTES_MAX: usize = 256 << 20;

/// Extracts an archive into an empty directory.
///
/// # Errors
/// [`UnpackError`]. The directory is unusable then.
pub(crate) fn extract_layer(
    archive: impl Read,
    directory: &Path,
    reserve: ReserveSpace<'_>,
) -> Result<(), UnpackError> {
    let (mut entries, mut path_bytes) = (Vec::new(), 0);
    read_entries(archive, |entry, content| {
        inner_path(&entry.path)?;
        path_bytes += entry.path.len() + entry.link.len();
        if entries.len() == ENTRIES_MAX || path_bytes > PATH_BYTES_MAX {
            let message =
                format!("a layer has more than {ENTRIES_MAX} files, or names that are too long");
            return Err(UnpackError::NoRoom(message));
        }
        if entry.kind == EntryKind::File {
            reserve(entry.size.saturating_add(ENTRY_BYTES))?;
            write_file(&file_path(directory, entries.len()), &entry, content)?;
        }
        entries.push(entry);
        Ok(())
    })?;
    let index = postcard::to_vec(&entries).map_err(io::Error::other)?;
    reserve(index.len() as u64 + 2 * ENTRY_BYTES)?;
    Ok(fs::write(directory.join(INDEX_NAME), index)?)
}

fn write_file(path: &Path, entry: &Entry, content: &mut dyn Read) -> io::Result<()> {
    let capacity = entry.size.min(BUFFER_BYTES) as usize;
    let mut file = BufWriter::with_capacity(capacity, File::create_new(path)?);
    io::copy(content, &mut file)?;
    let file = file.into_inner().map_err(io::IntoInnerError::into_error)?;
    fchmod(&file, Mode::from_raw_mode(if entry.is_executable { 0o755 } else { 0o644 }))?;
    Ok(futimens(&file, &times(entry.modified))?)
}

/// The entries of an extracted layer.
///
/// # Errors
/// As read(2), or the index is damaged.
pub(crate) fn read_index(directory: &Path) -> io::Result<Vec<Entry>> {
    postcard::from_bytes(&fs::read(directory.join(INDEX_NAME))?).map_err(io::Error::other)
}

/// Where an extracted layer has the content of an entry.
pub(crate) fn file_path(directory: &Path, number: usize) -> PathBuf {
    directory.join(number.to_string())
}
