//! An HTTP/2 client that sends whatever frames a test describes, valid or not, and shows what the
//! node answers (RFC 9113). Header blocks are written without compression (RFC 7541).

use prost::Message;
use std::{
    collections::BTreeMap,
    io::{ErrorKind, Read, Write},
    net::{Shutdown, TcpStream},
    os::{fd::OwnedFd, unix::net::UnixStream},
    path::Path,
    time::Duration,
};

/// How long a node may take to send something.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(180);

/// What a client sends first.
pub const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// Type of a frame with a part of a body.
pub const DATA: u8 = 0;
/// Type of a frame that opens a stream or ends it with trailers.
pub const HEADERS: u8 = 1;
/// Type of a frame that orders streams; obsolete.
pub const PRIORITY: u8 = 2;
/// Type of a frame that ends a stream early, with an error code.
pub const RST_STREAM: u8 = 3;
/// Type of a frame with parameters of the connection.
pub const SETTINGS: u8 = 4;
/// Type of a frame that is answered with the same bytes.
pub const PING: u8 = 6;
/// Type of a frame that ends a connection.
pub const GOAWAY: u8 = 7;
/// Type of a frame that allows the other side to send more.
pub const WINDOW_UPDATE: u8 = 8;
/// Type of a frame that continues a header block.
pub const CONTINUATION: u8 = 9;

/// Flag of the last frame of a stream.
pub const END_STREAM: u8 = 0x1;
/// Flag of a SETTINGS or PING that is an answer.
pub const ACK: u8 = 0x1;
/// Flag of the last frame of a header block.
pub const END_HEADERS: u8 = 0x4;
/// Flag of a frame with padding.
pub const PADDED: u8 = 0x8;
/// Flag of a HEADERS frame with a priority.
pub const WITH_PRIORITY: u8 = 0x20;

/// The parameter for the dynamic table of the node's header blocks.
pub const HEADER_TABLE_SIZE: u16 = 1;
/// The parameter for the streams that may be open at once.
pub const MAX_CONCURRENT_STREAMS: u16 = 3;
/// The parameter for the window of new streams.
pub const INITIAL_WINDOW_SIZE: u16 = 4;
/// The parameter for the longest frame that the client accepts.
pub const MAX_FRAME_SIZE: u16 = 5;

/// The largest window.
pub const WINDOW_MAX: u32 = (1 << 31) - 1;
/// The window of a connection at its start, and of its streams unless SETTINGS says otherwise.
pub const WINDOW_AT_START: u32 = 65_535;
/// The longest payload that each side accepts without SETTINGS.
pub const FRAME_BYTES: usize = 16_384;

/// A frame from the node.
#[derive(Debug)]
pub struct Frame {
    /// Its type, such as [`DATA`].
    pub kind: u8,
    /// Its flags; their meaning depends on the type.
    pub flags: u8,
    /// 0 for the connection.
    pub stream: u32,
    /// Everything after the 9 bytes of its head.
    pub payload: Vec<u8>,
}

/// How a stream ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    /// The node sent all of its reply.
    Complete,
    /// The node reset the stream, with this error code.
    Reset(u32),
    /// The node gave up the connection, with this error code.
    GoAway(u32),
    /// The connection was closed.
    Closed,
}

/// What the node has sent on a stream.
#[derive(Debug, Default)]
pub struct Reply {
    /// The payloads of its header blocks, as they came.
    pub headers: Vec<u8>,
    /// Its body.
    pub data: Vec<u8>,
    /// `None` while the stream is open.
    pub end: Option<End>,
}

/// Encodes a frame.
#[must_use]
pub fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(9 + payload.len());
    push_frame(&mut bytes, (kind, flags, stream), payload);
    bytes
}

/// Appends a frame of this type, with these flags, on this stream.
pub fn push_frame(bytes: &mut Vec<u8>, (kind, flags, stream): (u8, u8, u32), payload: &[u8]) {
    let length = u32::try_from(payload.len()).expect("a short frame").to_be_bytes();
    bytes.extend_from_slice(&length[1..]);
    bytes.extend_from_slice(&[kind, flags]);
    bytes.extend_from_slice(&stream.to_be_bytes());
    bytes.extend_from_slice(payload);
}

/// Encodes a SETTINGS frame with these parameters.
#[must_use]
pub fn settings(parameters: &[(u16, u32)]) -> Vec<u8> {
    let encode = |(name, value): &(u16, u32)| {
        let name = name.to_be_bytes();
        let value = value.to_be_bytes();
        [name[0], name[1], value[0], value[1], value[2], value[3]]
    };
    frame(SETTINGS, 0, 0, &parameters.iter().flat_map(encode).collect::<Vec<u8>>())
}

/// Encodes a WINDOW_UPDATE frame.
#[must_use]
pub fn window_update(stream: u32, bytes: u32) -> Vec<u8> {
    frame(WINDOW_UPDATE, 0, stream, &bytes.to_be_bytes())
}

/// The headers of a gRPC call, as gRPC's own clients send them.
#[must_use]
pub const fn call_headers(method: &str) -> [(&str, &str); 6] {
    [
        (":method", "POST"),
        (":scheme", "http"),
        (":path", method),
        (":authority", "localhost"),
        ("content-type", "application/grpc"),
        ("te", "trailers"),
    ]
}

/// Encodes headers, each as a literal without indexing and without Huffman coding (6.2.2).
#[must_use]
pub fn header_block(headers: &[(&str, &str)]) -> Vec<u8> {
    let mut block = Vec::new();
    for (name, value) in headers {
        block.push(0);
        push_string(&mut block, name);
        push_string(&mut block, value);
    }
    block
}

/// Appends a string without Huffman coding (5.2).
pub fn push_string(block: &mut Vec<u8>, text: &str) {
    push_integer(block, (0, 7), text.len());
    block.extend_from_slice(text.as_bytes());
}

/// Appends an integer that begins in the last `bits` of a byte, whose others are `first` (5.1).
pub fn push_integer(block: &mut Vec<u8>, (first, bits): (u8, u32), value: usize) {
    let prefix_max = (1 << bits) - 1;
    let byte = |value: usize| u8::try_from(value).expect("less than 256");
    if value < prefix_max {
        block.push(first | byte(value));
        return;
    }
    block.push(first | byte(prefix_max));
    let mut rest = value - prefix_max;
    while rest >= 128 {
        block.push(byte(rest % 128 + 128));
        rest /= 128;
    }
    block.push(byte(rest));
}

/// Encodes a message as the body of a gRPC call has it, behind its length.
#[must_use]
pub fn grpc_message(message: &impl Message) -> Vec<u8> {
    let bytes = message.encode_to_vec();
    let length = u32::try_from(bytes.len()).expect("a short message").to_be_bytes();
    [&[0], &length[..], &bytes].concat()
}

/// A TCP connection to a node, for bytes of any kind.
pub struct RawConnection {
    stream: TcpStream,
    replies: BTreeMap<u32, Reply>,
    /// The node's settings, by their names.
    settings: BTreeMap<u16, u32>,
    /// Bytes that the node has allowed on all streams together since the connection began.
    window: u64,
    /// How the connection ended.
    end: Option<End>,
}

impl RawConnection {
    /// Connects, and sends nothing.
    #[must_use]
    pub fn connect(port: u16) -> Self {
        let stream = TcpStream::connect(("127.0.0.1", port)).expect("the node listens");
        stream.set_nodelay(true).expect("an option of TCP");
        Self::over(stream)
    }

    fn over(stream: TcpStream) -> Self {
        stream.set_read_timeout(Some(RESPONSE_TIMEOUT)).expect("a timeout");
        let (replies, settings) = Default::default();
        Self { stream, replies, settings, window: WINDOW_AT_START.into(), end: None }
    }

    /// Connects, and sends the preface and empty settings.
    #[must_use]
    pub fn http2(port: u16) -> Self {
        Self::with_settings(port, &[])
    }

    /// Connects, and sends the preface and these settings.
    #[must_use]
    pub fn with_settings(port: u16, parameters: &[(u16, u32)]) -> Self {
        let mut connection = Self::connect(port);
        connection.send(&[PREFACE, &settings(parameters)].concat());
        connection
    }

    /// Connects to a Unix socket, and sends the preface and these settings.
    #[must_use]
    pub fn unix(path: &Path, parameters: &[(u16, u32)]) -> Self {
        let stream = UnixStream::connect(path).expect("the node listens");
        // Sockets of both kinds are read and written alike.
        let mut connection = Self::over(OwnedFd::from(stream).into());
        connection.send(&[PREFACE, &settings(parameters)].concat());
        connection
    }

    /// The socket, for clients that write and read at their own pace.
    #[must_use]
    pub fn into_socket(self) -> TcpStream {
        self.stream
    }

    /// Sends bytes. The node may have closed the connection already.
    pub fn send(&mut self, bytes: &[u8]) {
        let _ = self.stream.write_all(bytes);
    }

    /// Sends a frame.
    pub fn send_frame(&mut self, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
        self.send(&frame(kind, flags, stream, payload));
    }

    /// Sends the headers of a gRPC call, and further ones.
    pub fn send_headers(&mut self, stream: u32, method: &str, further: &[(&str, &str)]) {
        let block = header_block(&[&call_headers(method), further].concat());
        self.send_frame(HEADERS, END_HEADERS, stream, &block);
    }

    /// Sends a whole gRPC call: its headers, and its encoded messages in frames of the usual size.
    pub fn send_call(&mut self, stream: u32, method: &str, messages: &[u8]) {
        self.send_headers(stream, method, &[]);
        let mut pieces = messages.chunks(FRAME_BYTES).peekable();
        while let Some(piece) = pieces.next() {
            let flags = if pieces.peek().is_none() { END_STREAM } else { 0 };
            self.send_frame(DATA, flags, stream, piece);
        }
    }

    /// Sends a gRPC message whose length prefix may be wrong.
    pub fn send_message(&mut self, stream: u32, flags: u8, length: u32, message: &[u8]) {
        let payload = [&[0], &length.to_be_bytes()[..], message].concat();
        self.send_frame(DATA, flags, stream, &payload);
    }

    /// Sends no more. The node sees the end of the connection.
    pub fn finish(&mut self) {
        // An error means that the node has closed the connection.
        let _ = self.stream.shutdown(Shutdown::Write);
    }

    /// The next frame, or `None` if the node has closed the connection.
    pub fn read_frame(&mut self) -> Option<Frame> {
        let mut head = [0; 9];
        self.read_exact(&mut head)?;
        let length = u32::from_be_bytes([0, head[0], head[1], head[2]]);
        let mut payload = vec![0; length as usize];
        self.read_exact(&mut payload)?;
        let stream = u32::from_be_bytes([head[5], head[6], head[7], head[8]]);
        Some(Frame { kind: head[3], flags: head[4], stream, payload })
    }

    fn read_exact(&mut self, bytes: &mut [u8]) -> Option<()> {
        match self.stream.read_exact(bytes) {
            Ok(()) => Some(()),
            Err(error) => {
                let is_late = matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut);
                assert!(!is_late, "the node neither answers nor closes the connection");
                None
            }
        }
    }

    /// Waits for the next frame and takes it as a client does: answers SETTINGS and PING, and keeps
    /// what belongs to a stream for [`Self::reply`].
    pub fn receive(&mut self) {
        match self.read_frame() {
            Some(frame) => self.take(frame),
            None => self.end = self.end.or(Some(End::Closed)),
        }
    }

    fn take(&mut self, Frame { kind, flags, stream, payload }: Frame) {
        let number = |bytes: &[u8]| u32::from_be_bytes(*bytes.first_chunk().expect("4 bytes"));
        match kind {
            SETTINGS if flags & ACK == 0 => {
                let parameters = payload.as_chunks::<6>().0.iter();
                let named =
                    |one: &[u8; 6]| (u16::from_be_bytes([one[0], one[1]]), number(&one[2..]));
                self.settings.extend(parameters.map(named));
                self.send_frame(SETTINGS, ACK, 0, &[]);
            }
            PING if flags & ACK == 0 => self.send_frame(PING, ACK, 0, &payload),
            WINDOW_UPDATE if stream == 0 => self.window += u64::from(number(&payload)),
            GOAWAY => {
                // 0 is no error: the streams that have begun go on.
                let code = number(&payload[4..]);
                self.end = self.end.or((code != 0).then_some(End::GoAway(code)));
            }
            DATA | HEADERS | CONTINUATION | RST_STREAM => {
                let reply = self.replies.entry(stream).or_default();
                match kind {
                    DATA => reply.data.extend(payload),
                    RST_STREAM => reply.end = reply.end.or(Some(End::Reset(number(&payload)))),
                    _ => reply.headers.extend(payload),
                }
                if kind <= HEADERS && flags & END_STREAM != 0 {
                    reply.end = Some(End::Complete);
                }
            }
            _ => {}
        }
    }

    /// What has come on a stream so far.
    pub fn received(&mut self, stream: u32) -> &Reply {
        self.replies.entry(stream).or_default()
    }

    /// Waits until a stream has ended, and returns what the node sent on it.
    pub fn reply(&mut self, stream: u32) -> Reply {
        loop {
            let connection_end = self.end;
            let reply = self.replies.entry(stream).or_default();
            reply.end = reply.end.or(connection_end);
            if reply.end.is_some() {
                return self.replies.remove(&stream).unwrap_or_default();
            }
            self.receive();
        }
    }

    /// Waits until the node has taken everything that was sent: it answers a PING in turn.
    pub fn synchronize(&mut self) {
        self.send_frame(PING, 0, 0, b"in order");
        while self.end.is_none() {
            match self.read_frame() {
                Some(Frame { kind: PING, flags: ACK, .. }) => return,
                Some(frame) => self.take(frame),
                None => self.end = Some(End::Closed),
            }
        }
    }

    /// The bytes that the node has allowed on all streams together, as far as frames were received.
    #[must_use]
    pub const fn window(&self) -> u64 {
        self.window
    }

    /// The node's value of a parameter, if it has announced one.
    #[must_use]
    pub fn setting(&self, name: u16) -> Option<u32> {
        self.settings.get(&name).copied()
    }

    /// Whether the node closes the connection, whatever it sends before.
    pub fn is_closed(&mut self) -> bool {
        match self.stream.read_to_end(&mut Vec::new()) {
            Ok(_) => true,
            Err(error) => error.kind() == ErrorKind::ConnectionReset,
        }
    }
}
