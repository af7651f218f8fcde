//! Takes files out of the working directories of persistent workers, to be removed in the
//! background.

use crate::{
    ExecError,
    inputs::{directories::open_directory, directory_remover::DirectoryRemover},
};
use rustix::{
    fd::OwnedFd,
    fs::{CWD, Mode},
    io::Errno,
};
use std::{
    path::PathBuf,
    sync::atomic::{AtomicU64, Ordering},
};

/// Takes the files that are removed from working directories.
#[derive(Debug)]
pub(crate) struct WorkdirTrash {
    /// Holds the execution roots.
    pub(crate) roots_dir: PathBuf,
    pub(crate) remover: DirectoryRemover,
}

impl WorkdirTrash {
    /// A new name for an execution root.
    pub(crate) fn next_name() -> String {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        format!("persistent-{}", NEXT.fetch_add(1, Ordering::Relaxed))
    }

    /// The trash directory of one cleanup; created when it is first needed.
    pub(super) fn trash_dir<'a, 'h>(
        &'a self,
        trash_dir: &'h mut Option<TrashDir<'a>>,
    ) -> Result<&'h mut TrashDir<'a>, ExecError> {
        match trash_dir {
            Some(trash_dir) => Ok(trash_dir),
            none => {
                let name = Self::next_name();
                let at = self.roots_dir.join(&name);
                rustix::fs::mkdir(&at, Mode::RWXU)?;
                let directory = open_directory(CWD, &at)?;
                Ok(none.insert(TrashDir { trash: self, name, directory, count: 0 }))
            }
        }
    }
}

/// A directory of files to be removed. Dropping it has them removed.
pub(super) struct TrashDir<'a> {
    trash: &'a WorkdirTrash,
    name: String,
    directory: OwnedFd,
    count: u64,
}

impl TrashDir<'_> {
    pub(super) fn move_in(
        &mut self,
        directory: &OwnedFd,
        name: impl rustix::path::Arg,
    ) -> Result<(), ExecError> {
        self.count += 1;
        match rustix::fs::renameat(directory, name, &self.directory, self.count.to_string()) {
            // The worker has removed it meanwhile.
            Ok(()) | Err(Errno::NOENT) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }
}

impl Drop for TrashDir<'_> {
    fn drop(&mut self) {
        self.trash.remover.remove(&self.trash.roots_dir, &self.name);
    }
}
