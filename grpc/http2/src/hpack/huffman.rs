//! The Huffman code of header texts (RFC 7541, appendix B). It is canonical: codes of one length
//! are consecutive, in the order of their symbols, so the lengths define it.

/// The length of each symbol's code, in bits. The last symbol ends a text and never occurs in one.
#[rustfmt::skip]
const LENGTHS: [u8; 257] = [
    13, 23, 28, 28, 28, 28, 28, 28, 28, 24, 30, 28, 28, 30, 28, 28,
    28, 28, 28, 28, 28, 28, 30, 28, 28, 28, 28, 28, 28, 28, 28, 28,
    6, 10, 10, 12, 13, 6, 8, 11, 10, 10, 8, 11, 8, 6, 6, 6,
    5, 5, 5, 6, 6, 6, 6, 6, 6, 6, 7, 8, 15, 6, 12, 10,
    13, 6, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7,
    7, 7, 7, 7, 7, 7, 7, 7, 8, 7, 8, 13, 19, 13, 14, 6,
    15, 5, 6, 5, 6, 5, 6, 6, 6, 5, 7, 7, 6, 6, 6, 5,
    6, 7, 6, 5, 5, 6, 7, 7, 7, 7, 7, 15, 11, 14, 13, 28,
    20, 22, 20, 20, 22, 22, 22, 23, 22, 23, 23, 23, 23, 23, 24, 23,
    24, 24, 22, 23, 24, 23, 23, 23, 23, 21, 22, 23, 22, 23, 23, 24,
    22, 21, 20, 22, 22, 23, 23, 21, 23, 22, 22, 24, 21, 22, 23, 23,
    21, 21, 22, 21, 23, 22, 23, 23, 20, 22, 22, 22, 23, 22, 22, 23,
    26, 26, 20, 19, 22, 23, 22, 25, 26, 26, 26, 27, 27, 26, 24, 25,
    19, 21, 26, 27, 27, 26, 27, 24, 21, 21, 26, 26, 28, 27, 27, 27,
    20, 24, 20, 21, 22, 21, 21, 23, 22, 22, 25, 25, 24, 24, 26, 23,
    26, 27, 26, 26, 27, 27, 27, 27, 27, 28, 27, 27, 27, 27, 27, 26,
    30,
];
const END_OF_TEXT: u16 = 256;
const LENGTH_MAX: usize = 30;
/// Codes up to this length are found with one look. All letters, digits and common signs have one.
const SHORT_BITS: u32 = 8;

/// Short codes that the bits of one load suffice for.
const CODES_PER_LOAD: usize = 7;

/// A table that yields two symbols per look is slower: between requests it leaves the L1 cache.
static CODES: Codes = Codes::new();

struct Codes {
    /// For each next [`SHORT_BITS`] bits the symbol and the length of its code; 0 if it is longer.
    short: [(u8, u8); 1 << SHORT_BITS],
    /// All symbols, ordered by their codes.
    symbols: [u16; LENGTHS.len()],
    /// For each length its first code, and the place of that code's symbol in `symbols`.
    first: [(u32, u32); LENGTH_MAX + 1],
    /// For each length the number of its codes.
    counts: [u32; LENGTH_MAX + 1],
}

impl Codes {
    const fn new() -> Self {
        let mut codes = Self {
            short: [(0, 0); 1 << SHORT_BITS],
            symbols: [0; LENGTHS.len()],
            first: [(0, 0); LENGTH_MAX + 1],
            counts: [0; LENGTH_MAX + 1],
        };
        let (mut code, mut place, mut length) = (0_u32, 0, 1);
        while length <= LENGTH_MAX {
            code <<= 1;
            codes.first[length] = (code, place);
            let mut symbol = 0;
            while symbol < LENGTHS.len() {
                if LENGTHS[symbol] as usize == length {
                    codes.symbols[place as usize] = symbol as u16;
                    codes.add_short(code, length as u32, symbol as u8);
                    (code, place) = (code + 1, place + 1);
                    codes.counts[length] += 1;
                }
                symbol += 1;
            }
            length += 1;
        }
        codes
    }

    const fn add_short(&mut self, code: u32, length: u32, symbol: u8) {
        if length > SHORT_BITS {
            return;
        }
        let free = SHORT_BITS - length;
        let mut at = code << free;
        while at < (code + 1) << free {
            self.short[at as usize] = (symbol, length as u8);
            at += 1;
        }
    }

    /// The symbol whose code begins `bits`, and the code's length.
    const fn find(&self, bits: u32) -> (u16, u32) {
        let (symbol, length) = self.short[(bits >> (32 - SHORT_BITS)) as usize];
        if length > 0 {
            return (symbol as u16, length as u32);
        }
        // Every sequence of `LENGTH_MAX` bits begins with a code.
        let mut length = SHORT_BITS as usize;
        loop {
            length += 1;
            let (first, place) = self.first[length];
            let above = (bits >> (32 - length)).wrapping_sub(first);
            if above < self.counts[length] {
                return (self.symbols[(place + above) as usize], length as u32);
            }
        }
    }
}

/// At least 57 bits from bit `position` on. Ones follow the last byte, as in the padding.
fn load(coded: &[u8], position: usize) -> u64 {
    let rest = &coded[position / 8..];
    let bytes = rest.first_chunk().copied().unwrap_or_else(|| {
        let mut padded = [u8::MAX; 8];
        padded[..rest.len()].copy_from_slice(rest);
        padded
    });
    u64::from_be_bytes(bytes) << (position % 8)
}

/// Decodes a text into `buffer`. `None` if it is not coded as the specification says.
pub(super) fn decode<'a>(coded: &[u8], buffer: &'a mut Vec<u8>) -> Option<&'a [u8]> {
    let end = 8 * coded.len();
    // The shortest code has five bits.
    buffer.resize(buffer.len().max(end / 5 + 1), 0);
    let (buffer, mut position, mut length) = (&mut buffer[..], 0, 0);
    while position < end {
        let (mut bits, before) = (load(coded, position), position);
        if position + CODES_PER_LOAD * SHORT_BITS as usize <= end {
            for decoded in buffer[length..].first_chunk_mut::<CODES_PER_LOAD>()? {
                let (symbol, code_bits @ 1..) = CODES.short[(bits >> (64 - SHORT_BITS)) as usize]
                else {
                    break;
                };
                *decoded = symbol;
                (position, length) = (position + usize::from(code_bits), length + 1);
                bits <<= code_bits;
            }
            if position > before {
                continue;
            }
        }
        // A long code, or the end of the text.
        let next = (bits >> 32) as u32;
        let (symbol, code_bits) = CODES.find(next);
        if position + code_bits as usize > end {
            return (end - position < 8 && next == u32::MAX).then(|| &buffer[..length]);
        }
        buffer[length] = (symbol != END_OF_TEXT).then_some(symbol as u8)?;
        (position, length) = (position + code_bits as usize, length + 1);
    }
    Some(&buffer[..length])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn texts_of_the_specification_are_decoded() {
        // RFC 7541, C.4 and C.6.
        for (coded, text) in [
            (&b"\xf1\xe3\xc2\xe5\xf2\x3a\x6b\xa0\xab\x90\xf4\xff"[..], "www.example.com"),
            (b"\xa8\xeb\x10\x64\x9c\xbf", "no-cache"),
            (b"\x25\xa8\x49\xe9\x5b\xb8\xe8\xb4\xbf", "custom-value"),
            (b"\x64\x02", "302"),
            (b"", ""),
        ] {
            assert_eq!(decode(coded, &mut Vec::new()), Some(text.as_bytes()));
        }
    }

    fn encode(text: &[u8]) -> Vec<u8> {
        let mut bits = Vec::new();
        for &symbol in text {
            let length = usize::from(LENGTHS[usize::from(symbol)]);
            let (first, place) = CODES.first[length];
            let at = CODES.symbols.iter().position(|known| *known == u16::from(symbol)).unwrap();
            let code = first + at as u32 - place;
            bits.extend((0..length).rev().map(|bit| (code >> bit) as u8 & 1));
        }
        bits.resize(bits.len().next_multiple_of(8), 1);
        bits.chunks(8).map(|byte| byte.iter().fold(0, |all, bit| all << 1 | bit)).collect()
    }

    #[test]
    fn each_symbol_is_decoded_at_each_place_among_short_and_long_codes() {
        let mut buffer = Vec::new();
        for (symbol, before) in (0..=u8::MAX).flat_map(|one| (0..14).map(move |at| (one, at))) {
            for others in [&b"00000000000000"[..], b"ChoKBWJ+hemV/s", b"a\x00b\xffc{d\ne<f^g~"] {
                let text = [&others[..before], &[symbol], &others[before / 2..]].concat();
                assert_eq!(decode(&encode(&text), &mut buffer), Some(&text[..]));
                assert_eq!(decode(&encode(&text), &mut Vec::new()), Some(&text[..]));
            }
        }
    }

    #[test]
    fn padding_is_short_and_all_ones() {
        for (coded, good) in [
            (&b"\x07"[..], true),         // 0 and three ones
            (b"\x00", false),             // 0 and three zeros
            (b"\x07\xff", false),         // more than seven ones
            (b"\xff\xff\xff\xff", false), // the end of a text
            (b"\xff", false),
        ] {
            assert_eq!(decode(coded, &mut Vec::new()).is_some(), good, "{coded:x?}");
        }
    }
}
