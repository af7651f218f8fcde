//! An input directory with everything below it, decoded. Equal subdirectories are shared, also
//! between actions and the input cache.

use crate::inputs::sketch::Sketch;
use base::digest::Digest;
use compact_str::CompactString;
use std::{cmp::Ordering, os::unix::ffi::OsStrExt, path::Path, sync::Arc};

/// Files up to this size are always copied. That costs about as much as a stub, and reading a copy
/// is faster.
pub(crate) const SMALL_FILE_BYTES_MAX: u64 = 64 << 10;
/// The unit in which file systems allocate space.
pub(crate) const BLOCK_BYTES: u64 = 4096;

/// A directory.
#[derive(Debug)]
pub(crate) struct Tree {
    pub(crate) digest: Digest,
    /// Sorted by name. Each name is a single path segment, and occurs once.
    pub(crate) entries: Vec<Entry>,
    pub(crate) size: TreeSize,
    pub(crate) sketch: Sketch,
}

#[derive(Clone, Debug)]
pub(crate) struct Entry {
    pub(crate) name: CompactString,
    pub(crate) node: Node,
}

#[derive(Clone, Debug)]
pub(crate) enum Node {
    File(InputFile),
    /// The target.
    Symlink(String),
    Directory(Arc<Tree>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct InputFile {
    pub(crate) digest: Digest,
    pub(crate) is_executable: bool,
    /// Whether the file is a part of a persistent worker.
    pub(crate) is_tool: bool,
}

/// The size of a set of entries. A subdirectory that is named twice counts twice, so a few messages
/// can stand for more files than any disk can hold; the sums saturate.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct TreeSize {
    /// Files, directories and symlinks.
    pub(crate) entries: u64,
    pub(crate) directories: u64,
    /// The content of all files.
    pub(crate) bytes: u64,
    /// The space that copies of the small files take.
    pub(crate) small_bytes: u64,
    /// The content of files above [`SMALL_FILE_BYTES_MAX`].
    pub(crate) large_bytes: u64,
    /// Levels of directories.
    pub(crate) depth: usize,
}

impl Tree {
    /// `entries` must be sorted by name.
    pub(crate) fn new(digest: Digest, entries: Vec<Entry>) -> Self {
        let mut size = TreeSize::EMPTY_DIRECTORY;
        entries.iter().for_each(|entry| size.add_child(entry.node.size()));
        Self { digest, sketch: Sketch::of(&entries), entries, size }
    }

    /// Loads what a parent directory reads of a tree into the CPU's cache.
    pub(crate) fn prefetch(tree: &Arc<Self>) {
        let TreeSize { entries, depth, .. } = tree.size;
        std::hint::black_box((Arc::strong_count(tree), tree.digest.hash_prefix(), entries, depth));
    }

    pub(crate) fn entry(&self, name: &[u8]) -> Option<&Entry> {
        let position = self.entries.binary_search_by(|entry| entry.name.as_bytes().cmp(name));
        Some(&self.entries[position.ok()?])
    }

    /// The directory at a path of names below `tree`.
    pub(crate) fn directory_at<'a>(tree: &'a Arc<Self>, path: &Path) -> Option<&'a Arc<Self>> {
        path.iter().try_fold(tree, |tree, name| tree.entry(name.as_bytes())?.node.directory())
    }

    /// This tree without the entry at a path of names; `None` if it has no such entry. The
    /// directories on the way get digests that identify them, but no blob.
    pub(crate) fn without(&self, path: &Path) -> Option<Arc<Self>> {
        let mut names = path.iter();
        let name = names.next()?.as_bytes();
        let position = self.entries.iter().position(|entry| entry.name.as_bytes() == name)?;
        let mut entries = self.entries.clone();
        if names.as_path().as_os_str().is_empty() {
            entries.remove(position);
        } else {
            let node = &mut entries[position].node;
            *node = Node::Directory(node.directory()?.without(names.as_path())?);
        }
        let digest = Digest::of(format!("{} without {}", self.digest, path.display()).as_bytes());
        Some(Arc::new(Self::new(digest, entries)))
    }

    /// The entries of this directory and of `old`, paired by name.
    pub(crate) fn pair_with<'new, 'old>(
        &'new self,
        old: &'old [Entry],
    ) -> impl Iterator<Item = (Option<&'new Entry>, Option<&'old Entry>)> {
        let (mut new, mut old) = (self.entries.iter().peekable(), old.iter().peekable());
        std::iter::from_fn(move || {
            let order = match (new.peek(), old.peek()) {
                (None, None) => return None,
                (Some(new), Some(old)) => new.name.as_bytes().cmp(old.name.as_bytes()),
                (Some(_), None) => Ordering::Less,
                (None, Some(_)) => Ordering::Greater,
            };
            Some((new.next_if(|_| order.is_le()), old.next_if(|_| order.is_ge())))
        })
    }
}

impl Node {
    pub(crate) const fn directory(&self) -> Option<&Arc<Tree>> {
        match self {
            Self::Directory(tree) => Some(tree),
            Self::File(_) | Self::Symlink(_) => None,
        }
    }

    pub(crate) fn size(&self) -> TreeSize {
        match self {
            Self::Directory(tree) => tree.size,
            Self::Symlink(_) => TreeSize::ONE_ENTRY,
            Self::File(file) => match file.digest.size() {
                bytes @ ..=SMALL_FILE_BYTES_MAX => {
                    let small_bytes = bytes.next_multiple_of(BLOCK_BYTES);
                    TreeSize { bytes, small_bytes, ..TreeSize::ONE_ENTRY }
                }
                bytes => TreeSize { bytes, large_bytes: bytes, ..TreeSize::ONE_ENTRY },
            },
        }
    }
}

impl PartialEq for Node {
    #[inline]
    fn eq(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::File(one), Self::File(other)) => one == other,
            (Self::Symlink(one), Self::Symlink(other)) => one == other,
            (Self::Directory(one), Self::Directory(other)) => {
                Arc::ptr_eq(one, other) || one.digest == other.digest
            }
            _ => false,
        }
    }
}

impl TreeSize {
    /// An entry without content.
    pub(crate) const ONE_ENTRY: Self =
        Self { entries: 1, directories: 0, bytes: 0, small_bytes: 0, large_bytes: 0, depth: 0 };
    pub(crate) const EMPTY_DIRECTORY: Self = Self { directories: 1, depth: 1, ..Self::ONE_ENTRY };

    /// Adds an entry to the size of its directory.
    pub(crate) fn add_child(&mut self, child: Self) {
        self.entries = self.entries.saturating_add(child.entries);
        self.directories = self.directories.saturating_add(child.directories);
        self.bytes = self.bytes.saturating_add(child.bytes);
        self.small_bytes = self.small_bytes.saturating_add(child.small_bytes);
        self.large_bytes = self.large_bytes.saturating_add(child.large_bytes);
        self.depth = self.depth.max(child.depth + 1);
    }
}

#[cfg(test)]
impl Tree {
    /// A directory with a digest that depends on its entries, though not as REAPI's does.
    pub(crate) fn for_tests(entries: impl IntoIterator<Item = (String, Node)>) -> Arc<Self> {
        let entries: std::collections::BTreeMap<_, _> = entries.into_iter().collect();
        let describe = |(name, node): (&String, &Node)| match node {
            Node::Directory(tree) => format!("{name}/{}\n", tree.digest),
            other => format!("{name} {other:?}\n"),
        };
        let digest = Digest::of(entries.iter().map(describe).collect::<String>().as_bytes());
        let entry = |(name, node): (String, _)| Entry { name: name.into(), node };
        let entries = entries.into_iter().map(entry).collect();
        Arc::new(Self::new(digest, entries))
    }
}
