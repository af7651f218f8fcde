//! One file or directory in the pool, and the record by which changes to it are found.

use crate::inputs::{
    directories::{DirectoryOwner, DirectoryRemoval},
    footprint::Footprint,
    input_cache::pool::{InputPool, check::Check},
    tree::{Node, Tree},
    tree_writer::InputTime,
};
use action::ExecError;
use parking_lot::Mutex;
use rustix::{
    fd::BorrowedFd,
    fs::{AtFlags, Stat},
    io::Errno,
};
use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

/// Identifies the state of an inode. The kernel sets the change time whenever the content, an
/// attribute or a name of the inode changes, and no call can set it back.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Stamp {
    inode: u64,
    /// In nanoseconds.
    pub(super) changed: i64,
}

impl Stamp {
    pub(super) const fn of(stat: &Stat) -> Self {
        let changed = stat.st_ctime.wrapping_mul(1_000_000_000);
        Self { inode: stat.st_ino, changed: changed.wrapping_add(stat.st_ctime_nsec as i64) }
    }

    pub(super) fn at(parent: BorrowedFd<'_>, name: &str) -> Result<Self, Errno> {
        Ok(Self::of(&rustix::fs::statat(parent, name, AtFlags::SYMLINK_NOFOLLOW)?))
    }
}

/// What the node has written for a [`Node`].
#[derive(Debug, Default)]
pub(super) struct Record {
    pub(super) stamp: Stamp,
    /// For each entry of a directory, in the order of its [`Tree`]; `None` if it is missing.
    pub(super) entries: Vec<Option<Record>>,
    /// Whether something below the directory is missing, or its times and stamp are outdated.
    pub(super) is_incomplete: bool,
    /// Whether it came from the pool.
    pub(super) is_reused: bool,
}

impl Record {
    pub(super) fn of_leaf(stamp: Stamp) -> Self {
        Self { stamp, ..Self::default() }
    }

    /// The names, nodes and records of the entries of a directory.
    pub(super) fn entries_of<'a>(
        &'a mut self,
        tree: &'a Tree,
    ) -> impl Iterator<Item = (&'a str, &'a Node, &'a mut Option<Self>)> {
        let entries = tree.entries.iter().zip(&mut self.entries);
        entries.map(|(entry, record)| (&*entry.name, &entry.node, record))
    }
}

/// Times of the node's clock, each the earliest of all files.
#[derive(Clone, Copy, Debug)]
pub(super) struct Age {
    pub(super) created: Duration,
    /// When the files were last looked up in the store.
    pub(super) leased: Duration,
}

#[derive(Debug)]
pub(super) struct Part {
    /// Its name in the pool's directory. Later parts have higher numbers.
    pub(super) id: u64,
    pub(super) node: Node,
    pub(super) owner: DirectoryOwner,
    pub(super) time: InputTime,
    pub(super) footprint: Footprint,
    pub(super) age: Age,
    pub(super) released: Duration,
    /// Whether more than one action has used it.
    pub(super) is_reused: bool,
    /// Changes only while `record` is locked.
    pub(super) is_checked: AtomicBool,
    /// `None` once the part has left the pool's directory.
    pub(super) record: Mutex<Option<Record>>,
}

impl Part {
    /// Removes the changes of the last action, unless another thread is working on the part.
    pub(super) fn check_unless_busy(&self, pool: &InputPool) {
        if let Some(mut record) = self.record.try_lock() {
            self.check(&mut record, pool, self.owner, self.time);
        }
    }

    /// Checks the part, gives it `owner` and `time`, and renames it. `None` if it is unusable.
    pub(super) fn move_to(
        &self,
        pool: &InputPool,
        owner: DirectoryOwner,
        time: InputTime,
        parent: BorrowedFd<'_>,
        name: &str,
    ) -> Option<Record> {
        let mut record = self.record.lock();
        self.check(&mut record, pool, owner, time);
        record.as_ref()?;
        if rustix::fs::renameat(&pool.directory, self.id.to_string(), parent, name).is_err() {
            self.delete(&mut record, pool);
        }
        record.take()
    }

    pub(super) fn remove(&self, pool: &InputPool) {
        self.delete(&mut self.record.lock(), pool);
    }

    /// Discards the part if it is unusable or can't be checked.
    fn check(
        &self,
        record: &mut Option<Record>,
        pool: &InputPool,
        owner: DirectoryOwner,
        time: InputTime,
    ) {
        let new_time = Some(time).filter(|time| *time != self.time);
        let new_owner = Some(owner).filter(|owner| owner.uid != self.owner.uid);
        if let Some(staged) = record
            && (new_owner.is_some()
                || new_time.is_some()
                || !self.is_checked.load(Ordering::Relaxed))
        {
            let name = self.id.to_string();
            match Check::run(pool, new_owner, new_time, &name, &self.node, staged) {
                Ok(true) => self.is_checked.store(true, Ordering::Relaxed),
                // An action may be waiting for the lock, so delete the files in the background.
                Ok(false) | Err(_) => {
                    match pool.trash.directory().move_in(&pool.directory, &name) {
                        Ok(()) => *record = None,
                        Err(_) => self.delete(record, pool),
                    }
                }
            }
        }
    }

    fn delete(&self, record: &mut Option<Record>, pool: &InputPool) {
        if record.take().is_some()
            && let Err(error) = delete_entry(pool, &self.id.to_string())
        {
            tracing::warn!(part = self.id, %error, "can't remove pooled inputs");
        }
    }
}

fn delete_entry(pool: &InputPool, name: &str) -> Result<(), ExecError> {
    match rustix::fs::unlinkat(&pool.directory, name, AtFlags::empty()) {
        Err(Errno::ISDIR) => {
            DirectoryRemoval::new(pool.directory.try_clone()?, name, &mut || Ok(()))?.run()
        }
        other => Ok(other?),
    }
}
