//! Header fields in their compressed form, HPACK (RFC 7541). Requests are encoded as Bazel's Netty
//! does it: without the Huffman code, and every field enters the dynamic table.

use std::collections::VecDeque;

use crate::http2::huffman::HuffmanDecoder;

/// The static table (RFC 7541, appendix A); the first entry has the index 1.
const STATIC: [(&str, &str); 61] = [
    (":authority", ""),
    (":method", "GET"),
    (":method", "POST"),
    (":path", "/"),
    (":path", "/index.html"),
    (":scheme", "http"),
    (":scheme", "https"),
    (":status", "200"),
    (":status", "204"),
    (":status", "206"),
    (":status", "304"),
    (":status", "400"),
    (":status", "404"),
    (":status", "500"),
    ("accept-charset", ""),
    ("accept-encoding", "gzip, deflate"),
    ("accept-language", ""),
    ("accept-ranges", ""),
    ("accept", ""),
    ("access-control-allow-origin", ""),
    ("age", ""),
    ("allow", ""),
    ("authorization", ""),
    ("cache-control", ""),
    ("content-disposition", ""),
    ("content-encoding", ""),
    ("content-language", ""),
    ("content-length", ""),
    ("content-location", ""),
    ("content-range", ""),
    ("content-type", ""),
    ("cookie", ""),
    ("date", ""),
    ("etag", ""),
    ("expect", ""),
    ("expires", ""),
    ("from", ""),
    ("host", ""),
    ("if-match", ""),
    ("if-modified-since", ""),
    ("if-none-match", ""),
    ("if-range", ""),
    ("if-unmodified-since", ""),
    ("last-modified", ""),
    ("link", ""),
    ("location", ""),
    ("max-forwards", ""),
    ("proxy-authenticate", ""),
    ("proxy-authorization", ""),
    ("range", ""),
    ("referer", ""),
    ("refresh", ""),
    ("retry-after", ""),
    ("server", ""),
    ("set-cookie", ""),
    ("strict-transport-security", ""),
    ("transfer-encoding", ""),
    ("user-agent", ""),
    ("vary", ""),
    ("via", ""),
    ("www-authenticate", ""),
];
/// Size of a dynamic table in bytes, unless settings say otherwise.
pub(crate) const TABLE_SIZE: usize = 4096;
/// What an entry counts besides its name and value.
const ENTRY_OVERHEAD: usize = 32;

/// The beginnings of the forms of a field.
const INDEXED: u8 = 0x80;
const LITERAL_INDEXED: u8 = 0x40;
const TABLE_UPDATE: u8 = 0x20;
const LITERAL: u8 = 0x00;

/// A name and its value.
pub(crate) type Field = (String, String);

fn entry_size((name, value): &Field) -> usize {
    name.len() + value.len() + ENTRY_OVERHEAD
}

/// Decodes the fields of replies.
pub(crate) struct HeaderDecoder {
    huffman: HuffmanDecoder,
    /// The dynamic table, with the newest entry first.
    entries: VecDeque<Field>,
    size: usize,
    size_max: usize,
    /// How often the table has changed. The same bytes mean the same fields until it does.
    pub changes: u64,
}

impl HeaderDecoder {
    pub(crate) fn new() -> Self {
        Self {
            huffman: HuffmanDecoder::new(),
            entries: VecDeque::new(),
            size: 0,
            size_max: TABLE_SIZE,
            changes: 0,
        }
    }

    /// The fields of a block; `None` if it is malformed.
    pub(crate) fn decode(&mut self, mut block: &[u8]) -> Option<Vec<Field>> {
        let mut fields = Vec::new();
        while let Some(&first) = block.first() {
            if first & INDEXED != 0 {
                let index = read_integer(&mut block, 7)?;
                fields.push(self.entry(index)?);
            } else if first & 0xe0 == TABLE_UPDATE {
                self.size_max =
                    Some(read_integer(&mut block, 5)?).filter(|max| *max <= TABLE_SIZE)?;
                self.evict();
            } else {
                let is_indexed = first & LITERAL_INDEXED != 0;
                let name = match read_integer(&mut block, if is_indexed { 6 } else { 4 })? {
                    0 => self.read_string(&mut block)?,
                    index => self.entry(index)?.0,
                };
                let field = (name, self.read_string(&mut block)?);
                if is_indexed {
                    self.size += entry_size(&field);
                    self.entries.push_front(field.clone());
                    self.evict();
                }
                fields.push(field);
            }
        }
        Some(fields)
    }

    fn evict(&mut self) {
        self.changes += 1;
        // An entry that is larger than the table empties it.
        while self.size > self.size_max
            && let Some(oldest) = self.entries.pop_back()
        {
            self.size -= entry_size(&oldest);
        }
    }

    fn entry(&self, index: usize) -> Option<Field> {
        let index = index.checked_sub(1)?;
        match STATIC.get(index) {
            Some((name, value)) => Some(((*name).to_owned(), (*value).to_owned())),
            None => self.entries.get(index - STATIC.len()).cloned(),
        }
    }

    fn read_string(&self, block: &mut &[u8]) -> Option<String> {
        let is_encoded = block.first()? & 0x80 != 0;
        let len = read_integer(block, 7)?;
        let (bytes, rest) = block.split_at_checked(len)?;
        *block = rest;
        let bytes = if is_encoded { self.huffman.decode(bytes)? } else { bytes.to_vec() };
        Some(String::from_utf8_lossy(&bytes).into_owned())
    }
}

/// Reads an integer that begins in the last `bits` of a byte.
fn read_integer(block: &mut &[u8], bits: u32) -> Option<usize> {
    let mask = (1_usize << bits) - 1;
    let (first, mut rest) = block.split_first()?;
    let mut value = usize::from(*first) & mask;
    if value == mask {
        // Four more bytes are enough for every length and index that is accepted.
        for shift in [0, 7, 14, 21] {
            let (next, after) = rest.split_first()?;
            rest = after;
            value += usize::from(next & 0x7f) << shift;
            if next & 0x80 == 0 {
                *block = rest;
                return Some(value);
            }
        }
        return None;
    }
    *block = rest;
    Some(value)
}

/// Writes an integer behind the bits of `form`.
fn write_integer(out: &mut Vec<u8>, form: u8, bits: u32, mut value: usize) {
    let mask = (1_usize << bits) - 1;
    if value < mask {
        return out.push(form | value as u8);
    }
    out.push(form | mask as u8);
    value -= mask;
    while value > 0x7f {
        out.push(value as u8 | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
}

/// Encodes the fields of requests.
pub(crate) struct HeaderEncoder {
    /// The dynamic table of the server, with the newest entry first.
    entries: VecDeque<Field>,
    size: usize,
    size_max: usize,
}

impl HeaderEncoder {
    /// For a server whose table has this many bytes at most.
    pub(crate) fn new(table_size: usize) -> Self {
        // A table of another size than the usual one would have to be agreed upon.
        let size_max = if table_size < TABLE_SIZE { 0 } else { TABLE_SIZE };
        Self { entries: VecDeque::new(), size: 0, size_max }
    }

    /// The first bytes on a connection: nothing, or that the table stays empty.
    pub(crate) fn preamble(&self) -> &'static [u8] {
        if self.size_max == 0 { &[TABLE_UPDATE] } else { &[] }
    }

    /// Adds a field to a block. Returns whether the server's table has changed.
    pub(crate) fn encode(&mut self, block: &mut Vec<u8>, name: &str, value: &str) -> bool {
        let is_same = |known: &(&str, &str)| *known == (name, value);
        if let Some(at) = STATIC.iter().position(is_same) {
            write_integer(block, INDEXED, 7, at + 1);
            return false;
        }
        if let Some(at) = self.entries.iter().position(|(n, v)| is_same(&(n.as_str(), v.as_str())))
        {
            write_integer(block, INDEXED, 7, STATIC.len() + 1 + at);
            return false;
        }
        let field = (name.to_owned(), value.to_owned());
        let has_room = entry_size(&field) <= self.size_max;
        let (form, bits) = if has_room { (LITERAL_INDEXED, 6) } else { (LITERAL, 4) };
        let in_table = || self.entries.iter().position(|(known, _)| known == name);
        let in_static = STATIC.iter().position(|(known, _)| *known == name);
        match in_static.or_else(|| Some(STATIC.len() + in_table()?)) {
            Some(at) => write_integer(block, form, bits, at + 1),
            None => {
                block.push(form);
                write_string(block, name);
            }
        }
        write_string(block, value);
        if has_room {
            self.size += entry_size(&field);
            self.entries.push_front(field);
        }
        while self.size > self.size_max
            && let Some(oldest) = self.entries.pop_back()
        {
            self.size -= entry_size(&oldest);
        }
        has_room
    }
}

fn write_string(block: &mut Vec<u8>, text: &str) {
    write_integer(block, 0, 7, text.len());
    block.extend_from_slice(text.as_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hex(text: &str) -> Vec<u8> {
        let digits: Vec<u8> = text.bytes().filter(u8::is_ascii_hexdigit).collect();
        let byte = |two: &[u8]| u8::from_str_radix(std::str::from_utf8(two).unwrap(), 16).unwrap();
        digits.chunks(2).map(byte).collect()
    }

    fn fields(list: &[(&str, &str)]) -> Vec<Field> {
        list.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
    }

    #[test]
    fn replies_of_the_specification_are_decoded() {
        // RFC 7541, C.6, without the eviction that a smaller table has there.
        let mut decoder = HeaderDecoder::new();
        let date = "Mon, 21 Oct 2013 20:13:21 GMT";
        let url = concat!("https:", "//www.example.com");
        let first = hex(
            "4882 6402 5885 aec3 771a 4b61 96d0 7abe 9410 54d4 44a8 2005 9504 0b81 66e0 82a6 2d1b \
             ff6e 919d 29ad 1718 63c7 8f0b 97c8 e9ae 82ae 43d3",
        );
        let expect =
            [(":status", "302"), ("cache-control", "private"), ("date", date), ("location", url)];
        assert_eq!(decoder.decode(&first).unwrap(), fields(&expect));
        let changes = decoder.changes;
        let again = hex("4883 640e ffc1 c0bf");
        let expect =
            [(":status", "307"), ("cache-control", "private"), ("date", date), ("location", url)];
        assert_eq!(decoder.decode(&again).unwrap(), fields(&expect));
        assert_eq!(decoder.changes, changes + 1, "one new entry");
        assert_eq!(decoder.decode(&again[5..]).unwrap(), fields(&expect[1..]));
        assert_eq!(decoder.changes, changes + 1, "none");
    }

    #[test]
    fn what_is_encoded_decodes_to_the_same_fields() {
        let (long, huge) = ("x".repeat(300), "y".repeat(TABLE_SIZE));
        let list = [
            (":method", "POST"),
            (":path", "/a.B/C"),
            ("te", "trailers"),
            ("authorization", long.as_str()),
            ("cookie", huge.as_str()),
        ];
        for table_size in [0, 100, TABLE_SIZE, 1 << 20] {
            let mut encoder = HeaderEncoder::new(table_size);
            let mut decoder = HeaderDecoder::new();
            let mut lens = Vec::new();
            for turn in 0..3 {
                let mut block = if turn == 0 { encoder.preamble().to_vec() } else { Vec::new() };
                for (name, value) in list {
                    encoder.encode(&mut block, name, value);
                }
                assert_eq!(decoder.decode(&block).unwrap(), fields(&list), "{table_size}");
                lens.push(block.len());
            }
            assert_eq!(lens[1] == lens[2] && lens[1] < lens[0] - 300, table_size >= TABLE_SIZE);
        }
    }

    #[test]
    fn changing_values_push_the_other_fields_out_of_the_table() {
        let (mut encoder, mut decoder) = (HeaderEncoder::new(TABLE_SIZE), HeaderDecoder::new());
        let mut resent = 0;
        for call in 0..100 {
            let (mut block, metadata) = (Vec::new(), format!("{call:344}"));
            resent += usize::from(encoder.encode(&mut block, "te", "trailers"));
            encoder.encode(&mut block, "metadata", &metadata);
            let expect = fields(&[("te", "trailers"), ("metadata", &metadata)]);
            assert_eq!(decoder.decode(&block).unwrap(), expect);
        }
        assert_eq!(resent, 10);
    }

    #[test]
    fn a_full_table_drops_its_oldest_entries() {
        let mut decoder = HeaderDecoder::new();
        let mut encoder = HeaderEncoder::new(TABLE_SIZE);
        let value = "v".repeat(1_000);
        for name in ["a", "b", "c"] {
            let mut block = Vec::new();
            assert!(encoder.encode(&mut block, name, &value));
            decoder.decode(&block).unwrap();
        }
        let mut block = vec![LITERAL_INDEXED];
        write_string(&mut block, "d");
        write_string(&mut block, &value);
        decoder.decode(&block).unwrap();
        assert_eq!(decoder.entries.len(), 3);
        assert!(decoder.decode(&[0x80 | 64]).is_some() && decoder.decode(&[0x80 | 65]).is_none());
        assert!(decoder.decode(&[TABLE_UPDATE]).unwrap().is_empty());
        assert_eq!((decoder.entries.len(), decoder.size), (0, 0));
    }

    #[test]
    fn malformed_blocks_are_refused() {
        for block in ["80", "be", "40", "4001", "400161 05 62", "ff ffffffffff 01", "3f e2 ff 03"] {
            assert_eq!(HeaderDecoder::new().decode(&hex(block)), None, "{block}");
        }
    }
}
