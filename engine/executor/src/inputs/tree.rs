//! An input directory with everything below it, decoded. Equal subdirectories are shared, also
//! between actions and the input cache.

use crate::inputs::sketch::Sketch;
use action::input_directory::{InputFile, SMALL_FILE_BYTES_MAX};
use base::digest::{Digest, HASH_BYTES};
use compact_str::CompactString;
use std::{
    cmp::Ordering,
    sync::{Arc, OnceLock, atomic::AtomicBool},
};

/// The unit in which file systems allocate space.
pub(crate) const BLOCK_BYTES: u64 = 4096;
/// The weight of an entry is the time to copy it, in units of creating an empty file. This many
/// bytes add one unit.
pub(crate) const BYTES_PER_WEIGHT: u64 = 16 << 10;
/// See [`Tree::is_part`]. With less, an action needs more renames; with more, it has to copy more
/// beside its parts.
const PART_WEIGHT_MIN: u64 = 128;

/// A directory.
#[derive(Debug)]
pub(crate) struct Tree {
    pub(crate) digest: Digest,
    /// Sorted by name. Each name is a single path segment, and occurs once.
    pub(crate) entries: Vec<Entry>,
    pub(crate) size: TreeSize,
    pub(crate) sketch: Sketch,
    /// The longest path below it, with a slash before each name.
    pub(crate) path_bytes: usize,
    /// Its weight without that of the parts below it.
    pub(crate) part_weight: u64,
    /// Whether an entry below it is a part.
    pub(crate) has_parts: bool,
    /// A hash of all but the contents of its files, once reuse has needed it.
    shape: OnceLock<[u8; HASH_BYTES]>,
    /// Whether an action has begun to fetch its files from other machines.
    pub(crate) is_fetched: AtomicBool,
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
        let mut path_bytes = 0;
        let mut part_weight = 1_u64;
        let mut has_parts = false;
        for entry in &entries {
            size.add_child(entry.node.size());
            path_bytes = path_bytes.max(entry.path_bytes());
            part_weight = part_weight.saturating_add(entry.node.weight_in_parent());
            has_parts |=
                entry.node.is_part() || entry.node.directory().is_some_and(|tree| tree.has_parts);
        }
        Self {
            digest,
            sketch: Sketch::of(&entries),
            entries,
            size,
            path_bytes,
            part_weight,
            has_parts,
            shape: OnceLock::new(),
            is_fetched: AtomicBool::new(false),
        }
    }

    /// Whether the [pool](super::pool) keeps copies of this directory apart from its parent.
    pub(crate) const fn is_part(&self) -> bool {
        self.part_weight >= PART_WEIGHT_MIN
    }

    /// Loads what a parent directory reads of a tree into the CPU's cache.
    pub(crate) fn prefetch(tree: &Arc<Self>) {
        let TreeSize { entries, depth, .. } = tree.size;
        std::hint::black_box((Arc::strong_count(tree), tree.digest.hash_prefix(), entries, depth));
    }

    /// Its entries with their numbers in a preorder of the whole input root, which itself is 0.
    pub(crate) fn numbered_entries(&self, own_number: u64) -> impl Iterator<Item = (u64, &Entry)> {
        self.entries.iter().scan(own_number + 1, |next, entry| {
            let number = *next;
            *next += entry.node.directory().map_or(1, |child| child.size.entries);
            Some((number, entry))
        })
    }

    pub(crate) fn subdirectories(&self) -> impl Iterator<Item = (&str, &Arc<Self>)> {
        self.entries.iter().filter_map(|entry| Some((&*entry.name, entry.node.directory()?)))
    }

    /// This tree and all below it, each with a path that begins with `root`.
    pub(crate) fn directories(&self, root: &str) -> impl Iterator<Item = (String, &Self)> {
        let mut pending = vec![(root.to_owned(), self)];
        std::iter::from_fn(move || {
            let (path, tree) = pending.pop()?;
            let children = tree.subdirectories();
            pending.extend(children.map(|(name, child)| (format!("{path}/{name}"), &**child)));
            Some((path, tree))
        })
    }

    pub(crate) fn position(&self, name: &[u8]) -> Option<usize> {
        self.entries.binary_search_by(|entry| entry.name.as_bytes().cmp(name)).ok()
    }

    pub(crate) fn entry(&self, name: &[u8]) -> Option<&Entry> {
        Some(&self.entries[self.position(name)?])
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

/// The hash of all names, modes and link targets. Each directory computes it once.
pub(crate) fn shape(tree: &Tree) -> &[u8; HASH_BYTES] {
    tree.shape.get_or_init(|| {
        let mut bytes = Vec::new();
        for entry in &tree.entries {
            let (kind, detail): (u8, &[u8]) = match &entry.node {
                Node::File(file) if file.is_executable => (b'x', &[]),
                Node::File(_) => (b'f', &[]),
                Node::Symlink(target) => (b'l', target.as_bytes()),
                Node::Directory(child) => (b'd', shape(child)),
            };
            // Names and targets contain no NUL, and a hash has a fixed length.
            for part in [entry.name.as_bytes(), &[0, kind], detail, &[0]] {
                bytes.extend_from_slice(part);
            }
        }
        *Digest::of(&bytes).hash()
    })
}

impl Entry {
    /// The longest path that begins with this entry, with a slash before each name.
    pub(crate) fn path_bytes(&self) -> usize {
        1 + self.name.len() + self.node.directory().map_or(0, |tree| tree.path_bytes)
    }
}

impl Node {
    /// What it adds to [`Tree::part_weight`].
    pub(crate) fn weight_in_parent(&self) -> u64 {
        if self.is_part() { 0 } else { self.part_weight() }
    }

    /// As [`Tree::is_part`], also for a file.
    pub(crate) fn is_part(&self) -> bool {
        self.part_weight() >= PART_WEIGHT_MIN
    }

    fn part_weight(&self) -> u64 {
        match self {
            Self::File(file) => 1 + file.digest.size() / BYTES_PER_WEIGHT,
            Self::Symlink(_) => 1,
            Self::Directory(tree) => tree.part_weight,
        }
    }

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
