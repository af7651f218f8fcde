//! Encodes the messages that consist of digests and blobs, without message objects. Small parts are
//! joined; large blobs stay in the buffers in which the store returned them.
//!
//! The bytes equal those of prost, which the tests compare: fields in the order of their numbers,
//! and none that is empty or zero.

use base::digest::HASH_BYTES;
use bytes::{BufMut, Bytes, BytesMut};
use prost::{Message, length_delimiter_len};
use proto::message_fields::VARINT_BYTES_MAX;
use protocol::framing::{MESSAGE_PREFIX_BYTES, encode_message};
use std::iter;

/// Up to this size a blob is copied behind what precedes it: a copy is cheaper than another piece.
const COPY_BYTES_MAX: usize = 2 << 10;

/// Wire types (Protocol Buffers, Encoding).
const VARINT: u8 = 0;
const LENGTH_DELIMITED: u8 = 2;

/// One message with its gRPC prefix, encoded.
#[derive(Clone, Debug)]
pub struct EncodedMessage {
    first: Bytes,
    /// Empty for most messages, and then without memory of its own.
    rest: Vec<Bytes>,
}

impl EncodedMessage {
    pub fn encode(message: &impl Message) -> Self {
        encode_message(message).into()
    }

    /// From the bytes of a message without its prefix.
    pub fn from_encoded(message: Bytes) -> Self {
        let mut writer = MessageWriter::new(message.len(), separate_bytes(message.len()));
        writer.put_blob(message);
        writer.finish()
    }

    /// A ReadResponse with these bytes of a blob.
    pub fn read_response(data: Bytes) -> Self {
        let mut writer = MessageWriter::new(bytes_len(data.len()), separate_bytes(data.len()));
        writer.blob(10, data);
        writer.finish()
    }

    /// What is sent: the first piece, and what follows it.
    pub fn into_parts(self) -> (Bytes, Vec<Bytes>) {
        (self.first, self.rest)
    }

    /// What is sent, in pieces.
    pub fn into_pieces(self) -> impl Iterator<Item = Bytes> {
        iter::once(self.first).chain(self.rest)
    }
}

impl From<Bytes> for EncodedMessage {
    /// From bytes that begin with the prefix.
    fn from(first: Bytes) -> Self {
        Self { first, rest: Vec::new() }
    }
}

/// Writes the fields of one message. Their numbers are below 16.
pub struct MessageWriter {
    pieces: Vec<Bytes>,
    joined: BytesMut,
}

impl MessageWriter {
    /// For a message of `length` bytes, of which `separate` are not copied: see [`separate_bytes`].
    pub fn new(length: usize, separate: usize) -> Self {
        let joined = MESSAGE_PREFIX_BYTES + length.saturating_sub(separate);
        let mut joined = BytesMut::with_capacity(joined);
        joined.put_u8(0);
        joined.put_u32(u32::try_from(length).expect("batches are far below 4 GiB"));
        Self { pieces: Vec::new(), joined }
    }

    /// Announces a field of `length` bytes. The caller writes them.
    pub fn begin_field(&mut self, field: u8, length: usize) {
        self.joined.put_u8(field << 3 | LENGTH_DELIMITED);
        put_varint(&mut self.joined, length);
    }

    pub fn number(&mut self, field: u8, number: usize) {
        if number != 0 {
            self.joined.put_u8(field << 3 | VARINT);
            put_varint(&mut self.joined, number);
        }
    }

    /// An encoded message, which may be empty.
    pub fn message(&mut self, field: u8, encoded: &[u8]) {
        self.begin_field(field, encoded.len());
        self.joined.put_slice(encoded);
    }

    /// A Digest message with this hash in hex.
    pub fn digest(&mut self, field: u8, hash: &[u8], size_bytes: i64) {
        if let Ok(hash) = hash.try_into() {
            return self.whole_digest(field, hash, size_bytes);
        }
        self.begin_field(field, digest_len(hash.len(), size_bytes));
        if !hash.is_empty() {
            self.message(1, hash);
        }
        self.number(2, varint_of(size_bytes));
    }

    /// The same for a hash of the right length. A reply may have thousands: each is put together
    /// before the buffer gets it, which looks for room every time.
    fn whole_digest(&mut self, field: u8, hash: &[u8; 2 * HASH_BYTES], size_bytes: i64) {
        let mut bytes = [0; 4 + 2 * HASH_BYTES + 1 + VARINT_BYTES_MAX];
        let (mut end, mut size) = (4 + hash.len(), size_bytes.cast_unsigned());
        bytes[4..end].copy_from_slice(hash);
        if size != 0 {
            bytes[end] = 2 << 3 | VARINT;
            end += 1;
            while size >= 0x80 {
                bytes[end] = size as u8 | 0x80;
                (end, size) = (end + 1, size >> 7);
            }
            bytes[end] = size as u8;
            end += 1;
        }
        // The keys and lengths of the message and of its hash.
        bytes[0] = field << 3 | LENGTH_DELIMITED;
        bytes[1] = end as u8 - 2;
        bytes[2] = 1 << 3 | LENGTH_DELIMITED;
        bytes[3] = hash.len() as u8;
        self.joined.put_slice(&bytes[..end]);
    }

    pub fn blob(&mut self, field: u8, blob: Bytes) {
        if !blob.is_empty() {
            self.begin_field(field, blob.len());
            self.put_blob(blob);
        }
    }

    fn put_blob(&mut self, blob: Bytes) {
        if separate_bytes(blob.len()) == 0 {
            return self.joined.put_slice(&blob);
        }
        self.pieces.extend([self.joined.split().freeze(), blob]);
    }

    pub fn finish(mut self) -> EncodedMessage {
        if self.pieces.is_empty() {
            return self.joined.freeze().into();
        }
        if !self.joined.is_empty() {
            self.pieces.push(self.joined.freeze());
        }
        let first = self.pieces.remove(0);
        EncodedMessage { first, rest: self.pieces }
    }
}

/// The bytes of a blob that are sent from where they are: all or none.
pub const fn separate_bytes(blob: usize) -> usize {
    if blob > COPY_BYTES_MAX { blob } else { 0 }
}

/// The length of a field that holds `length` bytes, also where these are none.
pub fn field_len(length: usize) -> usize {
    1 + length_delimiter_len(length) + length
}

/// The length of a field of bytes, which is left out where it is empty.
pub fn bytes_len(length: usize) -> usize {
    if length == 0 { 0 } else { field_len(length) }
}

/// The length of a field with a number, which is left out where it is zero.
pub fn number_len(number: usize) -> usize {
    if number == 0 { 0 } else { 1 + length_delimiter_len(number) }
}

/// The length of a Digest message whose hash has so many characters.
pub fn digest_len(hash: usize, size_bytes: i64) -> usize {
    bytes_len(hash) + number_len(varint_of(size_bytes))
}

/// Protobuf writes a negative number as a large one.
fn varint_of(number: i64) -> usize {
    usize::try_from(number.cast_unsigned()).expect("the node runs on 64 bits")
}

fn put_varint(buffer: &mut BytesMut, number: usize) {
    if let Ok(byte @ 0..0x80) = u8::try_from(number) {
        return buffer.put_u8(byte);
    }
    // Can't fail: the buffer grows.
    let _ = prost::encode_length_delimiter(number, buffer);
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::{
        bytestream::ReadResponse,
        reapi::{ActionResult, Digest},
    };

    fn joined(message: EncodedMessage) -> Vec<u8> {
        message.into_pieces().collect::<Vec<_>>().concat()
    }

    #[test]
    fn a_read_response_equals_that_of_prost() {
        for length in [0, 1, 127, 128, COPY_BYTES_MAX, COPY_BYTES_MAX + 1, 300_000] {
            let data = Bytes::from(vec![3; length]);
            let reply = EncodedMessage::read_response(data.clone());
            let address = data.as_ptr();
            let is_copied = reply.rest.iter().all(|piece| piece.as_ptr() != address);
            assert_eq!(is_copied, length <= COPY_BYTES_MAX, "{length}");
            assert_eq!(joined(reply), encode_message(&ReadResponse { data }), "{length}");
        }
    }

    #[test]
    fn an_encoded_message_gets_its_prefix() {
        for length in [0, 1000, 100_000] {
            let result = ActionResult { stdout_raw: vec![7; length].into(), ..Default::default() };
            let reply = EncodedMessage::from_encoded(result.encode_to_vec().into());
            assert_eq!(joined(reply), encode_message(&result));
        }
    }

    #[test]
    fn a_digest_equals_that_of_prost() {
        let whole = &*"ab".repeat(HASH_BYTES);
        for (hash, size_bytes) in [
            ("", 0),
            ("ab", 1),
            ("", -1),
            ("ab", i64::MAX),
            (whole, 0),
            (whole, 127),
            (whole, 128),
            (whole, -1),
        ] {
            let length = field_len(digest_len(hash.len(), size_bytes));
            let mut writer = MessageWriter::new(length, 0);
            writer.digest(1, hash.as_bytes(), size_bytes);
            let digest = Digest { hash: hash.to_owned(), size_bytes };
            let mut expected = vec![0x0a, u8::try_from(digest.encoded_len()).unwrap()];
            digest.encode(&mut expected).unwrap();
            assert_eq!(joined(writer.finish())[MESSAGE_PREFIX_BYTES..], expected);
        }
    }
}
