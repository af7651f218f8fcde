//! A name or a value as it is sent (RFC 7541, 5.2).

use super::{InvalidBlock, huffman, read_integer};

#[derive(Clone, Copy)]
pub(super) struct EncodedText<'a> {
    pub(super) bytes: &'a [u8],
    pub(super) is_huffman: bool,
}

impl<'a> EncodedText<'a> {
    /// Takes a text from the start of a block.
    pub(super) fn read(block: &mut &'a [u8]) -> Result<Self, InvalidBlock> {
        let is_huffman = block.first().is_some_and(|first| first & 0x80 != 0);
        let length = read_integer(block, 7)?;
        let (bytes, rest) = block.split_at_checked(length).ok_or(InvalidBlock)?;
        *block = rest;
        Ok(Self { bytes, is_huffman })
    }

    /// The text. `buffer` is used only for the Huffman code.
    pub(super) fn decode(self, buffer: &'a mut Vec<u8>) -> Result<&'a [u8], InvalidBlock> {
        match self.is_huffman {
            true => huffman::decode(self.bytes, buffer).ok_or(InvalidBlock),
            false => Ok(self.bytes),
        }
    }
}
