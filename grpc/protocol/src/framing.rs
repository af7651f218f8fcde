//! Writes gRPC messages with their prefix.

use bytes::{BufMut, Bytes, BytesMut};
use prost::{
    Message,
    encoding::{WireType, encode_key, encode_varint},
};
use proto::bytestream::WriteRequest;

/// gRPC's prefix of a message: a compression flag and four bytes of length.
pub const MESSAGE_PREFIX_BYTES: usize = 5;

/// The prefix of a message that is not compressed.
pub fn message_prefix(length: usize) -> Bytes {
    let mut prefix = BytesMut::with_capacity(MESSAGE_PREFIX_BYTES);
    prefix.put_u8(0);
    prefix.put_u32(u32::try_from(length).expect("messages are far below 4 GiB"));
    prefix.freeze()
}

/// A message with its prefix.
pub fn encode_message(message: &impl Message) -> Bytes {
    let length = message.encoded_len();
    let mut bytes = BytesMut::with_capacity(MESSAGE_PREFIX_BYTES + length);
    bytes.put_u8(0);
    bytes.put_u32(u32::try_from(length).expect("replies are small"));
    // Can't fail: the buffer grows.
    let _ = message.encode(&mut bytes);
    bytes.freeze()
}

/// A WriteRequest with its prefix, in two pieces. The second is its payload, which is not copied.
pub fn encode_write_request(mut request: WriteRequest) -> [Bytes; 2] {
    let (length, payload) = (request.encoded_len(), std::mem::take(&mut request.data));
    let mut head = BytesMut::from(&*message_prefix(length));
    // Can't fail: the buffer grows.
    let _ = request.encode(&mut head);
    if !payload.is_empty() {
        encode_key(10, WireType::LengthDelimited, &mut head);
        encode_varint(payload.len() as u64, &mut head);
    }
    [head.freeze(), payload]
}
