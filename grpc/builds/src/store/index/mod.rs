//! The index of the stored builds: an SQLite database (`schema.sql`). This file has its life cycle,
//! `rows.rs` the statements about single parts, and `search.rs` the lists.
//!
//! Changes gather in one transaction until [`Index::commit`], so that running builds cause few disk
//! writes. A damaged database is deleted, and the store then imports its files again.

mod rows;
mod search;

pub(crate) use self::rows::Placed;
pub(super) use self::search::Search;

use crate::store::{RECORDS_DIRECTORY, remove_file};
use cache::DiskRoot;
use parking_lot::{Condvar, Mutex};
use rusqlite::{Connection, Error, ErrorCode, ffi::SQLITE_IOERR_READ};
use std::{
    io,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

/// A version that changes the schema uses another name.
pub(super) const FILE_NAME: &str = "index-1.sqlite";
/// An exclusive lock needs no memory mapping, through which a failing disk would kill the process.
const SETTINGS: &str = "PRAGMA locking_mode = EXCLUSIVE; PRAGMA journal_mode = WAL;
    PRAGMA synchronous = NORMAL; PRAGMA temp_store = MEMORY; PRAGMA cache_size = -4096;
    PRAGMA journal_size_limit = 8388608;";
/// The search texts of 1.0.0 lack the caller. That version takes any number above 0 as complete.
const ADD_CALLERS: &str = "UPDATE parts SET search_text = search_text || ' ' || lower(caller)
    WHERE caller GLOB '*:*'";
const STATEMENTS_CACHED: usize = 32;
const PAUSE: Duration = Duration::from_millis(5);

pub(super) struct Index {
    root: DiskRoot,
    path: PathBuf,
    is_closed: AtomicBool,
    connection: Mutex<Option<Connection>>,
    /// Threads that wait for the connection.
    waiting: AtomicUsize,
    /// Each running scan holds a clone.
    scans: Arc<()>,
    progress: Mutex<Progress>,
    progressed: Condvar,
    /// Whether a complete database was discarded.
    is_newly_damaged: AtomicBool,
}

#[derive(Default)]
struct Progress {
    /// Counts how often the database was opened.
    generation: u64,
    /// Whether any process has imported all files into this database.
    is_complete: bool,
    /// Whether that was done since it was opened.
    is_checked: bool,
    is_served: bool,
}

impl Index {
    pub(super) fn new(root: DiskRoot) -> Self {
        Self {
            path: root.path().join(RECORDS_DIRECTORY).join(FILE_NAME),
            root,
            is_closed: AtomicBool::new(false),
            connection: Mutex::default(),
            waiting: AtomicUsize::new(0),
            scans: Arc::default(),
            progress: Mutex::default(),
            progressed: Condvar::new(),
            is_newly_damaged: AtomicBool::new(false),
        }
    }

    /// Whether a database that had worked was discarded since the last call.
    pub(super) fn take_first_damage(&self) -> bool {
        self.is_newly_damaged.swap(false, Relaxed)
    }

    /// Lets go of the disk for good. A later index there imports the files again.
    pub(super) fn close(&self) {
        self.is_closed.store(true, Relaxed);
        *self.connection.lock() = None;
    }

    pub(super) fn commit(&self) -> io::Result<()> {
        self.with(|database| database.execute_batch("COMMIT"))
    }

    /// The argument for [`Self::finish_import`], if this process has yet to import the files.
    pub(super) fn unchecked_generation(&self) -> io::Result<Option<u64>> {
        self.with(|_| Ok(()))?;
        let progress = self.progress.lock();
        Ok((!progress.is_checked).then_some(progress.generation))
    }

    pub(super) fn serve_if_complete(&self) {
        let mut progress = self.progress.lock();
        progress.is_served = progress.is_complete;
        self.progressed.notify_all();
    }

    pub(super) fn finish_import(&self, generation: u64) -> io::Result<()> {
        self.with(|database| {
            let mut progress = self.progress.lock();
            if progress.generation == generation {
                if version(database)? == 1 {
                    database.execute_batch(ADD_CALLERS)?;
                }
                database.execute_batch("PRAGMA user_version = 2")?;
                (progress.is_complete, progress.is_checked) = (true, true);
            }
            Ok(())
        })?;
        self.serve_if_complete();
        Ok(())
    }

    /// Returns whether lists may use the index.
    pub(super) fn wait_until_served(&self, timeout: Duration) -> io::Result<bool> {
        self.with(|_| Ok(()))?;
        let is_waiting = |progress: &mut Progress| !progress.is_served;
        let mut progress = self.progress.lock();
        self.progressed.wait_while_for(&mut progress, is_waiting, timeout);
        Ok(progress.is_served)
    }

    /// For a long loop. The mutex is not fair, so on one CPU a query would wait a time slice for
    /// each of its statements.
    pub(super) fn pause_for_others(&self) {
        if self.waiting.load(Relaxed) > 0 {
            std::thread::sleep(PAUSE);
        }
    }

    /// For background work, which would halve the speed of a list or search on the same CPU.
    pub(super) fn pause_for_scans(&self) {
        if Arc::strong_count(&self.scans) > 1 {
            std::thread::sleep(PAUSE);
        }
    }

    /// Runs `work` in the current transaction.
    fn with<T>(&self, work: impl FnOnce(&Connection) -> rusqlite::Result<T>) -> io::Result<T> {
        self.waiting.fetch_add(1, Relaxed);
        let mut slot = self.connection.lock();
        self.waiting.fetch_sub(1, Relaxed);
        let database = match &mut *slot {
            Some(database) => database,
            None => slot.insert(self.open_or_replace()?),
        };
        let begun = if database.is_autocommit() { database.execute_batch("BEGIN") } else { Ok(()) };
        begun.and_then(|()| work(database)).map_err(|error| {
            if is_damage(&error) {
                *slot = None;
                self.discard(&error);
            } else if error.sqlite_error().is_some() {
                // The transaction may be lost, and the disk may be replaced.
                *slot = None;
            }
            self.io_error(&error)
        })
    }

    fn open_or_replace(&self) -> io::Result<Connection> {
        if self.is_closed.load(Relaxed) {
            return Err(io::Error::other("the builds have moved to another disk"));
        }
        self.root.create_directory(RECORDS_DIRECTORY)?;
        let opened = self.open().or_else(|error| {
            if !is_damage(&error) {
                return Err(error);
            }
            self.discard(&error);
            self.open()
        });
        opened.map_err(|error| self.io_error(&error))
    }

    fn open(&self) -> rusqlite::Result<Connection> {
        let database = Connection::open(&self.path)?;
        database.set_prepared_statement_cache_capacity(STATEMENTS_CACHED);
        database.execute_batch(SETTINGS)?;
        database.execute_batch(concat!("BEGIN;", include_str!("schema.sql"), "COMMIT;"))?;
        let is_complete = version(&database)? > 0;
        let mut progress = self.progress.lock();
        let (generation, is_served) = (progress.generation + 1, progress.is_served && is_complete);
        *progress = Progress { generation, is_complete, is_checked: false, is_served };
        Ok(database)
    }

    fn discard(&self, error: &Error) {
        // The first error of a broken disk says enough.
        let mut progress = self.progress.lock();
        if progress.is_complete || progress.generation == 0 {
            self.is_newly_damaged.store(true, Relaxed);
            let path = self.path.display();
            tracing::warn!(%path, %error, "the index of builds is damaged, and will be rebuilt");
        }
        *progress = Progress { generation: progress.generation + 1, ..Progress::default() };
        for path in [self.path.with_extension("sqlite-wal"), self.path.clone()] {
            // Opening it again reports the error.
            let _ = remove_file(&path);
        }
    }

    fn io_error(&self, error: &Error) -> io::Error {
        io::Error::other(format!("{}: {error}", self.path.display()))
    }
}

fn version(database: &Connection) -> rusqlite::Result<i64> {
    database.query_row("PRAGMA user_version", [], |row| row.get(0))
}

/// The index is derived data, so any error counts that a new file might not have.
fn is_damage(error: &Error) -> bool {
    use ErrorCode::{CannotOpen, DatabaseBusy, DiskFull, OutOfMemory, SystemIoFailure};
    let code = error.sqlite_error_code();
    !matches!(code, Some(CannotOpen | DatabaseBusy | DiskFull | OutOfMemory | SystemIoFailure))
        || error.sqlite_error().is_some_and(|error| error.extended_code.get() == SQLITE_IOERR_READ)
}
