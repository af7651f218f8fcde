//! The builds on this node's disk. All functions block.
//!
//! The files (`events.rs`, `calls.rs`) are the truth. The index (`index.rs`) has a row for each
//! part of a build (`part.rs`), and serves lists, searches, retention and replication. A part's
//! files are written before its row, and removed before it. After a start, [`BuildStore::maintain`]
//! adds what the index lacks, so a lost or damaged index costs only time.

mod adoption;
mod calls;
mod events;
mod index;
mod part;
mod retention;
#[cfg(test)]
mod tests;

pub(crate) use self::{
    index::Placed,
    part::{EventPart, Key, Part},
    retention::{REFUSED_BUILDS_MAX, Retention},
};

use self::index::Index;
use crate::{io_status, now_ms};
use base::log_limiter::LogLimiter;
use cache::DiskRoot;
use parking_lot::{Mutex, MutexGuard};
use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicI64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};
use tonic::Status;

pub const EVENTS_DIRECTORY: &str = "invocations";
/// For the records of calls, and the index.
pub const RECORDS_DIRECTORY: &str = "builds";
/// Builds that can be written concurrently.
const WRITE_LOCKS: usize = 64;
/// How long a list waits for the index to be complete. Other nodes wait longer for this one.
const IMPORT_WAIT: Duration = Duration::from_secs(3);
/// Files that are imported in one transaction.
const IMPORT_BATCH: usize = 2000;
/// The pause of a maintenance step after it has failed.
const RETRY_MS: i64 = 60_000;

pub(crate) struct BuildStore {
    pub(crate) root: DiskRoot,
    /// The disk whose builds are on their way here.
    incoming: Mutex<Option<DiskRoot>>,
    events_directory: PathBuf,
    records_directory: PathBuf,
    node_id: Arc<str>,
    retention: Retention,
    index: Index,
    write_locks: [Mutex<()>; WRITE_LOCKS],
    /// When each step of [`Self::maintain`] may run again, in Unix milliseconds.
    resumes_ms: [AtomicI64; 3],
    started: Instant,
    warnings: LogLimiter,
}

impl BuildStore {
    /// Reads nothing yet.
    pub(crate) fn new(root: DiskRoot, node_id: Arc<str>, retention: Retention) -> Self {
        Self {
            index: Index::new(root.clone()),
            events_directory: root.path().join(EVENTS_DIRECTORY),
            records_directory: root.path().join(RECORDS_DIRECTORY),
            root,
            incoming: Mutex::default(),
            node_id,
            retention,
            write_locks: std::array::from_fn(|_| Mutex::new(())),
            resumes_ms: Default::default(),
            started: Instant::now(),
            warnings: LogLimiter::default(),
        }
    }

    /// The store that continues this one on another disk.
    pub(crate) fn successor(&self, root: DiskRoot) -> Self {
        let incoming = Mutex::new(Some(self.root.clone()));
        Self { incoming, ..Self::new(root, self.node_id.clone(), self.retention) }
    }

    pub(crate) fn close(&self) {
        self.index.close();
    }

    /// Completes the index, derives the files of streams that have ended, and applies retention.
    pub(crate) fn maintain(&self) {
        let steps = [Self::import_files, Self::index_ended_streams, Self::apply_retention];
        for (step, resumes_ms) in steps.into_iter().zip(&self.resumes_ms) {
            if now_ms() >= resumes_ms.load(Relaxed)
                && let Err(error) = step(self).and(self.commit())
            {
                // A damaged index has been discarded, and the first step rebuilds it right away.
                let is_first_damage = self.index.take_first_damage();
                resumes_ms.store(if is_first_damage { 0 } else { now_ms() + RETRY_MS }, Relaxed);
                tracing::warn!(%error, "the stored builds can't be maintained");
            }
        }
    }

    /// Makes the index's changes survive the end of the process.
    pub(crate) fn commit(&self) -> io::Result<()> {
        self.index.commit()
    }

    /// The next parts after `position`: all, or those that have changed since they were placed.
    pub(crate) fn parts(&self, position: i64, only_unplaced: bool) -> Result<Vec<Placed>, Status> {
        self.wait_for_index()?;
        self.index.placements(position, only_unplaced).map_err(io_status)
    }

    /// Remembers which nodes have a part, unless it has changed since. 0 means none.
    pub(crate) fn set_placement(&self, part: &Placed, placement: u64) -> Result<(), Status> {
        self.index.set_placement(part, placement).map_err(io_status)
    }

    fn import_files(&self) -> io::Result<()> {
        let Some(generation) = self.index.unchecked_generation()? else { return Ok(()) };
        // Only these rows can be behind their files, unless the power failed.
        for key in self.index.open_streams()? {
            let _writing = self.lock_for_writing(key);
            self.skip_unreadable(&self.event_path(key, "log"), self.current_events(key).map(drop));
        }
        self.index.serve_if_complete();
        self.import_directory(&self.events_directory, Self::import_event_file)?;
        self.import_directory(&self.records_directory, Self::import_record_file)?;
        self.index.finish_import(generation)
    }

    fn import_directory(
        &self,
        directory: &Path,
        import: fn(&Self, &str) -> io::Result<()>,
    ) -> io::Result<()> {
        let files = fs::read_dir(directory).into_iter().flatten().flatten();
        let names = files.filter_map(|file| file.file_name().into_string().ok());
        for (number, name) in names.enumerate() {
            self.skip_unreadable(&directory.join(&name), import(self, &name));
            self.index.pause_for_others();
            if number.is_multiple_of(IMPORT_BATCH) {
                self.commit()?;
            }
        }
        Ok(())
    }

    /// The file stays, because the next start may be able to read it.
    fn skip_unreadable(&self, path: &Path, outcome: io::Result<()>) {
        if let Err(error) = outcome
            && let Some(omitted) = self.warnings.admit(self.started.elapsed())
        {
            let path = path.display();
            tracing::warn!(%path, %error, omitted, "a file of a build can't be read");
        }
    }

    /// A list from an incomplete index would be wrong without saying so.
    fn wait_for_index(&self) -> Result<(), Status> {
        if self.incoming.lock().as_ref().is_some_and(|from| !from.is_retired()) {
            return Err(Status::unavailable("the node is moving its builds to another disk"));
        }
        if self.index.wait_until_served(IMPORT_WAIT).map_err(io_status)? {
            return Ok(());
        }
        Err(Status::unavailable("the node is still indexing its stored builds"))
    }

    fn lock_for_writing(&self, key: Key) -> MutexGuard<'_, ()> {
        self.write_locks[usize::from(key.0[0]) % WRITE_LOCKS].lock()
    }
}

/// A file that does not exist counts as removed.
fn remove_file(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        outcome => outcome,
    }
}

/// Removes what a crash has left of a file that was being replaced. A recent one may be in use.
fn remove_unfinished(path: &Path, age_min: Duration) -> io::Result<()> {
    let age = fs::metadata(path).and_then(|file| file.modified()).map(|time| time.elapsed());
    if matches!(age, Ok(Ok(age)) if age > age_min) { remove_file(path) } else { Ok(()) }
}
