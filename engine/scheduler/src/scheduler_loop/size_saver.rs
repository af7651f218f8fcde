//! Saves the learned sizes when they have changed, on a thread of its own.

use crate::sizes::{file::SizeFile, table::SizeTable};
use std::{
    thread::{self, JoinHandle},
    time::Duration,
};

/// The shortest time between two saves.
const INTERVAL_MIN: Duration = Duration::from_secs(5);
/// A large table is saved less often, so that it takes no more than this of the disk's bandwidth.
const BYTES_PER_SECOND: u64 = 100 << 10;

pub(crate) struct SizeSaver {
    file: SizeFile,
    /// The table's cursor at the last save.
    saved: u64,
    next_save: Duration,
    thread: Option<JoinHandle<()>>,
}

impl SizeSaver {
    /// Also returns the saved table.
    pub(crate) fn open(file: SizeFile) -> (Self, SizeTable) {
        let table = file.load();
        let saved = table.cursor();
        (Self { file, saved, next_save: INTERVAL_MIN, thread: None }, table)
    }

    /// Starts a save if one is due, and the last one has ended.
    pub(super) fn tick(&mut self, table: &SizeTable, now: Duration) {
        if now >= self.next_save && self.thread.as_ref().is_none_or(JoinHandle::is_finished) {
            let bytes = self.start_save(table);
            self.next_save = now + INTERVAL_MIN.max(Duration::from_secs(bytes / BYTES_PER_SECOND));
        }
    }

    /// Saves the last changes, and waits for that.
    pub(super) fn finish(&mut self, table: &SizeTable) {
        self.wait();
        self.start_save(table);
        self.wait();
    }

    fn wait(&mut self) {
        // A panic of the thread has been reported already.
        drop(self.thread.take().map(JoinHandle::join));
    }

    /// Returns the size of the file; 0 if it is up to date.
    fn start_save(&mut self, table: &SizeTable) -> u64 {
        if table.cursor() == self.saved {
            return 0;
        }
        let (records, cursor) = table.changes_since(0, usize::MAX);
        let (file, bytes) = (self.file.clone(), records.len() as u64);
        let save = move || {
            if let Err(error) = file.save(&records) {
                tracing::warn!(%error, "can't save the learned sizes");
            }
        };
        self.thread = thread::Builder::new().name("sizes".to_owned()).spawn(save).ok();
        if self.thread.is_some() {
            self.saved = cursor;
        }
        bytes
    }
}
