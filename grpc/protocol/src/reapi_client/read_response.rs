//! Extracts the payload from a stream of ReadResponses. Each HTTP/2 frame yields the payload that
//! it contains immediately, before the message is complete, so that the large messages of some
//! servers do not delay the first byte. No payload is copied.

use bytes::{Buf, Bytes};

/// The envelope of a gRPC message: a flag and a length of four bytes.
const ENVELOPE_BYTES: usize = 5;
/// Bits of the longest varint in protobuf.
const VARINT_BITS: u32 = 70;

/// The bytes are no ReadResponses.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct MalformedReadResponse;

/// The state of the parser between two frames.
#[derive(Debug, Default)]
pub(crate) struct ReadResponseParser {
    part: ParserState,
    /// The rest of the message, in bytes.
    left: u64,
    /// The part of the envelope that has arrived.
    envelope: [u8; ENVELOPE_BYTES],
    envelope_filled: usize,
    /// The part of a varint that has arrived, and its bits.
    number: u64,
    bits: u32,
}

/// What the next byte belongs to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum ParserState {
    #[default]
    Envelope,
    Tag,
    /// The length of the payload, or of a field that is skipped.
    Length {
        is_payload: bool,
    },
    /// A number that is skipped.
    Number,
    /// The payload, or a field that is skipped.
    Bytes {
        left: u64,
        is_payload: bool,
    },
}

impl ReadResponseParser {
    /// Passes each piece of payload in these bytes to `take`, in order.
    ///
    /// # Errors
    /// [`MalformedReadResponse`]. Pieces before the error were passed on.
    pub(crate) fn feed(
        &mut self,
        mut bytes: Bytes,
        mut take: impl FnMut(Bytes),
    ) -> Result<(), MalformedReadResponse> {
        while !bytes.is_empty() {
            match self.part {
                ParserState::Envelope => self.envelope(&mut bytes)?,
                ParserState::Tag => self.tag(&mut bytes)?,
                ParserState::Number => {
                    if self.varint(&mut bytes)?.is_some() {
                        self.part = ParserState::Tag;
                    }
                }
                ParserState::Length { is_payload } => {
                    if let Some(left) = self.varint(&mut bytes)? {
                        self.field(left, is_payload)?;
                    }
                }
                ParserState::Bytes { left, is_payload } => {
                    let length = usize::try_from(left).unwrap_or(usize::MAX).min(bytes.len());
                    let piece = bytes.split_to(length);
                    self.left -= length as u64;
                    let left = left - length as u64;
                    self.part = if left == 0 {
                        ParserState::Tag
                    } else {
                        ParserState::Bytes { left, is_payload }
                    };
                    if is_payload {
                        take(piece);
                    }
                }
            }
            if self.left == 0 && self.part != ParserState::Envelope {
                // A message may end only between two fields.
                if self.part != ParserState::Tag || self.bits > 0 {
                    return Err(MalformedReadResponse);
                }
                self.part = ParserState::Envelope;
            }
        }
        Ok(())
    }

    /// Whether the last message is complete.
    pub(crate) fn is_at_message_boundary(&self) -> bool {
        self.part == ParserState::Envelope && self.envelope_filled == 0
    }

    fn envelope(&mut self, bytes: &mut Bytes) -> Result<(), MalformedReadResponse> {
        let length = bytes.len().min(ENVELOPE_BYTES - self.envelope_filled);
        bytes
            .copy_to_slice(&mut self.envelope[self.envelope_filled..self.envelope_filled + length]);
        self.envelope_filled += length;
        if self.envelope_filled == ENVELOPE_BYTES {
            let [flag, length @ ..] = self.envelope;
            // The client does not accept compressed messages.
            if flag != 0 {
                return Err(MalformedReadResponse);
            }
            self.envelope_filled = 0;
            self.left = u64::from(u32::from_be_bytes(length));
            self.part = if self.left == 0 { ParserState::Envelope } else { ParserState::Tag };
        }
        Ok(())
    }

    fn tag(&mut self, bytes: &mut Bytes) -> Result<(), MalformedReadResponse> {
        let Some(tag) = self.varint(bytes)? else { return Ok(()) };
        match (tag >> 3, tag & 7) {
            (0, _) => return Err(MalformedReadResponse),
            (10, 2) => self.part = ParserState::Length { is_payload: true },
            (_, 0) => self.part = ParserState::Number,
            (_, 1) => self.field(8, false)?,
            (_, 2) => self.part = ParserState::Length { is_payload: false },
            (_, 5) => self.field(4, false)?,
            _ => return Err(MalformedReadResponse),
        }
        Ok(())
    }

    /// Starts a field of this length.
    fn field(&mut self, left: u64, is_payload: bool) -> Result<(), MalformedReadResponse> {
        if left > self.left {
            return Err(MalformedReadResponse);
        }
        self.part =
            if left == 0 { ParserState::Tag } else { ParserState::Bytes { left, is_payload } };
        Ok(())
    }

    /// Reads a varint; `None` until its last byte has arrived.
    fn varint(&mut self, bytes: &mut Bytes) -> Result<Option<u64>, MalformedReadResponse> {
        while !bytes.is_empty() {
            // The varint is longer than its message, or too long for a number.
            if self.left == 0 || self.bits >= VARINT_BITS {
                return Err(MalformedReadResponse);
            }
            let byte = bytes.get_u8();
            self.left -= 1;
            self.number |= u64::from(byte & 0x7f).checked_shl(self.bits).unwrap_or(0);
            self.bits += 7;
            if byte < 0x80 {
                self.bits = 0;
                return Ok(Some(std::mem::take(&mut self.number)));
            }
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use prost::Message;
    use proto::bytestream::ReadResponse;

    /// A message with its envelope.
    fn enveloped(message: &[u8]) -> Vec<u8> {
        let mut bytes = vec![0];
        bytes.extend_from_slice(&u32::try_from(message.len()).unwrap().to_be_bytes());
        bytes.extend_from_slice(message);
        bytes
    }

    fn read(bytes: &[u8], cut: usize) -> Result<(Vec<u8>, bool), MalformedReadResponse> {
        let (mut messages, mut payload) = (ReadResponseParser::default(), Vec::new());
        for piece in bytes.chunks(cut) {
            messages.feed(Bytes::copy_from_slice(piece), |piece| payload.extend(piece))?;
        }
        Ok((payload, messages.is_at_message_boundary()))
    }

    #[test]
    fn payload_is_found_however_the_stream_is_cut() {
        let response = |data: &'static [u8]| ReadResponse { data: data.into() }.encode_to_vec();
        // Unknown fields: a varint, 8 bytes, an empty and another text, 4 bytes.
        let unknown = [
            &[0x08, 0x96, 0x01, 0x11, 1, 2, 3, 4, 5, 6, 7, 8, 0x1a, 0, 0x1a, 2, 9, 9][..],
            &response(b"new"),
            &[0x25, 1, 2, 3, 4],
        ]
        .concat();
        let stream = [
            enveloped(&response(b"first ")),
            enveloped(&[]),
            enveloped(&response(b"")),
            enveloped(&unknown),
            enveloped(&response(&[b'x'; 300])),
        ]
        .concat();
        let expect = [&b"first new"[..], &[b'x'; 300]].concat();
        for cut in 1..=stream.len() {
            assert_eq!(read(&stream, cut), Ok((expect.clone(), true)), "{cut}");
        }
        for end in 1..stream.len() {
            let (payload, _) = read(&stream[..end], end).unwrap();
            assert_eq!(payload, expect[..payload.len()], "{end}");
        }
        assert_eq!(read(&stream[..stream.len() - 1], 7).map(|(_, between)| between), Ok(false));
    }

    #[test]
    fn malformed_messages_are_refused_however_the_stream_is_cut() {
        let compressed = [1, 0, 0, 0, 1, 0].to_vec();
        for bytes in [
            compressed,
            enveloped(&[0x52, 5, 1, 2]), // payload longer than its message
            enveloped(&[0x52]),          // no length
            enveloped(&[0x52, 0x80]),    // half a length
            enveloped(&[0x00, 0x00]),    // field 0
            enveloped(&[0x0b]),          // a group
            enveloped(&[0x09, 1]),       // eight bytes of which there is one
            enveloped(&[[0x08].as_slice(), &[0xff; 11]].concat()), // an endless varint
        ] {
            // The next message must not be taken for the rest of this one.
            let stream = [bytes.clone(), enveloped(&[])].concat();
            for cut in [1, 3, stream.len()] {
                assert_eq!(read(&stream, cut), Err(MalformedReadResponse), "{bytes:?} by {cut}");
            }
        }
    }

    #[test]
    fn payload_is_not_copied() {
        let bytes =
            Bytes::from(enveloped(&ReadResponse { data: vec![7; 99].into() }.encode_to_vec()));
        let mut pieces = Vec::new();
        ReadResponseParser::default().feed(bytes.clone(), |piece| pieces.push(piece)).unwrap();
        assert_eq!(pieces.len(), 1);
        assert_eq!(pieces[0].as_ptr(), bytes[7..].as_ptr());
    }
}
