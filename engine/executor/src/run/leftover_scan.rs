//! Measures the scratch directories that a run with warm state has left, without reading any file.

use crate::{
    inputs::{directories::open_directory, tree_writer::InputTime},
    run::go_cache::MARKER_FILE,
};
use action::ExecError;
use rustix::{
    fd::OwnedFd,
    fs::{AtFlags, Dir, FileType},
};

const DEPTH_MAX: usize = 256;
/// No longer path can be opened.
const PATH_BYTES_MAX: usize = 4096;
const PYTHON_LIBRARIES_MAX: usize = 8;

pub(super) struct LeftoverScan {
    /// The time of the staged state.
    pub(super) state_time: InputTime,
    pub(super) entries_max: u64,
}

#[derive(Default)]
pub(super) struct Leftovers {
    pub(super) entries: u64,
    pub(super) bytes: u64,
    /// Whether a file was written. Directories do not tell: a temporary file changes their time.
    pub(super) has_new_file: bool,
    /// Whether the name of any file ends with `.pyc`.
    pub(super) has_bytecode: bool,
    /// The paths of those that were written.
    pub(super) new_bytecode: Vec<String>,
    /// The directories that may have the bytecode of Python's standard library.
    pub(super) python_libraries: Vec<String>,
    /// The directories that may have become a cache of Go.
    pub(super) new_go_caches: Vec<String>,
}

impl LeftoverScan {
    /// Stops once it has counted more than `entries_max`.
    pub(super) fn run(&self, directory: &OwnedFd) -> Result<Leftovers, ExecError> {
        let mut found = Leftovers::default();
        self.add(directory, "", &mut found).map(|()| found)
    }

    /// `path` is that of `parent`, with a final slash.
    fn add(&self, parent: &OwnedFd, path: &str, found: &mut Leftovers) -> Result<(), ExecError> {
        if path.matches('/').count() > DEPTH_MAX {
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
            if FileType::from_raw_mode(stat.st_mode) == FileType::Directory {
                let is_library = (path.ends_with("/lib/") || path.ends_with("/lib64/"))
                    && name.to_bytes().starts_with(b"python3.");
                let path = format!("{path}{}", name.to_string_lossy());
                if is_library && found.python_libraries.len() < PYTHON_LIBRARIES_MAX {
                    found.python_libraries.push(path.clone());
                }
                let path = path + "/";
                self.add(&open_directory(parent, name)?, &path, found)?;
            } else {
                found.bytes = found.bytes.saturating_add(stat.st_size.unsigned_abs());
                let is_new = self.state_time != InputTime(stat.st_mtime);
                found.has_new_file |= is_new;
                let is_file = FileType::from_raw_mode(stat.st_mode) == FileType::RegularFile;
                if is_new && is_file && name.to_bytes() == MARKER_FILE.as_bytes() {
                    found.new_go_caches.push(format!("./{path}"));
                }
                let is_bytecode = name.to_bytes().ends_with(b".pyc");
                found.has_bytecode |= is_bytecode;
                if is_new && is_bytecode && path.len() < PATH_BYTES_MAX {
                    found.new_bytecode.push(format!("{path}{}", name.to_string_lossy()));
                }
            }
        }
        Ok(())
    }
}
