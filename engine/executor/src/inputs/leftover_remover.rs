//! Removes the execution roots and cached inputs that a previous process left behind.
//!
//! A killed node must serve again immediately, however much is left. Startup therefore only moves
//! the directories aside, and a thread removes them later. The thread is throttled, so that other
//! disk I/O is not delayed.

use crate::inputs::directories::{DirectoryRemoval, remove_directory};
use action::ExecError;
use base::clock::Clock;
use crossbeam_channel::RecvTimeoutError;
use rustix::fs::statvfs;
use std::{
    convert::Infallible,
    ffi::OsStr,
    fs, io,
    path::{Path, PathBuf},
    thread::{self, JoinHandle},
    time::Duration,
};

/// Entries that are removed before the thread rests.
const STEP_ENTRIES: u64 = 200;
/// Then it rests for this many times as long as they took.
const REST_FACTOR: u32 = 4;
/// The lowest priority (nice(2)). Disk accesses get the lowest with it.
const THREAD_PRIORITY: i32 = 19;
/// With fewer free blocks or inodes, the start waits for the removal.
const FREE_MIN: u64 = 256;

/// The thread that removes leftovers. Dropping this ends it; the next start removes the rest.
#[derive(Debug)]
pub struct LeftoverRemover {
    stop: Option<crossbeam_channel::Sender<Infallible>>,
    thread: Option<JoinHandle<()>>,
}

impl LeftoverRemover {
    /// Moves `directories` to `trash`, where they exist, and starts to remove what lies there. All
    /// of them belong to one file system.
    ///
    /// # Errors
    /// As mkdir(2), readdir(3), rename(2).
    pub fn start(directories: &[PathBuf], trash: &Path) -> Result<Self, ExecError> {
        fs::create_dir_all(trash)?;
        for directory in directories {
            move_aside(directory, trash)?;
        }
        // A full disk needs the space for the new directories.
        if statvfs(trash).is_ok_and(|free| {
            free.f_bavail < FREE_MIN || free.f_files > 0 && free.f_favail < FREE_MIN
        }) {
            clear_directory(trash)?;
        }
        let (stop, ended) = crossbeam_channel::bounded(0);
        let trash = trash.to_owned();
        let run = move || empty_trash(&trash, &ended);
        let thread = thread::Builder::new().name("leftovers".to_owned()).spawn(run)?;
        Ok(Self { stop: Some(stop), thread: Some(thread) })
    }
}

impl Drop for LeftoverRemover {
    fn drop(&mut self) {
        self.stop = None;
        // An error is a panic of the thread, which was logged.
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

fn move_aside(directory: &Path, trash: &Path) -> Result<(), ExecError> {
    let is_empty = match fs::read_dir(directory) {
        Ok(mut entries) => entries.next().is_none(),
        Err(error) if error.kind() == io::ErrorKind::NotFound => true,
        Err(error) => return Err(error.into()),
    };
    if is_empty {
        return Ok(());
    }
    let name = directory.file_name().unwrap_or(OsStr::new("left")).to_string_lossy().into_owned();
    let free = (0..).map(|n| trash.join(format!("{name}-{n}"))).find(|path| !path.exists());
    match fs::rename(directory, free.unwrap_or_default()) {
        // Somebody has mounted another file system there.
        Err(error)
            if matches!(
                error.kind(),
                io::ErrorKind::CrossesDevices | io::ErrorKind::ResourceBusy
            ) =>
        {
            clear_directory(directory)
        }
        moved => Ok(moved?),
    }
}

/// Removes everything in a directory at once.
fn clear_directory(directory: &Path) -> Result<(), ExecError> {
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        match entry.file_type()?.is_dir() {
            true => remove_directory(directory, &entry.file_name().to_string_lossy())?,
            false => fs::remove_file(entry.path())?,
        }
    }
    Ok(())
}

fn empty_trash(trash: &Path, ended: &crossbeam_channel::Receiver<Infallible>) {
    let names = fs::read_dir(trash).into_iter().flatten().flatten();
    let names: Vec<String> =
        names.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect();
    if names.is_empty() {
        return;
    }
    // Without it the thread still rests.
    let _ = rustix::process::setpriority_process(None, THREAD_PRIORITY);
    let clock = Clock::start();
    let (mut removed, mut step_started) = (0_u64, Duration::ZERO);
    let mut rest = || {
        removed += 1;
        if !removed.is_multiple_of(STEP_ENTRIES) {
            return Ok(());
        }
        let took = clock.now().saturating_sub(step_started);
        match ended.recv_timeout(took * REST_FACTOR) {
            Err(RecvTimeoutError::Timeout) => {
                step_started = clock.now();
                Ok(())
            }
            _ => Err(ExecError::Draining),
        }
    };
    for name in names {
        match DirectoryRemoval::in_path(trash, &name, &mut rest).and_then(DirectoryRemoval::run) {
            Ok(()) => {}
            Err(ExecError::Draining) => return,
            // It was the part of another one that a stopped removal had left.
            Err(ExecError::Disk(error)) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => tracing::warn!(name, %error, "a directory can't be removed"),
        }
    }
    tracing::debug!(removed, took = ?clock.now(), "removed the leftovers of a previous process");
}

#[cfg(test)]
mod tests {
    use super::*;

    fn count(directory: &Path) -> usize {
        fs::read_dir(directory).map_or(0, Iterator::count)
    }

    fn wait_until_empty(trash: &Path) {
        while count(trash) > 0 {
            thread::sleep(Duration::from_millis(1));
        }
    }

    #[test]
    fn leftovers_are_moved_aside_at_once_and_removed_later() {
        let parent = tempfile::tempdir().unwrap();
        let [exec, trees, absent] =
            ["exec", "trees", "absent"].map(|name| parent.path().join(name));
        let trash = parent.path().join("trash");
        fs::create_dir_all(trash.join("exec-0/of an earlier start")).unwrap();
        for directory in [&exec, &trees] {
            for name in 0..20 {
                fs::create_dir_all(directory.join(format!("{name}/below"))).unwrap();
                (0..30).for_each(|n| fs::write(directory.join(format!("{name}/{n}")), "").unwrap());
            }
        }
        let remover =
            LeftoverRemover::start(&[exec.clone(), trees.clone(), absent], &trash).unwrap();
        assert!(!exec.exists() && !trees.exists());
        wait_until_empty(&trash);
        drop(remover);
    }

    #[test]
    #[ignore = "full tier: slow"]
    fn a_start_goes_on_where_the_last_one_was_stopped() {
        let parent = tempfile::tempdir().unwrap();
        let (exec, trash) = (parent.path().join("exec"), parent.path().join("trash"));
        for name in 0..500 {
            fs::create_dir_all(exec.join(format!("{name}/a/b"))).unwrap();
        }
        fs::create_dir(&trash).unwrap();
        fs::rename(&exec, trash.join("exec-0")).unwrap();
        let mut left = 700;
        let mut stop_soon = || {
            left -= 1;
            if left > 0 { Ok(()) } else { Err(ExecError::Draining) }
        };
        let stopped = DirectoryRemoval::in_path(&trash, "exec-0", &mut stop_soon);
        assert!(matches!(stopped.and_then(DirectoryRemoval::run), Err(ExecError::Draining)));
        assert!(count(&trash) > 0);
        let remover = LeftoverRemover::start(&[exec], &trash).unwrap();
        wait_until_empty(&trash);
        drop(remover);
    }
}
