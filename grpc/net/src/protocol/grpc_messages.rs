//! Reads and writes the gRPC messages that carry blobs, without copying the blobs.
//!
//! tonic's codec copies each message into one buffer. This reader parses a message across HTTP/2
//! DATA frames and leaves the payload in the buffers in which it arrived. Only small pieces are
//! joined, because each piece costs memory of its own. The payload of a long WriteRequest is passed
//! on before its end has arrived.

use crate::protocol::{connection_memory::MessageMemory, grpc_compression::MessageEncoding};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use futures_util::stream::{self, TryStreamExt};
use http::Extensions;
use http_body::{Body, Frame};
use http_body_util::{BodyExt, StreamBody};
use proto::message_fields::{InvalidMessage, MessageFields};
use protocol::framing::{MESSAGE_PREFIX_BYTES, message_prefix};
use std::{collections::VecDeque, error::Error, iter, time::Instant};
use tonic::Status;

/// Pieces below this size, in bytes, are joined: each costs some hundred bytes of bookkeeping, and
/// a sender may cut its frames as small as it likes.
const SMALL_PIECE_BYTES: usize = 4 << 10;
/// A joined piece ends at this size, in bytes, so that its bytes are not moved again and again.
const JOINED_BYTES_MAX: usize = 64 << 10;
const TEXT_BYTES_MAX: usize = 8192;
/// A payload is passed on in parts of at least this size, in bytes.
const PAYLOAD_PART_BYTES: usize = 256 << 10;
/// A message of up to this size, in bytes, reserves no memory: the limit on streams bounds these.
const UNRESERVED_BYTES_MAX: usize = 64 << 10;
/// The key of a WriteRequest's payload: field 10, with a length.
const PAYLOAD_KEY: u64 = 10 << 3 | 2;

/// A WriteRequest whose payload is still in pieces.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct RawWriteRequest {
    pub resource_name: String,
    pub write_offset: i64,
    pub finish_write: bool,
    pub data: Vec<Bytes>,
    /// Bytes behind `data`, which [`GrpcMessageReader::next_payload_part`] has.
    pub later_bytes: usize,
}

impl RawWriteRequest {
    /// From a message that arrived in one piece.
    pub fn decode(message: &Bytes) -> Result<Self, InvalidMessage> {
        let mut request = Self::default();
        for field in MessageFields::new(message) {
            match field? {
                (1, value) => request.resource_name = value.text()?.to_owned(),
                (2, value) => request.write_offset = value.signed()?,
                (3, value) => request.finish_write = value.flag()?,
                (10, value) => request.data = vec![message.slice_ref(value.bytes()?)],
                _ => {}
            }
        }
        Ok(request)
    }

    /// Bytes of the whole payload.
    pub fn data_len(&self) -> u64 {
        self.data.iter().map(|piece| piece.len() as u64).sum::<u64>() + self.later_bytes as u64
    }
}

/// The size of the largest message of a call, in bytes.
#[derive(Clone, Copy, Debug)]
pub enum MessageLimit {
    /// By `server.message_bytes_max`.
    Configured(usize),
    /// Far above what any valid request of the method needs.
    Fixed(usize),
}

impl MessageLimit {
    pub const fn bytes(self) -> usize {
        match self {
            Self::Configured(bytes) | Self::Fixed(bytes) => bytes,
        }
    }

    /// `what` says how large the message is.
    fn exceeded(self, what: &str) -> Status {
        Status::resource_exhausted(match self {
            Self::Configured(bytes) => format!(
                "{what}, and the limit is {bytes} bytes: raise server.message_bytes_max, or send \
                 smaller requests"
            ),
            Self::Fixed(bytes) => format!("{what}, and the limit of this method is {bytes} bytes"),
        })
    }
}

/// What precedes a message.
#[derive(Clone, Copy)]
struct MessagePrefix {
    /// `None` for a message that is not compressed.
    encoding: Option<MessageEncoding>,
    length: usize,
}

/// Reads messages from the body of a request, and decompresses them.
pub struct GrpcMessageReader<B> {
    body: B,
    buffer: MessageBytes,
    limit: MessageLimit,
    encoding: Option<MessageEncoding>,
    /// Bytes that the payload of the last WriteRequest still lacks.
    payload_left: usize,
    memory: MessageMemory,
}

impl<B> GrpcMessageReader<B>
where
    B: Body<Data = Bytes> + Unpin,
    B::Error: Into<Box<dyn Error + Send + Sync>>,
{
    /// `extensions` are those of the request.
    pub fn new(body: B, limit: MessageLimit, extensions: &Extensions) -> Self {
        let (buffer, memory) = (MessageBytes::default(), MessageMemory::new(extensions));
        Self { body, buffer, limit, encoding: extensions.get().copied(), payload_left: 0, memory }
    }

    /// The next message. `None` where the sender closed the stream between two messages. Waits
    /// while the connection has no memory for it; that of the first one stays reserved while the
    /// reader lives.
    ///
    /// # Errors
    /// CANCELLED where the stream ends within a message, RESOURCE_EXHAUSTED above the size limit,
    /// INTERNAL for a compressed message that is damaged or has no `grpc-encoding`.
    pub async fn next(&mut self) -> Result<Option<MessageBytes>, Status> {
        let Some(prefix) = self.next_prefix().await? else { return Ok(None) };
        self.take_message(prefix, UNRESERVED_BYTES_MAX).await.map(Some)
    }

    /// The messages as a body for tonic: each is complete, within the limit, and not compressed.
    pub fn into_body(self) -> impl Body<Data = Bytes, Error = Status> {
        let messages = stream::try_unfold(self, |mut reader| async move {
            let Some(message) = reader.next().await? else { return Ok::<_, Status>(None) };
            let pieces = iter::once(message_prefix(message.len)).chain(message.pieces);
            Ok(Some((stream::iter(pieces.map(Frame::data).map(Ok::<_, Status>)), reader)))
        });
        StreamBody::new(messages.try_flatten())
    }

    /// The next message, which is a WriteRequest. A long one is returned without its payload, which
    /// [`Self::next_payload_part`] has.
    ///
    /// # Errors
    /// As [`Self::next`]; INVALID_ARGUMENT for another message.
    pub async fn next_write_request(&mut self) -> Result<Option<RawWriteRequest>, Status> {
        // The store has a bound of its own for what it was given.
        self.memory.release_first();
        let Some(prefix) = self.next_prefix().await? else { return Ok(None) };
        if prefix.encoding.is_none() && prefix.length > PAYLOAD_PART_BYTES {
            self.fill(JOINED_BYTES_MAX).await?;
            if let Some(request) = self.buffer.take_write_head(prefix.length) {
                self.payload_left = request.later_bytes;
                return Ok(Some(request));
            }
        }
        let request = self.take_message(prefix, PAYLOAD_PART_BYTES).await?.parse_write_request();
        request.map(Some).ok_or_else(|| Status::invalid_argument(InvalidMessage.to_string()))
    }

    /// More of the payload of the last WriteRequest; `None` after its end.
    ///
    /// # Errors
    /// As [`Self::next`].
    pub async fn next_payload_part(&mut self) -> Result<Option<Vec<Bytes>>, Status> {
        if self.payload_left == 0 {
            return Ok(None);
        }
        self.fill(self.payload_left.min(PAYLOAD_PART_BYTES)).await?;
        let length = self.payload_left.min(self.buffer.len);
        self.payload_left -= length;
        Ok(Some(self.buffer.split_to(length).pieces.into()))
    }

    /// `None` where the sender closed the stream.
    async fn next_prefix(&mut self) -> Result<Option<MessagePrefix>, Status> {
        self.memory.begin_message();
        while self.buffer.len == 0 {
            if !self.receive().await? {
                return Ok(None);
            }
        }
        self.fill(MESSAGE_PREFIX_BYTES).await?;
        let is_compressed = self.buffer.read_byte().unwrap_or_default() != 0;
        let length = self.buffer.take_joined(4).map_or(0, |mut bytes| bytes.get_u32()) as usize;
        if length > self.limit.bytes() {
            return Err(self.limit.exceeded(&format!("the request message has {length} bytes")));
        }
        if is_compressed && self.encoding.is_none() {
            // As gRPC specifies it (Compression, test case 6).
            return Err(Status::internal("a message is compressed, but grpc-encoding is missing"));
        }
        Ok(Some(MessagePrefix { encoding: self.encoding.filter(|_| is_compressed), length }))
    }

    /// Receives a message. Reserves its memory first if it has more than `unreserved_max` bytes.
    async fn take_message(
        &mut self,
        MessagePrefix { encoding, length }: MessagePrefix,
        unreserved_max: usize,
    ) -> Result<MessageBytes, Status> {
        let (bytes_max, is_small) = (self.limit.bytes(), length <= unreserved_max);
        if is_small {
            self.fill(length).await?;
        } else {
            // Nothing tells beforehand how large a compressed message really is.
            self.memory.reserve(if encoding.is_some() { bytes_max } else { length }).await?;
            self.memory.set_incomplete(length);
            let reserved_at = Instant::now();
            self.fill(length).await?;
            self.memory.set_complete(reserved_at);
        }
        let message = self.buffer.split_to(length);
        let Some(encoding) = encoding else { return Ok(message) };
        let compressed = message.into_bytes();
        if is_small {
            if let Some(small) = encoding.decompress(&compressed, unreserved_max.min(bytes_max))? {
                return Ok(small.into());
            }
            self.memory.reserve(bytes_max).await?;
        }
        let too_large = || self.limit.exceeded("the decompressed request message is too large");
        let message = encoding.decompress(&compressed, bytes_max)?.ok_or_else(too_large)?;
        self.memory.shrink_to(message.len());
        Ok(message.into())
    }

    /// Receives until `length` bytes are buffered.
    ///
    /// # Errors
    /// CANCELLED where the stream ends before.
    async fn fill(&mut self, length: usize) -> Result<(), Status> {
        while self.buffer.len < length {
            if !self.receive().await? {
                return Err(Status::cancelled("the request ended in the middle of a message"));
            }
        }
        self.buffer.seal_small_pieces();
        Ok(())
    }

    /// Receives more bytes. False where the stream has ended.
    async fn receive(&mut self) -> Result<bool, Status> {
        match self.body.frame().await {
            Some(Ok(frame)) => {
                if let Ok(bytes) = frame.into_data() {
                    self.memory.count_received(bytes.len());
                    self.buffer.append(bytes);
                }
                Ok(true)
            }
            Some(Err(error)) => Err(body_status(error.into())),
            None => Ok(false),
        }
    }
}

/// Bytes in the pieces in which they arrived.
#[derive(Debug, Default)]
pub struct MessageBytes {
    pieces: VecDeque<Bytes>,
    /// Small pieces that follow `pieces`. Empty except while a message is received.
    small_pieces: BytesMut,
    len: usize,
}

impl From<Bytes> for MessageBytes {
    fn from(bytes: Bytes) -> Self {
        let mut message = Self::default();
        message.push_piece(bytes);
        message
    }
}

impl MessageBytes {
    /// Adds received bytes, and joins small pieces.
    fn append(&mut self, bytes: Bytes) {
        let small = |piece: &Bytes| piece.len() < SMALL_PIECE_BYTES;
        if !small(&bytes) {
            self.seal_small_pieces();
            return self.push_piece(bytes);
        }
        if self.small_pieces.is_empty() {
            if !self.pieces.back().is_some_and(small) {
                return self.push_piece(bytes);
            }
            let before = self.pieces.pop_back().unwrap_or_default();
            self.small_pieces.extend_from_slice(&before);
        }
        self.len += bytes.len();
        self.small_pieces.extend_from_slice(&bytes);
        if self.small_pieces.len() >= JOINED_BYTES_MAX {
            self.seal_small_pieces();
        }
    }

    /// Makes one piece of the small pieces.
    fn seal_small_pieces(&mut self) {
        if !self.small_pieces.is_empty() {
            self.pieces.push_back(std::mem::take(&mut self.small_pieces).freeze());
        }
    }

    fn push_piece(&mut self, bytes: Bytes) {
        if !bytes.is_empty() {
            self.len += bytes.len();
            self.pieces.push_back(bytes);
        }
    }

    /// Splits off the first `length` bytes, which must be buffered.
    fn split_to(&mut self, length: usize) -> Self {
        let mut front = Self::default();
        while front.len < length {
            let Some(mut piece) = self.pieces.pop_front() else { break };
            let wanted = length - front.len;
            if piece.len() > wanted {
                let rest = piece.split_off(wanted);
                self.pieces.push_front(rest);
            }
            self.len -= piece.len();
            front.push_piece(piece);
        }
        front
    }

    fn read_byte(&mut self) -> Option<u8> {
        let first = self.pieces.front_mut()?;
        let byte = first.get_u8();
        self.len -= 1;
        if first.is_empty() {
            self.pieces.pop_front();
        }
        Some(byte)
    }

    /// The first bytes as one piece. For prefixes and text, not for payload.
    fn take_joined(&mut self, length: usize) -> Option<Bytes> {
        if length > self.len {
            return None;
        }
        let mut front = self.split_to(length);
        if front.pieces.len() <= 1 {
            return Some(front.pieces.pop_front().unwrap_or_default());
        }
        let mut whole = BytesMut::with_capacity(length);
        front.pieces.iter().for_each(|piece| whole.put_slice(piece));
        Some(whole.freeze())
    }

    /// A protobuf varint, at most ten bytes.
    fn read_varint(&mut self) -> Option<u64> {
        let mut value = 0;
        for shift in (0..70).step_by(7) {
            let byte = self.read_byte()?;
            value |= u64::from(byte & 0x7f).checked_shl(shift)?;
            if byte < 0x80 {
                return Some(value);
            }
        }
        None
    }

    fn read_text(&mut self) -> Option<String> {
        let length = usize::try_from(self.read_varint()?).ok()?;
        if length > TEXT_BYTES_MAX {
            return None;
        }
        String::from_utf8(self.take_joined(length)?.to_vec()).ok()
    }

    /// A field of bytes, still in pieces.
    fn read_payload(&mut self) -> Option<Vec<Bytes>> {
        let length = usize::try_from(self.read_varint()?).ok()?;
        (length <= self.len).then(|| self.split_to(length).pieces.into())
    }

    /// Skips an unknown field, as protobuf requires.
    fn skip_field(&mut self, wire_type: u64) -> Option<()> {
        let length = match wire_type {
            0 => return self.read_varint().map(|_| ()),
            1 => 8,
            2 => usize::try_from(self.read_varint()?).ok()?,
            5 => 4,
            _ => return None,
        };
        (length <= self.len).then(|| drop(self.split_to(length)))
    }

    /// Parses a WriteRequest. `None` where the bytes are not one.
    pub(crate) fn parse_write_request(mut self) -> Option<RawWriteRequest> {
        let mut request = RawWriteRequest::default();
        while self.len > 0 {
            match self.read_varint()? {
                PAYLOAD_KEY => request.data = self.read_payload()?,
                key => self.read_write_field(key, &mut request)?,
            }
        }
        Some(request)
    }

    /// Takes the beginning of a WriteRequest of `length` bytes, up to its payload. `None` where the
    /// payload has not begun, or does not end the message: then nothing is taken.
    fn take_write_head(&mut self, length: usize) -> Option<RawWriteRequest> {
        let mut rest = Self { pieces: self.pieces.clone(), len: self.len, ..Self::default() };
        let mut request = RawWriteRequest::default();
        loop {
            match rest.read_varint()? {
                PAYLOAD_KEY => break,
                key => rest.read_write_field(key, &mut request)?,
            }
        }
        request.later_bytes = usize::try_from(rest.read_varint()?).ok()?;
        let head = self.len - rest.len;
        if head.checked_add(request.later_bytes)? != length {
            return None;
        }
        *self = rest;
        Some(request)
    }

    /// Reads a field of a WriteRequest that is not its payload.
    fn read_write_field(&mut self, key: u64, request: &mut RawWriteRequest) -> Option<()> {
        match (key >> 3, key & 7) {
            (1, 2) => request.resource_name = self.read_text()?,
            // protobuf encodes a negative int64 as a varint of ten bytes; the cast reverses that.
            (2, 0) => request.write_offset = self.read_varint()?.cast_signed(),
            (3, 0) => request.finish_write = self.read_varint()? != 0,
            (0, _) => return None,
            (_, wire_type) => self.skip_field(wire_type)?,
        }
        Some(())
    }

    /// The pieces, of which none is empty.
    pub fn into_pieces(self) -> Vec<Bytes> {
        self.pieces.into()
    }

    /// All bytes as one piece. For messages without payload.
    pub fn into_bytes(mut self) -> Bytes {
        self.take_joined(self.len).unwrap_or_default()
    }
}

/// The status for a request that can't be read: the client is gone, unless the body says more.
fn body_status(error: Box<dyn Error + Send + Sync>) -> Status {
    match error.downcast::<Status>() {
        Ok(status) => *status,
        Err(error) => Status::cancelled(error.to_string()),
    }
}

/// The message of a body, if there is one alone that is not compressed.
pub fn single_message(body: &Bytes) -> Option<Bytes> {
    let (&[is_compressed, length @ ..], message) =
        body.split_first_chunk::<MESSAGE_PREFIX_BYTES>()?;
    let is_single = is_compressed == 0 && u32::from_be_bytes(length) as usize == message.len();
    is_single.then(|| body.slice(MESSAGE_PREFIX_BYTES..))
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_lite::future::block_on;
    use proto::bytestream::WriteRequest;
    use protocol::framing::{encode_message, encode_write_request};

    #[test]
    fn a_write_request_in_pieces_is_what_prost_encodes() {
        for (name, offset, length) in
            [("", 0, 0), ("a/b", 0, 1), ("", 1 << 40, 128), ("c", 7, 70_000)]
        {
            let request = WriteRequest {
                resource_name: name.to_owned(),
                write_offset: offset,
                finish_write: length < 2,
                data: vec![7; length].into(),
            };
            let pieces = encode_write_request(request.clone());
            assert_eq!(pieces.concat(), encode_message(&request));
            assert_eq!(pieces[1].as_ptr(), request.data.as_ptr());
        }
    }

    /// Reads `bytes`, which arrive in pieces of `cut`.
    fn reader(
        bytes: &[u8],
        cut: usize,
        bytes_max: usize,
    ) -> GrpcMessageReader<impl Body<Data = Bytes, Error = Status> + Unpin + use<>> {
        let frames: Vec<_> =
            bytes.chunks(cut).map(|piece| Ok(Frame::data(Bytes::copy_from_slice(piece)))).collect();
        let body = StreamBody::new(stream::iter(frames));
        GrpcMessageReader::new(body, MessageLimit::Fixed(bytes_max), &Extensions::new())
    }

    #[test]
    fn messages_are_read_across_frame_boundaries() {
        let requests = [
            WriteRequest {
                resource_name: "uploads/u/blobs/h/1".to_owned(),
                write_offset: 0,
                finish_write: false,
                data: Bytes::from(vec![7; 300]),
            },
            WriteRequest { write_offset: 300, data: Bytes::from(vec![8; 5]), ..Default::default() },
            WriteRequest { write_offset: -1, finish_write: true, ..Default::default() },
            WriteRequest::default(),
        ];
        let bytes: Vec<u8> = requests.iter().flat_map(|one| encode_message(one).to_vec()).collect();
        for cut in 1..bytes.len() {
            let mut reader = reader(&bytes, cut, 1000);
            for request in &requests {
                let pieces = block_on(reader.next()).unwrap().unwrap();
                let message = pieces.parse_write_request().unwrap();
                assert_eq!(message.resource_name, request.resource_name);
                assert_eq!(message.write_offset, request.write_offset);
                assert_eq!(message.finish_write, request.finish_write);
                assert_eq!(message.data.concat(), request.data);
            }
            assert!(block_on(reader.next()).unwrap().is_none());
        }
    }

    #[test]
    fn a_long_payload_is_passed_on_before_its_end() {
        let data = Bytes::from((0..700_000_u32).map(|n| n.to_be_bytes()[2]).collect::<Vec<u8>>());
        let long = WriteRequest {
            resource_name: "uploads/u/blobs/h/1".to_owned(),
            write_offset: 7,
            finish_write: true,
            data: data.clone(),
        };
        let short = WriteRequest { write_offset: 8, data: data.slice(..99), ..Default::default() };
        // The last field is not the payload, so it has to be known before.
        let mut unusual =
            encode_message(&WriteRequest { write_offset: 0, ..long.clone() }).to_vec();
        unusual.extend([0x10, 7]);
        let length = u32::try_from(unusual.len() - MESSAGE_PREFIX_BYTES).unwrap();
        unusual[1..MESSAGE_PREFIX_BYTES].copy_from_slice(&length.to_be_bytes());
        let messages = [encode_message(&long).to_vec(), unusual, encode_message(&short).to_vec()];
        for cut in [1000, 16 << 10, 100_000, 2_000_000] {
            let mut reader = reader(&messages.concat(), cut, 1 << 20);
            for (expected, is_passed_on) in [(&long, true), (&long, false), (&short, false)] {
                let request = block_on(reader.next_write_request()).unwrap().unwrap();
                assert_eq!(request.resource_name, expected.resource_name);
                assert_eq!(request.write_offset, expected.write_offset);
                assert_eq!(request.finish_write, expected.finish_write);
                assert_eq!(request.data_len(), expected.data.len() as u64);
                assert_eq!(request.later_bytes > 0, is_passed_on);
                let mut received = request.data;
                while let Some(part) = block_on(reader.next_payload_part()).unwrap() {
                    received.extend(part);
                }
                assert!(received.concat() == expected.data);
            }
            assert_eq!(block_on(reader.next_write_request()).unwrap(), None);
        }
        let cut_off = &messages[0][..500_000];
        let mut reader = reader(cut_off, 10_000, 1 << 20);
        assert!(block_on(reader.next_write_request()).unwrap().is_some());
        assert!(block_on(reader.next_payload_part()).unwrap().is_some());
        let code = block_on(reader.next_payload_part()).unwrap_err().code();
        assert_eq!(code, tonic::Code::Cancelled);
    }

    #[test]
    fn small_frames_are_joined() {
        let data = Bytes::from((0..300_000_u32).map(|n| n.to_be_bytes()[3]).collect::<Vec<u8>>());
        let request = WriteRequest { data: data.clone(), ..Default::default() };
        let bytes = encode_message(&request);
        for (cut, pieces_max) in [(1, 10), (100, 10), (SMALL_PIECE_BYTES - 1, 10), (5000, 70)] {
            let mut reader = reader(&bytes, cut, 1 << 20);
            let pieces = block_on(reader.next()).unwrap().unwrap();
            let message = pieces.parse_write_request().unwrap();
            assert_eq!(message.data.concat(), data);
            assert!(message.data.len() <= pieces_max, "{cut}: {} pieces", message.data.len());
        }
        // A large piece stays where it is.
        let large = Bytes::from(vec![7; SMALL_PIECE_BYTES]);
        let mut pieces = MessageBytes::default();
        for piece in [Bytes::from_static(b"a"), Bytes::from_static(b"b"), large.clone()] {
            pieces.append(piece);
        }
        assert_eq!(pieces.pieces, [Bytes::from_static(b"ab"), large.clone()]);
        assert_eq!(pieces.pieces[1].as_ptr(), large.as_ptr());
    }

    #[test]
    fn invalid_messages_are_refused() {
        let mut compressed = vec![1, 0, 0, 0, 1];
        compressed.push(0);
        for (bytes, code) in [
            (compressed, tonic::Code::Internal),
            (vec![0, 0, 0, 4, 0], tonic::Code::ResourceExhausted),
            (vec![0, 0, 0, 0, 9, 1], tonic::Code::Cancelled),
            (vec![0, 0], tonic::Code::Cancelled),
        ] {
            let mut reader = reader(&bytes, 64, 1000);
            assert_eq!(block_on(reader.next()).unwrap_err().code(), code, "{bytes:?}");
        }
        for bytes in [
            &[0x0a, 0xff][..],   // a name longer than the message
            &[0x52, 0x05, 1, 2], // data longer than the message
            // An endless varint.
            &[0x10, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 1],
            &[0x0a, 0x01, 0xff], // a name that is not UTF-8
            &[0x00, 0x00],       // field 0
            &[0x0b],             // a group
        ] {
            let mut pieces = MessageBytes::default();
            pieces.push_piece(Bytes::copy_from_slice(bytes));
            assert_eq!(pieces.parse_write_request(), None, "{bytes:?}");
        }
    }

    #[test]
    fn unknown_fields_are_skipped() {
        let mut pieces = MessageBytes::default();
        // field 15: varint, fixed32 (13), fixed64 (12), text (14), then finish_write.
        let bytes =
            [0x78, 0x05, 0x6d, 1, 2, 3, 4, 0x61, 1, 2, 3, 4, 5, 6, 7, 8, 0x72, 1, 9, 0x18, 1];
        pieces.push_piece(Bytes::copy_from_slice(&bytes));
        assert!(pieces.parse_write_request().unwrap().finish_write);
    }
}
