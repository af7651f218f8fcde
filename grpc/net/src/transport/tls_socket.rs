//! TLS over a socket. Bytes are encrypted from hyper's buffers and decrypted in the receive buffer,
//! without further copies.

use crate::transport::socket::{CoreSocket, TLS_HANDSHAKE_RECORD};
use bytes::Bytes;
use runtime::buffer_pool::BufferPool;
use rustls::{
    ClientConfig, ClientConnection, Connection, ServerConfig, ServerConnection,
    pki_types::ServerName,
};
use std::{
    io::{self, BufRead, IoSlice, Write},
    sync::Arc,
    task::{Context, Poll, ready},
};

/// Encrypted bytes that may wait for the kernel. The largest HTTP/2 frame fits.
const SEND_QUEUE_BYTES_MAX: usize = 320 << 10;

pub struct TlsSocket {
    pub(super) socket: CoreSocket,
    tls: Connection,
    has_first_byte: bool,
    /// Whether the closing alert was sent.
    is_closed: bool,
}

#[derive(Debug, thiserror::Error)]
pub enum HandshakeError {
    #[error("the client does not use TLS")]
    NotTls,
    #[error("{0}")]
    ConnectionLost(#[from] io::Error),
    /// Node or client refused the handshake.
    #[error("{0}")]
    Tls(#[from] rustls::Error),
}

impl TlsSocket {
    pub fn new(socket: CoreSocket, config: Arc<ServerConfig>) -> Result<Self, rustls::Error> {
        Ok(Self::with_session(socket, Connection::Server(ServerConnection::new(config)?)))
    }

    /// A connection to another node, whose certificate has to be valid for this name.
    pub fn to_node(
        socket: CoreSocket,
        config: Arc<ClientConfig>,
        name: ServerName<'static>,
    ) -> Result<Self, rustls::Error> {
        Ok(Self::with_session(socket, Connection::Client(ClientConnection::new(config, name)?)))
    }

    fn with_session(socket: CoreSocket, mut tls: Connection) -> Self {
        tls.set_buffer_limit(Some(SEND_QUEUE_BYTES_MAX));
        Self { socket, tls, has_first_byte: false, is_closed: false }
    }

    /// The TLS session: protocol and client certificate after the handshake.
    pub const fn session(&self) -> &Connection {
        &self.tls
    }

    /// Ready when the handshake is complete and its last message sent.
    pub fn poll_handshake(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), HandshakeError>> {
        loop {
            ready!(self.poll_flush(cx))?;
            if !self.tls.is_handshaking() {
                return Poll::Ready(Ok(()));
            }
            match ready!(self.socket.poll_receive(cx))?.first() {
                None => {
                    let left = io::Error::from(io::ErrorKind::UnexpectedEof);
                    return Poll::Ready(Err(left.into()));
                }
                // Later records of a handshake may have other types.
                Some(&TLS_HANDSHAKE_RECORD) => {}
                Some(_) if self.has_first_byte => {}
                Some(_) => return Poll::Ready(Err(HandshakeError::NotTls)),
            }
            self.has_first_byte = true;
            self.decrypt_received()?;
        }
    }

    /// Decrypts received bytes until there is data for the reader.
    fn decrypt_received(&mut self) -> Result<(), rustls::Error> {
        let mut received = self.socket.received();
        let length_before = received.len();
        let mut result = Ok(());
        while result.is_ok() && !received.is_empty() {
            // `read_tls` takes a few KiB at a time.
            result = match self.tls.read_tls(&mut received) {
                // Bytes after a closing alert are ignored.
                Ok(0) => {
                    received = &[];
                    Ok(())
                }
                Ok(_) => match self.tls.process_new_packets() {
                    Ok(state) if state.plaintext_bytes_to_read() > 0 => break,
                    processed => processed.map(|_| ()),
                },
                Err(error) => Err(rustls::Error::General(error.to_string())),
            };
        }
        let taken = length_before - received.len();
        self.socket.consume(taken);
        result
    }

    /// Sends encrypted bytes, as many as the kernel takes at once.
    fn poll_send(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut kernel = NonBlockingWriter { socket: &mut self.socket, cx };
        match self.tls.write_tls(&mut kernel) {
            Ok(0) => Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
            Ok(_) => Poll::Ready(Ok(())),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Poll::Pending,
            Err(error) => Poll::Ready(Err(error)),
        }
    }

    pub(crate) fn poll_read(
        &mut self,
        cx: &mut Context<'_>,
        mut buffer: hyper::rt::ReadBufCursor<'_>,
    ) -> Poll<io::Result<()>> {
        ready!(self.poll_decrypted(cx))?;
        let mut reader = self.tls.reader();
        // Empty after the client's last byte.
        let plain = reader.fill_buf().or_else(no_bytes)?;
        let count = buffer.remaining().min(plain.len());
        buffer.put_slice(&plain[..count]);
        reader.consume(count);
        Poll::Ready(Ok(()))
    }

    /// The next received bytes in a buffer of their own. It has all records that have arrived, so
    /// that the responses to their requests are sent together.
    pub(crate) fn poll_receive_pooled(
        &mut self,
        cx: &mut Context<'_>,
        buffers: &BufferPool,
    ) -> Poll<io::Result<Bytes>> {
        ready!(self.poll_decrypted(cx))?;
        let mut buffer = buffers.take();
        while !buffer.is_full() {
            let mut reader = self.tls.reader();
            match buffer.fill_from(reader.fill_buf().or_else(no_bytes)?) {
                0 if self.socket.received().is_empty() => break,
                0 => self.decrypt_and_respond(cx)?,
                count => reader.consume(count),
            }
        }
        Poll::Ready(Ok(buffer.into_bytes()))
    }

    /// Ready when there are decrypted bytes, or when the client has closed the connection.
    fn poll_decrypted(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        loop {
            match self.tls.reader().fill_buf() {
                Ok(_) => return Poll::Ready(Ok(())),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(error) => return Poll::Ready(Err(error)),
            }
            if ready!(self.socket.poll_receive(cx))?.is_empty() {
                // Many clients close without an alert. HTTP/2 notices itself if something is
                // missing.
                return Poll::Ready(Ok(()));
            }
            self.decrypt_and_respond(cx)?;
        }
    }

    fn decrypt_and_respond(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        let taken = self.decrypt_received();
        if self.tls.wants_write() {
            // A key update or an alert. The next write sends what the kernel does not take now.
            let _ = self.poll_send(cx);
        }
        taken.map_err(io::Error::other)
    }

    pub(crate) fn poll_write(
        &mut self,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        loop {
            let taken = self.tls.writer().write_vectored(slices)?;
            if taken > 0 || slices.iter().all(|slice| slice.is_empty()) {
                return Poll::Ready(Ok(taken));
            }
            // The queue is full.
            ready!(self.poll_send(cx))?;
        }
    }

    pub(crate) fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.tls.wants_write() {
            ready!(self.poll_send(cx))?;
        }
        Poll::Ready(Ok(()))
    }

    pub(crate) fn poll_shutdown(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if !self.is_closed {
            self.is_closed = true;
            self.tls.send_close_notify();
        }
        ready!(self.poll_flush(cx))?;
        Poll::Ready(self.socket.close_write())
    }

    /// Sends the reason to the client and waits until it closes the connection. If the node closed
    /// it with unread bytes, the kernel would discard the reason.
    pub(crate) fn poll_reject(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_flush(cx))?;
        self.socket.close_write()?;
        loop {
            let count = ready!(self.socket.poll_receive(cx))?.len();
            if count == 0 {
                return Poll::Ready(Ok(()));
            }
            self.socket.consume(count);
        }
    }
}

/// No bytes where rustls has none now.
fn no_bytes<'a>(error: io::Error) -> io::Result<&'a [u8]> {
    if error.kind() == io::ErrorKind::WouldBlock { Ok(&[]) } else { Err(error) }
}

/// A socket for rustls, which wants `WouldBlock` instead of `Pending`.
struct NonBlockingWriter<'a, 'b> {
    socket: &'a mut CoreSocket,
    cx: &'a mut Context<'b>,
}

impl Write for NonBlockingWriter<'_, '_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.write_vectored(&[IoSlice::new(bytes)])
    }

    fn write_vectored(&mut self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        match self.socket.poll_send(self.cx, slices) {
            Poll::Ready(sent) => sent,
            Poll::Pending => Err(io::ErrorKind::WouldBlock.into()),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
