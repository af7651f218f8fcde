//! Builds an exec root from the parts of the pool.
//!
//! 1. From the root down, rename the closest part into each place that needs one. Remove the
//!    entries that differ, create the missing directories, and list the missing files.
//! 2. Write those files and the missing symlinks, and stamp all that has changed.
//! 3. Make sure that any later change gets a later time than these stamps.

use crate::inputs::{
    counts::ActionInputCounts,
    directories::{DirectoryOwner, create_directory, open_directory},
    file_source::FileSource,
    input_cache::pool::{
        InputPool, PooledRoot,
        part::{Age, Record, Stamp},
    },
    reused_inodes::InodeState,
    trash::TrashDir,
    tree::{Entry, Node, Tree},
    tree_reader::renew_leases,
    tree_writer::{InputTime, TreeWriter},
};
use action::ExecError;
use base::digest::Digest;
use cache::Cas;
use rustix::fd::{AsFd, BorrowedFd, OwnedFd};
use sandbox::FileUser;
use std::{
    sync::{Arc, atomic::Ordering},
    thread,
    time::Duration,
};

/// Parts that are tried for one entry. A part is unusable if its last action has changed it.
const CANDIDATES_MAX: usize = 3;

/// Before Linux 6.13, file times advance only with the kernel's tick, every 1 to 10 ms.
const TICK_POLL_INTERVAL: Duration = Duration::from_micros(500);
const TICK_POLLS_MAX: usize = 40;

impl InputPool {
    /// Creates the exec root `name` with the inputs `tree`. Returns `None` if they can't go back to
    /// the pool afterwards.
    ///
    /// # Errors
    /// `MissingBlobs` with some missing files, `Store`, `Disk`.
    pub(crate) fn assemble(
        &self,
        name: &str,
        tree: &Arc<Tree>,
        owner: DirectoryOwner,
        time: InputTime,
        blobs: &Cas,
        counts: &mut ActionInputCounts,
    ) -> Result<Option<PooledRoot>, ExecError> {
        let generation = self.store.loss_generation();
        let now = self.clock.now();
        let mut placement = Placement {
            pool: self,
            owner,
            time,
            age: Age { created: now, leased: now },
            trash: self.trash.directory(),
            missing_files: Vec::new(),
            counts,
        };
        let mut record = placement.add_directory(self.exec_roots.as_fd(), name, tree)?;
        let Placement { mut age, missing_files, counts, .. } = placement;
        self.counters.created_directories.fetch_add(counts.created_directories, Ordering::Relaxed);
        if now.saturating_sub(age.leased) > self.config.lookup_valid_for {
            let missing = renew_leases(tree, blobs)?;
            if !missing.is_empty() {
                return Err(ExecError::MissingBlobs(missing));
            }
            age.leased = now;
        }
        let root = open_directory(&self.exec_roots, name)?;
        let user = owner.host_user();
        let mut completion = Completion {
            writer: TreeWriter { blobs, known_files: &[], owner: user, time, pins: None, counts },
            source: FileSource::new(blobs, missing_files, &[]),
            user: FileUser::switch_to(user),
        };
        completion.directory(&root, tree, &mut record)?;
        let has_advanced = wait_for_later_time(&root, time, record.stamp)?;
        let name = name.to_owned();
        let pooled = PooledRoot { name, tree: tree.clone(), record, owner, time, age, generation };
        Ok(has_advanced.then_some(pooled))
    }
}

/// The first step.
struct Placement<'a> {
    pool: &'a InputPool,
    owner: DirectoryOwner,
    time: InputTime,
    age: Age,
    trash: TrashDir<'a>,
    missing_files: Vec<Digest>,
    counts: &'a mut ActionInputCounts,
}

impl Placement<'_> {
    /// Renames the closest usable part to `name`. Returns what it is a copy of, and its record.
    fn move_part(
        &mut self,
        parent: BorrowedFd<'_>,
        name: &str,
        wanted: &Node,
    ) -> Option<(Node, Record)> {
        let candidates = std::iter::from_fn(|| self.pool.take(wanted, self.owner));
        let (record, part) = candidates.take(CANDIDATES_MAX).find_map(|part| {
            Some((part.move_to(self.pool, self.owner, self.time, parent, name)?, part))
        })?;
        self.age.created = self.age.created.min(part.age.created);
        self.age.leased = self.age.leased.min(part.age.leased);
        Some((part.node.clone(), Record { is_reused: true, ..record }))
    }

    /// Adds an entry to a directory. Returns `None` if the second step has to write it.
    fn add(&mut self, parent: BorrowedFd<'_>, entry: &Entry) -> Result<Option<Record>, ExecError> {
        let Entry { name, node } = entry;
        match node {
            Node::Directory(tree) => return self.add_directory(parent, name, tree).map(Some),
            Node::File(file) => {
                if file.is_large()
                    && let Some((_, record)) = self.move_part(parent, name, node)
                {
                    return Ok(Some(Record { stamp: Stamp::at(parent, name)?, ..record }));
                }
                self.missing_files.push(file.digest);
            }
            Node::Symlink(_) => {}
        }
        Ok(None)
    }

    fn add_directory(
        &mut self,
        parent: BorrowedFd<'_>,
        name: &str,
        tree: &Arc<Tree>,
    ) -> Result<Record, ExecError> {
        if tree.is_part() {
            self.counts.mounted_directories += 1;
            let wanted = Node::Directory(tree.clone());
            if let Some((Node::Directory(old), record)) = self.move_part(parent, name, &wanted) {
                self.counts.reused_directories += 1;
                return self.patch(&open_directory(parent, name)?, tree, &old.entries, record);
            }
            self.counts.created_directories += 1;
        }
        create_directory(parent, name, self.owner)?;
        let directory = open_directory(parent, name)?;
        if self.pool.new_directory.get().is_none()
            && let Ok(state) = InodeState::of(&directory)
        {
            self.pool.new_directory.get_or_init(|| state);
        }
        self.patch(&directory, tree, &[], Record::default())
    }

    /// Turns a checked directory with the entries `old` into one with those of `tree`.
    fn patch(
        &mut self,
        directory: &OwnedFd,
        tree: &Tree,
        old: &[Entry],
        record: Record,
    ) -> Result<Record, ExecError> {
        let mut old_records = record.entries.into_iter();
        let mut entries = Vec::with_capacity(tree.entries.len());
        for (new, old) in tree.pair_with(old) {
            let present = old.and_then(|old| Some((old, old_records.next().flatten()?)));
            let kept = match present {
                Some((old, record)) => self.keep_or_remove(directory, new, old, record)?,
                None => None,
            };
            match (new, kept) {
                (Some(new), None) => entries.push(self.add(directory.as_fd(), new)?),
                (Some(_), kept) => entries.push(kept),
                (None, _) => {}
            }
        }
        Ok(Record { entries, is_incomplete: true, ..record })
    }

    /// Keeps an existing entry if it is equal to `new`, or a directory that can be patched.
    fn keep_or_remove(
        &mut self,
        directory: &OwnedFd,
        new: Option<&Entry>,
        old: &Entry,
        record: Record,
    ) -> Result<Option<Record>, ExecError> {
        match (new.map(|new| &new.node), &old.node) {
            (Some(new), old) if new == old && !record.is_incomplete => Ok(Some(record)),
            (Some(Node::Directory(tree)), Node::Directory(old_tree)) if !tree.is_part() => {
                let child = open_directory(directory, &*old.name)?;
                self.patch(&child, tree, &old_tree.entries, record).map(Some)
            }
            _ => self.trash.move_in(directory, &*old.name).map(|()| None),
        }
    }
}

/// The second step. It visits the missing files in the order in which the first has listed them.
struct Completion<'a> {
    writer: TreeWriter<'a>,
    source: FileSource<'a>,
    user: FileUser,
}

impl Completion<'_> {
    fn directory(
        &mut self,
        directory: &OwnedFd,
        tree: &Tree,
        record: &mut Record,
    ) -> Result<(), ExecError> {
        let parent = directory.as_fd();
        for (name, node, entry) in record.entries_of(tree) {
            match (node, &mut *entry) {
                (Node::Directory(tree), Some(record)) if record.is_incomplete => {
                    self.directory(&open_directory(parent, name)?, tree, record)?;
                }
                (_, Some(_)) => {}
                (_, None) => {
                    self.writer.write_leaf(parent, name, node, &mut self.source, &self.user)?;
                    *entry = Some(Record::of_leaf(Stamp::at(parent, name)?));
                }
            }
        }
        record.stamp = set_times(directory, self.writer.time)?;
        record.is_incomplete = false;
        Ok(())
    }
}

fn set_times(directory: &OwnedFd, time: InputTime) -> Result<Stamp, ExecError> {
    rustix::fs::futimens(directory, &time.timestamps())?;
    Ok(Stamp::of(&rustix::fs::fstat(directory)?))
}

/// Waits until the file system's clock has passed the latest stamp, which is that of the root.
/// Returns false if its times are too coarse for that.
fn wait_for_later_time(root: &OwnedFd, time: InputTime, latest: Stamp) -> Result<bool, ExecError> {
    for _ in 0..TICK_POLLS_MAX {
        if set_times(root, time)?.changed > latest.changed {
            return Ok(true);
        }
        thread::sleep(TICK_POLL_INTERVAL);
    }
    Ok(false)
}
