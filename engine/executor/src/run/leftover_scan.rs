//! Measures what a run with warm state has left, without reading any file.
//!
//! It also finds the entries for which the node can't vouch that equal sizes and times mean equal
//! contents: those to which the action has given another time than the current one, as `tar` and
//! `cp -p` do, and the symlinks that it has made to inputs.

use crate::inputs::{directories::open_directory, tree_writer::InputTime};
use action::ExecError;
use rustix::{
    fd::OwnedFd,
    fs::{AtFlags, Dir, FileType, Stat},
};
use sandbox::{EXEC_ROOT, EXEC_ROOT_LINK};
use std::{ffi::CStr, ops::RangeInclusive, path::Path};

const DEPTH_MAX: usize = 256;

/// The scan of the scratch directories, or of the execution root.
pub(super) struct LeftoverScan<'a> {
    /// The change time of the last entry that the node has staged.
    pub(super) staged_at: (i64, u64),
    /// The seconds of the run.
    pub(super) run_times: RangeInclusive<i64>,
    /// The time of the staged state.
    pub(super) state_time: InputTime,
    pub(super) is_of_exec_root: bool,
    /// Where the action has seen its inputs, if not at the usual path.
    pub(super) exec_root: Option<&'a Path>,
    pub(super) entries_max: u64,
}

#[derive(Default)]
pub(super) struct Leftovers {
    pub(super) entries: u64,
    pub(super) bytes: u64,
    /// Whether a file was written. Directories do not tell: a temporary file changes their time.
    pub(super) has_new_file: bool,
    /// The name of an entry whose time does not tell its content.
    pub(super) ambiguous: Option<String>,
}

pub(super) const fn change_time(stat: &Stat) -> (i64, u64) {
    (stat.st_ctime, stat.st_ctime_nsec)
}

impl LeftoverScan<'_> {
    /// Stops once it has counted more than `entries_max`.
    pub(super) fn run(&self, directory: &OwnedFd) -> Result<Leftovers, ExecError> {
        let mut found = Leftovers::default();
        self.add(directory, 0, &mut found).map(|()| found)
    }

    fn add(&self, parent: &OwnedFd, depth: usize, found: &mut Leftovers) -> Result<(), ExecError> {
        if depth > DEPTH_MAX {
            return Err(ExecError::TooLarge("a directory is nested too deeply".to_owned()));
        }
        for entry in Dir::read_from(parent)? {
            let entry = entry?;
            let name = entry.file_name();
            if found.entries > self.entries_max {
                break;
            } else if name == c"." || name == c".." {
                continue;
            }
            let stat = rustix::fs::statat(parent, name, AtFlags::SYMLINK_NOFOLLOW)?;
            found.entries += 1;
            if found.ambiguous.is_none() && self.is_ambiguous(parent, name, &stat, depth)? {
                found.ambiguous = Some(name.to_string_lossy().into_owned());
            }
            if FileType::from_raw_mode(stat.st_mode) == FileType::Directory {
                self.add(&open_directory(parent, name)?, depth + 1, found)?;
            } else {
                found.bytes = found.bytes.saturating_add(stat.st_size.unsigned_abs());
                found.has_new_file |= self.state_time != InputTime(stat.st_mtime);
            }
        }
        Ok(())
    }

    fn is_ambiguous(
        &self,
        parent: &OwnedFd,
        name: &CStr,
        stat: &Stat,
        depth: usize,
    ) -> Result<bool, ExecError> {
        let is_changed = change_time(stat) > self.staged_at;
        if FileType::from_raw_mode(stat.st_mode) != FileType::Symlink {
            // No earlier run has seen the time of this state.
            let is_state = self.state_time == InputTime(stat.st_mtime);
            return Ok(is_changed && !is_state && !self.run_times.contains(&stat.st_mtime));
        }
        if self.is_of_exec_root {
            return Ok(is_changed);
        }
        let target = rustix::fs::readlinkat(parent, name, Vec::new())?;
        let target = target.to_string_lossy();
        let mut roots =
            [EXEC_ROOT, EXEC_ROOT_LINK].map(Path::new).into_iter().chain(self.exec_root);
        let leaves_state = target.split('/').filter(|name| *name == "..").count() >= depth;
        Ok(leaves_state || roots.any(|root| Path::new(&*target).starts_with(root)))
    }
}
