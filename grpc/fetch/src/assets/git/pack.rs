//! Reads the objects of a pack (gitformat-pack), one at a time:
//!
//! 1. [`Pack::open`] goes through the file, and notes where each object lies and what its id is.
//! 2. An object may be stored as its difference from an earlier one, and that one again.
//!    [`Pack::object`] makes the whole object.
//!
//! The sizes in a pack are what a server claims, so memory grows only with what is really there.

use flate2::{Decompress, FlushDecompress, Status};
use ring::digest::{Context, SHA1_FOR_LEGACY_USE_ONLY};
use runtime::file_system::File;
use std::{collections::HashMap, io};

/// The SHA-1 by which git names an object.
pub(crate) type ObjectId = [u8; 20];

/// Largest object. Up to three are in memory at once.
const OBJECT_BYTES_MAX: usize = 64 << 20;
const OBJECTS_MAX: u32 = 500_000;
/// Bytes that may be made of one pack: small differences can stand for much work.
const WORK_BYTES_MAX: u64 = 64 << 30;
/// What each object or difference counts besides its bytes, each time that it is read. A chain of
/// half a million tiny ones takes hours otherwise.
const ENTRY_WORK_BYTES: usize = 1 << 10;
/// Bytes that are read from the file at a time, and made at a time.
const PIECE_BYTES: usize = 64 << 10;
/// Kind, size, and the object from which it differs, at most.
const ENTRY_HEADER_BYTES: usize = 10 + 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ObjectKind {
    Commit,
    Tree,
    Blob,
    Tag,
}

#[derive(Debug, thiserror::Error)]
pub(super) enum PackError {
    #[error("the repository's pack file is malformed")]
    Malformed,
    #[error("the repository lacks an object of its commit")]
    Absent,
    #[error("the repository has a file over {} MiB, or too many files", OBJECT_BYTES_MAX >> 20)]
    TooLarge,
    #[error(transparent)]
    Disk(#[from] io::Error),
}

type Result<T> = std::result::Result<T, PackError>;

struct Entry {
    kind: ObjectKind,
    /// Where its compressed data begins in the file.
    position: u64,
    /// Of the data, not compressed.
    size: usize,
    /// The index of the object from which it differs.
    base: Option<usize>,
}

pub(super) struct Pack {
    file: File,
    file_bytes: u64,
    entries: Vec<Entry>,
    by_id: HashMap<ObjectId, usize>,
    inflater: Decompress,
    work_bytes_left: u64,
}

impl Pack {
    /// Reads all objects once, to compute their ids.
    pub(super) fn open(file: File) -> Result<Self> {
        let file_bytes = file.length()?;
        let mut pack = Self {
            file,
            file_bytes,
            entries: Vec::new(),
            by_id: HashMap::new(),
            inflater: Decompress::new(true),
            work_bytes_left: WORK_BYTES_MAX,
        };
        let header = pack.read(0, 12)?;
        let (start, count) = header.split_at_checked(8).ok_or(PackError::Malformed)?;
        let count = count.try_into().map(u32::from_be_bytes).map_err(|_| PackError::Malformed)?;
        if start != b"PACK\0\0\0\x02" {
            return Err(PackError::Malformed);
        }
        if count > OBJECTS_MAX {
            return Err(PackError::TooLarge);
        }
        let (mut position, mut by_position) = (12, HashMap::new());
        for index in 0..count as usize {
            by_position.insert(position, index);
            let (entry, object, end) = pack.read_entry(position, &by_position)?;
            let id = object_id(entry.kind, &object);
            pack.entries.push(entry);
            pack.by_id.insert(id, index);
            position = end;
        }
        Ok(pack)
    }

    pub(super) fn ids(&self) -> impl Iterator<Item = &ObjectId> {
        self.by_id.keys()
    }

    /// `None` if the pack lacks the object.
    pub(super) fn kind_of(&self, id: &ObjectId) -> Option<ObjectKind> {
        self.by_id.get(id).map(|index| self.entries[*index].kind)
    }

    /// A whole object of this kind.
    pub(super) fn object(&mut self, id: &ObjectId, kind: ObjectKind) -> Result<Vec<u8>> {
        let index = *self.by_id.get(id).ok_or(PackError::Absent)?;
        if self.entries[index].kind == kind { self.make(index) } else { Err(PackError::Malformed) }
    }

    /// The entry at `position`, its object, and where the next entry begins.
    fn read_entry(
        &mut self,
        position: u64,
        by_position: &HashMap<u64, usize>,
    ) -> Result<(Entry, Vec<u8>, u64)> {
        let header = self.read(position, ENTRY_HEADER_BYTES)?;
        let mut bytes = header.iter().copied();
        let first = bytes.next().ok_or(PackError::Malformed)?;
        // Four bits of the size stand beside the kind.
        let rest = if first & 0x80 == 0 { 0 } else { read_number(&mut bytes)? };
        let size = rest.checked_mul(16).ok_or(PackError::TooLarge)? | usize::from(first & 15);
        let base = match first >> 4 & 7 {
            6 => {
                let distance = read_distance(&mut bytes)?;
                let base = position.checked_sub(distance).and_then(|at| by_position.get(&at));
                // The entry itself is there too.
                Some(*base.filter(|base| **base < self.entries.len()).ok_or(PackError::Malformed)?)
            }
            7 => {
                let id: Vec<u8> = bytes.by_ref().take(20).collect();
                let base = ObjectId::try_from(id).ok().and_then(|id| self.by_id.get(&id).copied());
                Some(base.ok_or(PackError::Malformed)?)
            }
            _ => None,
        };
        let start = position + (header.len() - bytes.len()) as u64;
        let (data, end) = self.inflate(start, size)?;
        let kind = match (first >> 4 & 7, base) {
            (_, Some(base)) => self.entries[base].kind,
            (1, _) => ObjectKind::Commit,
            (2, _) => ObjectKind::Tree,
            (3, _) => ObjectKind::Blob,
            (4, _) => ObjectKind::Tag,
            _ => return Err(PackError::Malformed),
        };
        let object = match base {
            None => data,
            Some(base) => {
                let base = self.make(base)?;
                self.apply(&base, &data)?
            }
        };
        Ok((Entry { kind, position: start, size, base }, object, end))
    }

    /// Makes an object from the one that is stored whole and all differences from it.
    fn make(&mut self, index: usize) -> Result<Vec<u8>> {
        let (mut whole, mut differences) = (index, Vec::new());
        while let Some(base) = self.entries[whole].base {
            differences.push(whole);
            whole = base;
        }
        let Entry { position, size, .. } = self.entries[whole];
        let mut object = self.inflate(position, size)?.0;
        for index in differences.into_iter().rev() {
            let Entry { position, size, .. } = self.entries[index];
            let difference = self.inflate(position, size)?.0;
            object = self.apply(&object, &difference)?;
        }
        Ok(object)
    }

    fn apply(&mut self, base: &[u8], difference: &[u8]) -> Result<Vec<u8>> {
        let object = apply_difference(base, difference)?;
        self.count_work(object.len())?;
        Ok(object)
    }

    /// The `size` bytes whose compressed form begins at `position`, and where that ends.
    fn inflate(&mut self, mut position: u64, size: usize) -> Result<(Vec<u8>, u64)> {
        if size > OBJECT_BYTES_MAX {
            return Err(PackError::TooLarge);
        }
        self.count_work(ENTRY_WORK_BYTES)?;
        self.inflater.reset(true);
        let (mut data, mut made) = (Vec::new(), vec![0; size.clamp(1, PIECE_BYTES)]);
        loop {
            // What doesn't compress takes a little more room.
            let input = self.read(position, (size - data.len() + 64).min(PIECE_BYTES))?;
            let read_before = self.inflater.total_in();
            let status = self.inflater.decompress(&input, &mut made, FlushDecompress::None);
            let read = self.inflater.total_in() - read_before;
            let written = self.inflater.total_out() as usize - data.len();
            position += read;
            data.extend_from_slice(&made[..written]);
            self.count_work(written)?;
            match status {
                _ if data.len() > size => return Err(PackError::Malformed),
                Ok(Status::StreamEnd) if data.len() == size => return Ok((data, position)),
                Ok(Status::Ok) if read > 0 || written > 0 => {}
                _ => return Err(PackError::Malformed),
            }
        }
    }

    fn count_work(&mut self, bytes: usize) -> Result<()> {
        let left = self.work_bytes_left.checked_sub(bytes as u64);
        self.work_bytes_left = left.ok_or(PackError::TooLarge)?;
        Ok(())
    }

    /// Up to `length` bytes: fewer at the end of the file.
    fn read(&self, position: u64, length: usize) -> Result<Vec<u8>> {
        let left = self.file_bytes.saturating_sub(position);
        let mut bytes = vec![0; length.min(usize::try_from(left).unwrap_or(length))];
        self.file.read_exact_at(&mut bytes, position)?;
        Ok(bytes)
    }
}

fn object_id(kind: ObjectKind, object: &[u8]) -> ObjectId {
    let name = match kind {
        ObjectKind::Commit => "commit",
        ObjectKind::Tree => "tree",
        ObjectKind::Blob => "blob",
        ObjectKind::Tag => "tag",
    };
    let mut hasher = Context::new(&SHA1_FOR_LEGACY_USE_ONLY);
    hasher.update(format!("{name} {}\0", object.len()).as_bytes());
    hasher.update(object);
    hasher.finish().as_ref().try_into().expect("a SHA-1 has 20 bytes")
}

/// A number of seven bits a byte, the lowest first.
fn read_number(bytes: &mut impl Iterator<Item = u8>) -> Result<usize> {
    let mut number = 0;
    for shift in (0..usize::BITS - 7).step_by(7) {
        let byte = bytes.next().ok_or(PackError::Malformed)?;
        number |= usize::from(byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            return Ok(number);
        }
    }
    Err(PackError::Malformed)
}

/// How far before an entry its base begins: seven bits a byte, the highest first, and one more for
/// each further byte.
fn read_distance(bytes: &mut impl Iterator<Item = u8>) -> Result<u64> {
    let mut distance = 0_u64;
    for _ in 0..9 {
        let byte = bytes.next().ok_or(PackError::Malformed)?;
        distance = distance << 7 | u64::from(byte & 0x7f);
        if byte & 0x80 == 0 {
            return Ok(distance);
        }
        distance += 1;
    }
    Err(PackError::Malformed)
}

/// Makes an object from pieces of another one and new bytes.
fn apply_difference(base: &[u8], difference: &[u8]) -> Result<Vec<u8>> {
    let mut bytes = difference.iter().copied();
    let (base_size, size) = (read_number(&mut bytes)?, read_number(&mut bytes)?);
    if size > OBJECT_BYTES_MAX {
        return Err(PackError::TooLarge);
    }
    let mut object = Vec::new();
    while let Some(instruction) = bytes.next() {
        if instruction & 0x80 == 0 {
            let start = difference.len() - bytes.len();
            let new = difference.get(start..start + usize::from(instruction));
            let new = new.filter(|new| !new.is_empty());
            object.extend_from_slice(new.ok_or(PackError::Malformed)?);
            bytes = difference[start + usize::from(instruction)..].iter().copied();
        } else {
            // Each bit says whether a byte of the number is there.
            let mut read = |bits: u8, first: u8| -> Result<usize> {
                (0..bits).filter(|bit| instruction >> (first + bit) & 1 == 1).try_fold(
                    0,
                    |number, bit| {
                        let byte = bytes.next().ok_or(PackError::Malformed)?;
                        Ok(number | usize::from(byte) << (8 * bit))
                    },
                )
            };
            let (start, length) = (read(4, 0)?, read(3, 4)?);
            let length = if length == 0 { 0x10000 } else { length };
            let copied = base.get(start..start + length);
            object.extend_from_slice(copied.ok_or(PackError::Malformed)?);
        }
        if object.len() > size {
            return Err(PackError::Malformed);
        }
    }
    let is_whole = base.len() == base_size && object.len() == size;
    if is_whole { Ok(object) } else { Err(PackError::Malformed) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use flate2::{Compression, write::ZlibEncoder};
    use std::io::Write;

    fn zlib(data: &[u8]) -> Vec<u8> {
        let mut encoder = ZlibEncoder::new(Vec::new(), Compression::default());
        encoder.write_all(data).unwrap();
        encoder.finish().unwrap()
    }

    /// A pack with these entries: kind, what stands between header and data, and the data.
    fn pack(entries: &[(u8, &[u8], &[u8])]) -> File {
        let mut bytes = b"PACK\0\0\0\x02".to_vec();
        bytes.extend(u32::try_from(entries.len()).unwrap().to_be_bytes());
        for (kind, base, data) in entries {
            let size = u8::try_from(data.len() / 16).unwrap();
            assert!(size < 0x80, "two bytes hold it");
            bytes.extend([0x80 | kind << 4 | (data.len() % 16) as u8, size]);
            bytes.extend_from_slice(base);
            bytes.extend(zlib(data));
        }
        bytes.extend([0; 20]);
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(&bytes).unwrap();
        file.into()
    }

    fn objects(file: File) -> Result<Vec<(ObjectKind, Vec<u8>)>> {
        let mut pack = Pack::open(file)?;
        (0..pack.entries.len()).map(|at| Ok((pack.entries[at].kind, pack.make(at)?))).collect()
    }

    #[test]
    fn differences_are_applied_to_what_they_are_based_on() {
        let base = b"0123456789abcdef";
        let first = zlib(base).len() as u8 + 2;
        // Copy 4 bytes from 10 on, add "xyz", copy the first 2.
        let difference = b"\x10\x09\x91\x0a\x04\x03xyz\x90\x02";
        let file = pack(&[(3, b"", base), (6, &[first], difference)]);
        let expected = [(ObjectKind::Blob, base.to_vec()), (ObjectKind::Blob, b"abcdxyz01".into())];
        assert_eq!(objects(file).unwrap(), expected);
        let id = object_id(ObjectKind::Blob, base);
        let file = pack(&[(3, b"", base), (7, &id, difference)]);
        assert_eq!(objects(file).unwrap(), expected);
        // As `git hash-object` says.
        let empty = object_id(ObjectKind::Blob, b"");
        assert_eq!(base::digest::hex(&empty), "e69de29bb2d1d6434b8b29ae775ad8c2e48c5391");
    }

    #[test]
    fn malformed_packs_are_refused() {
        let base = b"0123456789abcdef";
        let first = zlib(base).len() as u8 + 2;
        let with = |difference: &[u8]| pack(&[(3, b"", base), (6, &[first], difference)]);
        for (at, file) in [
            pack(&[(0, b"", b"a")]),
            pack(&[(5, b"", b"a")]),
            // The base is the entry itself, lies before the file, or is no entry.
            pack(&[(6, &[0], b"a")]),
            pack(&[(6, &[0x7f], b"a")]),
            pack(&[(3, b"", base), (6, &[first - 1], b"\x10\x01\x90\x01")]),
            pack(&[(7, &[7; 20], b"a")]),
            // Another base, another size, a copy beyond the end, and missing bytes.
            with(b"\x11\x01\x90\x01"),
            with(b"\x10\x02\x90\x01"),
            with(b"\x10\x01\x91\x10\x01"),
            with(b"\x10\x01\x91"),
            with(b"\x10\x02\x02a"),
            with(b"\x10\x00\x00"),
            with(b""),
            tempfile::tempfile().unwrap().into(),
        ]
        .into_iter()
        .enumerate()
        {
            assert!(matches!(objects(file), Err(PackError::Malformed)), "{at}");
        }
    }
}
