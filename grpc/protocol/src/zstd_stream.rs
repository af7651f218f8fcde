//! Compresses and decompresses streams of zstd frames piece by piece (RFC 8878).
//!
//! A few bytes can decompress to gigabytes. Each decompressor therefore knows the size of its blob
//! and stops there.

use crate::zstd_frame_start::{FrameStart, with_window_for};
use bytes::{Bytes, BytesMut};
use futures_lite::future::yield_now;
use std::io;
use zstd::{
    bulk::Compressor,
    stream::raw::{Decoder, Encoder, InBuffer, Operation, OutBuffer},
    zstd_safe::{DParameter, compress_bound},
};

/// Keeps up with 1 Gbit/s on one core, and saves nearly as much as higher levels.
const COMPRESSION_LEVEL: i32 = 1;
/// Largest window for streams of an upstream, as a power of two: 32 MiB. One stream can make the
/// node allocate this much. zstd uses up to 8 MiB below its `--ultra` levels, other encoders up to
/// 32 MiB.
pub const UPSTREAM_WINDOW_LOG_MAX: u32 = 25;
/// Largest window for streams of clients, of which there are many: 8 MiB, which every decoder
/// should support (RFC 8878, 3.1.1.1.2).
pub const CLIENT_WINDOW_LOG_MAX: u32 = 23;
/// Memory for the decompressors of all uploads of one core, in bytes. Each takes as much as its
/// window, or as its blob where that is smaller.
pub const DECOMPRESSION_BYTES_MAX: usize = 512 << 20;
/// Largest piece of output: one block of the format.
const OUTPUT_PIECE_BYTES: usize = 128 << 10;
/// Uncompressed bytes of one frame. One frame keeps the core busy for as long as it takes to read
/// and send a piece of an uncompressed blob. Frames of 256 KiB would be 3 to 7 % smaller.
pub const FRAME_BYTES: usize = 64 << 10;
/// Compressed bytes that are decoded at once. Blocks that decompress to nothing take half a
/// millisecond for this many.
const INPUT_PIECE_BYTES: usize = 32 << 10;
/// Frames without content that may follow each other, such as metadata and ends of streams.
const EMPTY_FRAMES_MAX: u32 = 100;
/// Bytes by which a compressed stream may exceed the blob, besides 1/64 of its size. zstd's own
/// bound is 1/256 and a frame header.
const COMPRESSED_BYTES_SLACK: u64 = 64 << 10;

#[derive(Debug, thiserror::Error)]
pub enum ZstdError {
    /// It is not zstd, or needs a larger window than allowed.
    #[error("zstd: {0}")]
    Format(#[from] io::Error),
    /// It decompresses to more bytes than expected.
    #[error("zstd: more bytes than expected")]
    TooLong,
    /// It ends within a frame, or decompresses to fewer bytes than expected.
    #[error("zstd: fewer bytes than expected")]
    TooShort,
}

/// Decompresses a stream to at most a given number of bytes.
pub struct ZstdDecompressor {
    decoder: Decoder<'static>,
    input: Bytes,
    /// Whether the last frame is complete.
    at_end: bool,
    /// Whether the decoder may have output without further input.
    has_more_output: bool,
    output_bytes_left: u64,
    /// Compressed bytes that may still come. Without this limit, frames without content could come
    /// for ever.
    input_bytes_left: u64,
    empty_frames: u32,
    /// Size of the blob.
    size: u64,
    frame: FrameStart,
    /// Whether the last frame has content.
    frame_has_content: bool,
    /// Whether there is a frame that not every client can decompress, or one without content.
    has_unusual_frames: bool,
    /// Bytes decoded since other tasks of the core could run.
    bytes_since_yield: usize,
}

impl ZstdDecompressor {
    /// `size`: bytes of the decompressed stream.
    ///
    /// # Errors
    /// Where the decoder gets no memory.
    pub fn new(size: u64, window_log_max: u32) -> Result<Self, ZstdError> {
        let mut decoder = Decoder::new()?;
        decoder.set_parameter(DParameter::WindowLogMax(window_log_max))?;
        let packed_left = size.saturating_add(size / 64).saturating_add(COMPRESSED_BYTES_SLACK);
        Ok(Self {
            decoder,
            input: Bytes::new(),
            at_end: true,
            has_more_output: false,
            output_bytes_left: size,
            input_bytes_left: packed_left,
            empty_frames: 0,
            size,
            frame: FrameStart::default(),
            frame_has_content: false,
            has_unusual_frames: false,
            bytes_since_yield: 0,
        })
    }

    /// Adds input. Call it only after [`Self::next`] has returned `None`.
    pub fn feed(&mut self, input: Bytes) -> Result<(), ZstdError> {
        let packed_left = self.input_bytes_left.checked_sub(input.len() as u64);
        self.input_bytes_left = packed_left.ok_or(ZstdError::TooLong)?;
        self.input = input;
        Ok(())
    }

    /// The next piece of output. `None` where more input is needed.
    #[expect(clippy::should_implement_trait, reason = "more output may follow a `None`")]
    pub fn next(&mut self) -> Result<Option<Bytes>, ZstdError> {
        while !self.input.is_empty() || self.has_more_output {
            if self.at_end {
                // Another frame begins.
                (self.frame, self.frame_has_content) = (FrameStart::default(), false);
            }
            // One byte more than expected, to notice a stream that is too long.
            let room = usize::try_from(self.output_bytes_left)
                .unwrap_or(OUTPUT_PIECE_BYTES)
                .min(OUTPUT_PIECE_BYTES - 1)
                + 1;
            let mut piece = Vec::with_capacity(room);
            let room = piece.capacity();
            let mut input = InBuffer::around(&self.input);
            let mut output = OutBuffer::around(&mut piece);
            let hint = self.decoder.run(&mut input, &mut output)?;
            let (read, written) = (input.pos(), output.pos());
            self.at_end = hint == 0;
            self.has_more_output = written >= room && !self.at_end;
            self.frame.add(&self.input[..read]);
            self.frame_has_content |= written > 0;
            let is_usual = self.frame_has_content && self.frame.has_window_for(self.size);
            self.has_unusual_frames |= self.at_end && !is_usual;
            self.input = self.input.slice(read..);
            if written > 0 {
                self.output_bytes_left =
                    self.output_bytes_left.checked_sub(written as u64).ok_or(ZstdError::TooLong)?;
                self.empty_frames = 0;
                return Ok(Some(piece.into()));
            }
            self.empty_frames += u32::from(self.at_end);
            if self.empty_frames > EMPTY_FRAMES_MAX {
                return Err(ZstdError::TooLong);
            }
        }
        Ok(None)
    }

    /// Decompresses the next piece, and takes its input from the front of `packed`. `None` once the
    /// input is used up. Lets other tasks of the core run between pieces.
    pub async fn decompress(&mut self, packed: &mut Bytes) -> Result<Option<Bytes>, ZstdError> {
        loop {
            if self.bytes_since_yield >= FRAME_BYTES {
                self.bytes_since_yield = 0;
                yield_now().await;
            }
            if let Some(piece) = self.next()? {
                self.bytes_since_yield += piece.len();
                return Ok(Some(piece));
            }
            if packed.is_empty() {
                return Ok(None);
            }
            let fed = packed.split_to(packed.len().min(INPUT_PIECE_BYTES));
            self.bytes_since_yield += fed.len();
            self.feed(fed)?;
        }
    }

    /// Whether the stream had exactly the expected bytes.
    pub fn is_complete(&self) -> bool {
        self.at_end && self.output_bytes_left == 0
    }

    /// Whether others may get the stream: it has the expected bytes and nothing else, and every
    /// client can decompress it.
    pub fn is_for_others(&self) -> bool {
        self.is_complete() && !self.has_unusual_frames
    }
}

/// A blob that was decompressed in memory.
#[derive(Debug)]
pub struct DecompressedBlob {
    pub bytes: Bytes,
    /// The stream, if others may get it.
    pub stream: Option<Bytes>,
}

/// Decompresses a blob of `size` bytes that is in memory. The caller checks `size` before. Lets
/// other tasks of the core run between pieces.
///
/// # Errors
/// Also where the blob is shorter than `size`.
pub async fn decompress_blob(stream: Bytes, size: u64) -> Result<DecompressedBlob, ZstdError> {
    let stream = with_window_for(size, stream);
    let (mut unpacker, mut packed) =
        (ZstdDecompressor::new(size, CLIENT_WINDOW_LOG_MAX)?, stream.clone());
    let mut whole = BytesMut::with_capacity(usize::try_from(size).unwrap_or_default());
    while let Some(piece) = unpacker.decompress(&mut packed).await? {
        whole.extend_from_slice(&piece);
    }
    if !unpacker.is_complete() {
        return Err(ZstdError::TooShort);
    }
    let stream = unpacker.is_for_others().then_some(stream);
    Ok(DecompressedBlob { bytes: whole.freeze(), stream })
}

/// Compresses each piece into a frame of its own. The frames of one blob are a valid stream, and
/// the compressor keeps no state between them, so that many streams share it.
pub struct ZstdFrameCompressor {
    compressor: Compressor<'static>,
    buffer: Vec<u8>,
}

impl ZstdFrameCompressor {
    ///
    /// # Errors
    /// Where the compressor gets no memory.
    pub fn new() -> io::Result<Self> {
        let room = Vec::with_capacity(compress_bound(FRAME_BYTES));
        Ok(Self { compressor: Compressor::new(COMPRESSION_LEVEL)?, buffer: room })
    }

    /// Compresses a piece of at most [`FRAME_BYTES`].
    ///
    /// # Errors
    /// Where the piece is larger.
    pub fn compress_frame(&mut self, piece: &[u8]) -> io::Result<Bytes> {
        self.buffer.clear();
        self.compressor.compress_to_buffer(piece, &mut self.buffer)?;
        Ok(Bytes::copy_from_slice(&self.buffer))
    }

    /// Compresses a blob that is in memory. `None` where that saves less than an eighth. Lets other
    /// tasks of the core run between pieces.
    pub async fn compress_blob(&mut self, blob: &Bytes) -> Option<Bytes> {
        let mut whole = BytesMut::new();
        for (at, piece) in blob.chunks(FRAME_BYTES).enumerate() {
            if at > 0 {
                yield_now().await;
            }
            whole.extend_from_slice(&self.compress_frame(piece).ok()?);
            // A blob whose beginning does not compress seldom compresses later.
            let seen = at * FRAME_BYTES + piece.len();
            if whole.len() > seen - seen / 8 {
                return None;
            }
        }
        (!whole.is_empty()).then(|| whole.freeze())
    }
}

/// Compresses a stream into one frame.
pub struct ZstdStreamCompressor {
    encoder: Encoder<'static>,
}

impl ZstdStreamCompressor {
    ///
    /// # Errors
    /// Where the compressor gets no memory.
    pub fn new() -> io::Result<Self> {
        Ok(Self { encoder: Encoder::new(COMPRESSION_LEVEL)? })
    }

    /// Adds a piece, and returns the output that is ready: often nothing.
    pub fn compress(&mut self, piece: &[u8]) -> io::Result<Bytes> {
        let mut packed = BytesMut::new();
        let mut input = InBuffer::around(piece);
        let mut room = vec![0; OUTPUT_PIECE_BYTES];
        while input.pos() < piece.len() {
            let mut output = OutBuffer::around(&mut room[..]);
            self.encoder.run(&mut input, &mut output)?;
            packed.extend_from_slice(output.as_slice());
        }
        Ok(packed.freeze())
    }

    /// Ends the frame.
    pub fn finish(mut self) -> io::Result<Bytes> {
        let mut packed = BytesMut::new();
        let mut room = vec![0; OUTPUT_PIECE_BYTES];
        loop {
            let mut output = OutBuffer::around(&mut room[..]);
            let left = self.encoder.finish(&mut output, true)?;
            packed.extend_from_slice(output.as_slice());
            if left == 0 {
                return Ok(packed.freeze());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_lite::future::block_on;

    fn compress_in_pieces(blob: &[u8], piece: usize) -> Vec<u8> {
        let mut packer = ZstdStreamCompressor::new().unwrap();
        let mut packed = Vec::new();
        for piece in blob.chunks(piece) {
            packed.extend_from_slice(&packer.compress(piece).unwrap());
        }
        packed.extend_from_slice(&packer.finish().unwrap());
        packed
    }

    /// The blob, if it is complete.
    fn decompress_in_pieces(
        packed: &[u8],
        piece: usize,
        size: u64,
    ) -> Result<Option<Vec<u8>>, ZstdError> {
        let mut unpacker = ZstdDecompressor::new(size, UPSTREAM_WINDOW_LOG_MAX)?;
        let mut blob = Vec::new();
        for piece in packed.chunks(piece) {
            unpacker.feed(Bytes::copy_from_slice(piece))?;
            while let Some(bytes) = unpacker.next()? {
                assert!(!bytes.is_empty() && bytes.len() <= OUTPUT_PIECE_BYTES);
                blob.extend_from_slice(&bytes);
            }
        }
        Ok(unpacker.is_complete().then_some(blob))
    }

    #[test]
    fn streams_survive_compression_in_pieces_of_any_size() {
        for size in [1, 1000, OUTPUT_PIECE_BYTES, OUTPUT_PIECE_BYTES + 1, 1_000_000] {
            let random: Vec<u8> = (0..size as u64)
                .map(|n| n.wrapping_mul(0x9e37_79b9_7f4a_7c15).to_be_bytes()[1])
                .collect();
            for blob in [vec![0; size], random] {
                for cut in [1000, 65_536, 10_000_000] {
                    let frame = compress_in_pieces(&blob, cut);
                    let whole = decompress_in_pieces(&frame, cut, size as u64).unwrap();
                    assert_eq!(whole.as_ref(), Some(&blob), "{size} {cut}");
                    // Several frames are one stream.
                    let twice = [&frame[..], &frame[..]].concat();
                    let both = decompress_in_pieces(&twice, cut, 2 * size as u64).unwrap();
                    assert_eq!(both, Some(blob.repeat(2)));
                }
            }
        }
    }

    #[test]
    fn separately_compressed_pieces_are_one_stream() {
        let mut packer = ZstdFrameCompressor::new().unwrap();
        for size in [0, 1, 1000, FRAME_BYTES, FRAME_BYTES + 1, 1_000_000] {
            let blob: Vec<u8> = (0..size as u64).map(|n| (n / 7).to_be_bytes()[7] % 50).collect();
            let mut frames = packer.compress_frame(&[]).unwrap().to_vec();
            for piece in blob.chunks(FRAME_BYTES) {
                frames.extend_from_slice(&packer.compress_frame(piece).unwrap());
            }
            let whole = decompress_in_pieces(&frames, 1000, size as u64).unwrap();
            assert_eq!(whole.as_ref(), Some(&blob), "{size}");
            let blob = Bytes::from(blob);
            let whole = block_on(packer.compress_blob(&blob));
            assert_eq!(whole.is_some(), size >= 1000, "{size}");
            if let Some(whole) = whole {
                assert!(whole.len() < size / 2);
                let decompressed = block_on(decompress_blob(whole.clone(), size as u64)).unwrap();
                assert_eq!((decompressed.bytes, decompressed.stream), (blob, Some(whole)));
            }
        }
        let random: Bytes = PseudoRandomBytes::new(7).take(300_000).collect();
        assert_eq!(block_on(packer.compress_blob(&random)), None);
    }

    #[test]
    fn a_blob_must_have_exactly_the_expected_size() {
        for size in [
            0,
            1,
            1000,
            OUTPUT_PIECE_BYTES - 1,
            OUTPUT_PIECE_BYTES,
            OUTPUT_PIECE_BYTES + 1,
            1_000_000,
        ] {
            let frame = Bytes::from(compress_in_pieces(&vec![3; size], 10_000_000));
            let size = size as u64;
            let whole = block_on(decompress_blob(frame.clone(), size)).unwrap();
            assert_eq!(whole.bytes.len() as u64, size);
            let longer = block_on(decompress_blob(frame.clone(), size + 1));
            assert!(matches!(longer, Err(ZstdError::TooShort)), "{size}");
            let cut = block_on(decompress_blob(frame.slice(..frame.len() - 1), size));
            assert!(matches!(cut, Err(ZstdError::TooShort)), "{size}: {cut:?}");
            if size > 0 {
                let shorter = block_on(decompress_blob(frame, size - 1));
                assert!(matches!(shorter, Err(ZstdError::TooLong)), "{size}");
            }
        }
    }

    #[test]
    fn a_stream_with_needless_frames_is_accepted_but_not_for_others() {
        let (content, nothing) = (vec![7; 300_000], compress_in_pieces(&[], 1));
        let frame = compress_in_pieces(&content, 1000);
        let skipped = [0x50, 0x2a, 0x4d, 0x18, 3, 0, 0, 0, 1, 2, 3].to_vec();
        let part = |at: usize| compress_in_pieces(&content[at..at + 100_000], 1000);
        for (what, frames, is_kept) in [
            ("one frame", vec![frame.clone()], true),
            ("several frames", vec![part(0), part(100_000), part(200_000)], true),
            ("a skipped frame at the end", vec![frame.clone(), skipped.clone()], false),
            ("a skipped frame at the beginning", vec![skipped.clone(), frame.clone()], false),
            ("a skipped frame between", vec![part(0), skipped, part(0), part(0)], false),
            ("an empty frame at the end", vec![frame.clone(), nothing.clone()], false),
            ("an empty frame at the beginning", vec![nothing, frame], false),
        ] {
            let stream = Bytes::from(frames.concat());
            let whole = block_on(decompress_blob(stream.clone(), 300_000)).unwrap();
            assert_eq!(whole.bytes, content, "{what}");
            assert_eq!(whole.stream, is_kept.then_some(stream.clone()), "{what}");
            // The same where each byte comes by itself.
            let mut unpacker = ZstdDecompressor::new(300_000, CLIENT_WINDOW_LOG_MAX).unwrap();
            for at in 0..stream.len() {
                unpacker.feed(stream.slice(at..=at)).unwrap();
                while unpacker.next().unwrap().is_some() {}
            }
            assert_eq!(unpacker.is_for_others(), is_kept, "{what}");
        }
    }

    /// Sends a valid stream with random bytes changed, cut and inserted.
    #[test]
    fn a_corrupted_stream_never_exceeds_the_expected_size() {
        let blob: Vec<u8> = (0..200_000_u32).map(|n| (n / 5).to_be_bytes()[3]).collect();
        let frame = compress_in_pieces(&blob, 50_000);
        let mut noise = PseudoRandomBytes::new(1);
        for round in 0..2000 {
            let mut spoiled = frame.clone();
            for _ in 0..=round % 3 {
                let at = noise.below(spoiled.len());
                match noise.below(3) {
                    0 => spoiled[at] = noise.next().unwrap(),
                    1 => spoiled.truncate(at + 1),
                    _ => spoiled.insert(at, noise.next().unwrap()),
                }
            }
            // The output may be wrong, but never longer than expected. The digest finds wrong
            // bytes.
            let cut = 1 + noise.below(spoiled.len());
            if let Ok(Some(bytes)) = decompress_in_pieces(&spoiled, cut, blob.len() as u64) {
                assert_eq!(bytes.len(), blob.len(), "{round}");
            }
        }
    }

    /// The same bytes for the same seed.
    struct PseudoRandomBytes(u64);

    impl PseudoRandomBytes {
        fn new(seed: u64) -> Self {
            Self(seed)
        }

        fn below(&mut self, end: usize) -> usize {
            (0..3).fold(0, |sum, _| sum << 8 | usize::from(self.next().unwrap())) % end
        }
    }

    impl Iterator for PseudoRandomBytes {
        type Item = u8;

        fn next(&mut self) -> Option<u8> {
            self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            Some(self.0.to_be_bytes()[0])
        }
    }

    #[test]
    fn a_decompression_bomb_stops_at_the_expected_size() {
        let bomb = compress_in_pieces(&vec![0; 64 << 20], 1 << 20);
        assert!(bomb.len() < 64 << 10);
        for size in [0, 1, 1 << 20, (64 << 20) - 1] {
            let end = decompress_in_pieces(&bomb, 4096, size);
            assert!(matches!(end, Err(ZstdError::TooLong)), "{size}");
        }
    }

    #[test]
    fn endless_empty_frames_are_refused() {
        let nothing = compress_in_pieces(&[], 1).repeat(100_000);
        for size in [10, 1 << 40] {
            assert!(matches!(decompress_in_pieces(&nothing, 4096, size), Err(ZstdError::TooLong)));
        }
    }

    #[test]
    fn truncated_streams_and_other_data_are_errors() {
        let frame = compress_in_pieces(&vec![7; 300_000], 1000);
        for length in [0, 1, 10, frame.len() - 1] {
            let cut = decompress_in_pieces(&frame[..length], 64, 300_000);
            assert!(matches!(cut, Ok(None)), "{length}");
        }
        let long = [&frame[..], b"more"].concat();
        assert!(decompress_in_pieces(&long, 64, 300_000).is_err());
        assert!(matches!(decompress_in_pieces(b"plain text", 64, 10), Err(ZstdError::Format(_))));
        // A frame header that asks for a window of 1 GiB: magic, descriptor, window descriptor.
        let window = [0x28, 0xb5, 0x2f, 0xfd, 0x00, (30 - 10) << 3];
        let asks = [&window[..], &[0x01, 0x00, 0x00]].concat();
        assert!(matches!(decompress_in_pieces(&asks, 64, 0), Err(ZstdError::Format(_))));
    }
}
