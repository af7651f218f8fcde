//! Creates the entries of a [`DirectoryPlan`]. Cached trees, diff layers and plain exec roots are
//! all written here, and look the same to an action:
//!
//! * Every file has an inode of its own, with one link.
//! * Files have mode 0644 or 0755, directories 0755.
//! * Everything has the same modification time, which is [`InputTime::DEFAULT`] without warm state.
//!
//! Names are single path segments and unique in their directory, so no symlink is followed.

use crate::inputs::{
    blob_pins::BlobPins,
    counts::ActionInputCounts,
    directories::{DIRECTORY_MODE, open_directory},
    directory_plan::DirectoryPlan,
    file_source::{FileContent, FileSource},
    input_changes::mark_of,
    tree::Node,
};
use action::{ExecError, input_directory::InputFile};
use base::digest::Digest;
use bytes::Bytes;
use cache::Cas;
use rustix::{
    fd::{AsFd, BorrowedFd},
    fs::{AtFlags, Mode, OFlags, Timespec, Timestamps},
};
use sandbox::{FileUser, HostUser, LowerLayers};
use std::{
    fs::File,
    io::{self, Write},
    path::Path,
};

/// The time of staged entries, in Unix seconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct InputTime(pub(crate) i64);

impl InputTime {
    /// 2000-01-01 00:00:00 UTC. ZIP archives can't store times before 1980.
    pub(crate) const DEFAULT: Self = Self(946_684_800);

    pub(crate) const fn timestamps(self) -> Timestamps {
        let time = Timespec { tv_sec: self.0, tv_nsec: 0 };
        Timestamps { last_access: time, last_modification: time }
    }
}

/// Writes one plan.
pub(crate) struct TreeWriter<'a> {
    pub(crate) blobs: &'a Cas,
    /// Contents of files that were read before.
    pub(crate) known_files: &'a [(Digest, Bytes)],
    /// The owner of all that is created.
    pub(crate) owner: HostUser,
    pub(crate) time: InputTime,
    /// Set for a lower layer of an overlay, in which large files become stubs instead of copies.
    pub(crate) pins: Option<&'a mut BlobPins>,
    pub(crate) counts: &'a mut ActionInputCounts,
}

impl TreeWriter<'_> {
    /// Fills an empty directory.
    ///
    /// # Errors
    /// `MissingBlobs` with some missing files, `Store`, `Disk`.
    pub(crate) fn fill(
        mut self,
        directory: BorrowedFd<'_>,
        plan: &DirectoryPlan<'_>,
    ) -> Result<(), ExecError> {
        let mut files = Vec::new();
        plan.list_files(&mut files);
        let mut source = FileSource::new(self.blobs, files, self.known_files);
        let user = FileUser::switch_to(self.owner);
        self.fill_directory(directory, plan, &mut source, &user)
    }

    fn fill_directory(
        &mut self,
        directory: BorrowedFd<'_>,
        plan: &DirectoryPlan<'_>,
        source: &mut FileSource<'_>,
        user: &FileUser,
    ) -> Result<(), ExecError> {
        match &plan.lower {
            LowerLayers::Merged => {}
            LowerLayers::Hidden => sandbox::set_opaque(directory)?,
            LowerLayers::Redirected(path) => sandbox::set_redirect(directory, path)?,
        }
        plan.whiteouts.iter().try_for_each(|name| sandbox::create_whiteout(directory, name))?;
        for entry in &plan.leaves {
            self.write_leaf(directory, &entry.name, &entry.node, source, user)?;
        }
        for (name, plan) in &plan.subdirectories {
            rustix::fs::mkdirat(directory, *name, Mode::from_raw_mode(DIRECTORY_MODE))?;
            self.fill_directory(open_directory(directory, *name)?.as_fd(), plan, source, user)?;
        }
        Ok(rustix::fs::futimens(directory, &self.time.timestamps())?)
    }

    /// Creates a symlink, or a file with the next content of `source`.
    ///
    /// # Errors
    /// As [`Self::fill`].
    pub(crate) fn write_leaf(
        &mut self,
        directory: BorrowedFd<'_>,
        name: &str,
        node: &Node,
        source: &mut FileSource<'_>,
        user: &FileUser,
    ) -> Result<(), ExecError> {
        if let Node::File(input) = node {
            let file = create_file(directory, name, input.is_executable)?;
            self.fill_file(&file, input, source, user)?;
            rustix::fs::futimens(&file, &self.time.timestamps())?;
        } else if let Node::Symlink(target) = node {
            rustix::fs::symlinkat(target, directory, name)?;
            rustix::fs::utimensat(
                directory,
                name,
                &self.time.timestamps(),
                AtFlags::SYMLINK_NOFOLLOW,
            )?;
        }
        Ok(())
    }

    fn fill_file(
        &mut self,
        mut file: &File,
        &InputFile { digest, .. }: &InputFile,
        source: &mut FileSource<'_>,
        user: &FileUser,
    ) -> Result<(), ExecError> {
        let content = match source.is_ready() {
            true => source.next()?,
            false => user.as_this_process(|| source.next())?,
        };
        if self.pins.is_some() {
            sandbox::mark_input(file, mark_of(digest))?;
        }
        match (content, &mut self.pins) {
            (FileContent::Bytes(bytes), _) => file.write_all(&bytes)?,
            (FileContent::Stored(path), None) => {
                // This shares the blocks on file systems with reflinks.
                let copy = |path: &Path| io::copy(&mut File::open(path)?, &mut file);
                user.as_this_process(|| source.use_stored(digest, &path, copy))?;
            }
            (FileContent::Stored(path), Some(pins)) => {
                let pin = |path: &Path| pins.pin(digest, path);
                let data = user.as_this_process(|| source.use_stored(digest, &path, pin))?;
                sandbox::make_stub(file, digest.size(), &data)?;
                self.counts.linked.add_file(digest.size());
                return Ok(());
            }
        }
        self.counts.copied.add_file(digest.size());
        Ok(())
    }
}

/// Creates an empty input file.
///
/// # Errors
/// As openat(2).
pub(crate) fn create_file(directory: impl AsFd, name: &str, executable: bool) -> io::Result<File> {
    let flags = OFlags::CREATE | OFlags::EXCL | OFlags::WRONLY | OFlags::CLOEXEC;
    let mode = Mode::from_raw_mode(if executable { 0o755 } else { 0o644 });
    Ok(rustix::fs::openat(directory, name, flags, mode)?.into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::inputs::tree::Tree;
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    use std::fs;

    #[test]
    fn a_directory_may_have_more_children_than_there_are_descriptors() {
        const OPEN_FILES_MAX: u64 = 1024;
        let maximum = getrlimit(Resource::Nofile).maximum;
        setrlimit(Resource::Nofile, Rlimit { current: Some(OPEN_FILES_MAX), maximum }).unwrap();
        let children = |count: u64, child: std::sync::Arc<Tree>| {
            Tree::for_tests((0..count).map(|n| (n.to_string(), Node::Directory(child.clone()))))
        };
        let root = children(OPEN_FILES_MAX, children(3, Tree::for_tests([])));
        let at = tempfile::tempdir().unwrap();
        let writer = TreeWriter {
            blobs: &cache::Cache::stopped().cas("", cache::Access::Local),
            known_files: &[],
            owner: HostUser::of_this_process(),
            time: InputTime::DEFAULT,
            pins: None,
            counts: &mut ActionInputCounts::default(),
        };
        writer.fill(File::open(at.path()).unwrap().as_fd(), &DirectoryPlan::whole(&root)).unwrap();
        for n in 0..OPEN_FILES_MAX {
            assert_eq!(fs::read_dir(at.path().join(n.to_string())).unwrap().count(), 3);
        }
    }
}
