//! Encodes a layer of an overlay in the EROFS format, which costs a tenth of creating its entries
//! with system calls. The format is described in Linux's `Documentation/filesystems/erofs.rst`.
//!
//! 1. An inode is identified by its offset in the file system, divided by 32.
//! 2. Its extended attributes follow it, and then the last partial block of its data, if all three
//!    fit into one block. Other data is in consecutive blocks.
//! 3. A directory's data is its entries, sorted by name. It is encoded after its children, whose
//!    `..` entries are then filled in.

use std::time::Duration;

use rustix::fs::FileType;

use crate::{
    HostUser, OVERLAY_ROOT,
    overlay::marks::{LowerLayers, METACOPY, OPAQUE, REDIRECT},
};

const BLOCK_BITS: u8 = 12;
const BLOCK_BYTES: usize = 1 << BLOCK_BITS;
const INODE_ALIGNMENT: usize = 32;
const INODE_BYTES: usize = 64;
const ENTRY_BYTES: usize = 12;
const ATTRIBUTES_HEADER_BYTES: usize = 12;
/// The number that stands for the prefix `trusted.` of an attribute's name.
const TRUSTED_INDEX: u8 = 4;
const SUPERBLOCK_OFFSET: usize = 1024;
const SUPERBLOCK_BYTES: usize = 128;
const MAGIC: u32 = 0xE0F5_E1E2;
const FEATURE_CHUNKED_FILES: u32 = 4;
/// Overlayfs keeps the inode number of a changed input only if its file system has a UUID.
const UUID: [u8; 16] = *b"ringforge layers";
/// Reserved for the top directory of a layer, with the entries `.`, `..` and `root`.
const TOP_DIRECTORY_BYTES: usize = 128;

/// Where the data of an inode is.
#[derive(Clone, Copy)]
enum Layout {
    Blocks = 0,
    InlineTail = 2,
    Chunks = 4,
}

/// An encoded inode. Except for a whiteout, it may be an entry of only one directory.
#[derive(Clone, Copy, Debug)]
pub struct ImageNode {
    number: u64,
    kind: FileType,
    /// For a directory, the position of its `..` entry in the image.
    parent_entry: Option<usize>,
}

/// What an inode has besides its data.
#[derive(Clone, Copy)]
struct Inode<'a> {
    kind: FileType,
    mode: u16,
    links: u32,
    attributes: &'a [(&'a str, &'a str)],
    /// The position that was reserved for it.
    position: Option<usize>,
}

impl Inode<'_> {
    const fn new(kind: FileType, mode: u16) -> Self {
        Self { kind, mode, links: 1, attributes: &[], position: None }
    }
}

/// Where an inode and its data were put in the image.
struct Placement {
    inode: usize,
    blocks: usize,
    /// The length of the data in those blocks.
    block_bytes: usize,
    tail: usize,
}

/// A layer that is being encoded, from its leaves up.
#[derive(Debug)]
pub struct LayerImage {
    bytes: Vec<u8>,
    /// The offset of `bytes` in the file system; a multiple of the block size.
    offset: u64,
    owner: HostUser,
    /// The modification time of everything, since 1970.
    time: Duration,
    whiteout: Option<ImageNode>,
}

impl LayerImage {
    /// The memory of `buffer` is reused.
    pub(super) fn new(mut buffer: Vec<u8>, offset: u64, owner: HostUser, time: Duration) -> Self {
        buffer.clear();
        buffer.resize(TOP_DIRECTORY_BYTES, 0);
        Self { bytes: buffer, offset, owner, time, whiteout: None }
    }

    /// The start of a file system with a directory for each of `layers`: its name and offset.
    pub(super) fn header(layers: impl Iterator<Item = (String, u64)>, size: u64) -> Vec<u8> {
        let mut image = Self::new(Vec::new(), 0, HostUser::of_this_process(), Duration::ZERO);
        image.bytes.resize(SUPERBLOCK_OFFSET + SUPERBLOCK_BYTES, 0);
        let layer = |(name, offset): (String, u64)| {
            let number = offset / INODE_ALIGNMENT as u64;
            (name, ImageNode { number, kind: FileType::Directory, parent_entry: None })
        };
        let layers: Vec<_> = layers.map(layer).collect();
        let entries = layers.iter().map(|(name, node)| (name.as_str(), *node)).collect();
        let root = image.add_directory(&LowerLayers::Merged, entries);
        let superblock = &mut image.bytes[SUPERBLOCK_OFFSET..];
        put(superblock, 0, &MAGIC.to_le_bytes());
        put(superblock, 12, &[BLOCK_BITS]);
        put(superblock, 14, &(root.number as u16).to_le_bytes());
        put(superblock, 36, &((size >> BLOCK_BITS) as u32).to_le_bytes());
        put(superblock, 48, &UUID);
        put(superblock, 80, &FEATURE_CHUNKED_FILES.to_le_bytes());
        image.into_blocks()
    }

    /// Ends the layer, with `root` as the action's root.
    pub(super) fn finish(mut self, root: ImageNode) -> Vec<u8> {
        self.encode_directory(&[], vec![(OVERLAY_ROOT, root)], Some(0));
        self.into_blocks()
    }

    fn into_blocks(mut self) -> Vec<u8> {
        self.align_to(BLOCK_BYTES);
        self.bytes
    }

    /// A regular file.
    pub fn add_file(&mut self, mode: u16, content: &[u8]) -> ImageNode {
        self.add_leaf(Inode::new(FileType::RegularFile, mode), content)
    }

    /// A symlink.
    pub fn add_symlink(&mut self, target: &str) -> ImageNode {
        self.add_leaf(Inode::new(FileType::Symlink, 0o777), target.as_bytes())
    }

    /// An entry that hides the entry of the same name in lower layers.
    pub fn add_whiteout(&mut self) -> ImageNode {
        let inode = Inode::new(FileType::CharacterDevice, 0);
        let node = self.whiteout.unwrap_or_else(|| self.add_leaf(inode, &[]));
        *self.whiteout.insert(node)
    }

    /// A stub, as by [`make_stub`](crate::make_stub). Its own data is a hole.
    pub fn add_stub(&mut self, mode: u16, size: u64, path: &str) -> ImageNode {
        /// The file is one chunk of 2^31 blocks, whose address says that it is not stored.
        const CHUNK_BITS: u32 = 31;
        const CHUNK_ADDRESS: [u8; 4] = [0xff; 4];
        let attributes = &[(METACOPY, ""), (REDIRECT, path)];
        let inode = Inode { attributes, ..Inode::new(FileType::RegularFile, mode) };
        let position = self.place(inode, &CHUNK_ADDRESS).inode;
        self.set_data(position, Layout::Chunks, size, CHUNK_BITS);
        self.node_at(position, inode.kind)
    }

    /// A directory with mode 0755. The names have to be distinct path segments.
    pub fn add_directory(
        &mut self,
        lower: &LowerLayers,
        entries: Vec<(&str, ImageNode)>,
    ) -> ImageNode {
        let attribute = match lower {
            LowerLayers::Merged => None,
            LowerLayers::Hidden => Some((OPAQUE, "y")),
            LowerLayers::Redirected(path) => Some((REDIRECT, path.as_str())),
        };
        self.encode_directory(attribute.as_slice(), entries, None)
    }

    fn encode_directory(
        &mut self,
        attributes: &[(&str, &str)],
        mut entries: Vec<(&str, ImageNode)>,
        position: Option<usize>,
    ) -> ImageNode {
        let kind = FileType::Directory;
        let unknown = ImageNode { number: 0, kind, parent_entry: None };
        entries.extend([(".", unknown), ("..", unknown)]);
        entries.sort_unstable_by_key(|(name, _)| *name);
        let links = entries.iter().filter(|(_, node)| node.kind == kind).count() as u32;
        let (data, [own_entry, parent_entry]) = encode_entries(&entries);
        let placed = self.place(Inode { kind, mode: 0o755, links, attributes, position }, &data);
        let [own_entry, parent_entry] =
            [own_entry, parent_entry].map(|offset| match offset.checked_sub(placed.block_bytes) {
                Some(in_tail) => placed.tail + in_tail,
                None => placed.blocks + offset,
            });
        let node = self.node_at(placed.inode, kind);
        let children = entries.iter().filter_map(|(_, child)| child.parent_entry);
        for entry in children.chain([own_entry, parent_entry]) {
            put(&mut self.bytes, entry, &node.number.to_le_bytes());
        }
        ImageNode { parent_entry: Some(parent_entry), ..node }
    }

    fn add_leaf(&mut self, inode: Inode<'_>, data: &[u8]) -> ImageNode {
        let position = self.place(inode, data).inode;
        self.node_at(position, inode.kind)
    }

    const fn node_at(&self, position: usize, kind: FileType) -> ImageNode {
        let number = (self.offset + position as u64) / INODE_ALIGNMENT as u64;
        ImageNode { number, kind, parent_entry: None }
    }

    /// Adds an inode with its attributes and data.
    fn place(&mut self, inode: Inode<'_>, data: &[u8]) -> Placement {
        let attributes = encode_attributes(inode.attributes);
        let (head_bytes, partial) = (INODE_BYTES + attributes.len(), data.len() % BLOCK_BYTES);
        let tail_bytes = if head_bytes + partial <= BLOCK_BYTES { partial } else { 0 };
        let (in_blocks, tail) = data.split_at(data.len() - tail_bytes);
        let (mut blocks, mut address) = (0, 0);
        if !in_blocks.is_empty() {
            blocks = self.align_to(BLOCK_BYTES);
            address = ((self.offset + blocks as u64) >> BLOCK_BITS) as u32;
            self.bytes.extend_from_slice(in_blocks);
            self.align_to(BLOCK_BYTES);
        }
        let position = inode.position.unwrap_or_else(|| self.allocate(head_bytes + tail_bytes));
        let attribute_count = attributes.len().checked_sub(ATTRIBUTES_HEADER_BYTES);
        let attribute_count = attribute_count.map_or(0, |bytes| bytes / 4 + 1) as u16;
        let number = self.node_at(position, inode.kind).number as u32;
        let bytes = &mut self.bytes[position..];
        put(bytes, 2, &attribute_count.to_le_bytes());
        put(bytes, 4, &(inode.kind.as_raw_mode() as u16 | inode.mode).to_le_bytes());
        put(bytes, 20, &number.to_le_bytes());
        put(bytes, 24, &self.owner.uid.to_le_bytes());
        put(bytes, 28, &self.owner.gid.to_le_bytes());
        put(bytes, 32, &self.time.as_secs().to_le_bytes());
        put(bytes, 40, &self.time.subsec_nanos().to_le_bytes());
        put(bytes, 44, &inode.links.to_le_bytes());
        put(bytes, INODE_BYTES, &attributes);
        put(bytes, head_bytes, tail);
        let layout = if tail.is_empty() { Layout::Blocks } else { Layout::InlineTail };
        self.set_data(position, layout, data.len() as u64, address);
        let (block_bytes, tail) = (in_blocks.len(), position + head_bytes);
        Placement { inode: position, blocks, block_bytes, tail }
    }

    /// `address` is the first block, or the format of chunks.
    fn set_data(&mut self, inode: usize, layout: Layout, size: u64, address: u32) {
        /// Only the extended inode has 32-bit user IDs.
        const EXTENDED: u16 = 1;
        let bytes = &mut self.bytes[inode..];
        put(bytes, 0, &(EXTENDED | (layout as u16) << 1).to_le_bytes());
        put(bytes, 8, &size.to_le_bytes());
        put(bytes, 16, &address.to_le_bytes());
    }

    /// Appends zeros for an inode, all in one block, and returns their position.
    fn allocate(&mut self, length: usize) -> usize {
        let mut position = self.bytes.len().next_multiple_of(INODE_ALIGNMENT);
        if position % BLOCK_BYTES + length > BLOCK_BYTES {
            position = position.next_multiple_of(BLOCK_BYTES);
        }
        self.bytes.resize(position + length, 0);
        position
    }

    fn align_to(&mut self, alignment: usize) -> usize {
        self.bytes.resize(self.bytes.len().next_multiple_of(alignment), 0);
        self.bytes.len()
    }
}

fn put(bytes: &mut [u8], offset: usize, field: &[u8]) {
    bytes[offset..][..field.len()].copy_from_slice(field);
}

fn encode_attributes(attributes: &[(&str, &str)]) -> Vec<u8> {
    let mut bytes = vec![0; if attributes.is_empty() { 0 } else { ATTRIBUTES_HEADER_BYTES }];
    for (name, value) in attributes {
        let name = name.trim_start_matches("trusted.");
        bytes.extend([name.len() as u8, TRUSTED_INDEX]);
        bytes.extend((value.len() as u16).to_le_bytes());
        bytes.extend_from_slice(name.as_bytes());
        bytes.extend_from_slice(value.as_bytes());
        bytes.resize(bytes.len().next_multiple_of(4), 0);
    }
    bytes
}

/// The data of a directory, and the offsets of its entries `.` and `..`. Each block has entries,
/// and then their names.
fn encode_entries(mut entries: &[(&str, ImageNode)]) -> (Vec<u8>, [usize; 2]) {
    let size = |(name, _): &(&str, ImageNode)| ENTRY_BYTES + name.len();
    let (mut data, mut dots) = (Vec::with_capacity(entries.iter().map(size).sum()), [0; 2]);
    while !entries.is_empty() {
        data.resize(data.len().next_multiple_of(BLOCK_BYTES), 0);
        let ends = entries.iter().scan(0, |end, entry| {
            *end += size(entry);
            Some(*end)
        });
        let (block, rest) = entries.split_at(ends.take_while(|end| *end <= BLOCK_BYTES).count());
        let mut name_offset = block.len() * ENTRY_BYTES;
        for (name, node) in block {
            match *name {
                "." => dots[0] = data.len(),
                ".." => dots[1] = data.len(),
                _ => {}
            }
            let kind = match node.kind {
                FileType::RegularFile => 1,
                FileType::Directory => 2,
                FileType::CharacterDevice => 3,
                _ => 7,
            };
            data.extend_from_slice(&node.number.to_le_bytes());
            data.extend_from_slice(&(name_offset as u16).to_le_bytes());
            data.extend_from_slice(&[kind, 0]);
            name_offset += name.len();
        }
        block.iter().for_each(|(name, _)| data.extend_from_slice(name.as_bytes()));
        entries = rest;
    }
    (data, dots)
}
