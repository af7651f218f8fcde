//! Reads the fields of a protobuf message where they arrived. The calls that clients send most
//! often need a few digests and numbers of a message, and no object for it.
//!
//! Accepts and refuses the same bytes as prost, which the tests compare.

use bytes::Bytes;
use tonic::Status;

/// So much is joined at least to find the end of a field, in bytes.
const JOINED_BYTES_MIN: usize = 4 << 10;
/// Bytes of the longest varint.
pub const VARINT_BYTES_MAX: usize = 10;
/// Unknown groups may lie in one another so deep.
const GROUP_DEPTH_MAX: usize = 100;

/// Wire types (Protocol Buffers, Encoding).
const VARINT: u8 = 0;
const FIXED64: u8 = 1;
const LENGTH_DELIMITED: u8 = 2;
const GROUP_START: u8 = 3;
const GROUP_END: u8 = 4;
const FIXED32: u8 = 5;

/// The bytes are no message of the expected type.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the message is not valid protobuf, or has the wrong type for this method")]
pub struct InvalidMessage;

impl From<InvalidMessage> for Status {
    /// INTERNAL, as gRPC's own libraries say it.
    fn from(error: InvalidMessage) -> Self {
        Self::internal(error.to_string())
    }
}

/// The value of a field, as far as its wire type tells.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FieldValue<'a> {
    Varint(u64),
    /// Text, bytes, a message, or packed numbers.
    Bytes(&'a [u8]),
    /// Only in fields that this node does not know.
    Other,
}

impl<'a> FieldValue<'a> {
    pub const fn number(self) -> Result<u64, InvalidMessage> {
        match self {
            Self::Varint(number) => Ok(number),
            _ => Err(InvalidMessage),
        }
    }

    /// A number of type `int64`.
    pub fn signed(self) -> Result<i64, InvalidMessage> {
        self.number().map(u64::cast_signed)
    }

    /// A number of type `int32`, or an enum. Higher bits are dropped.
    pub fn int32(self) -> Result<i32, InvalidMessage> {
        let number = self.number()? & u64::from(u32::MAX);
        u32::try_from(number).map(u32::cast_signed).map_err(|_| InvalidMessage)
    }

    pub fn flag(self) -> Result<bool, InvalidMessage> {
        self.number().map(|number| number != 0)
    }

    pub const fn bytes(self) -> Result<&'a [u8], InvalidMessage> {
        match self {
            Self::Bytes(bytes) => Ok(bytes),
            _ => Err(InvalidMessage),
        }
    }

    pub fn text(self) -> Result<&'a str, InvalidMessage> {
        std::str::from_utf8(self.bytes()?).map_err(|_| InvalidMessage)
    }

    /// Passes each number of a repeated enum to `add`. A client may send them one by one or packed.
    pub fn each_int32(self, mut add: impl FnMut(i32)) -> Result<(), InvalidMessage> {
        let Self::Bytes(mut packed) = self else { return self.int32().map(add) };
        while !packed.is_empty() {
            add(Self::Varint(take_varint(&mut packed)?).int32()?);
        }
        Ok(())
    }
}

/// The fields of an encoded message in the order in which they were sent: their numbers and values.
/// Ends after an error.
#[derive(Clone, Debug)]
pub struct MessageFields<'a> {
    rest: &'a [u8],
}

impl<'a> MessageFields<'a> {
    pub const fn new(message: &'a [u8]) -> Self {
        Self { rest: message }
    }

    #[inline]
    fn take_field(&mut self) -> Result<(u32, FieldValue<'a>), InvalidMessage> {
        // Most fields are short texts or messages, whose key and length take a byte each.
        if let [key @ 8..0x80, length @ 0..0x80, rest @ ..] = self.rest
            && key & 7 == LENGTH_DELIMITED
            && let Some((bytes, rest)) = rest.split_at_checked(usize::from(*length))
        {
            self.rest = rest;
            return Ok((u32::from(key >> 3), FieldValue::Bytes(bytes)));
        }
        self.take_any_field()
    }

    fn take_any_field(&mut self) -> Result<(u32, FieldValue<'a>), InvalidMessage> {
        let (number, wire_type) = self.take_key()?;
        let value = match wire_type {
            GROUP_START => self.skip_group(number, GROUP_DEPTH_MAX)?,
            other => self.take_value(other)?,
        };
        Ok((number, value))
    }

    /// Number and wire type of a field.
    fn take_key(&mut self) -> Result<(u32, u8), InvalidMessage> {
        let key = u32::try_from(take_varint(&mut self.rest)?).map_err(|_| InvalidMessage)?;
        let [wire_type, ..] = (key & 7).to_le_bytes();
        if key >> 3 == 0 { Err(InvalidMessage) } else { Ok((key >> 3, wire_type)) }
    }

    fn take_value(&mut self, wire_type: u8) -> Result<FieldValue<'a>, InvalidMessage> {
        match wire_type {
            VARINT => take_varint(&mut self.rest).map(FieldValue::Varint),
            LENGTH_DELIMITED => {
                let length = take_varint(&mut self.rest)?;
                self.take_bytes(length).map(FieldValue::Bytes)
            }
            FIXED64 => self.take_bytes(8).map(|_| FieldValue::Other),
            FIXED32 => self.take_bytes(4).map(|_| FieldValue::Other),
            _ => Err(InvalidMessage),
        }
    }

    fn take_bytes(&mut self, length: u64) -> Result<&'a [u8], InvalidMessage> {
        let length = usize::try_from(length).map_err(|_| InvalidMessage)?;
        let (bytes, rest) = self.rest.split_at_checked(length).ok_or(InvalidMessage)?;
        self.rest = rest;
        Ok(bytes)
    }

    /// Skips the rest of a group whose first key was read.
    fn skip_group(&mut self, group: u32, depth: usize) -> Result<FieldValue<'a>, InvalidMessage> {
        let depth = depth.checked_sub(1).ok_or(InvalidMessage)?;
        loop {
            match self.take_key()? {
                (number, GROUP_END) if number == group => return Ok(FieldValue::Other),
                (number, GROUP_START) => self.skip_group(number, depth)?,
                (_, wire_type) => self.take_value(wire_type)?,
            };
        }
    }
}

impl<'a> Iterator for MessageFields<'a> {
    type Item = Result<(u32, FieldValue<'a>), InvalidMessage>;

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        if self.rest.is_empty() {
            return None;
        }
        let field = self.take_field();
        if field.is_err() {
            self.rest = &[];
        }
        Some(field)
    }
}

/// Passes the fields of a message that arrived in `pieces` to `read`: number, value, and the bytes
/// in which the value lies. Only fields that were cut are copied.
pub fn read_fields(
    mut pieces: &[Bytes],
    mut read: impl FnMut(u32, FieldValue<'_>, &Bytes) -> Result<(), InvalidMessage>,
) -> Result<(), InvalidMessage> {
    // Where the next field begins in the first piece.
    let mut start = 0;
    while let [piece, later @ ..] = pieces {
        if start >= piece.len() {
            (pieces, start) = (later, start - piece.len());
            continue;
        }
        let mut fields = MessageFields::new(&piece[start..]);
        if let Ok((number, value)) = fields.take_field() {
            start = piece.len() - fields.rest.len();
            read(number, value, piece)?;
        } else {
            let field = join_field(pieces, start)?;
            start += field.len();
            let (number, value) = MessageFields::new(&field).take_field()?;
            read(number, value, &field)?;
        }
    }
    Ok(())
}

/// The field that begins at `start` of the first piece and ends in another one.
fn join_field(pieces: &[Bytes], start: usize) -> Result<Bytes, InvalidMessage> {
    let mut length = JOINED_BYTES_MIN;
    loop {
        let (mut joined, mut begin) = (Vec::with_capacity(length), start);
        for piece in pieces {
            let part = &piece[std::mem::take(&mut begin)..];
            joined.extend_from_slice(&part[..part.len().min(length - joined.len())]);
        }
        let mut fields = MessageFields::new(&joined);
        if fields.take_field().is_ok() {
            let end = joined.len() - fields.rest.len();
            return Ok(Bytes::from(joined).slice(..end));
        }
        if joined.len() < length {
            return Err(InvalidMessage);
        }
        length *= 2;
    }
}

#[inline]
fn take_varint(bytes: &mut &[u8]) -> Result<u64, InvalidMessage> {
    // Nearly all keys and lengths.
    if let [byte @ 0..0x80, rest @ ..] = *bytes {
        *bytes = rest;
        return Ok(u64::from(*byte));
    }
    take_long_varint(bytes)
}

fn take_long_varint(bytes: &mut &[u8]) -> Result<u64, InvalidMessage> {
    let mut value = 0;
    for (at, &byte) in bytes.iter().take(VARINT_BYTES_MAX).enumerate() {
        value |= u64::from(byte & 0x7f) << (at * 7);
        if byte < 0x80 {
            *bytes = &bytes[at + 1..];
            // The last byte has room for the highest bit alone.
            let overflows = at + 1 == VARINT_BYTES_MAX && byte > 1;
            return if overflows { Err(InvalidMessage) } else { Ok(value) };
        }
    }
    Err(InvalidMessage)
}

#[cfg(test)]
mod tests {
    use super::*;
    use prost::encoding::decode_varint;

    #[test]
    fn varints_are_read_as_prost_reads_them() {
        let ends = [0, 1, 2, 0x7f];
        let varints =
            (0..12).flat_map(|length| ends.map(|end| [vec![0xff; length], vec![end]].concat()));
        for varint in varints.chain([vec![], vec![0x80], vec![0xff; 12], vec![0x80, 0x80, 0]]) {
            let (mut ours, mut theirs) = (&varint[..], &varint[..]);
            let expected = decode_varint(&mut theirs).ok();
            assert_eq!(take_varint(&mut ours).ok(), expected, "{varint:?}");
            if expected.is_some() {
                assert_eq!(ours, theirs);
            }
        }
    }

    #[test]
    fn fields_have_the_value_of_their_wire_type() {
        let message = [
            &[0x08, 0x96, 0x01][..],            // 1: 150
            &[0x12, 2, b'h', b'i'],             // 2: "hi"
            &[0x19, 1, 2, 3, 4, 5, 6, 7, 8],    // 3: 64 bits
            &[0x25, 1, 2, 3, 4],                // 4: 32 bits
            &[0x2b, 0x33, 0x08, 1, 0x34, 0x2c], // 5: a group with a group
            &[0xfa, 0xff, 0xff, 0xff, 0x0f, 0], // the highest number, empty
        ]
        .concat();
        let fields: Result<Vec<_>, _> = MessageFields::new(&message).collect();
        let expected = [
            (1, FieldValue::Varint(150)),
            (2, FieldValue::Bytes(b"hi")),
            (3, FieldValue::Other),
            (4, FieldValue::Other),
            (5, FieldValue::Other),
            ((1 << 29) - 1, FieldValue::Bytes(b"")),
        ];
        assert_eq!(fields.unwrap(), expected);
    }

    #[test]
    fn fields_may_be_cut_anywhere() {
        let long = vec![7; 3 * JOINED_BYTES_MIN];
        let message = [
            &[0x12, 2, b'h', b'i', 0x12, 0, 0x08, 0x96, 0x01][..],
            &[0x0b, 0x08, 1, 0x0c, 0x1a, 0x80, 0x60],
            &long,
            &[0x20, 5],
        ]
        .concat();
        let read = |pieces: &[Bytes]| {
            let mut fields = Vec::new();
            let outcome = read_fields(pieces, |number, value, source| {
                let bytes = value.bytes().unwrap_or_default();
                fields.push((number, value.number().ok(), source.slice_ref(bytes)));
                Ok(())
            });
            outcome.map(|()| fields)
        };
        let whole = read(&[Bytes::copy_from_slice(&message)]).unwrap();
        assert_eq!(whole.iter().map(|field| field.0).collect::<Vec<_>>(), [2, 2, 1, 1, 3, 4]);
        for cut in [1, 2, 3, 5, 8, 13, 1000, JOINED_BYTES_MIN, 2 * JOINED_BYTES_MIN] {
            let mut pieces: Vec<_> = message.chunks(cut).map(Bytes::copy_from_slice).collect();
            pieces.insert(1, Bytes::new());
            assert_eq!(read(&pieces).unwrap(), whole, "{cut}");
            let last = pieces.last_mut().unwrap();
            last.truncate(last.len() - 1);
            assert_eq!(read(&pieces), Err(InvalidMessage), "{cut}");
        }
    }

    #[test]
    fn malformed_fields_are_refused() {
        let nested = vec![0x0b; GROUP_DEPTH_MAX + 1];
        for message in [
            &[0x00, 0x00][..], // field 0
            &[0x08],           // no value
            &[0x0a, 2, 0],     // longer than the message
            &[0x0a, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 1],
            &[0x09, 1, 2, 3, 4, 5, 6, 7],       // 7 bytes of 8
            &[0x0b],                            // a group without end
            &[0x0b, 0x14],                      // the end of another group
            &[0x0c],                            // an end without group
            &[0x0e, 0],                         // no wire type
            &[0x80, 0x80, 0x80, 0x80, 0x10, 0], // a number of 30 bits
            &nested,
        ] {
            let mut fields = MessageFields::new(message);
            assert_eq!(fields.next(), Some(Err(InvalidMessage)), "{message:?}");
            assert_eq!(fields.next(), None);
        }
    }

    #[test]
    fn an_enum_is_sent_once_or_packed() {
        let read = |value: FieldValue<'_>| {
            let mut numbers = Vec::new();
            value.each_int32(|number| numbers.push(number)).map(|()| numbers)
        };
        assert_eq!(read(FieldValue::Varint(3)), Ok(vec![3]));
        assert_eq!(read(FieldValue::Varint(u64::MAX)), Ok(vec![-1]));
        assert_eq!(read(FieldValue::Bytes(&[1, 0x80, 1, 0])), Ok(vec![1, 128, 0]));
        assert_eq!(read(FieldValue::Bytes(&[])), Ok(vec![]));
        assert_eq!(read(FieldValue::Bytes(&[0x80])), Err(InvalidMessage));
        assert_eq!(read(FieldValue::Other), Err(InvalidMessage));
    }
}
