//! The header fields of calls. Repeated blocks of requests and replies are kept: what was sent or
//! decoded once costs a comparison.

use std::collections::HashMap;

use crate::build_headers::CallHeaders;
use crate::http2::{
    call::CallFailure,
    frames::{self, Frame, push_head},
    headers::{Field, HeaderDecoder, HeaderEncoder},
};

/// The fields of each request that come before the path.
const PSEUDO_FIELDS: usize = 3;
/// The longest block of a reply, in bytes.
const BLOCK_LEN_MAX: usize = 64 << 10;
/// Blocks of replies whose meaning is kept.
const KNOWN_BLOCKS_MAX: usize = 8;
/// The code of gRPC for a code that is no number.
const CODE_UNKNOWN: i32 = 2;

/// The fields of every request on a connection, apart from the path.
pub(crate) fn request_fields(authority: &str, others: Vec<Field>) -> Vec<Field> {
    let field = |name: &str, value: &str| (name.to_owned(), value.to_owned());
    let mut fields = vec![
        field(":method", "POST"),
        field(":scheme", "http"),
        field(":authority", authority),
        field("te", "trailers"),
        field("content-type", "application/grpc"),
        field("user-agent", concat!("reapi-load/", env!("CARGO_PKG_VERSION"))),
    ];
    fields.extend(others);
    fields
}

/// Sends the fields of requests.
pub(crate) struct RequestHeaders {
    fields: Vec<Field>,
    encoder: HeaderEncoder,
    /// The beginning of the first block.
    preamble: Vec<u8>,
    /// The block for each path, once the server knows all fields.
    blocks: HashMap<&'static str, Vec<u8>>,
}

impl RequestHeaders {
    /// For a server whose table of fields has this many bytes at most.
    pub(crate) fn new(fields: Vec<Field>, table_size: usize) -> Self {
        let encoder = HeaderEncoder::new(table_size);
        let preamble = encoder.preamble().to_vec();
        Self { fields, encoder, preamble, blocks: HashMap::new() }
    }

    /// Adds the frame that begins a call.
    pub(crate) fn add_frame(
        &mut self,
        out: &mut Vec<u8>,
        stream: u32,
        path: &'static str,
        own: &CallHeaders,
    ) {
        let mut add = |block: &[u8]| {
            push_head(out, block.len(), frames::HEADERS, frames::END_HEADERS, stream);
            out.extend_from_slice(block);
        };
        if let Some(block) = self.blocks.get(path).filter(|_| own.is_empty()) {
            return add(block);
        }
        let mut block = std::mem::take(&mut self.preamble);
        let mut has_changed = !block.is_empty();
        let (pseudo, others) = self.fields.split_at(PSEUDO_FIELDS);
        let path_field = (":path".to_owned(), path.to_owned());
        for (name, value) in pseudo.iter().chain([&path_field]).chain(others) {
            has_changed |= self.encoder.encode(&mut block, name, value);
        }
        for (name, value) in own {
            has_changed |= self.encoder.encode(&mut block, name, value);
        }
        add(&block);
        if has_changed {
            // A new entry of the table moves those before it.
            self.blocks.clear();
        } else if own.is_empty() {
            self.blocks.insert(path, block);
        }
    }
}

/// What the fields of a reply say about its success.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ReplyStatus {
    /// The reply goes on.
    Open,
    /// It ends.
    Ended(Result<(), CallFailure>),
}

/// Reads the fields of replies.
pub(crate) struct ReplyHeaders {
    decoder: HeaderDecoder,
    /// A block that continues in the next frame, and whether its stream ends with it.
    open_block: Option<(Vec<u8>, bool)>,
    /// Blocks with the state of the decoder's table that they belong to.
    known: Vec<(u64, Vec<u8>, ReplyStatus)>,
}

impl ReplyHeaders {
    pub(crate) fn new() -> Self {
        Self { decoder: HeaderDecoder::new(), open_block: None, known: Vec::new() }
    }

    /// Reads HEADERS or CONTINUATION. Returns what they say, and whether their stream has ended;
    /// `None` if the next frame continues them.
    pub(crate) fn read(
        &mut self,
        frame: &Frame<'_>,
    ) -> Result<Option<(ReplyStatus, bool)>, String> {
        const MALFORMED: &str = "the server sent malformed headers";
        let ends_block = frame.has(frames::END_HEADERS);
        let (block, ends_stream) = match (frame.kind, self.open_block.take()) {
            (frames::HEADERS, None) => {
                let (content, ends_stream) =
                    (frame.content().ok_or(MALFORMED)?, frame.has(frames::END_STREAM));
                if ends_block {
                    return Ok(Some((self.status(content).ok_or(MALFORMED)?, ends_stream)));
                }
                (content.to_vec(), ends_stream)
            }
            (frames::CONTINUATION, Some((mut block, ends_stream))) => {
                block.extend_from_slice(frame.payload);
                (block, ends_stream)
            }
            _ => return Err("the server sent headers in the wrong order".to_owned()),
        };
        if block.len() > BLOCK_LEN_MAX {
            return Err("the server sent too many headers".to_owned());
        }
        if ends_block {
            return Ok(Some((self.status(&block).ok_or(MALFORMED)?, ends_stream)));
        }
        self.open_block = Some((block, ends_stream));
        Ok(None)
    }

    /// What a block says; `None` if it is malformed.
    fn status(&mut self, block: &[u8]) -> Option<ReplyStatus> {
        let changes = self.decoder.changes;
        let mut known = self.known.iter();
        if let Some((.., status)) = known.find(|(at, bytes, _)| *at == changes && bytes == block) {
            return Some(status.clone());
        }
        let status = ReplyStatus::of(&self.decoder.decode(block)?);
        if self.decoder.changes == changes {
            self.known.truncate(KNOWN_BLOCKS_MAX - 1);
            self.known.insert(0, (changes, block.to_vec(), status.clone()));
        }
        Some(status)
    }
}

impl ReplyStatus {
    fn of(fields: &[Field]) -> Self {
        let value = |wanted: &str| {
            fields.iter().find(|(name, _)| name == wanted).map(|(_, value)| value.as_str())
        };
        match (value("grpc-status"), value(":status")) {
            (Some("0"), _) => Self::Ended(Ok(())),
            (Some(code), _) => {
                let message = decode_percent(value("grpc-message").unwrap_or_default());
                let code = code.parse().unwrap_or(CODE_UNKNOWN);
                Self::Ended(Err(CallFailure { code, message }))
            }
            (None, Some("200") | None) => Self::Open,
            (None, Some(status)) => {
                Self::Ended(Err(CallFailure::malformed(&format!("HTTP status {status}"))))
            }
        }
    }
}

/// Decodes `%XX` in the message of a status.
fn decode_percent(text: &str) -> String {
    let (mut bytes, mut rest) = (Vec::new(), text.as_bytes());
    while let Some((first, after)) = rest.split_first() {
        let code = after.get(..2).and_then(|two| std::str::from_utf8(two).ok());
        let code = code.and_then(|two| u8::from_str_radix(two, 16).ok());
        let escaped = code.filter(|_| *first == b'%');
        bytes.push(escaped.unwrap_or(*first));
        rest = if escaped.is_some() { &after[2..] } else { after };
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http2::headers::TABLE_SIZE;

    fn failure(code: i32, message: &str) -> ReplyStatus {
        ReplyStatus::Ended(Err(CallFailure { code, message: message.to_owned() }))
    }

    #[test]
    fn the_fields_of_a_reply_say_whether_it_succeeded() {
        let table: [(&[(&str, &str)], ReplyStatus); 6] = [
            (&[(":status", "200"), ("content-type", "application/grpc")], ReplyStatus::Open),
            (&[("grpc-status", "0")], ReplyStatus::Ended(Ok(()))),
            (&[("grpc-status", "5"), ("grpc-message", "no%20%C3%A9%")], failure(5, "no é%")),
            (&[(":status", "200"), ("grpc-status", "12")], failure(12, "")),
            (&[(":status", "404")], failure(2, "HTTP status 404")),
            (&[("grpc-status", "odd")], failure(2, "")),
        ];
        for (fields, expect) in table {
            let owned = |(name, value): &(&str, &str)| ((*name).to_owned(), (*value).to_owned());
            let fields: Vec<Field> = fields.iter().map(owned).collect();
            assert_eq!(ReplyStatus::of(&fields), expect);
        }
    }

    #[test]
    fn a_block_means_the_same_whole_cut_and_repeated() {
        let mut encoder = HeaderEncoder::new(TABLE_SIZE);
        let mut replies = ReplyHeaders::new();
        for turn in 0..4 {
            let mut block = Vec::new();
            encoder.encode(&mut block, "grpc-status", "9");
            encoder.encode(&mut block, "grpc-message", "why");
            let (first, second) = block.split_at(if turn % 2 == 0 { block.len() } else { 1 });
            let flags =
                frames::END_STREAM | if second.is_empty() { frames::END_HEADERS } else { 0 };
            let frame = Frame { kind: frames::HEADERS, flags, stream: 1, payload: first };
            let mut status = replies.read(&frame).unwrap();
            if !second.is_empty() {
                assert_eq!(status, None);
                let (kind, flags) = (frames::CONTINUATION, frames::END_HEADERS);
                status = replies.read(&Frame { kind, flags, stream: 1, payload: second }).unwrap();
            }
            assert_eq!(status, Some((failure(9, "why"), true)), "{turn}");
        }
        let stray = Frame { kind: frames::CONTINUATION, flags: 0, stream: 1, payload: b"" };
        assert!(replies.read(&stray).is_err());
    }

    #[test]
    fn a_request_after_the_first_is_short_and_means_the_same() {
        let fields = request_fields("host:1", vec![("authorization".to_owned(), "t".repeat(99))]);
        let mut requests = RequestHeaders::new(fields, TABLE_SIZE);
        let mut decoder = HeaderDecoder::new();
        let mut lens = Vec::new();
        for path in ["/a", "/b", "/a", "/b", "/a", "/b"] {
            let mut out = Vec::new();
            requests.add_frame(&mut out, 1, path, &Vec::new());
            let (frame, len) = Frame::read(&out).unwrap().unwrap();
            let fields = decoder.decode(frame.payload).unwrap();
            assert_eq!((fields.len(), fields[3].1.as_str()), (8, path));
            assert_eq!(fields[7].1.len(), 99);
            lens.push(len);
        }
        assert!(lens[0] > 150 && lens[2..].iter().all(|len| *len < 20), "{lens:?}");
    }
}
