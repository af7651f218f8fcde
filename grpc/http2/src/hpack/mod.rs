//! HPACK, the compression of headers (RFC 7541). The decoder follows the table of the other side.
//! Replies use none: their headers are short, and prepared blocks need no state.

pub(crate) mod encode;
pub(crate) mod field;
mod huffman;
mod literals;
mod table;
mod text;

use self::{field::SharedField, literals::Literals, table::FieldTable, text::EncodedText};
use http::HeaderName;

/// The size of the table of one side. It is the default of the protocol.
const TABLE_BYTES_MAX: usize = 4096;
/// The prefix of fields that are added to the table.
const INDEXED_BITS: u32 = 6;
/// An index or length above it is an error: no header list is that large.
const INTEGER_MAX: usize = 1 << 24;

/// The block can't be decoded. The table is unknown from then on, so the connection has to end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct InvalidBlock;

/// Decodes the header blocks of one connection, in their order.
pub struct Decoder {
    table: FieldTable,
    literals: Literals,
    /// Reused for names.
    name: Vec<u8>,
}

impl Default for Decoder {
    fn default() -> Self {
        Self::with_varying(&[])
    }
}

impl Decoder {
    /// Fields of these headers get the name [`Varying`](field::FieldName::Varying).
    pub(crate) fn with_varying(varying: &[HeaderName]) -> Self {
        let literals = Literals::with_varying(varying);
        Self { table: FieldTable::new(TABLE_BYTES_MAX), literals, name: Vec::new() }
    }

    /// Adds the fields of a block to `fields` while they take at most `bytes_max`. Returns whether
    /// all of them did.
    pub(crate) fn decode(
        &mut self,
        mut block: &[u8],
        fields: &mut Vec<SharedField>,
        bytes_max: usize,
    ) -> Result<bool, InvalidBlock> {
        let mut bytes = 0;
        let mut may_resize = true;
        while let Some(&first) = block.first() {
            let field = match first {
                0x80.. => {
                    let number = read_integer(&mut block, 7)?;
                    self.table.get(number).ok_or(InvalidBlock)?
                }
                0x40..0x80 => {
                    let field = self.read_literal(&mut block, INDEXED_BITS)?;
                    self.table.add(field.clone());
                    field
                }
                0x20..0x40 => {
                    let size_max = read_integer(&mut block, 5)?;
                    if !may_resize || size_max > TABLE_BYTES_MAX {
                        return Err(InvalidBlock);
                    }
                    self.table.set_size_max(size_max);
                    continue;
                }
                _ => self.read_literal(&mut block, 4)?,
            };
            may_resize = false;
            bytes += field.size;
            if bytes <= bytes_max {
                fields.push(field);
            }
        }
        Ok(bytes <= bytes_max)
    }

    fn read_literal(
        &mut self,
        block: &mut &[u8],
        prefix_bits: u32,
    ) -> Result<SharedField, InvalidBlock> {
        let named;
        let name = match read_integer(block, prefix_bits)? {
            0 => EncodedText::read(block)?.decode(&mut self.name)?,
            number => {
                named = self.table.get(number).ok_or(InvalidBlock)?;
                &*named.name_text
            }
        };
        self.literals.field(name, EncodedText::read(block)?)
    }
}

/// An integer that begins in the last `prefix_bits` of the first byte (RFC 7541, 5.1).
fn read_integer(block: &mut &[u8], prefix_bits: u32) -> Result<usize, InvalidBlock> {
    let mask = (1_u8 << prefix_bits) - 1;
    let mut value = usize::from(take_byte(block)? & mask);
    if value < usize::from(mask) {
        return Ok(value);
    }
    for shift in (0..28).step_by(7) {
        let byte = take_byte(block)?;
        value += usize::from(byte & 0x7f) << shift;
        if value > INTEGER_MAX {
            return Err(InvalidBlock);
        }
        if byte < 0x80 {
            return Ok(value);
        }
    }
    Err(InvalidBlock)
}

fn take_byte(block: &mut &[u8]) -> Result<u8, InvalidBlock> {
    let (first, rest) = block.split_first().ok_or(InvalidBlock)?;
    *block = rest;
    Ok(*first)
}

#[cfg(test)]
mod tests;
