//! The file that keeps learned sizes across restarts. Losing it only costs the next build its
//! estimates, so no error here stops a node. Versions without learned sizes ignore the file.

use crate::sizes::{SizeTable, samples::RECORD_BYTES, table::ENTRIES_MAX};
use base::state_file::replace_file_synced;
use std::{
    fs::File,
    io::{self, Read, Write},
    path::{Path, PathBuf},
};

const FILE_NAME: &str = "SIZES";
const FILE_BYTES_MAX: u64 = (ENTRIES_MAX * RECORD_BYTES) as u64;

/// The file of learned sizes. Its methods block.
#[derive(Clone, Debug)]
pub struct SizeFile(PathBuf);

impl SizeFile {
    /// The file in a data directory. The store must exist there before the first save.
    #[must_use]
    pub fn new(data_directory: &Path) -> Self {
        Self(data_directory.join(FILE_NAME))
    }

    /// The saved table, without corrupt entries; empty if there is no file.
    #[must_use]
    pub fn load(&self) -> SizeTable {
        let mut records = Vec::new();
        let read = File::open(&self.0)
            .and_then(|file| file.take(FILE_BYTES_MAX).read_to_end(&mut records));
        if let Err(error) = read
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!(path = %self.0.display(), %error, "can't read the learned sizes");
        }
        let mut table = SizeTable::new();
        table.merge(&records);
        table
    }

    /// Atomically replaces the file with `records`, which are all changes of a table:
    /// `table.changes_since(0, usize::MAX).0`.
    ///
    /// # Errors
    /// As write(2), fsync(2), rename(2).
    pub fn save(&self, records: &[u8]) -> io::Result<()> {
        replace_file_synced(&self.0, |file| file.write_all(records))
    }
}
