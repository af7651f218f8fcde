//! The working directory of a persistent worker's actions. From one action to the next only the
//! inputs that differ are replaced.
//!
//! The worker lives while this happens, so nothing that it could have put there may be followed.
//! All inputs belong to this process. The worker may create entries in directories with mode 1777,
//! as in /tmp, but can neither remove nor rename the inputs in them. So the path to each input is
//! known to have no symlink.
//!
//! Files are copies with the current time, so that a worker which caches by modification time
//! notices a change. Only large executable ones are hard links to the store's.

use crate::{
    ExecError,
    inputs::{
        counts::ActionInputCounts,
        directories::open_directory,
        directory_remover::DirectoryRemover,
        file_source::{FileContent, FileSource},
        tree_writer::create_file,
    },
    outputs::collector::join_paths,
    persistent_worker::manifest::{Manifest, ManifestEntry},
};
use base::digest::Digest;
use cache::Cas;
use rustix::{
    fd::OwnedFd,
    fs::{AtFlags, CWD, Dir, Gid, Mode, Uid},
    io::Errno,
};
use std::{
    collections::{HashMap, HashSet},
    fs::File,
    io::{self, Write},
    path::{Path, PathBuf},
    sync::atomic::{AtomicU64, Ordering},
};

/// Modes of directories that the worker may write in, and of all others.
const WRITABLE_MODE: u32 = 0o1777;
const READ_ONLY_MODE: u32 = 0o755;
/// The size from which a file may be a hard link.
const LINKED_BYTES_MIN: u64 = 1 << 20;

/// Takes the files that are removed from working directories.
#[derive(Debug)]
pub(crate) struct WorkdirTrash {
    /// Holds the execution roots.
    pub(crate) roots_dir: PathBuf,
    pub(crate) remover: DirectoryRemover,
    pub(crate) next: AtomicU64,
}

/// A working directory, and the inputs in it.
#[derive(Debug)]
pub(crate) struct Workdir {
    root: OwnedFd,
    manifest: Manifest,
    /// How inputs were placed since this was last taken.
    pub(crate) counts: ActionInputCounts,
}

impl Workdir {
    /// Creates an empty one.
    ///
    /// # Errors
    /// As mkdir(2).
    pub(crate) fn create(at: &Path) -> Result<Self, ExecError> {
        rustix::fs::mkdir(at, Mode::from_raw_mode(READ_ONLY_MODE))?;
        let root = open_directory(CWD, at)?;
        // Set separately, because the umask changes the mode of mkdir(2).
        rustix::fs::fchmod(&root, Mode::from_raw_mode(WRITABLE_MODE))?;
        Ok(Self { root, manifest: Manifest::default(), counts: ActionInputCounts::default() })
    }

    /// The open directory.
    pub(crate) const fn root(&self) -> &OwnedFd {
        &self.root
    }

    /// The inputs in it.
    pub(crate) const fn manifest(&self) -> &Manifest {
        &self.manifest
    }

    /// Replaces the inputs by those of `wanted`. After an error the contents are unknown.
    ///
    /// # Errors
    /// `MissingBlobs` where the store has evicted a blob, `Disk` where a file of the worker is in
    /// the way.
    pub(crate) fn update_to(
        &mut self,
        wanted: Manifest,
        store: &Cas,
        trash: &WorkdirTrash,
    ) -> Result<(), ExecError> {
        self.remove_unwanted(&wanted, trash)?;
        let is_new =
            |path: &String, entry: &ManifestEntry| self.manifest.entries.get(path) != Some(entry);
        let added = wanted.entries.iter().filter(|(path, entry)| is_new(path, entry));
        let added: Vec<_> = added.collect();
        let files = added.iter().filter_map(|(_, entry)| entry.file()).collect();
        let mut source = FileSource::new(store, files, &[]);
        // Two paths must not be links of one file.
        let mut paths = HashMap::<Digest, usize>::new();
        let files = wanted.entries.values().filter_map(ManifestEntry::file);
        for digest in files.filter(|digest| digest.size() >= LINKED_BYTES_MIN) {
            *paths.entry(digest).or_default() += 1;
        }
        for (path, entry) in added {
            let may_link = entry.file().is_some_and(|digest| paths.get(&digest) == Some(&1));
            self.add_entry(path, entry, may_link, &mut source)?;
        }
        self.manifest = wanted;
        Ok(())
    }

    fn add_file(
        &mut self,
        path: &str,
        (digest, executable): (Digest, bool),
        may_link: bool,
        source: &mut FileSource<'_>,
    ) -> Result<(), ExecError> {
        match source.next()? {
            FileContent::Bytes(bytes) => {
                create_file(&self.root, path, executable)?.write_all(&bytes)?;
            }
            FileContent::Stored(stored) => {
                let link = |stored: &Path| link_executable(stored, &self.root, path);
                if executable && may_link && source.use_stored(digest, &stored, link)? {
                    self.counts.linked.add_file(digest.size());
                    return Ok(());
                }
                let mut stored = source.use_stored(digest, &stored, |stored| File::open(stored))?;
                io::copy(&mut stored, &mut create_file(&self.root, path, executable)?)?;
            }
        }
        self.counts.copied.add_file(digest.size());
        Ok(())
    }

    fn add_entry(
        &mut self,
        path: &str,
        entry: &ManifestEntry,
        may_link: bool,
        source: &mut FileSource<'_>,
    ) -> Result<(), ExecError> {
        match entry {
            ManifestEntry::File(digest, executable) => {
                self.add_file(path, (*digest, *executable), may_link, source)?;
            }
            ManifestEntry::Symlink(target) => rustix::fs::symlinkat(target, &self.root, path)?,
            ManifestEntry::Directory(open) => {
                if !matches!(self.manifest.entries.get(path), Some(ManifestEntry::Directory(_))) {
                    rustix::fs::mkdirat(&self.root, path, Mode::from_raw_mode(READ_ONLY_MODE))?;
                }
                let mode = Mode::from_raw_mode(if *open { WRITABLE_MODE } else { READ_ONLY_MODE });
                rustix::fs::chmodat(&self.root, path, mode, AtFlags::empty())?;
            }
        }
        Ok(())
    }

    /// Removes inputs that are not in `manifest`. Directories go with everything in them.
    fn remove_unwanted(&self, wanted: &Manifest, trash: &WorkdirTrash) -> Result<(), ExecError> {
        let (mut removed, mut trash_dir) = (HashSet::new(), None);
        for (path, entry) in &self.manifest.entries {
            let is_wanted = match (entry, wanted.entries.get(path)) {
                (ManifestEntry::Directory(_), Some(ManifestEntry::Directory(_))) => true,
                (entry, wanted) => wanted == Some(entry),
            };
            let parent = path.rsplit_once('/').map_or("", |(parent, _)| parent);
            if removed.contains(parent) {
                removed.insert(path.as_str());
            } else if !is_wanted {
                removed.insert(path.as_str());
                trash.trash_dir(&mut trash_dir)?.move_in(&self.root, path.as_str())?;
            }
        }
        Ok(())
    }

    /// Moves the files that an action has created to the trash.
    ///
    /// # Errors
    /// As openat(2), mkdir(2), renameat(2).
    pub(crate) fn remove_action_files(&self, trash: &WorkdirTrash) -> Result<(), ExecError> {
        let entries = &self.manifest.entries;
        let open = entries.iter().filter(|(_, entry)| **entry == ManifestEntry::Directory(true));
        let mut trash_dir = None;
        for directory in std::iter::once("").chain(open.map(|(path, _)| path.as_str())) {
            let fd =
                open_directory(&self.root, if directory.is_empty() { "." } else { directory })?;
            for entry in Dir::read_from(&fd)? {
                let entry = entry?;
                let name = entry.file_name();
                let is_input = |name: &str| {
                    matches!(name, "." | "..") || entries.contains_key(&join_paths(directory, name))
                };
                if !name.to_str().is_ok_and(is_input) {
                    trash.trash_dir(&mut trash_dir)?.move_in(&fd, name)?;
                }
            }
        }
        Ok(())
    }
}

/// Links a file of the store, and makes it executable and root's. In an older store it may belong
/// to somebody else. False if the file can't be linked.
fn link_executable(stored: &Path, root: &OwnedFd, path: &str) -> io::Result<bool> {
    match rustix::fs::linkat(CWD, stored, root, path, AtFlags::empty()) {
        Err(Errno::MLINK | Errno::XDEV | Errno::PERM) => return Ok(false),
        other => other?,
    }
    rustix::fs::chownat(root, path, Some(Uid::ROOT), Some(Gid::ROOT), AtFlags::SYMLINK_NOFOLLOW)?;
    rustix::fs::chmodat(root, path, Mode::from_raw_mode(READ_ONLY_MODE), AtFlags::empty())?;
    Ok(true)
}

impl WorkdirTrash {
    /// A new name for an execution root.
    pub(crate) fn next_name(&self) -> String {
        format!("persistent-{}", self.next.fetch_add(1, Ordering::Relaxed))
    }

    /// The trash directory of one cleanup; created when it is first needed.
    fn trash_dir<'a, 'h>(
        &'a self,
        trash_dir: &'h mut Option<TrashDir<'a>>,
    ) -> Result<&'h mut TrashDir<'a>, ExecError> {
        match trash_dir {
            Some(trash_dir) => Ok(trash_dir),
            none => {
                let name = self.next_name();
                let at = self.roots_dir.join(&name);
                rustix::fs::mkdir(&at, Mode::RWXU)?;
                let directory = open_directory(CWD, &at)?;
                Ok(none.insert(TrashDir { trash: self, name, directory, count: 0 }))
            }
        }
    }
}

/// A directory of files to be removed. Dropping it has them removed.
struct TrashDir<'a> {
    trash: &'a WorkdirTrash,
    name: String,
    directory: OwnedFd,
    count: u64,
}

impl TrashDir<'_> {
    fn move_in(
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

#[cfg(test)]
mod tests {
    use super::*;
    use std::{collections::BTreeMap, fs, os::unix::fs::PermissionsExt};

    /// `path/` is a directory, `path+` a writable one, `path>target` a symlink, all others are
    /// empty files.
    fn manifest(entries: &[&str]) -> Manifest {
        let entry = |text: &&str| match (text.split_once('>'), text.split_at(text.len() - 1)) {
            (Some((path, target)), _) => {
                (path.to_owned(), ManifestEntry::Symlink(target.to_owned()))
            }
            (None, (path, "/")) => (path.to_owned(), ManifestEntry::Directory(false)),
            (None, (path, "+")) => (path.to_owned(), ManifestEntry::Directory(true)),
            _ => ((*text).to_owned(), ManifestEntry::File(Digest::of(b""), false)),
        };
        Manifest { entries: entries.iter().map(entry).collect() }
    }

    fn found(root: &Path, below: &str, found: &mut BTreeMap<String, ManifestEntry>) {
        for entry in fs::read_dir(root.join(below)).unwrap() {
            let entry = entry.unwrap();
            let path = join_paths(below, entry.file_name().to_str().unwrap());
            let path = path.trim_start_matches("./").to_owned();
            let kind = entry.file_type().unwrap();
            let lies = if kind.is_dir() {
                self::found(root, &path, found);
                let mode = entry.metadata().unwrap().permissions().mode();
                ManifestEntry::Directory(mode & 0o7777 == WRITABLE_MODE)
            } else if kind.is_symlink() {
                let target = fs::read_link(entry.path()).unwrap();
                ManifestEntry::Symlink(target.to_str().unwrap().to_owned())
            } else {
                ManifestEntry::File(Digest::of(&fs::read(entry.path()).unwrap()), false)
            };
            found.insert(path, lies);
        }
    }

    #[test]
    fn inputs_are_replaced_whatever_the_worker_has_created() {
        let parent = tempfile::tempdir().unwrap();
        let (remover, removals) = DirectoryRemover::new();
        let directory = parent.path().to_owned();
        let trash = WorkdirTrash { roots_dir: directory, remover, next: AtomicU64::new(0) };
        let store = cache::Cache::stopped().cas("", cache::Access::Local);
        let root = parent.path().join("root");
        let mut workdir = Workdir::create(&root).unwrap();
        for entries in [
            &["a/", "a/b/", "a/b/c", "a-b", "l>a"][..],
            &["a+", "a/b/", "a/b/c", "a-b", "l>a-b"],
            &["a", "a-b/", "a-b/c", "l/"],
            &["a/", "a/l>../l", "a-b+", "l"],
            &[],
            &["x+", "x/y+", "x/z"],
        ] {
            let wanted = manifest(entries);
            workdir.update_to(wanted.clone(), &store, &trash).unwrap();
            let mut lies = BTreeMap::new();
            found(&root, ".", &mut lies);
            assert_eq!(lies, wanted.entries, "{entries:?}");
            let open = wanted
                .entries
                .iter()
                .filter(|(_, entry)| **entry == ManifestEntry::Directory(true));
            for at in open.map(|(path, _)| path.as_str()).chain(["."]) {
                fs::create_dir_all(root.join(at).join("made/deep")).unwrap();
                fs::write(root.join(at).join("made too"), "x").unwrap();
            }
            workdir.remove_action_files(&trash).unwrap();
            lies.clear();
            found(&root, ".", &mut lies);
            assert_eq!(lies, wanted.entries, "{entries:?}");
        }
        assert!(removals.try_recv().is_ok());
        // A symlink of the worker in the place of an input is neither followed nor written to.
        std::os::unix::fs::symlink("/", root.join("new")).unwrap();
        let refused = workdir.update_to(manifest(&["new/", "new/file"]), &store, &trash);
        assert!(matches!(refused, Err(ExecError::Disk(_))), "{refused:?}");
        assert!(!Path::new("/file").exists());
    }
}
