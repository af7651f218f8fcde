//! Notices when an action whose scratch directories are saved gives a path a file with an old time.
//!
//! Tools take a file with the same path, size and time for unchanged. The node chooses the times
//! of what it stages, and new files get the current time. An action can make any other pair of a
//! path and a time only by setting a time, or by moving or linking an input. It may delete the file
//! again, so the init looks at each such call before the kernel makes it.

use std::{
    ffi::{CStr, OsStr},
    fs::{self, File},
    io::{self, ErrorKind},
    os::unix::{
        ffi::OsStrExt,
        fs::{FileExt, MetadataExt},
    },
    path::{Component, Path, PathBuf},
};

use nix::libc;
use rustix::time::{ClockId, clock_gettime};

use crate::{
    EXEC_ROOT,
    seccomp::file_times::{PathArgument, TimeCall},
    spec::TimeReport,
};

/// A directory with more entries is taken to contain an input.
const ENTRIES_MAX: usize = 20_000;

/// The watch of one run.
pub(crate) struct TimeWatch {
    exec_root: PathBuf,
    /// In the clock of file times, which lags behind the precise one.
    started_seconds: i64,
    pub(crate) report: TimeReport,
}

impl TimeWatch {
    pub(crate) fn new(exec_root: &Path, has_listener: bool) -> Self {
        Self {
            exec_root: exec_root.to_owned(),
            started_seconds: clock_gettime(ClockId::RealtimeCoarse).tv_sec,
            report: TimeReport { has_unseen_call: !has_listener, ..TimeReport::default() },
        }
    }

    pub(crate) fn observe(&mut self, pid: u32, call: &TimeCall) {
        // One is enough, and the check may read a whole directory.
        if self.report.has_moved_input
            && !matches!(call, TimeCall::SetTime { .. } | TimeCall::Unknown)
        {
            return;
        }
        match self.check(pid, call) {
            Ok(moves_input) => self.report.has_moved_input |= moves_input,
            Err(_) => self.report.has_unseen_call = true,
        }
    }

    /// Records a time that the call sets. Returns whether it gives an input another path.
    fn check(&mut self, pid: u32, call: &TimeCall) -> io::Result<bool> {
        let process = Process { pid, memory: File::open(format!("/proc/{pid}/mem"))? };
        match *call {
            TimeCall::SetTime { address, has_nanoseconds } => {
                let fraction = has_nanoseconds.then(|| process.number(address.wrapping_add(8)));
                if !matches!(fraction.transpose()?, Some(libc::UTIME_NOW | libc::UTIME_OMIT)) {
                    self.add_time(process.number(address)?);
                }
                Ok(false)
            }
            TimeCall::Move(source) => self.has_input(&process.path(source)?),
            TimeCall::Exchange([one, other]) => {
                Ok(self.has_input(&process.path(one)?)? || self.has_input(&process.path(other)?)?)
            }
            TimeCall::Symlink { target, link } => {
                let link = process.path(link)?;
                let Some(parent) = resolve(link.parent().unwrap_or(&link))? else {
                    return Ok(false);
                };
                let target = process.own_path(&parent.join(process.text(target)?));
                let plain = without_parents(&target);
                // A link that dangles now may lead to an input once its directories exist.
                Ok(self.is_in_exec_root(&parent)
                    || self.has_input(&target)?
                    || plain != target && self.has_input(&plain)?)
            }
            TimeCall::Unknown => Err(ErrorKind::Unsupported.into()),
        }
    }

    fn add_time(&mut self, seconds: i64) {
        if !self.is_current(seconds) {
            let (first, last) = self.report.set_times.unwrap_or((seconds, seconds));
            self.report.set_times = Some((first.min(seconds), last.max(seconds)));
        }
    }

    fn is_current(&self, seconds: i64) -> bool {
        (self.started_seconds..=clock_gettime(ClockId::Realtime).tv_sec).contains(&seconds)
    }

    fn is_in_exec_root(&self, resolved: &Path) -> bool {
        resolved.starts_with(&self.exec_root) || resolved.starts_with(EXEC_ROOT)
    }

    /// Whether the entry is an input, contains one, or is a symlink to either.
    fn has_input(&self, path: &Path) -> io::Result<bool> {
        let own = match path.parent().zip(path.file_name()) {
            Some((parent, name)) => resolve(parent)?.map(|parent| parent.join(name)),
            None => None,
        };
        let candidates = own.into_iter().chain(resolve(path)?);
        let mut pending = Vec::from_iter(candidates.filter(|it| self.is_in_exec_root(it)));
        pending.dedup();
        for _ in 0..ENTRIES_MAX {
            let Some(path) = pending.pop() else { return Ok(false) };
            let Some(entry) = if_present(fs::symlink_metadata(&path))? else { continue };
            if entry.is_dir() {
                let children = if_present(fs::read_dir(&path))?.into_iter().flatten();
                for child in children.take(ENTRIES_MAX.saturating_sub(pending.len()) + 1) {
                    pending.push(child?.path());
                }
            } else if entry.is_symlink() || !self.is_current(entry.mtime()) {
                return Ok(true);
            }
        }
        Ok(true)
    }
}

/// The process of a stopped call.
struct Process {
    pid: u32,
    memory: File,
}

impl Process {
    fn number(&self, address: u64) -> io::Result<i64> {
        let mut bytes = [0; 8];
        self.memory.read_exact_at(&mut bytes, address).map(|()| i64::from_ne_bytes(bytes))
    }

    fn text(&self, address: u64) -> io::Result<PathBuf> {
        let mut bytes = [0; libc::PATH_MAX as usize];
        // The read is short at the end of a mapping.
        let length = self.memory.read_at(&mut bytes, address)?;
        let text = CStr::from_bytes_until_nul(&bytes[..length]).map_err(io::Error::other)?;
        Ok(OsStr::from_bytes(text.to_bytes()).into())
    }

    /// The path by which the init reaches the same entry.
    fn path(&self, argument: PathArgument) -> io::Result<PathBuf> {
        let directory = match argument.directory {
            libc::AT_FDCWD => format!("/proc/{}/cwd", self.pid),
            number => format!("/proc/{}/fd/{number}", self.pid),
        };
        Ok(self.own_path(&Path::new(&directory).join(self.text(argument.address)?)))
    }

    fn own_path(&self, path: &Path) -> PathBuf {
        let aliases = [("/proc/self", ""), ("/proc/thread-self", ""), ("/dev/fd", "fd")];
        let replaced = aliases.into_iter().find_map(|(alias, directory)| {
            let rest = path.strip_prefix(alias).ok()?;
            Some(Path::new(&format!("/proc/{}/{directory}", self.pid)).join(rest))
        });
        // This also removes the final slash after an empty name.
        replaced.as_deref().unwrap_or(path).components().collect()
    }
}

/// Removes each `..` with the name before it.
fn without_parents(path: &Path) -> PathBuf {
    let mut plain = PathBuf::new();
    for component in path.components() {
        match component {
            Component::ParentDir => _ = plain.pop(),
            name => plain.push(name),
        }
    }
    plain
}

fn resolve(path: &Path) -> io::Result<Option<PathBuf>> {
    if_present(fs::canonicalize(path))
}

fn if_present<T>(outcome: io::Result<T>) -> io::Result<Option<T>> {
    match outcome {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
            Ok(None)
        }
        other => other.map(Some),
    }
}
