//! The file that keeps learned sizes across restarts. Losing it only costs the next build its
//! estimates, so no error here stops a node. Versions without learned sizes ignore the file.

use crate::sizes::{
    samples::RECORD_BYTES,
    table::{ENTRIES_MAX, SizeTable},
};
use base::state_file::replace_file_synced;
use cache::StateDisk;
use std::{
    fs::File,
    io::{self, Read, Write},
};

const FILE_BYTES_MAX: u64 = (ENTRIES_MAX * RECORD_BYTES) as u64;

/// The file of learned sizes. Its methods block.
#[derive(Clone, Debug)]
pub struct SizeFile(pub(crate) StateDisk);

impl SizeFile {
    /// Its name on the state disk.
    pub const NAME: &str = "SIZES";

    /// The file on the state disk.
    #[must_use]
    pub const fn new(disk: StateDisk) -> Self {
        Self(disk)
    }

    /// The saved table, without corrupt entries; empty if there is no file.
    #[must_use]
    pub fn load(&self) -> SizeTable {
        let mut records = Vec::new();
        let path = self.0.current().path().join(Self::NAME);
        let read =
            File::open(&path).and_then(|file| file.take(FILE_BYTES_MAX).read_to_end(&mut records));
        if let Err(error) = read
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!(path = %path.display(), %error, "can't read the learned sizes");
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
        self.0
            .current()
            .with_path(Self::NAME, |path| replace_file_synced(path, |file| file.write_all(records)))
    }
}
