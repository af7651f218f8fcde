//! Connects a data core's sockets to our HTTP/2 server and to hyper, with and without TLS.

use crate::transport::tls_socket::TlsSocket;
use base::limits::RECEIVE_BUFFER_BYTES;
use bytes::Bytes;
use hyper::rt::Write;
use runtime::{buffer_pool::BufferPool, executor::CoreStream};
use std::{
    cell::Cell,
    io::{self, IoSlice},
    pin::Pin,
    rc::Rc,
    task::{Context, Poll, ready},
};

/// The first byte of a TLS connection. No HTTP request begins with it.
pub(crate) const TLS_HANDSHAKE_RECORD: u8 = 0x16;

pub enum ConnectionSocket {
    Plaintext(CoreSocket),
    Tls(Box<TlsSocket>),
}

/// Tells whether a plaintext connection began with a TLS handshake.
#[derive(Default)]
pub(crate) struct FirstByte {
    pub(crate) is_tls: Cell<bool>,
}

/// A socket with a receive buffer.
pub struct CoreSocket {
    stream: CoreStream,
    received: Box<[u8]>,
    start: usize,
    end: usize,
    /// `None` after the first byte, and for TLS.
    first_byte: Option<Rc<FirstByte>>,
}

impl CoreSocket {
    pub fn new(stream: CoreStream) -> Self {
        let received = vec![0; RECEIVE_BUFFER_BYTES].into_boxed_slice();
        Self { stream, received, start: 0, end: 0, first_byte: None }
    }

    /// From a connection to another node, which another thread has opened.
    pub fn from_connected(stream: std::net::TcpStream) -> io::Result<Self> {
        CoreStream::new(stream.into()).map(Self::new)
    }

    /// Fails if the first byte belongs to a TLS handshake.
    pub(crate) fn for_plaintext(stream: CoreStream, first_byte: Rc<FirstByte>) -> Self {
        Self { first_byte: Some(first_byte), ..Self::new(stream) }
    }

    /// Received bytes; empty if the client has closed the connection.
    pub(crate) fn poll_receive(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<&[u8]>> {
        if self.start == self.end {
            let count = ready!(self.stream.poll_read(cx, &mut self.received))?;
            (self.start, self.end) = (0, count);
            if let Some(first_byte) = self.first_byte.take()
                && self.received[..count].first() == Some(&TLS_HANDSHAKE_RECORD)
            {
                first_byte.is_tls.set(true);
                return Poll::Ready(Err(io::Error::other(
                    "the client uses TLS on a plaintext port",
                )));
            }
        }
        Poll::Ready(Ok(self.received()))
    }

    /// The next received bytes in a buffer of their own. An idle connection then has none: use
    /// only this method once the first bytes were looked at.
    pub(crate) fn poll_receive_pooled(
        &mut self,
        cx: &mut Context<'_>,
        buffers: &BufferPool,
    ) -> Poll<io::Result<Bytes>> {
        let mut buffer = buffers.take();
        if self.start < self.end {
            let count = buffer.fill_from(self.received());
            self.consume(count);
        } else {
            self.received = Box::default();
            let received = self.stream.poll_read(cx, buffer.spare_capacity());
            buffer.add_filled(ready!(received)?);
        }
        Poll::Ready(Ok(buffer.into_bytes()))
    }

    /// Bytes that are already in the buffer.
    pub fn received(&self) -> &[u8] {
        &self.received[self.start..self.end]
    }

    /// Removes bytes from the buffer.
    pub(crate) const fn consume(&mut self, count: usize) {
        self.start += count;
    }

    /// Sends as many bytes as the kernel takes.
    pub(crate) fn poll_send(
        &mut self,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.stream.poll_write(cx, slices)
    }

    pub(crate) fn close_write(&mut self) -> io::Result<()> {
        self.stream.close_write()
    }

    fn poll_read(
        &mut self,
        cx: &mut Context<'_>,
        mut buffer: hyper::rt::ReadBufCursor<'_>,
    ) -> Poll<io::Result<()>> {
        let received = ready!(self.poll_receive(cx))?;
        let count = buffer.remaining().min(received.len());
        buffer.put_slice(&received[..count]);
        self.consume(count);
        Poll::Ready(Ok(()))
    }
}

/// The socket of a gRPC connection. Requests stay in the buffers in which they arrive.
pub struct PooledSocket {
    pub socket: ConnectionSocket,
    pub buffers: BufferPool,
}

impl ConnectionSocket {
    /// Ends the sending side.
    pub(crate) fn poll_close_write(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self {
            Self::Plaintext(socket) => Poll::Ready(socket.close_write()),
            Self::Tls(secured) => secured.poll_shutdown(cx),
        }
    }
}

impl http2::Socket for PooledSocket {
    fn poll_receive(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<Bytes>> {
        let received = match &mut self.socket {
            ConnectionSocket::Plaintext(socket) => socket.poll_receive_pooled(cx, &self.buffers),
            ConnectionSocket::Tls(secured) => secured.poll_receive_pooled(cx, &self.buffers),
        };
        // The frames of a slow client would each keep a whole buffer. Request bodies copy shorter
        // pieces themselves.
        received.map_ok(|bytes| match bytes.len() / (RECEIVE_BUFFER_BYTES / 4) {
            1 => Bytes::copy_from_slice(&bytes),
            _ => bytes,
        })
    }

    fn expect_burst(&mut self) {
        match &self.socket {
            ConnectionSocket::Plaintext(socket) => socket.stream.expect_burst(),
            ConnectionSocket::Tls(secured) => secured.socket.stream.expect_burst(),
        }
    }

    fn poll_send(
        &mut self,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write_vectored(cx, slices)
    }

    fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(cx)
    }
}

impl hyper::rt::Read for ConnectionSocket {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: hyper::rt::ReadBufCursor<'_>,
    ) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plaintext(socket) => socket.poll_read(cx, buffer),
            Self::Tls(secured) => secured.poll_read(cx, buffer),
        }
    }
}

impl Write for ConnectionSocket {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Plaintext(socket) => socket.poll_send(cx, slices),
            Self::Tls(secured) => secured.poll_write(cx, slices),
        }
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            // The kernel has all that was sent.
            Self::Plaintext(_) => Poll::Ready(Ok(())),
            Self::Tls(secured) => secured.poll_flush(cx),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().poll_close_write(cx)
    }
}
