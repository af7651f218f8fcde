//! Frames of HTTP/2 (RFC 9113, section 6).

/// Length of a frame's head.
pub(crate) const HEAD_LEN: usize = 9;
/// The longest frame that a client accepts which has not asked for longer ones, and the longest
/// that every server accepts.
pub(crate) const PAYLOAD_LEN_MAX: usize = 16_384;
/// What a client sends first (RFC 9113, section 3.4).
pub(crate) const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

pub(crate) const DATA: u8 = 0;
pub(crate) const HEADERS: u8 = 1;
pub(crate) const RST_STREAM: u8 = 3;
pub(crate) const SETTINGS: u8 = 4;
pub(crate) const PING: u8 = 6;
pub(crate) const GOAWAY: u8 = 7;
pub(crate) const WINDOW_UPDATE: u8 = 8;
pub(crate) const CONTINUATION: u8 = 9;

/// Of DATA and HEADERS: the sender's last frame on the stream.
pub(crate) const END_STREAM: u8 = 0x1;
/// Of SETTINGS and PING.
pub(crate) const ACK: u8 = 0x1;
/// Of HEADERS and CONTINUATION: no CONTINUATION follows.
pub(crate) const END_HEADERS: u8 = 0x4;
const PADDED: u8 = 0x8;
const PRIORITY: u8 = 0x20;

pub(crate) const SETTING_TABLE_SIZE: u16 = 1;
pub(crate) const SETTING_ENABLE_PUSH: u16 = 2;
pub(crate) const SETTING_STREAMS_MAX: u16 = 3;
pub(crate) const SETTING_WINDOW: u16 = 4;
pub(crate) const SETTING_PAYLOAD_LEN_MAX: u16 = 5;

/// The error code of a call that its caller has given up.
pub(crate) const CANCEL: u32 = 8;

/// A frame that has arrived whole.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Frame<'a> {
    pub kind: u8,
    pub flags: u8,
    pub stream: u32,
    pub payload: &'a [u8],
}

impl<'a> Frame<'a> {
    /// The first frame in `bytes`, and its length with the head; `None` if it is not whole.
    ///
    /// # Errors
    /// It is longer than allowed: the peer speaks something else.
    pub(crate) fn read(bytes: &'a [u8]) -> Result<Option<(Self, usize)>, &'static str> {
        let Some((head, rest)) = bytes.split_first_chunk::<HEAD_LEN>() else { return Ok(None) };
        let [a, b, c, kind, flags, stream @ ..] = *head;
        let len = u32::from_be_bytes([0, a, b, c]) as usize;
        if len > PAYLOAD_LEN_MAX {
            return Err("the server does not speak HTTP/2 without TLS on that port");
        }
        let stream = u32::from_be_bytes(stream) & 0x7fff_ffff;
        let frame = |payload| (Self { kind, flags, stream, payload }, HEAD_LEN + len);
        Ok(rest.get(..len).map(frame))
    }

    pub(crate) const fn has(&self, flag: u8) -> bool {
        self.flags & flag != 0
    }

    /// The payload of DATA or HEADERS without padding and priority.
    pub(crate) fn content(&self) -> Option<&'a [u8]> {
        let mut content = self.payload;
        if self.has(PADDED) {
            let (padding, rest) = content.split_first()?;
            content = rest.get(..rest.len().checked_sub(usize::from(*padding))?)?;
        }
        if self.kind == HEADERS && self.has(PRIORITY) {
            content = content.get(5..)?;
        }
        Some(content)
    }
}

/// Adds the head of a frame.
pub(crate) fn push_head(out: &mut Vec<u8>, len: usize, kind: u8, flags: u8, stream: u32) {
    let [_, a, b, c] = (len as u32).to_be_bytes();
    let [d, e, f, g] = stream.to_be_bytes();
    out.extend_from_slice(&[a, b, c, kind, flags, d, e, f, g]);
}

/// Adds a frame whose payload is one number: WINDOW_UPDATE or RST_STREAM.
pub(crate) fn push_number(out: &mut Vec<u8>, kind: u8, stream: u32, number: u32) {
    push_head(out, 4, kind, 0, stream);
    out.extend_from_slice(&number.to_be_bytes());
}

/// Adds SETTINGS.
pub(crate) fn push_settings(out: &mut Vec<u8>, settings: &[(u16, u32)]) {
    push_head(out, settings.len() * 6, SETTINGS, 0, 0);
    for (name, value) in settings {
        out.extend_from_slice(&name.to_be_bytes());
        out.extend_from_slice(&value.to_be_bytes());
    }
}

/// The settings in a payload; a rest that is none is dropped.
pub(crate) fn settings(payload: &[u8]) -> impl Iterator<Item = (u16, u32)> {
    let settings = payload.as_chunks::<6>().0.iter();
    settings.map(|one| {
        let (name, value) = (u16::from_be_bytes([one[0], one[1]]), &one[2..]);
        (name, u32::from_be_bytes([value[0], value[1], value[2], value[3]]))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_frame_is_read_when_it_is_whole() {
        let mut bytes = Vec::new();
        push_settings(&mut bytes, &[(SETTING_WINDOW, 70_000), (SETTING_STREAMS_MAX, 100)]);
        push_number(&mut bytes, WINDOW_UPDATE, 7, 9);
        for len in 0..HEAD_LEN + 12 {
            assert_eq!(Frame::read(&bytes[..len]), Ok(None), "{len}");
        }
        let (first, len) = Frame::read(&bytes).unwrap().unwrap();
        assert_eq!((first.kind, first.flags, first.stream), (SETTINGS, 0, 0));
        let found: Vec<_> = settings(first.payload).collect();
        assert_eq!(found, [(SETTING_WINDOW, 70_000), (SETTING_STREAMS_MAX, 100)]);
        let (second, _) = Frame::read(&bytes[len..]).unwrap().unwrap();
        let payload = &[0, 0, 0, 9][..];
        assert_eq!(second, Frame { kind: WINDOW_UPDATE, flags: 0, stream: 7, payload });
        assert!(Frame::read(b"HTTP/1.1 400 Bad Request\r\n").is_err());
    }

    #[test]
    fn padding_and_priority_are_no_content() {
        /// Kind, flags, payload and content.
        type Case<'a> = (u8, u8, &'a [u8], Option<&'a [u8]>);
        let table: [Case<'_>; 7] = [
            (DATA, 0, b"abc", Some(b"abc")),
            (DATA, PADDED, b"\x01abc", Some(b"ab")),
            (DATA, PADDED, b"\x04abc", None),
            (DATA, PADDED, b"", None),
            (DATA, PRIORITY, b"abc", Some(b"abc")),
            (HEADERS, PRIORITY | PADDED, b"\x01.....abc", Some(b"ab")),
            (HEADERS, PRIORITY, b"abc", None),
        ];
        for (kind, flags, payload, expect) in table {
            let frame = Frame { kind, flags, stream: 1, payload };
            assert_eq!(frame.content(), expect, "{frame:?}");
        }
    }
}
