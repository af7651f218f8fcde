//! Turns literals into fields. Clients repeat literals: Bazel's metadata pushes the other headers
//! out of the table every few calls, and some libraries never index a path or a token. A repeated
//! literal is recognized by its encoded bytes and yields the same field, without decoding.

use super::{
    InvalidBlock,
    field::{Field, FieldName, SharedField},
    table::FIRST_FREE_ID,
    text::EncodedText,
};
use bytes::{Bytes, BytesMut};
use foldhash::HashMap;
use http::HeaderName;
use std::rc::Rc;

/// The size of the remembered fields, as the table counts it. At this limit all are forgotten.
const KNOWN_BYTES_MAX: usize = 16 << 10;
/// A larger field is not remembered.
const FIELD_BYTES_MAX: usize = 4 << 10;
/// Varying values share blocks of this size, which saves two allocations for each.
const VALUE_BLOCK_BYTES: usize = 4 << 10;

/// The literals of one connection.
#[derive(Default)]
pub(super) struct Literals {
    /// Headers whose values are rarely repeated.
    varying: Vec<Rc<[u8]>>,
    /// By the length of the name, the name, and the encoded value.
    known: HashMap<Box<[u8]>, SharedField>,
    known_bytes: usize,
    created: u64,
    /// The rest of the block that holds the latest varying values.
    varying_values: BytesMut,
    /// Reused buffers.
    key: Vec<u8>,
    decoded: Vec<u8>,
}

impl Literals {
    pub(super) fn with_varying(varying: &[HeaderName]) -> Self {
        let varying = varying.iter().map(|name| name.as_str().as_bytes().into()).collect();
        Self { varying, ..Self::default() }
    }

    pub(super) fn field(
        &mut self,
        name: &[u8],
        value: EncodedText<'_>,
    ) -> Result<SharedField, InvalidBlock> {
        self.created += 1;
        let id = FIRST_FREE_ID + self.created;
        if let Some(index) = self.varying.iter().position(|varying| **varying == *name) {
            let name = (FieldName::Varying(index), self.varying[index].clone());
            let value = share(value.decode(&mut self.decoded)?, &mut self.varying_values);
            return Ok(Rc::new(Field::with_name(id, name, value)));
        }
        let may_return = name.len() + value.bytes.len() <= FIELD_BYTES_MAX;
        if may_return {
            self.key.clear();
            self.key.extend_from_slice(&(name.len() as u16).to_le_bytes());
            self.key.push(value.is_huffman.into());
            self.key.extend_from_slice(name);
            self.key.extend_from_slice(value.bytes);
            if let Some(field) = self.known.get(&*self.key) {
                return Ok(field.clone());
            }
        }
        let field = Rc::new(Field::new(id, (name, value.decode(&mut self.decoded)?), may_return));
        if may_return {
            let bytes = field.size.max(self.key.len());
            if self.known_bytes + bytes > KNOWN_BYTES_MAX {
                self.known.clear();
                self.known_bytes = 0;
            }
            self.known_bytes += bytes;
            self.known.insert(self.key.as_slice().into(), field.clone());
        }
        Ok(field)
    }
}

/// Copies a value into the current block, or into a new one.
fn share(value: &[u8], block: &mut BytesMut) -> Bytes {
    if block.capacity() < value.len() {
        *block = BytesMut::with_capacity(VALUE_BLOCK_BYTES.max(value.len()));
    }
    block.extend_from_slice(value);
    block.split().freeze()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plain(bytes: &[u8]) -> EncodedText<'_> {
        EncodedText { bytes, is_huffman: false }
    }

    #[test]
    fn only_the_same_name_and_encoded_value_yield_the_same_field() {
        let mut literals = Literals::default();
        let huffman = EncodedText { bytes: b"\x64\x02", is_huffman: true };
        let sent =
            [("a", plain(b"bc")), ("ab", plain(b"c")), ("a", huffman), ("a", plain(b"\x64\x02"))];
        let mut fields =
            || sent.map(|(name, value)| literals.field(name.as_bytes(), value).unwrap());
        let (first, second) = (fields(), fields());
        assert_eq!(first[2].value, "302");
        for (at, field) in first.iter().enumerate() {
            let same: Vec<_> = (0..4).filter(|other| second[*other].id == field.id).collect();
            assert_eq!(same, [at]);
        }
    }

    #[test]
    fn memory_is_limited() {
        let mut literals = Literals::with_varying(&[HeaderName::from_static("varying")]);
        literals.field(b"varying", plain(b"1")).unwrap();
        let large = literals.field(b"large", plain(&[b'x'; FIELD_BYTES_MAX])).unwrap();
        assert!(literals.known.is_empty() && !large.may_return);
        for number in 0..10_000 {
            literals.field(b"unique", plain(number.to_string().as_bytes())).unwrap();
            let bytes: usize = literals.known.values().map(|field| field.size).sum();
            assert!(bytes <= KNOWN_BYTES_MAX);
        }
    }
}
