//! The Huffman code of HPACK (RFC 7541, appendix B). It is canonical: the lengths of the codes are
//! enough to make them.

/// Length of the code of each byte, in bits, and of the end-of-string symbol, which is never sent.
const LENGTHS: [u8; 257] = [
    13, 23, 28, 28, 28, 28, 28, 28, 28, 24, 30, 28, 28, 30, 28, 28, 28, 28, 28, 28, 28, 28, 30, 28,
    28, 28, 28, 28, 28, 28, 28, 28, 6, 10, 10, 12, 13, 6, 8, 11, 10, 10, 8, 11, 8, 6, 6, 6, 5, 5,
    5, 6, 6, 6, 6, 6, 6, 6, 7, 8, 15, 6, 12, 10, 13, 6, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7,
    7, 7, 7, 7, 7, 7, 7, 7, 8, 7, 8, 13, 19, 13, 14, 6, 15, 5, 6, 5, 6, 5, 6, 6, 6, 5, 7, 7, 6, 6,
    6, 5, 6, 7, 6, 5, 5, 6, 7, 7, 7, 7, 7, 15, 11, 14, 13, 28, 20, 22, 20, 20, 22, 22, 22, 23, 22,
    23, 23, 23, 23, 23, 24, 23, 24, 24, 22, 23, 24, 23, 23, 23, 23, 21, 22, 23, 22, 23, 23, 24, 22,
    21, 20, 22, 22, 23, 23, 21, 23, 22, 22, 24, 21, 22, 23, 23, 21, 21, 22, 21, 23, 22, 23, 23, 20,
    22, 22, 22, 23, 22, 22, 23, 26, 26, 20, 19, 22, 23, 22, 25, 26, 26, 26, 27, 27, 26, 24, 25, 19,
    21, 26, 27, 27, 26, 27, 24, 21, 21, 26, 26, 28, 27, 27, 27, 20, 24, 20, 21, 22, 21, 21, 23, 22,
    22, 25, 25, 24, 24, 26, 23, 26, 27, 26, 26, 27, 27, 27, 27, 27, 28, 27, 27, 27, 27, 27, 26, 30,
];
/// The longest code, in bits.
const LENGTH_MAX: usize = 30;

/// Decodes strings.
pub(crate) struct HuffmanDecoder {
    /// For each length the first code, and where its symbols begin.
    first: [(u32, usize); LENGTH_MAX + 2],
    /// All symbols, ordered by code.
    symbols: Vec<u16>,
}

impl HuffmanDecoder {
    pub(crate) fn new() -> Self {
        let mut symbols: Vec<u16> = (0..=256).collect();
        symbols.sort_by_key(|symbol| (LENGTHS[usize::from(*symbol)], *symbol));
        let mut first = [(0, 0); LENGTH_MAX + 2];
        for length in 1..=LENGTH_MAX + 1 {
            let (code, at) = first[length - 1];
            let count = LENGTHS.iter().filter(|one| usize::from(**one) == length - 1).count();
            first[length] = ((code + count as u32) << 1, at + count);
        }
        Self { first, symbols }
    }

    /// The decoded bytes; `None` if they are not in this code.
    pub(crate) fn decode(&self, encoded: &[u8]) -> Option<Vec<u8>> {
        let (mut out, mut code, mut length) = (Vec::new(), 0_u32, 0);
        for byte in encoded {
            for bit in (0..8).rev() {
                code = (code << 1) | u32::from((byte >> bit) & 1);
                length += 1;
                let (first, at) = self.first[length];
                let (_, next) = self.first[length + 1];
                let offset = code.checked_sub(first).map(|offset| offset as usize);
                if let Some(offset) = offset.filter(|offset| *offset < next - at) {
                    out.push(u8::try_from(self.symbols[at + offset]).ok()?);
                    (code, length) = (0, 0);
                } else if length == LENGTH_MAX {
                    return None;
                }
            }
        }
        // The rest of the last byte is filled with ones.
        let filled = length < 8 && code == (1 << length) - 1;
        filled.then_some(out)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn strings_of_the_specification_are_decoded() {
        let decoder = HuffmanDecoder::new();
        // RFC 7541, C.4 and C.6.
        let table: [(&[u8], Option<&str>); 9] = [
            (&[], Some("")),
            (
                &[0xf1, 0xe3, 0xc2, 0xe5, 0xf2, 0x3a, 0x6b, 0xa0, 0xab, 0x90, 0xf4, 0xff],
                Some("www.example.com"),
            ),
            (&[0xa8, 0xeb, 0x10, 0x64, 0x9c, 0xbf], Some("no-cache")),
            (&[0x25, 0xa8, 0x49, 0xe9, 0x5b, 0xa9, 0x7d, 0x7f], Some("custom-key")),
            (&[0x64, 0x02], Some("302")),
            (&[0x64, 0x0e, 0xff], Some("307")),
            // Filled with zeros, with a whole byte of ones, and the end-of-string symbol.
            (&[0x64], None),
            (&[0x64, 0x02, 0xff], None),
            (&[0xff, 0xff, 0xff, 0xff], None),
        ];
        for (encoded, expect) in table {
            let decoded = decoder.decode(encoded).map(|text| String::from_utf8(text).unwrap());
            assert_eq!(decoded.as_deref(), expect, "{encoded:x?}");
        }
    }
}
