//! Reads a zstd stream that is stored exactly as a client sent it.
//!
//! A decoder must begin at the start of the stream. A sequential read reuses the decoder of the
//! previous read. Any other read restarts from the beginning.

use base::{checksums::BlockChecksums, limits::BLOB_READ_BYTES};
use parking_lot::Mutex;
use std::{
    collections::VecDeque,
    io,
    ops::Range,
    sync::{Arc, Weak},
};
use zstd::stream::raw::{Decoder, InBuffer, Operation, OutBuffer};

/// The largest content, in bytes. A read of its last byte decompresses all of it, which takes a
/// tenth of a second.
pub const STREAM_CONTENT_BYTES_MAX: u64 = 64 << 20;
/// Decoders that wait for the next read of their streams. Each has a window of up to 8 MiB, the
/// largest that clients may use.
const WAITING_DECODERS_MAX: usize = 64;
/// A decoder that has waited during so many reads of all streams gives its place to another one.
/// Sooner, readers that are more than the places would displace each other's decoders, and each of
/// their reads would decompress its stream from the beginning.
const ABANDONED_AFTER_READS: u64 = 1024;

/// Where a decoder waits.
type WaitingPlace = Mutex<Option<StreamDecoder>>;

/// The places of all streams that are being read. Only threads that may block lock any of this.
static WAITING_PLACES: Mutex<WaitingPlaces> = Mutex::new(WaitingPlaces::new());

struct WaitingPlaces {
    /// Each with the number of its last read. The one that was read last is at the end.
    places: VecDeque<(Weak<WaitingPlace>, u64)>,
    /// Reads so far.
    reads: u64,
}

impl WaitingPlaces {
    const fn new() -> Self {
        Self { places: VecDeque::new(), reads: 0 }
    }

    /// Notes a read after which a decoder waits in `place`. Returns the place whose decoder has to
    /// go, which may be the same.
    fn add(&mut self, place: Weak<WaitingPlace>) -> Option<Weak<WaitingPlace>> {
        self.reads += 1;
        self.places.retain(|(other, _)| other.strong_count() > 0 && !other.ptr_eq(&place));
        let mut displaced = None;
        if self.places.len() >= WAITING_DECODERS_MAX {
            let is_in_use = |(_, read): &(_, u64)| self.reads - read < ABANDONED_AFTER_READS;
            if self.places.front().is_some_and(is_in_use) {
                return Some(place);
            }
            displaced = self.places.pop_front().map(|(abandoned, _)| abandoned);
        }
        self.places.push_back((place, self.reads));
        displaced
    }
}

/// A stream in a file that is open for reading.
#[derive(derive_more::Debug)]
#[debug("StoredStream({size}, {length})")]
pub struct StoredStream {
    /// Size of the content.
    size: u64,
    /// Length of the stream, which begins with the file.
    length: u64,
    /// Of the stream, not of its content.
    checksums: BlockChecksums,
    decoder: Arc<WaitingPlace>,
}

impl StoredStream {
    pub(crate) fn new(size: u64, length: u64, checksums: BlockChecksums) -> Self {
        Self { size, length, checksums, decoder: Arc::default() }
    }

    /// Size of the content.
    pub(crate) const fn size(&self) -> u64 {
        self.size
    }

    /// Where a part of the stream lies in the file; `None` behind the last.
    pub(crate) fn part(&self, number: usize) -> Option<Range<u64>> {
        let start = (number as u64).checked_mul(BLOB_READ_BYTES as u64)?;
        let end = self.length.min(start.checked_add(BLOB_READ_BYTES as u64)?);
        (start < end).then_some(start..end)
    }

    /// Whether these are the bytes of a part as the client has sent them.
    pub(crate) fn is_part_intact(&self, number: usize, bytes: &[u8]) -> bool {
        self.part(number).is_some_and(|part| {
            part.end - part.start == bytes.len() as u64 && self.checksums.matches(part.start, bytes)
        })
    }

    /// Fills `into` with the content from `position` on. `read` reads from the file.
    ///
    /// # Errors
    /// Those of `read`; `UnexpectedEof` if the content ends before, or if the stream is damaged.
    pub(crate) fn read_content(
        &self,
        into: &mut [u8],
        position: u64,
        read: impl Fn(&mut [u8], u64) -> io::Result<()>,
    ) -> io::Result<()> {
        let end = position.checked_add(into.len() as u64);
        if end.is_none_or(|end| end > self.size) {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let waiting = self.decoder.lock().take().filter(|decoder| decoder.position <= position);
        let mut decoder = match waiting {
            Some(decoder) => decoder,
            None => StreamDecoder::new()?,
        };
        let skipped = position - decoder.position;
        let mut skipped = vec![0; skipped.min(BLOB_READ_BYTES as u64) as usize];
        while decoder.position < position {
            let count = (position - decoder.position).min(skipped.len() as u64);
            decoder.fill(&mut skipped[..count as usize], self, &read)?;
        }
        decoder.fill(into, self, &read)?;
        if decoder.position < self.size {
            keep_waiting(&self.decoder, decoder);
        }
        Ok(())
    }
}

/// Keeps a decoder for the next read, if there is a place for it.
fn keep_waiting(place: &Arc<WaitingPlace>, decoder: StreamDecoder) {
    *place.lock() = Some(decoder);
    let displaced = WAITING_PLACES.lock().add(Arc::downgrade(place));
    if let Some(place) = displaced.and_then(|place| place.upgrade()) {
        drop(place.lock().take());
    }
}

/// Decompresses a stream from its beginning.
struct StreamDecoder {
    decoder: Decoder<'static>,
    /// Bytes of the content that it has returned.
    position: u64,
    /// The part of the stream that it has read last, and how much of that is decompressed.
    input: Vec<u8>,
    consumed: usize,
    next_part: usize,
}

impl StreamDecoder {
    fn new() -> io::Result<Self> {
        let decoder = Decoder::new()?;
        Ok(Self { decoder, position: 0, input: Vec::new(), consumed: 0, next_part: 0 })
    }

    /// Fills `into` with the content that follows.
    fn fill(
        &mut self,
        into: &mut [u8],
        stream: &StoredStream,
        read: &impl Fn(&mut [u8], u64) -> io::Result<()>,
    ) -> io::Result<()> {
        let length = into.len();
        let mut output = OutBuffer::around(into);
        while output.pos() < length {
            let before = output.pos();
            let mut input = InBuffer::around(&self.input[self.consumed..]);
            self.decoder.run(&mut input, &mut output)?;
            self.consumed += input.pos();
            if output.pos() == before && self.consumed == self.input.len() {
                self.read_part(stream, read)?;
            }
        }
        self.position += length as u64;
        Ok(())
    }

    fn read_part(
        &mut self,
        stream: &StoredStream,
        read: &impl Fn(&mut [u8], u64) -> io::Result<()>,
    ) -> io::Result<()> {
        let part = stream.part(self.next_part).ok_or(io::ErrorKind::UnexpectedEof)?;
        self.input.resize((part.end - part.start) as usize, 0);
        read(&mut self.input, part.start)?;
        if !stream.is_part_intact(self.next_part, &self.input) {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        (self.consumed, self.next_part) = (0, self.next_part + 1);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        compressed_file::{CompressedLayout, stream_table},
        file_system::{File, FileSystem},
    };
    use std::{fs, path::Path};

    /// Takes about half as much when it is compressed.
    fn text(size: usize) -> Vec<u8> {
        let mut state = 1_u64;
        let letters = (0..size).map(|_| {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            b"0123456789abcdef"[(state >> 60) as usize]
        });
        letters.collect()
    }

    /// A file with this stream, as a client might have sent it.
    fn file_with(content: &[u8], frame_bytes: usize) -> Vec<u8> {
        let frames = content.chunks(frame_bytes).map(|part| zstd::bulk::compress(part, 1).unwrap());
        let stream = frames.collect::<Vec<_>>().concat();
        let table = stream_table(content.len() as u64, &BlockChecksums::of(&stream));
        [stream, table].concat()
    }

    fn open(file: &[u8], path: &Path) -> File {
        fs::write(path, file).unwrap();
        FileSystem::real().open(path).unwrap().decompressed().unwrap()
    }

    fn read(file: &File, range: Range<usize>) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; range.len()];
        file.read_exact_at(&mut bytes, range.start as u64).map(|()| bytes)
    }

    #[test]
    fn every_range_is_read_as_it_was_whatever_was_read_before() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("stream");
        for (size, frame_bytes) in
            [(1, 1), (70_000, 70_000), (1_500_000, 1_500_000), (700_000, 1000)]
        {
            let content = text(size);
            let stored = file_with(&content, frame_bytes);
            assert_eq!(zstd::decode_all(&stored[..]).unwrap(), content, "by any decoder");
            let file = open(&stored, &path);
            assert_eq!(file.length().unwrap(), size as u64);
            let cuts = [0, 1, size / 3, size / 2, size - 1, size].map(|cut| cut.min(size));
            for (start, end) in cuts.iter().flat_map(|start| cuts.map(|end| (*start, end))) {
                if start <= end {
                    assert_eq!(read(&file, start..end).unwrap(), content[start..end], "{size}");
                }
            }
            let behind = read(&file, size..size + 1).unwrap_err();
            assert_eq!(behind.kind(), io::ErrorKind::UnexpectedEof);
        }
    }

    #[test]
    fn damage_never_gives_other_content() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("stream");
        let content = text(1500);
        let stored = file_with(&content, 1000);
        let read_all = |stored: &[u8]| {
            let file = open(stored, &path);
            let is_whole = file.length().unwrap() == content.len() as u64;
            if is_whole { read(&file, 0..content.len()).ok() } else { None }
        };
        assert_eq!(read_all(&stored).as_ref(), Some(&content));
        for at in 0..stored.len() {
            let mut damaged = stored.clone();
            damaged[at] ^= 0x10;
            assert!(read_all(&damaged).is_none_or(|read| read == content), "{at}");
            assert_eq!(read_all(&stored[..at]), None, "cut off at {at}");
        }
    }

    #[test]
    fn a_decoder_keeps_its_place_while_its_stream_is_read() {
        let (mut waiting, newcomer) = (WaitingPlaces::new(), WAITING_DECODERS_MAX);
        let places: Vec<Arc<WaitingPlace>> = (0..=newcomer).map(|_| Arc::default()).collect();
        let mut read = |at: usize| {
            let displaced = waiting.add(Arc::downgrade(&places[at]))?;
            places.iter().position(|place| displaced.ptr_eq(&Arc::downgrade(place)))
        };
        for at in (0..=newcomer).cycle().take(5000) {
            assert_eq!(read(at), (at == newcomer).then_some(newcomer), "{at}");
        }
        // Nobody reads the first stream any more.
        let displaced = (1..=newcomer).cycle().take(5000).filter_map(read);
        assert_eq!(displaced.last(), Some(0));
    }

    #[test]
    fn more_readers_than_waiting_decoders_read_the_same() {
        let directory = tempfile::tempdir().unwrap();
        let content = text(30_000);
        let stored = file_with(&content, content.len());
        let files: Vec<File> = (0..WAITING_DECODERS_MAX + 10)
            .map(|number| open(&stored, &directory.path().join(number.to_string())))
            .collect();
        let has_decoder = |file: &&File| match file.compressed_layout() {
            Some(CompressedLayout::Stream(stream)) => stream.decoder.lock().is_some(),
            _ => false,
        };
        for start in (0..content.len()).step_by(10_000) {
            for file in &files {
                assert_eq!(read(file, start..start + 10_000).unwrap(), content[start..][..10_000]);
            }
            let waiting = files.iter().filter(has_decoder).count();
            let is_last = start + 10_000 == content.len();
            assert!(waiting <= if is_last { 0 } else { WAITING_DECODERS_MAX }, "{waiting}");
        }
    }
}
