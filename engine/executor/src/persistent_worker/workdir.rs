//! The working directory of a persistent worker's actions. Its inputs are copies that belong to the
//! worker's user, as in the root of any other action.
//!
//! 1. Before an action, replace the inputs that differ from the previous action's. Tools take an
//!    equal size and time for equal content, so new files are a second later with each action.
//! 2. Afterwards, remove every entry that the action has created or changed. The next action gets
//!    new copies of those that it needs.
//!
//! The worker lives while this happens and may put a symlink anywhere, so none is followed.

use crate::{
    inputs::{
        counts::{ActionInputCounts, FileTotals},
        directories::{DIRECTORY_MODE, DirectoryOwner, create_directory},
        file_source::{FileContent, FileSource},
        stamp::Stamp,
        trash::{Trash, TrashDir},
        tree_writer::{InputTime, create_file},
    },
    outputs::collector::join_paths,
    persistent_worker::manifest::{Manifest, ManifestEntry},
};
use action::ExecError;
use base::digest::Digest;
use cache::Cas;
use rustix::{
    fd::{AsFd, OwnedFd},
    fs::{AtFlags, Dir, Mode, OFlags, ResolveFlags},
    io::Errno,
};
use std::{
    collections::{HashMap, HashSet},
    fs::File,
    io::{self, Write},
};

/// A working directory, and the inputs in it.
#[derive(Debug)]
pub(crate) struct Workdir {
    root: OwnedFd,
    owner: DirectoryOwner,
    manifest: Manifest,
    /// The state in which each entry of `manifest` was staged.
    stamps: HashMap<String, Stamp>,
    /// The totals of the last action's inputs.
    totals: FileTotals,
    /// How inputs were staged since this was last taken.
    pub(crate) counts: ActionInputCounts,
}

impl Workdir {
    /// Creates an empty one in `parent`.
    ///
    /// # Errors
    /// As mkdir(2).
    pub(crate) fn create(
        parent: &OwnedFd,
        name: &str,
        owner: DirectoryOwner,
    ) -> Result<Self, ExecError> {
        create_directory(parent, name, owner)?;
        Ok(Self {
            root: open_without_symlinks(parent, name)?,
            owner,
            manifest: Manifest::default(),
            stamps: HashMap::new(),
            totals: FileTotals::default(),
            counts: ActionInputCounts::default(),
        })
    }

    /// The open directory.
    pub(crate) const fn root(&self) -> &OwnedFd {
        &self.root
    }

    /// The inputs in it.
    pub(crate) const fn manifest(&self) -> &Manifest {
        &self.manifest
    }

    /// The totals of the inputs that were staged last.
    pub(crate) const fn totals(&self) -> FileTotals {
        self.totals
    }

    /// Replaces the inputs by those of `wanted`. After an error the contents are unknown. `update`
    /// is the number of earlier actions of the process.
    ///
    /// # Errors
    /// `MissingBlobs` where the store has evicted a blob, `Disk` where a file of the worker is in
    /// the way.
    pub(crate) fn update_to(
        &mut self,
        wanted: Manifest,
        store: &Cas,
        trash: &Trash,
        update: u32,
    ) -> Result<(), ExecError> {
        let times = InputTime(InputTime::DEFAULT.0 + i64::from(update)).timestamps();
        self.remove_unwanted(&wanted, trash)?;
        let is_new =
            |path: &String, entry: &ManifestEntry| self.manifest.entries.get(path) != Some(entry);
        let added: Vec<_> =
            wanted.entries.iter().filter(|(path, entry)| is_new(path, entry)).collect();
        let files = added.iter().filter_map(|(_, entry)| entry.file()).collect();
        let mut source = FileSource::new(store, files, &[]);
        for siblings in added.chunk_by(|(a, _), (b, _)| split_path(a).0 == split_path(b).0) {
            let parent = open_without_symlinks(&self.root, split_path(siblings[0].0).0)?;
            for (path, entry) in siblings {
                let name = split_path(path).1;
                match entry {
                    ManifestEntry::File(digest, is_executable) => {
                        let file = create_file(&parent, name, *is_executable)?;
                        self.fill_file(&file, *digest, &mut source)?;
                        rustix::fs::futimens(&file, &times)?;
                    }
                    ManifestEntry::Symlink(target) => {
                        rustix::fs::symlinkat(target, &parent, name)?;
                        self.owner.chown_entry(&parent, name)?;
                    }
                    ManifestEntry::Directory => create_directory(&parent, name, self.owner)?,
                }
                let stat = rustix::fs::statat(&parent, name, AtFlags::SYMLINK_NOFOLLOW)?;
                self.stamps.insert((*path).clone(), Stamp::ignoring_entries(&stat));
            }
        }
        self.totals = wanted.totals();
        self.manifest = wanted;
        Ok(())
    }

    fn fill_file(
        &mut self,
        mut file: &File,
        digest: Digest,
        source: &mut FileSource<'_>,
    ) -> Result<(), ExecError> {
        match source.next()? {
            FileContent::Bytes(bytes) => file.write_all(&bytes)?,
            FileContent::Stored(stored) => {
                let mut stored = source.use_stored(digest, &stored, |stored| File::open(stored))?;
                // This shares the blocks on file systems with reflinks.
                io::copy(&mut stored, &mut file)?;
            }
        }
        self.counts.copied.add_file(digest.size());
        self.owner.chown(file)
    }

    /// Removes the inputs that differ from those of `wanted`, directories with their contents.
    fn remove_unwanted(&mut self, wanted: &Manifest, trash: &Trash) -> Result<(), ExecError> {
        let mut removed: HashSet<&str> = HashSet::new();
        let mut trash = trash.directory();
        for (path, entry) in &self.manifest.entries {
            if wanted.entries.get(path) == Some(entry) {
                continue;
            }
            let (parent, name) = split_path(path);
            if !removed.contains(parent) {
                let parent = open_without_symlinks(&self.root, parent)?;
                trash.move_in(&parent, name)?;
            }
            removed.insert(path);
            self.stamps.remove(path);
        }
        Ok(())
    }

    /// Moves all that an action has created or changed to the trash.
    ///
    /// # Errors
    /// As openat(2), mkdir(2), renameat(2).
    pub(crate) fn remove_changes(&mut self, trash: &Trash) -> Result<(), ExecError> {
        rustix::fs::fchmod(&self.root, Mode::from_raw_mode(DIRECTORY_MODE))?;
        let staged = std::mem::take(&mut self.stamps);
        let mut sweep = Sweep { staged, intact: &mut self.stamps, trash: trash.directory() };
        sweep.directory(&self.root, "")?;
        for changed in sweep.staged.keys() {
            self.manifest.entries.remove(changed);
        }
        Ok(())
    }
}

/// One pass over a working directory. It only enters directories of the inputs, whose depth is
/// limited.
struct Sweep<'a> {
    /// The entries that were not yet found unchanged.
    staged: HashMap<String, Stamp>,
    intact: &'a mut HashMap<String, Stamp>,
    trash: TrashDir<'a>,
}

impl Sweep<'_> {
    fn directory(&mut self, directory: &OwnedFd, path: &str) -> Result<(), ExecError> {
        for entry in Dir::read_from(directory)? {
            let entry = entry?;
            let name = entry.file_name();
            if name == c"." || name == c".." {
                continue;
            }
            let stamp = match rustix::fs::statat(directory, name, AtFlags::SYMLINK_NOFOLLOW) {
                Err(Errno::NOENT) => continue,
                stat => Stamp::ignoring_entries(&stat?),
            };
            let input = name.to_str().ok().map(|name| (name, join_paths(path, name)));
            match input.filter(|(_, path)| self.staged.get(path) == Some(&stamp)) {
                Some((name, path)) => {
                    if stamp.is_directory() {
                        self.directory(&open_without_symlinks(directory, name)?, &path)?;
                    }
                    self.staged.remove(&path);
                    self.intact.insert(path, stamp);
                }
                None => self.trash.move_in(directory, name)?,
            }
        }
        Ok(())
    }
}

/// The parent, which is empty for the root, and the name.
fn split_path(path: &str) -> (&str, &str) {
    path.rsplit_once('/').unwrap_or(("", path))
}

/// Opens the directory at a path below `root`.
///
/// # Errors
/// As openat2(2): `ELOOP` if any part of the path is a symlink.
pub(crate) fn open_without_symlinks(root: impl AsFd, path: &str) -> io::Result<OwnedFd> {
    let path = if path.is_empty() { "." } else { path };
    let flags = OFlags::DIRECTORY | OFlags::CLOEXEC;
    let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS;
    Ok(rustix::fs::openat2(root, path, flags, Mode::empty(), resolve)?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::inputs::directory_remover::DirectoryRemover;
    use std::{collections::BTreeMap, fs, os::unix::fs::symlink, path::Path};

    /// `path/` is a directory, `path>target` a symlink, all others are empty files.
    fn manifest(entries: &[&str]) -> Manifest {
        let entry = |text: &&str| match (text.split_once('>'), text.strip_suffix('/')) {
            (Some((path, target)), _) => {
                (path.to_owned(), ManifestEntry::Symlink(target.to_owned()))
            }
            (None, Some(path)) => (path.to_owned(), ManifestEntry::Directory),
            _ => ((*text).to_owned(), ManifestEntry::File(Digest::of(b""), false)),
        };
        Manifest { entries: entries.iter().map(entry).collect() }
    }

    fn list(root: &Path, below: &str) -> BTreeMap<String, ManifestEntry> {
        let mut found = BTreeMap::new();
        for entry in fs::read_dir(root.join(below)).unwrap() {
            let entry = entry.unwrap();
            let path = join_paths(below, entry.file_name().to_str().unwrap());
            let kind = entry.file_type().unwrap();
            let input = if kind.is_dir() {
                found.extend(list(root, &path));
                ManifestEntry::Directory
            } else if kind.is_symlink() {
                let target = fs::read_link(entry.path()).unwrap();
                ManifestEntry::Symlink(target.to_str().unwrap().to_owned())
            } else {
                ManifestEntry::File(Digest::of(&fs::read(entry.path()).unwrap()), false)
            };
            found.insert(path, input);
        }
        found
    }

    #[test]
    fn inputs_are_replaced_whatever_the_worker_has_done() {
        let parent = tempfile::tempdir().unwrap();
        let (remover, _removals) = DirectoryRemover::start().unwrap();
        let roots_dir = parent.path().to_owned();
        let trash = Trash { roots_dir, remover };
        let store = cache::Cache::stopped().cas("", cache::Access::Local);
        let root = parent.path().join("root");
        let directory = File::open(&parent).unwrap().into();
        let mut workdir =
            Workdir::create(&directory, "root", DirectoryOwner::of_this_process()).unwrap();
        let changes: [fn(&Path) -> io::Result<()>; 5] = [
            |_| Ok(()),
            |path| fs::write(path, "changed"),
            |path| fs::create_dir_all(path.join("made/deep")),
            |path| fs::rename(path, path.with_extension("moved")),
            |path| fs::remove_dir_all(path).and_then(|()| symlink("absent/x", path)),
        ];
        for entries in [
            &["a/", "a/b/", "a/b/c", "a-b", "l>a"][..],
            &["a/", "a/b/", "a/b/c", "a-b", "l>a-b"],
            &["a", "a-b/", "a-b/c", "l/"],
            &["a/", "a/l>../l", "a-b/", "l"],
            &[],
            &["x/", "x/y/", "x/z"],
        ] {
            let wanted = manifest(entries);
            for (path, change) in wanted.entries.keys().flat_map(|p| changes.map(|c| (p, c))) {
                workdir.update_to(wanted.clone(), &store, &trash, 0).unwrap();
                assert_eq!(list(&root, ""), wanted.entries, "{entries:?} {path}");
                // Not every change applies to every kind of entry.
                let _ = change(&root.join(path));
                workdir.remove_changes(&trash).unwrap();
                assert_eq!(list(&root, ""), workdir.manifest().entries, "{entries:?} {path}");
            }
        }
        // A symlink that the worker puts in the place of a directory later is not followed.
        workdir.update_to(manifest(&["d/"]), &store, &trash, 0).unwrap();
        fs::remove_dir(root.join("d")).unwrap();
        symlink(parent.path(), root.join("d")).unwrap();
        let wanted = manifest(&["d/", "d/file"]);
        let refused = workdir.update_to(wanted, &store, &trash, 0);
        assert!(matches!(refused, Err(ExecError::Disk(_))), "{refused:?}");
        assert!(!parent.path().join("file").exists());
    }
}
