//! A compressed file: either independently readable frames that the node wrote, or a stream exactly
//! as a client sent it (`compressed_stream.rs`).
//!
//! ```text
//! file    = frame … · table           | stream · table
//! frame   = 256 KiB of the content as a zstd frame (RFC 8878); the last one has the rest
//! stream  = one or more zstd frames with all of the content
//! table   = 0x184d2a50 (4) · length of what follows (4) · entry … · trailer (20)
//! entry   = length of a frame (4) · crc of its bytes (4)
//!         | crc of 64 KiB of the stream, the last one of the rest (4)
//! trailer = size of the content (8) · crc of the entries and this size (4)
//!           · "RFZSTD01" behind frames, "RFZSTD02" behind a stream (8)
//! ```
//! All numbers are little-endian. zstd skips the table, so `zstd -d` decompresses such a file, too.

use crate::{
    compressed_stream::{STREAM_CONTENT_BYTES_MAX, StoredStream},
    file_system::File,
};
use base::{
    checksums::{BlockChecksummer, BlockChecksums, CHECKSUM_BLOCK_BYTES},
    digest::{Digest, DigestFunction, Hasher},
    limits::BLOB_READ_BYTES,
};
use std::{io, ops::Range, sync::Arc};

/// Content of a frame, in bytes: as much as a reader of a large blob asks for at a time.
pub const FRAME_BYTES: usize = BLOB_READ_BYTES;
/// The largest content, in bytes. Whoever opens the file reads its table, which has 2 MiB then.
pub const CONTENT_BYTES_MAX: u64 = 64 << 30;
/// zstd's own default.
const COMPRESSION_LEVEL: i32 = 3;

/// A frame that decoders skip begins with this (RFC 8878, 3.1.2).
const SKIPPABLE_FRAME_MAGIC: u32 = 0x184d_2a50;
const TABLE_HEADER_BYTES: u64 = 8;
const FRAME_ENTRY_BYTES: u64 = 8;
const STREAM_ENTRY_BYTES: u64 = 4;
const TRAILER_BYTES: usize = 20;
const FRAMES_MAGIC: &[u8; 8] = b"RFZSTD01";
const STREAM_MAGIC: &[u8; 8] = b"RFZSTD02";

/// How the content lies in a compressed file.
#[derive(Debug)]
pub enum CompressedLayout {
    /// Frames that the store compressed, with a seek table.
    Frames(FrameTable),
    /// The stream that a client uploaded.
    Stream(StoredStream),
}

impl CompressedLayout {
    /// Reads the table of a file. If it is damaged, the file counts as one without content.
    ///
    /// # Errors
    /// As fstat(2), pread(2).
    pub(crate) fn read(file: &File) -> io::Result<Self> {
        let layout = match Self::read_intact(file) {
            Err(error) if super::device::is_unreadable(&error) => None,
            read => read?,
        };
        Ok(layout.unwrap_or(Self::Frames(FrameTable::default())))
    }

    fn read_intact(file: &File) -> io::Result<Option<Self>> {
        let Some(trailer_at) = file.length()?.checked_sub(TRAILER_BYTES as u64) else {
            return Ok(None);
        };
        let mut trailer = [0; TRAILER_BYTES];
        file.read_exact_at(&mut trailer, trailer_at)?;
        let size = u64::from_le_bytes(trailer[..8].try_into().expect("eight bytes"));
        let is_stream = &trailer[12..] == STREAM_MAGIC;
        let size_max = if is_stream { STREAM_CONTENT_BYTES_MAX } else { CONTENT_BYTES_MAX };
        if !is_stream && &trailer[12..] != FRAMES_MAGIC || size > size_max {
            return Ok(None);
        }
        let entry_bytes = if is_stream {
            // Each block of the stream has an entry, so the length of both says how many there are.
            let stream_and_entries = trailer_at.saturating_sub(TABLE_HEADER_BYTES);
            let block_and_entry = CHECKSUM_BLOCK_BYTES as u64 + STREAM_ENTRY_BYTES;
            stream_and_entries.div_ceil(block_and_entry) * STREAM_ENTRY_BYTES
        } else {
            size.div_ceil(FRAME_BYTES as u64) * FRAME_ENTRY_BYTES
        };
        let Some(end) = trailer_at.checked_sub(entry_bytes + TABLE_HEADER_BYTES) else {
            return Ok(None);
        };
        let mut entries = vec![0; entry_bytes as usize];
        file.read_exact_at(&mut entries, end + TABLE_HEADER_BYTES)?;
        if table_crc(&entries, size) != u32_at(&trailer, 8) {
            return Ok(None);
        }
        if is_stream {
            let checksums = entries.as_chunks::<{ STREAM_ENTRY_BYTES as usize }>().0.iter();
            let checksums = checksums.map(|entry| u32_at(entry, 0)).collect();
            return Ok(Some(Self::Stream(StoredStream::new(size, end, checksums))));
        }
        let frames = FrameTable::parse(&entries, size);
        Ok((frames.end() == end).then_some(Self::Frames(frames)))
    }

    /// Size of the content.
    pub(crate) const fn size(&self) -> u64 {
        match self {
            Self::Frames(frames) => frames.size,
            Self::Stream(stream) => stream.size(),
        }
    }

    /// Fills `into` with the content from `position` on. `read` reads from the file.
    ///
    /// # Errors
    /// Those of `read`; `UnexpectedEof` if the content ends before, or if the file is damaged
    /// there.
    pub(crate) fn read_content(
        &self,
        into: &mut [u8],
        position: u64,
        read: impl Fn(&mut [u8], u64) -> io::Result<()>,
    ) -> io::Result<()> {
        match self {
            Self::Frames(frames) => frames.read_content(into, position, read),
            Self::Stream(stream) => stream.read_content(into, position, read),
        }
    }

    /// The part of the file with which a decoder can begin to get the content from `position` on,
    /// if there is one.
    pub fn first_part(&self, position: u64) -> Option<usize> {
        match self {
            Self::Frames(frames) => frames.frame_at(position).map(|(number, _)| number),
            Self::Stream(_) => (position == 0).then_some(0),
        }
    }

    /// Where a part lies in the file; `None` behind the last.
    pub fn part(&self, number: usize) -> Option<Range<u64>> {
        match self {
            Self::Frames(frames) => frames.frames.get(number).map(StoredFrame::range),
            Self::Stream(stream) => stream.part(number),
        }
    }

    /// Whether these are the bytes of a part as they were written.
    pub fn is_part_intact(&self, number: usize, bytes: &[u8]) -> bool {
        match self {
            Self::Frames(frames) => {
                frames.frames.get(number).is_some_and(|frame| frame.matches(bytes))
            }
            Self::Stream(stream) => stream.is_part_intact(number, bytes),
        }
    }
}

/// The frames of a compressed file.
#[derive(Debug, Default)]
pub struct FrameTable {
    /// Size of the content.
    size: u64,
    frames: Vec<StoredFrame>,
}

/// Where a frame lies in its file.
#[derive(Clone, Copy, Debug)]
struct StoredFrame {
    start: u64,
    length: u32,
    crc: u32,
}

impl StoredFrame {
    fn range(&self) -> Range<u64> {
        self.start..self.start + u64::from(self.length)
    }

    /// Whether these are the bytes that were written.
    fn matches(&self, bytes: &[u8]) -> bool {
        crc32fast::hash(bytes) == self.crc
    }
}

impl FrameTable {
    /// The frames that these entries describe, one behind the other.
    fn parse(entries: &[u8], size: u64) -> Self {
        let mut start = 0;
        let (entries, _) = entries.as_chunks::<{ FRAME_ENTRY_BYTES as usize }>();
        let frames = entries.iter().map(|entry| {
            let frame = StoredFrame { start, length: u32_at(entry, 0), crc: u32_at(entry, 4) };
            start += u64::from(frame.length);
            frame
        });
        Self { size, frames: frames.collect() }
    }

    /// Where the last frame ends in the file.
    fn end(&self) -> u64 {
        self.frames.last().map_or(0, |frame| frame.range().end)
    }

    /// The frame that begins with this position of the content, and its number, if one does.
    fn frame_at(&self, position: u64) -> Option<(usize, StoredFrame)> {
        let number = usize::try_from(position / FRAME_BYTES as u64).ok()?;
        let frame = self.frames.get(number).copied();
        let frame = frame.filter(|_| position.is_multiple_of(FRAME_BYTES as u64))?;
        Some((number, frame))
    }

    fn read_content(
        &self,
        mut into: &mut [u8],
        mut position: u64,
        read: impl Fn(&mut [u8], u64) -> io::Result<()>,
    ) -> io::Result<()> {
        while !into.is_empty() {
            let frame_start = position - position % FRAME_BYTES as u64;
            let (_, frame) = self.frame_at(frame_start).ok_or(io::ErrorKind::UnexpectedEof)?;
            let frame_bytes = (self.size - frame_start).min(FRAME_BYTES as u64) as usize;
            let skipped = (position - frame_start) as usize;
            let count = into.len().min(frame_bytes.saturating_sub(skipped));
            let mut stored = vec![0; frame.length as usize];
            read(&mut stored, frame.start)?;
            if count == 0 || !frame.matches(&stored) {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            let (now, later) = std::mem::take(&mut into).split_at_mut(count);
            if count == frame_bytes {
                decompress_frame(&stored, now)?;
            } else {
                let mut content = vec![0; frame_bytes];
                decompress_frame(&stored, &mut content)?;
                now.copy_from_slice(&content[skipped..skipped + count]);
            }
            (into, position) = (later, position + count as u64);
        }
        Ok(())
    }
}

/// Compresses a file into another one. All calls may block.
pub struct FileCompressor {
    source: Arc<File>,
    target: Arc<File>,
    hasher: Hasher,
    checksums: BlockChecksummer,
    /// The entries of the table.
    entries: Vec<u8>,
    /// Length of the frames.
    written_bytes: u64,
}

/// What a [`FileCompressor`] has compressed.
pub struct CompressedContent {
    /// The digest of the uncompressed content.
    pub digest: Digest,
    /// The checksums of the uncompressed content.
    pub checksums: BlockChecksums,
    /// Length of the compressed file.
    pub file_bytes: u64,
}

impl FileCompressor {
    /// Compresses `source` into the empty file `target`.
    pub fn new(source: Arc<File>, target: Arc<File>, function: DigestFunction) -> Self {
        let (hasher, checksums) = (Hasher::new(function), BlockChecksummer::default());
        Self { source, target, hasher, checksums, entries: Vec::new(), written_bytes: 0 }
    }

    /// Bytes of the content so far, and what they take compressed.
    pub fn progress(&self) -> (u64, u64) {
        (self.hasher.size(), self.written_bytes)
    }

    /// Compresses the next frame of a source with `size` bytes.
    ///
    /// # Errors
    /// As pread(2), pwrite(2).
    pub fn compress_frame(mut self, size: u64) -> io::Result<Self> {
        let position = self.hasher.size();
        let mut content = vec![0; (size - position).min(FRAME_BYTES as u64) as usize];
        self.source.read_exact_at(&mut content, position)?;
        self.hasher.update(&content);
        self.checksums.update(&content);
        let frame = zstd::bulk::compress(&content, COMPRESSION_LEVEL)?;
        // The caller removes the source afterwards.
        let mut decompressed = vec![0; content.len()];
        decompress_frame(&frame, &mut decompressed)?;
        if decompressed != content {
            return Err(io::Error::other(
                "a compressed frame does not decompress to its original content",
            ));
        }
        self.target.write_all_at(&frame, self.written_bytes)?;
        self.entries.extend_from_slice(&(frame.len() as u32).to_le_bytes());
        self.entries.extend_from_slice(&crc32fast::hash(&frame).to_le_bytes());
        self.written_bytes += frame.len() as u64;
        Ok(self)
    }

    /// Writes the table.
    ///
    /// # Errors
    /// As pwrite(2).
    pub fn finish(self) -> io::Result<CompressedContent> {
        let table = encode_table(&self.entries, self.hasher.size(), FRAMES_MAGIC);
        self.target.write_all_at(&table, self.written_bytes)?;
        let file_bytes = self.written_bytes + table.len() as u64;
        let (digest, checksums) = (self.hasher.finish(), self.checksums.finish());
        Ok(CompressedContent { digest, checksums, file_bytes })
    }
}

/// Decompresses an undamaged frame, whose content fills `into`.
fn decompress_frame(frame: &[u8], into: &mut [u8]) -> io::Result<()> {
    if zstd::bulk::decompress_to_buffer(frame, into)? == into.len() {
        return Ok(());
    }
    Err(io::Error::other("a compressed frame is too short"))
}

/// The table behind a stream with these checksums, whose content has `size` bytes.
pub fn stream_table(size: u64, checksums: &BlockChecksums) -> Vec<u8> {
    let entries = checksums.as_slice().iter().flat_map(|checksum| checksum.to_le_bytes());
    encode_table(&entries.collect::<Vec<u8>>(), size, STREAM_MAGIC)
}

fn encode_table(entries: &[u8], size: u64, magic: &[u8; 8]) -> Vec<u8> {
    [
        &SKIPPABLE_FRAME_MAGIC.to_le_bytes()[..],
        &((entries.len() + TRAILER_BYTES) as u32).to_le_bytes(),
        entries,
        &size.to_le_bytes(),
        &table_crc(entries, size).to_le_bytes(),
        magic,
    ]
    .concat()
}

fn table_crc(entries: &[u8], size: u64) -> u32 {
    let mut crc = crc32fast::Hasher::new();
    crc.update(entries);
    crc.update(&size.to_le_bytes());
    crc.finalize()
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(bytes[at..at + 4].try_into().expect("four bytes"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::file_system::FileSystem;
    use std::{fs, path::Path};

    fn text(size: usize) -> Vec<u8> {
        (0..size as u64).map(|at| b"0123456789abcdef"[(at * at / 7 % 16) as usize]).collect()
    }

    /// The bytes of a compressed file with this content.
    fn compress(content: &[u8], directory: &Path) -> Vec<u8> {
        let (files, size) = (FileSystem::real(), content.len() as u64);
        fs::write(directory.join("source"), content).unwrap();
        let source = Arc::new(files.open(&directory.join("source")).unwrap());
        let target = Arc::new(files.create_unnamed(directory).unwrap());
        let mut compressor = FileCompressor::new(source, target.clone(), DigestFunction::Blake3);
        while compressor.progress().0 < size {
            compressor = compressor.compress_frame(size).unwrap();
        }
        let compressed = compressor.finish().unwrap();
        assert_eq!(compressed.digest, DigestFunction::Blake3.digest(content));
        assert_eq!(compressed.checksums, BlockChecksums::of(content));
        let mut bytes = vec![0; compressed.file_bytes as usize];
        files.reopen(&target).unwrap().read_exact_at(&mut bytes, 0).unwrap();
        bytes
    }

    /// Opens a compressed file with these bytes.
    fn open(compressed: &[u8], directory: &Path) -> File {
        let path = directory.join("compressed");
        fs::write(&path, compressed).unwrap();
        FileSystem::real().open(&path).unwrap().decompressed().unwrap()
    }

    #[test]
    fn every_range_is_read_as_it_was() {
        let directory = tempfile::tempdir().unwrap();
        for size in [1, 1000, FRAME_BYTES, FRAME_BYTES + 1, 3 * FRAME_BYTES - 7] {
            let content = text(size);
            let compressed = compress(&content, directory.path());
            assert!(size < 1000 || compressed.len() < size / 10 * 7, "{size}");
            assert_eq!(zstd::decode_all(&compressed[..]).unwrap(), content, "by any decoder");
            let file = open(&compressed, directory.path());
            assert_eq!(file.length().unwrap(), size as u64);
            let cuts = [0, 1, size / 2, FRAME_BYTES - 1, FRAME_BYTES, FRAME_BYTES + 9, size];
            for (start, end) in cuts.iter().flat_map(|start| cuts.map(|end| (*start, end))) {
                if start <= end && end <= size {
                    let mut read = vec![0; end - start];
                    file.read_exact_at(&mut read, start as u64).unwrap();
                    assert_eq!(read, content[start..end], "{size}: {start}..{end}");
                }
            }
            let behind = file.read_exact_at(&mut [0; 2], size as u64 - 1);
            assert_eq!(behind.unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
        }
    }

    #[test]
    fn damage_never_gives_other_content() {
        let directory = tempfile::tempdir().unwrap();
        let content = text(1500);
        let compressed = compress(&content, directory.path());
        let read = |compressed: &[u8]| {
            let file = open(compressed, directory.path());
            let mut read = vec![0; content.len()];
            let is_whole = file.length().unwrap() == content.len() as u64;
            (is_whole && file.read_exact_at(&mut read, 0).is_ok()).then_some(read)
        };
        let mut found = 0;
        for at in 0..compressed.len() {
            let mut damaged = compressed.clone();
            damaged[at] ^= 0x10;
            let left = read(&damaged);
            found += usize::from(left.is_none());
            assert!(left.is_none_or(|left| left == content), "{at}");
            assert_eq!(read(&compressed[..at]), None, "cut off at {at}");
        }
        let read_bytes = compressed.len() - TABLE_HEADER_BYTES as usize;
        assert_eq!(found, read_bytes, "nobody reads the header");
    }
}
