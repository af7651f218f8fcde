//! Removes from a part all that an action has changed or added. What remains is as the node has
//! written it, apart from access times.
//!
//! * A file or symlink is unchanged if it has its [`Stamp`].
//! * A directory with its stamp has the same names and attributes as before.
//! * Any other directory is kept only if it has the attributes of a new one. It is listed, and all
//!   entries without a record are removed.
//! * A directory in which most entries have changed is removed as a whole.
//!
//! No process of the action is alive, and no symlink is followed.

use crate::inputs::{
    directories::{DirectoryOwner, open_directory},
    input_cache::pool::{
        InputPool,
        part::{Record, Stamp},
    },
    reused_inodes::InodeState,
    trash::TrashDir,
    tree::{Node, Tree},
    tree_writer::InputTime,
};
use action::ExecError;
use rustix::{
    fd::{AsFd, BorrowedFd, OwnedFd},
    fs::{AtFlags, Dir},
};

/// A directory keeps the size that the entries of an action have given it. It is not used again if
/// that exceeds these amounts, for itself and for each input in it.
const DIRECTORY_BYTES_MAX: i64 = 64 << 10;
const DIRECTORY_BYTES_PER_ENTRY_MAX: i64 = 1024;

/// The check of one part.
pub(super) struct Check<'a> {
    pool: &'a InputPool,
    new_owner: Option<DirectoryOwner>,
    new_time: Option<InputTime>,
    trash: TrashDir<'a>,
}

impl<'a> Check<'a> {
    /// Checks the part `name`, and sets the new owner and time. Returns whether it is usable.
    ///
    /// # Errors
    /// As the system calls. The part is unusable then.
    pub(super) fn run(
        pool: &'a InputPool,
        new_owner: Option<DirectoryOwner>,
        new_time: Option<InputTime>,
        name: &str,
        node: &Node,
        record: &mut Record,
    ) -> Result<bool, ExecError> {
        let mut check = Self { pool, new_owner, new_time, trash: pool.trash.directory() };
        check.entry(pool.directory.as_fd(), name, node, record)
    }

    /// Returns whether the entry can stay.
    fn entry(
        &mut self,
        parent: BorrowedFd<'_>,
        name: &str,
        node: &Node,
        record: &mut Record,
    ) -> Result<bool, ExecError> {
        let is_intact = match node.directory() {
            None => Stamp::at(parent, name) == Ok(record.stamp),
            Some(tree) => match open_directory(parent, name) {
                Ok(directory) => self.directory(&directory, tree, record)?,
                Err(_) => false,
            },
        };
        if is_intact && (self.new_owner.is_some() || self.new_time.is_some()) {
            self.new_owner.iter().try_for_each(|owner| owner.chown_entry(parent, name))?;
            if let Some(time) = self.new_time {
                rustix::fs::utimensat(parent, name, &time.timestamps(), AtFlags::SYMLINK_NOFOLLOW)?;
            }
            record.stamp = Stamp::at(parent, name)?;
        }
        Ok(is_intact)
    }

    fn directory(
        &mut self,
        directory: &OwnedFd,
        tree: &Tree,
        record: &mut Record,
    ) -> Result<bool, ExecError> {
        let stat = rustix::fs::fstat(directory)?;
        let mut is_incomplete = Stamp::of(&stat) != record.stamp;
        if is_incomplete {
            let bytes_max =
                DIRECTORY_BYTES_MAX + DIRECTORY_BYTES_PER_ENTRY_MAX * tree.entries.len() as i64;
            if stat.st_size > bytes_max || !self.is_like_new(directory) {
                return Ok(false);
            }
            self.remove_unrecorded(directory, tree, record)?;
        }
        let mut changed = Vec::new();
        for (name, node, entry) in record.entries_of(tree) {
            if let Some(staged) = entry
                && !self.entry(directory.as_fd(), name, node, staged)?
            {
                changed.push(name);
                *entry = None;
            }
            is_incomplete |= entry.as_ref().is_none_or(|staged| staged.is_incomplete);
        }
        // Removing a file takes about as long as writing one.
        if 2 * changed.len() as u64 > tree.part_weight {
            return Ok(false);
        }
        changed.into_iter().try_for_each(|name| self.trash.move_in(directory, name))?;
        record.is_incomplete |= is_incomplete;
        Ok(true)
    }

    fn is_like_new(&self, directory: &OwnedFd) -> bool {
        let states = InodeState::of(directory).ok().zip(self.pool.new_directory.get());
        states.is_some_and(|(found, new)| found.has_attributes_of(new))
    }

    fn remove_unrecorded(
        &mut self,
        directory: &OwnedFd,
        tree: &Tree,
        record: &Record,
    ) -> Result<(), ExecError> {
        for entry in Dir::read_from(directory)? {
            let entry = entry?;
            let name = entry.file_name();
            let position = tree.position(name.to_bytes());
            let is_recorded = position.is_some_and(|position| record.entries[position].is_some());
            if !is_recorded && name != c"." && name != c".." {
                self.trash.move_in(directory, name)?;
            }
        }
        Ok(())
    }
}
