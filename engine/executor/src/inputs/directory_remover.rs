//! A thread that removes directories in the background, so that no action waits for it.

use crate::inputs::directories::remove_directory;
use action::ExecError;
use std::{
    io,
    path::{Path, PathBuf},
    sync::mpsc::{self, TrySendError},
    thread::{self, JoinHandle},
};

/// Directories that may wait. Beyond that, callers remove their directory themselves.
const REMOVALS_MAX: usize = 1024;

/// A directory to remove: its parent, and its name.
type Removal = (PathBuf, String);

/// Sends directories to the thread. The thread ends when the last clone is dropped.
#[derive(Clone, Debug)]
pub(crate) struct DirectoryRemover {
    removals: mpsc::SyncSender<Removal>,
}

impl DirectoryRemover {
    /// Starts the thread.
    ///
    /// # Errors
    /// Where the thread can't be started.
    pub(crate) fn start() -> io::Result<(Self, JoinHandle<()>)> {
        let (sender, removals) = mpsc::sync_channel::<Removal>(REMOVALS_MAX);
        let run = move || removals.iter().for_each(|(parent, name)| remove_or_warn(&parent, &name));
        Ok((
            Self { removals: sender },
            thread::Builder::new().name("sweeper".to_owned()).spawn(run)?,
        ))
    }

    /// Has the directory `name` in `parent` removed.
    pub(crate) fn remove(&self, parent: &Path, name: &str) {
        match self.removals.try_send((parent.to_owned(), name.to_owned())) {
            Ok(()) => {}
            Err(
                TrySendError::Full((parent, name)) | TrySendError::Disconnected((parent, name)),
            ) => {
                remove_or_warn(&parent, &name);
            }
        }
    }
}

fn remove_or_warn(parent: &Path, name: &str) {
    match remove_directory(parent, name) {
        Ok(()) => {}
        // The action ended before its root was created.
        Err(ExecError::Disk(error)) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => tracing::warn!(name, %error, "a directory can't be removed"),
    }
}
