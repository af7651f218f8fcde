//! The beginning of a zstd frame (RFC 8878, 3.1.1), which says how large its window is.
//!
//! A frame may only repeat bytes that its window holds. Of one that repeats earlier bytes, some
//! decoders return the right content, others report an error, and some return wrong bytes. So
//! whoever passes a client's frames on to others makes sure that the window holds all of the blob.

use crate::zstd_stream::CLIENT_WINDOW_LOG_MAX;
use bytes::{Bytes, BytesMut};

/// Frames that decoders skip begin with other bytes.
const MAGIC: [u8; 4] = [0x28, 0xb5, 0x2f, 0xfd];
/// The bit of the fifth byte for a window as large as the content. The sixth byte does not say its
/// size then.
const SINGLE_SEGMENT_BIT: u8 = 1 << 5;
/// Where the byte for the size of the window is.
const WINDOW_AT: usize = 5;
/// The smallest window, as a power of two.
const WINDOW_LOG_MIN: u32 = 10;

/// The first bytes of a frame, as far as they have arrived.
#[derive(Default)]
pub(crate) struct FrameStart {
    bytes: [u8; WINDOW_AT + 1],
    length: usize,
}

impl FrameStart {
    /// Adds the next bytes of the frame.
    pub(crate) fn add(&mut self, bytes: &[u8]) {
        let room = &mut self.bytes[self.length..];
        let added = bytes.len().min(room.len());
        room[..added].copy_from_slice(&bytes[..added]);
        self.length += added;
    }

    /// Whether the window of this frame holds a blob of `size` bytes, or all that the frame has.
    pub(crate) fn has_window_for(&self, size: u64) -> bool {
        self.bytes.starts_with(&MAGIC)
            && (self.bytes[4] & SINGLE_SEGMENT_BIT != 0
                || window_bytes(self.bytes[WINDOW_AT]) >= size)
    }
}

fn window_bytes(descriptor: u8) -> u64 {
    let base = 1_u64 << (WINDOW_LOG_MIN + u32::from(descriptor >> 3));
    base + base / 8 * u64::from(descriptor & 7)
}

/// The beginning of a stream with a blob of `size` bytes. If the first frame has a smaller window,
/// it gets one for the blob, as far as every client accepts that. Clients that compress while they
/// read a file don't know its size.
pub fn with_window_for(size: u64, beginning: Bytes) -> Bytes {
    let mut start = FrameStart::default();
    start.add(&beginning);
    if size > 1 << CLIENT_WINDOW_LOG_MAX
        || start.length <= WINDOW_AT
        || !start.bytes.starts_with(&MAGIC)
        || start.has_window_for(size)
    {
        return beginning;
    }
    let log = size.next_power_of_two().ilog2().max(WINDOW_LOG_MIN);
    let mut changed = beginning.try_into_mut().unwrap_or_else(|shared| BytesMut::from(&shared[..]));
    changed[WINDOW_AT] = ((log - WINDOW_LOG_MIN) << 3) as u8;
    changed.freeze()
}

#[cfg(test)]
mod tests {
    use super::*;
    use zstd::stream::{raw::CParameter, write::Encoder};

    /// A frame with this window, whose content repeats itself after 60,000 bytes.
    fn frame(size: usize, window_log: u32) -> (Vec<u8>, Bytes) {
        let mut state = 1_u32;
        let random = std::iter::repeat_with(|| {
            state = state.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
            (state >> 24) as u8
        });
        let block: Vec<u8> = random.take(60_000).collect();
        let content: Vec<u8> = block.iter().copied().cycle().take(size).collect();
        let mut encoder = Encoder::new(Vec::new(), 3).unwrap();
        encoder.set_parameter(CParameter::WindowLog(window_log)).unwrap();
        std::io::Write::write_all(&mut encoder, &content).unwrap();
        (content, encoder.finish().unwrap().into())
    }

    #[test]
    fn a_frame_gets_a_window_for_the_blob_if_clients_accept_that() {
        for (size, window_log, is_changed, holds) in [
            (500, 10, false, true),
            (200_000, 18, false, true),
            (200_000, 17, true, true),
            (8 << 20, 21, true, true),
            ((8 << 20) + 1, 21, false, false),
        ] {
            let (content, stream) = frame(size, window_log);
            let size = size as u64;
            let changed = with_window_for(size, stream.clone());
            assert_eq!(changed != stream, is_changed, "{size}");
            assert_eq!(zstd::decode_all(&changed[..]).unwrap(), content, "{size}");
            let mut start = FrameStart::default();
            changed.iter().for_each(|byte| start.add(&[*byte]));
            assert_eq!(start.has_window_for(size), holds, "{size}");
        }
        for short in [&b""[..], b"\x28\xb5\x2f\xfd\x00", b"no zstd"] {
            assert_eq!(with_window_for(1 << 20, Bytes::from_static(short)), short);
        }
    }

    #[test]
    fn a_frame_that_repeats_bytes_outside_its_window_becomes_a_right_one() {
        let (content, stream) = frame(200_000, 18);
        let mut forged = stream.to_vec();
        // 16 KiB, while matches are 60,000 bytes away.
        forged[WINDOW_AT] = 4 << 3;
        let mended = with_window_for(200_000, forged.into());
        assert_eq!(mended, stream);
        assert_eq!(zstd::decode_all(&mended[..]).unwrap(), content);
    }
}
