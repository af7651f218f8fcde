//! A disk with a page cache, and what a power failure leaves of it.
//!
//! Where POSIX leaves a choice, the model does what ext4 does:
//!
//! - A sync of a file, or of the file system, makes its bytes durable. Of unsynced pages, each
//!   sector may or may not be written, and the length may be anything between the old and the new
//!   one.
//! - Changes of names have an order. A power failure leaves the names as they were after some step
//!   of it, and any sync makes all earlier steps durable.
//! - A failed sync marks some pages clean that are not on the disk. No later sync writes them, and
//!   the next process may read what the disk has instead.

use base::random::SeededRandom;
use std::{
    collections::{BTreeMap, BTreeSet},
    ffi::OsString,
    io,
    path::{Path, PathBuf},
};

/// The unit of the page cache.
pub(crate) const PAGE_BYTES: usize = 4096;
/// The disk writes a sector entirely or not at all.
const SECTOR_BYTES: usize = 512;

pub(crate) type InodeNumber = u64;
/// By path. Bytes compare much faster than components.
type DirectoryTree = BTreeMap<OsString, BTreeMap<OsString, InodeNumber>>;

/// A file.
#[derive(Debug, Default)]
pub(crate) struct Inode {
    /// What reads return.
    cached_content: Vec<u8>,
    durable_content: Vec<u8>,
    /// Pages that a sync has to write.
    dirty_pages: BTreeSet<usize>,
    /// Clean pages that are not on the disk.
    lost_pages: BTreeSet<usize>,
    /// Pages that can't be read.
    pub(crate) bad_pages: BTreeSet<usize>,
    /// Whether the page cache drops the lost pages before the next process reads them.
    drops_cache_at_exit: bool,
    pub(crate) links: u32,
    /// Links of actions.
    pub(crate) action_links: u32,
    pub(crate) open_count: u32,
    pub mtime: i64,
    pub ctime: i64,
    /// Failed syncs of this file.
    pub(crate) write_back_failures: u64,
}

/// A file system.
#[derive(Debug, Default)]
pub(crate) struct DiskModel {
    inodes: BTreeMap<InodeNumber, Inode>,
    directories: DirectoryTree,
    durable_directories: DirectoryTree,
    /// Changes of names that are not durable yet, the oldest first.
    journal: Vec<NameChange>,
    last_inode: InodeNumber,
    pub(crate) write_back_failures: u64,
}

/// Changes of names in one directory that happen at once.
#[derive(Debug)]
struct NameChange {
    directory: PathBuf,
    names: Vec<(OsString, Option<InodeNumber>)>,
}

impl NameChange {
    fn apply(&self, all: &mut DirectoryTree) {
        let directory = all.entry(self.directory.clone().into()).or_default();
        for (name, number) in &self.names {
            match number {
                Some(number) => drop(directory.insert(name.clone(), *number)),
                None => drop(directory.remove(name)),
            }
        }
    }
}

impl Inode {
    fn is_referenced(&self) -> bool {
        self.links > 0 || self.action_links > 0 || self.open_count > 0
    }

    pub(crate) fn length(&self) -> usize {
        self.cached_content.len()
    }

    pub(crate) fn pages(&self) -> u64 {
        self.cached_content.len().div_ceil(PAGE_BYTES) as u64
    }

    pub(crate) fn bytes(&self) -> &[u8] {
        &self.cached_content
    }

    pub(crate) fn write(&mut self, bytes: &[u8], position: usize) {
        let end = position + bytes.len();
        if bytes.is_empty() {
            return;
        }
        if self.cached_content.len() < end {
            self.cached_content.resize(end, 0);
        }
        self.cached_content[position..end].copy_from_slice(bytes);
        let pages = position / PAGE_BYTES..=(end - 1) / PAGE_BYTES;
        self.lost_pages.retain(|page| !pages.contains(page));
        self.bad_pages.retain(|page| !pages.contains(page));
        self.dirty_pages.extend(pages);
    }

    pub(crate) fn set_length(&mut self, length: usize) {
        self.cached_content.resize(length, 0);
        self.dirty_pages.retain(|page| page * PAGE_BYTES < length);
        if !length.is_multiple_of(PAGE_BYTES) {
            self.dirty_pages.insert(length / PAGE_BYTES);
        }
    }

    fn is_durable(&self) -> bool {
        self.dirty_pages.is_empty() && self.durable_content.len() == self.cached_content.len()
    }

    fn sync(&mut self) {
        self.durable_content.resize(self.cached_content.len(), 0);
        for page in std::mem::take(&mut self.dirty_pages) {
            write_back(&mut self.durable_content, &self.cached_content, page);
        }
    }

    /// A failed sync: some pages are lost, and no later sync reports it.
    fn fail_sync(&mut self, random: &mut SeededRandom) {
        if self.is_durable() {
            return;
        }
        self.write_back_failures += 1;
        self.drops_cache_at_exit = random.chance_per_mille(500);
        self.durable_content.resize(self.cached_content.len(), 0);
        let dirty = std::mem::take(&mut self.dirty_pages);
        let last = dirty.last().copied();
        for page in dirty {
            // The last page always is lost.
            if random.chance_per_mille(400) && Some(page) != last {
                write_back(&mut self.durable_content, &self.cached_content, page);
            } else {
                self.lost_pages.insert(page);
            }
        }
    }

    /// The page cache drops its clean pages.
    pub(crate) fn drop_clean_pages(&mut self) {
        for page in std::mem::take(&mut self.lost_pages) {
            write_back(&mut self.cached_content, &self.durable_content, page);
        }
    }

    /// Keeps what a power failure leaves.
    fn lose_power(&mut self, random: &mut SeededRandom) {
        let (was, is) = (self.durable_content.len(), self.cached_content.len());
        let between = was.min(is) + random.index(was.abs_diff(is) + 1);
        let length = random.choose(&[was, is, between]);
        self.durable_content.resize(length, 0);
        for page in std::mem::take(&mut self.dirty_pages) {
            match random.below(3) {
                0 => {}
                1 => write_back(&mut self.durable_content, &self.cached_content, page),
                _ => write_back_some_sectors(
                    &mut self.durable_content,
                    &self.cached_content,
                    page,
                    random,
                ),
            }
        }
        self.lost_pages.clear();
        self.cached_content.clone_from(&self.durable_content);
    }
}

fn write_back(to: &mut [u8], from: &[u8], page: usize) {
    copy_range(to, from, page * PAGE_BYTES, PAGE_BYTES);
}

fn write_back_some_sectors(to: &mut [u8], from: &[u8], page: usize, random: &mut SeededRandom) {
    for sector in 0..PAGE_BYTES / SECTOR_BYTES {
        if random.chance_per_mille(500) {
            copy_range(to, from, page * PAGE_BYTES + sector * SECTOR_BYTES, SECTOR_BYTES);
        }
    }
}

fn copy_range(to: &mut [u8], from: &[u8], begin: usize, length: usize) {
    let end = (begin + length).min(to.len()).min(from.len());
    if begin < end {
        to[begin..end].copy_from_slice(&from[begin..end]);
    }
}

impl DiskModel {
    /// Creates a durable directory.
    pub(crate) fn make_directory(&mut self, path: &Path) {
        self.directories.entry(path.into()).or_default();
        self.durable_directories.entry(path.into()).or_default();
    }

    pub(crate) fn is_directory(&self, path: &Path) -> bool {
        self.directories.contains_key(path.as_os_str())
    }

    /// Creates an open file without a name.
    pub(crate) fn create_inode(&mut self, now: i64) -> InodeNumber {
        self.last_inode += 1;
        let inode = Inode { open_count: 1, mtime: now, ctime: now, ..Inode::default() };
        self.inodes.insert(self.last_inode, inode);
        self.last_inode
    }

    pub(crate) fn inode(&mut self, number: InodeNumber) -> io::Result<&mut Inode> {
        // The file belonged to a process that has ended.
        self.inodes.get_mut(&number).ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    /// Failed syncs of a file.
    pub(crate) fn write_back_failures_of(&self, number: InodeNumber) -> Option<u64> {
        self.inodes.get(&number).map(|inode| inode.write_back_failures)
    }

    pub(crate) fn find(&self, path: &Path) -> Option<InodeNumber> {
        self.directories.get(path.parent()?.as_os_str())?.get(path.file_name()?).copied()
    }

    pub(crate) fn list(&self, directory: &Path) -> Option<Vec<(OsString, InodeNumber)>> {
        let names = self.directories.get(directory.as_os_str())?;
        Some(names.iter().map(|(name, number)| (name.clone(), *number)).collect())
    }

    /// Changes names in one directory at once.
    pub(crate) fn rename(&mut self, changes: &[(&Path, Option<InodeNumber>)], now: i64) {
        let Some(directory) = changes[0].0.parent() else { return };
        let name = |path: &Path| path.file_name().unwrap_or_default().to_owned();
        let names: Vec<_> = changes.iter().map(|(path, number)| (name(path), *number)).collect();
        for (path, number) in changes {
            let before = self.find(path);
            for (number, more) in [(before, false), (*number, true)] {
                if let Some(inode) = number.and_then(|number| self.inodes.get_mut(&number)) {
                    inode.links = if more { inode.links + 1 } else { inode.links - 1 };
                    inode.ctime = now;
                }
            }
        }
        let change = NameChange { directory: directory.to_owned(), names };
        change.apply(&mut self.directories);
        self.journal.push(change);
    }

    /// Pages of all files that have a name, a link or a descriptor.
    pub(crate) fn pages(&self) -> u64 {
        self.inodes.values().filter(|inode| inode.is_referenced()).map(Inode::pages).sum()
    }

    /// Makes all changes of names durable.
    pub(crate) fn sync_names(&mut self) {
        for change in std::mem::take(&mut self.journal) {
            change.apply(&mut self.durable_directories);
        }
    }

    pub(crate) fn sync(&mut self, number: InodeNumber) {
        self.sync_names();
        if let Some(inode) = self.inodes.get_mut(&number) {
            inode.sync();
        }
    }

    pub(crate) fn sync_all(&mut self) {
        self.sync_names();
        self.inodes.values_mut().for_each(Inode::sync);
        // Files without a name, link or descriptor vanish.
        self.inodes.retain(|_, inode| inode.is_referenced());
    }

    /// A failed sync of one file, or of the file system.
    pub(crate) fn fail_sync(&mut self, number: Option<InodeNumber>, random: &mut SeededRandom) {
        self.write_back_failures += 1;
        match number {
            Some(number) => {
                if let Some(inode) = self.inodes.get_mut(&number) {
                    inode.fail_sync(random);
                }
            }
            None => {
                for inode in self.inodes.values_mut() {
                    if random.chance_per_mille(500) {
                        inode.fail_sync(random);
                    }
                }
            }
        }
    }

    /// The process ends: its descriptors and the links of its actions vanish.
    pub(crate) fn end_process(&mut self) {
        for inode in self.inodes.values_mut() {
            (inode.open_count, inode.action_links) = (0, 0);
            if inode.drops_cache_at_exit {
                inode.drop_clean_pages();
            }
        }
    }

    pub(crate) fn lose_power(&mut self, random: &mut SeededRandom) {
        let kept = random.index(self.journal.len() + 1);
        for change in self.journal.drain(..).take(kept) {
            change.apply(&mut self.durable_directories);
        }
        self.directories.clone_from(&self.durable_directories);
        self.inodes.values_mut().for_each(|inode| inode.links = 0);
        for number in self.directories.values().flat_map(BTreeMap::values) {
            if let Some(inode) = self.inodes.get_mut(number) {
                inode.links += 1;
            }
        }
        self.inodes.retain(|_, inode| inode.links > 0);
        self.inodes.values_mut().for_each(|inode| inode.lose_power(random));
    }

    /// Removes all files.
    pub(crate) fn erase(&mut self) {
        self.directories.values_mut().for_each(BTreeMap::clear);
        self.durable_directories.clone_from(&self.directories);
        self.journal.clear();
        self.inodes.clear();
    }

    pub(crate) fn spoil_random_page(&mut self, random: &mut SeededRandom) {
        let mut filled: Vec<_> = self.inodes.values_mut().filter(|it| it.length() > 0).collect();
        if !filled.is_empty() {
            let inode = filled.swap_remove(random.index(filled.len()));
            inode.bad_pages.insert(random.index(inode.length()) / PAGE_BYTES);
        }
    }

    /// Flips a random bit, in the page cache and on the disk.
    pub(crate) fn flip_random_bit(&mut self, random: &mut SeededRandom) {
        let filled: Vec<_> = self.inodes.values_mut().filter(|file| file.length() > 0).collect();
        if filled.is_empty() {
            return;
        }
        let at = random.index(filled.len());
        let Some(inode) = filled.into_iter().nth(at) else { return };
        let (at, bit) = (random.index(inode.cached_content.len()), 1 << random.below(8));
        inode.cached_content[at] ^= bit;
        if let Some(byte) = inode.durable_content.get_mut(at) {
            *byte ^= bit;
        }
    }
}
