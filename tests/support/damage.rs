//! Damages stored blobs, as a faulty disk would.

use bytes::Bytes;
use std::{
    fs::{self, File},
    io::ErrorKind,
    os::unix::fs::FileExt,
    path::Path,
};

/// Changes a byte in the middle of a blob, wherever it lies below `directory`. Returns in how many
/// files.
pub fn damage(directory: &Path, blob: &Bytes) -> usize {
    let mut count = 0;
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        let path = entry.path();
        if entry.file_type().expect("the type of a file").is_dir() {
            count += damage(&path, blob);
            continue;
        }
        let bytes = fs::read(&path).unwrap_or_default();
        if let Some(at) = bytes.windows(64).position(|window| window == &blob[..64]) {
            let middle = blob.len() / 2;
            let file = match File::options().write(true).open(&path) {
                // The node deletes the files of finished actions in the background.
                Err(error) if error.kind() == ErrorKind::NotFound => continue,
                opened => opened.expect("opening a stored file"),
            };
            // Several names can belong to one file.
            file.write_all_at(&[!blob[middle]], (at + middle) as u64).expect("writing a byte");
            count += 1;
        }
    }
    count
}
