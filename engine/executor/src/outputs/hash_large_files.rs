//! Hashes several large outputs at the same time, on all CPUs that the worker may use.

use crate::outputs::{
    collector::OutputCollector,
    store_file::{can_adopt, hash_with_checksums, seal_file},
};
use action::output_spec::OutputPath;
use base::{
    checksums::BlockChecksums,
    digest::{Digest, DigestFunction},
};
use parking_lot::Mutex;
use rustix::{
    fd::{AsFd, OwnedFd},
    fs::{AtFlags, FileType, Mode, OFlags, ResolveFlags},
};
use std::{collections::HashMap, fs::File, num::NonZero, thread};

/// Smaller files are hashed in less time than it takes to start a thread.
pub(crate) const LARGE_FILE_BYTES_MIN: u64 = 1 << 20;

/// Digests and checksums of sealed files, by device and inode.
pub(crate) type HashedFiles = HashMap<(u64, u64), (Digest, BlockChecksums)>;

impl OutputCollector<'_> {
    /// Hashes the large files among the declared outputs.
    pub(crate) fn hash_declared_outputs(&mut self, outputs: &[OutputPath]) {
        let mut files = Vec::new();
        for OutputPath { location, .. } in outputs {
            let Ok(Some((parent, name))) = self.open_parent(location) else { continue };
            if let Ok(stat) = rustix::fs::statat(&parent, name, AtFlags::SYMLINK_NOFOLLOW) {
                files.push((location.clone(), u64::try_from(stat.st_size).unwrap_or(0)));
            }
        }
        self.hash_large_files(self.root, files);
    }

    /// Hashes the large ones of these files below `directory`, if there are several. They are given
    /// as paths and sizes. Errors are ignored: the file is hashed again when it is stored.
    pub(crate) fn hash_large_files(&mut self, directory: &OwnedFd, mut files: Vec<(String, u64)>) {
        let sizes = LARGE_FILE_BYTES_MIN..=self.limits.output_bytes_max;
        files.retain(|(_, size)| sizes.contains(size));
        let bytes = files.iter().fold(0_u64, |sum, (_, size)| sum.saturating_add(*size));
        // A file that is not adopted is hashed after it is copied.
        if files.len() < 2 || bytes > self.bytes_max() || !self.may_adopt {
            return;
        }
        let changes = match self.overlay.map(|overlay| overlay.changes_in(directory)) {
            Some(None) => return, // unchanged inputs, which the store has
            changes => changes.flatten(),
        };
        let directory = changes.as_ref().unwrap_or(directory);
        let threads = thread::available_parallelism().map_or(1, NonZero::get).min(files.len());
        let (function, cancel) = (self.function, self.cancel);
        let files = Mutex::new(files.into_iter());
        let next_file = || files.lock().next();
        let hash_files = || {
            let mut hashed = HashedFiles::new();
            while let Some((path, _)) = next_file() {
                hashed.extend(seal_and_hash(directory, &path, (function, cancel)));
            }
            hashed
        };
        thread::scope(|scope| {
            // Where no further thread can be started, this one hashes everything.
            let start = |_| thread::Builder::new().spawn_scoped(scope, hash_files).ok();
            let others: Vec<_> = (1..threads).map_while(start).collect();
            self.hashed_files.extend(hash_files());
            let hashed = others.into_iter().filter_map(|thread| thread.join().ok());
            self.hashed_files.extend(hashed.flatten());
        });
    }
}

/// `None` for a file that the store can't adopt.
fn seal_and_hash(
    directory: &OwnedFd,
    path: &str,
    (function, cancel): (DigestFunction, &OwnedFd),
) -> Option<((u64, u64), (Digest, BlockChecksums))> {
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_MAGICLINKS | ResolveFlags::NO_XDEV;
    let file = rustix::fs::openat2(directory, path, flags, Mode::empty(), resolve).ok()?;
    let stat = rustix::fs::fstat(file.as_fd()).ok()?;
    let is_file = FileType::from_raw_mode(stat.st_mode) == FileType::RegularFile;
    let file = File::from(file);
    if !is_file || !can_adopt(&stat) || sandbox::is_stub(&file) || !seal_file(&file, &stat).ok()? {
        return None;
    }
    let content = hash_with_checksums(&file.into(), function, cancel).ok()?;
    Some(((stat.st_dev, stat.st_ino), content))
}

#[cfg(test)]
mod tests {
    use super::*;
    use action::ExecLimits;
    use std::{fs, os::unix::fs::MetadataExt};

    const LARGE: usize = 2 << 20;

    #[test]
    fn large_files_are_hashed_unless_a_process_could_write_to_them() {
        let directory = tempfile::tempdir().unwrap();
        let at = |name: &str| directory.path().join(name);
        for (name, length) in [("a", LARGE), ("b", LARGE), ("small", 7), ("open", LARGE)] {
            fs::write(at(name), vec![name.as_bytes()[0]; length]).unwrap();
        }
        fs::write(at("linked"), vec![1; LARGE]).unwrap();
        fs::hard_link(at("linked"), at("again")).unwrap();
        std::os::unix::fs::symlink("a", at("symlink")).unwrap();
        let writer = File::options().append(true).open(at("open")).unwrap();
        let (cores, limits) =
            (cache::Cache::stopped().cas("", cache::Access::Local), ExecLimits::for_tests());
        let root = OwnedFd::from(File::open(directory.path()).unwrap());
        let cancel = rustix::event::eventfd(0, rustix::event::EventfdFlags::CLOEXEC).unwrap();
        let mut collector =
            OutputCollector::new(&cores, &limits, (&root, directory.path()), &cancel);
        let sized = |names: &[&str]| {
            let size = |name: &&str| at(name).symlink_metadata().map_or(0, |found| found.len());
            names.iter().map(|name| ((*name).to_owned(), size(name))).collect()
        };
        collector.hash_large_files(&root, sized(&["a", "small"]));
        assert!(collector.hashed_files.is_empty(), "a single file is hashed when it is stored");
        let names = ["a", "b", "small", "open", "linked", "again", "symlink", "absent"];
        collector.hash_large_files(&root, sized(&names));
        let expected = ["a", "b"].map(|name| {
            let found = fs::metadata(at(name)).unwrap();
            let content = vec![name.as_bytes()[0]; LARGE];
            ((found.dev(), found.ino()), (Digest::of(&content), BlockChecksums::of(&content)))
        });
        assert_eq!(collector.hashed_files, expected.into());
        drop(writer);
    }
}
