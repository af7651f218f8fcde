//! Takes entries out of directories that are used again, to be removed in the background.

use crate::inputs::{directories::open_directory, directory_remover::DirectoryRemover};
use action::ExecError;
use rustix::{
    fd::OwnedFd,
    fs::{CWD, Mode},
    io::Errno,
};
use std::{
    path::PathBuf,
    sync::atomic::{AtomicU64, Ordering},
};

/// The trash of one disk.
#[derive(Debug)]
pub(crate) struct Trash {
    /// Holds the execution roots.
    pub(crate) roots_dir: PathBuf,
    pub(crate) remover: DirectoryRemover,
}

impl Trash {
    /// A new name among the execution roots.
    pub(crate) fn next_name(prefix: &str) -> String {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        format!("{prefix}-{}", NEXT.fetch_add(1, Ordering::Relaxed))
    }

    /// The trash directory of one cleanup.
    pub(crate) const fn directory(&self) -> TrashDir<'_> {
        TrashDir { trash: self, created: None, count: 0 }
    }
}

/// A directory of entries to be removed. Dropping it has them removed.
pub(crate) struct TrashDir<'a> {
    trash: &'a Trash,
    /// Its name and descriptor; it is created for the first entry.
    created: Option<(String, OwnedFd)>,
    count: u64,
}

impl TrashDir<'_> {
    /// Does nothing for an entry that does not exist.
    ///
    /// # Errors
    /// As mkdir(2), renameat(2).
    pub(crate) fn move_in(
        &mut self,
        parent: &OwnedFd,
        name: impl rustix::path::Arg,
    ) -> Result<(), ExecError> {
        let (_, directory) = match &mut self.created {
            Some(created) => created,
            none => {
                let name = Trash::next_name("trash");
                let path = self.trash.roots_dir.join(&name);
                rustix::fs::mkdir(&path, Mode::RWXU)?;
                none.insert((name, open_directory(CWD, &path)?))
            }
        };
        self.count += 1;
        match rustix::fs::renameat(parent, name, &*directory, self.count.to_string()) {
            Ok(()) | Err(Errno::NOENT) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }
}

impl Drop for TrashDir<'_> {
    fn drop(&mut self) {
        if let Some((name, _)) = &self.created {
            self.trash.remover.remove(&self.trash.roots_dir, name);
        }
    }
}
