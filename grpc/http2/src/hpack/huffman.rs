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
const LOAD_BITS: usize = CODES_PER_LOAD * SHORT_BITS as usize;
/// From this length on, a text is decoded in two halves.
const HALVED_BYTES_MIN: usize = 64;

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

/// At least 57 bits from bit `position` on, which lies within `coded`. Ones follow the last byte,
/// as in the padding.
#[inline(always)]
fn load(coded: &[u8], position: usize) -> u64 {
    let rest = &coded[position / 8..];
    let bits = match (rest.first_chunk(), coded.last_chunk()) {
        (Some(next), _) => u64::from_be_bytes(*next),
        (None, Some(last)) => !(!u64::from_be_bytes(*last) << (64 - 8 * rest.len())),
        (None, None) => {
            rest.iter().rfold(u64::MAX, |bits, &byte| bits >> 8 | u64::from(byte) << 56)
        }
    };
    bits << (position % 8)
}

/// Decodes a text into `buffer`. `None` if it is not coded as the specification says.
pub(super) fn decode<'a>(coded: &[u8], buffer: &'a mut Vec<u8>) -> Option<&'a [u8]> {
    let end = 8 * coded.len();
    // The shortest code has five bits.
    let room = end / 5 + CODES_PER_LOAD;
    buffer.resize(buffer.len().max(2 * room), 0);
    let mut cursor = Cursor::default();
    if coded.len() >= HALVED_BYTES_MIN {
        cursor = decode_halves(coded, buffer, room)?;
    }
    while cursor.position < end {
        if cursor.position + LOAD_BITS <= end && cursor.decode_short_codes(coded, buffer) {
            continue;
        }
        // A long code, or the end of the text.
        let next = (load(coded, cursor.position) >> 32) as u32;
        let (symbol, code_bits) = CODES.find(next);
        if cursor.position + code_bits as usize > end {
            let is_padding = end - cursor.position < 8 && next == u32::MAX;
            return is_padding.then(|| &buffer[..cursor.length]);
        }
        cursor.push(buffer, (symbol, code_bits))?;
    }
    Some(&buffer[..cursor.length])
}

/// Decodes from the start and from the middle at once, because each lookup has to wait for the
/// previous one. The middle is rarely the start of a code, but a Huffman code resynchronizes: once
/// both cursors have been at the same bit, the symbols of the second are right from there on.
/// Returns how far the text is decoded.
fn decode_halves(coded: &[u8], buffer: &mut [u8], room: usize) -> Option<Cursor> {
    let (end, middle) = (8 * coded.len(), 4 * coded.len());
    let (front, back) = buffer.split_at_mut(room);
    let (mut first, mut second) = (Cursor::default(), Cursor { position: middle, length: 0 });
    while first.position + LOAD_BITS <= middle && second.position + LOAD_BITS <= end {
        if !first.decode_short_codes(coded, front) {
            first.decode_one(coded, front)?;
        }
        if !second.decode_short_codes(coded, back) && second.decode_one(coded, back).is_none() {
            return Some(first);
        }
    }
    // The first cursor catches up with the codes that the second has found.
    let (mut position, mut skipped) = (middle, 0);
    while position != first.position && position < second.position {
        if first.position < position {
            first.decode_one(coded, front)?;
        } else {
            position += usize::from(LENGTHS[usize::from(back[skipped])]);
            skipped += 1;
        }
        if first.position + LENGTH_MAX > end {
            return Some(first);
        }
    }
    if position != first.position {
        return Some(first);
    }
    let rest = &back[skipped..second.length];
    front[first.length..][..rest.len()].copy_from_slice(rest);
    Some(Cursor { position: second.position, length: first.length + rest.len() })
}

/// The bits that were read, and the symbols that were written.
#[derive(Clone, Copy, Default)]
struct Cursor {
    position: usize,
    length: usize,
}

impl Cursor {
    /// Decodes the codes of one load if all are short, and returns whether they were.
    #[inline(always)]
    fn decode_short_codes(&mut self, coded: &[u8], into: &mut [u8]) -> bool {
        let (mut bits, mut taken, mut symbols) =
            (load(coded, self.position), 0, [0; CODES_PER_LOAD]);
        // A long code takes no bits here, so it is also the last one.
        let mut last_bits = 0;
        for symbol in &mut symbols {
            (*symbol, last_bits) = CODES.short[(bits >> (64 - SHORT_BITS)) as usize];
            bits <<= last_bits;
            taken += usize::from(last_bits);
        }
        if last_bits > 0 {
            into[self.length..][..CODES_PER_LOAD].copy_from_slice(&symbols);
            (self.position, self.length) = (self.position + taken, self.length + CODES_PER_LOAD);
        }
        last_bits > 0
    }

    fn decode_one(&mut self, coded: &[u8], into: &mut [u8]) -> Option<()> {
        self.push(into, CODES.find((load(coded, self.position) >> 32) as u32))
    }

    fn push(&mut self, into: &mut [u8], (symbol, code_bits): (u16, u32)) -> Option<()> {
        into[self.length] = (symbol != END_OF_TEXT).then_some(symbol as u8)?;
        (self.position, self.length) = (self.position + code_bits as usize, self.length + 1);
        Some(())
    }
}
#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::h2_client::Random;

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

    /// Decodes bit by bit.
    fn decode_slowly(coded: &[u8]) -> Option<Vec<u8>> {
        let (mut text, mut code, mut length) = (Vec::new(), 0_u32, 0);
        for bit in coded.iter().flat_map(|byte| (0..8).rev().map(move |at| byte >> at & 1)) {
            (code, length) = (code << 1 | u32::from(bit), length + 1);
            let (first, place) = CODES.first[length];
            if code.wrapping_sub(first) < CODES.counts[length] {
                text.push(u8::try_from(CODES.symbols[(place + code - first) as usize]).ok()?);
                (code, length) = (0, 0);
            }
        }
        (length < 8 && code == (1 << length) - 1).then_some(text)
    }

    #[test]
    fn long_texts_are_decoded_as_bit_by_bit_also_when_damaged() {
        let mut generator = Random(1);
        let mut random = |limit| generator.below(limit);
        // With a single symbol, the two halves may never meet.
        let alphabets = [&b"0"[..], b"0a", b"BCD", b"ChoKBWJ+hemV/s0123", b"\xff\n", b"aaab\x00{"];
        for round in 0..3000 {
            let alphabet = alphabets[round % alphabets.len()];
            let text: Vec<u8> =
                (0..random(400)).map(|_| alphabet[random(alphabet.len())]).collect();
            let mut coded = encode(&text);
            assert_eq!(decode(&coded, &mut Vec::new()), Some(&text[..]));
            let (at, value) = (random(coded.len() + 1), [0xff, random(256) as u8][random(2)]);
            coded.iter_mut().skip(at).take(1 + random(5)).for_each(|byte| *byte = value);
            assert_eq!(decode(&coded, &mut Vec::new()), decode_slowly(&coded).as_deref());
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
