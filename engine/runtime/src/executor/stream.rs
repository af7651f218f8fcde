//! A connected TCP or Unix socket on a data core. It sends and receives with plain system calls,
//! so an idle connection holds no buffer; the reactor only reports readiness.

use crate::executor::{
    current,
    on_glommio::with_glommio,
    reactor::{Interest, Registration},
    with_current,
};
use futures_lite::{AsyncRead, AsyncWrite, AsyncWriteExt};
use futures_util::FutureExt;
use rustix::{
    io::Errno,
    net::{RecvFlags, SendAncillaryBuffer, SendFlags, Shutdown, recv, sendmsg, shutdown},
};
use std::{
    io::{self, IoSlice},
    os::fd::OwnedFd,
    pin::Pin,
    task::{Context, Poll, ready},
};

/// A stream socket of the calling thread's executor.
pub struct CoreStream(Stream);

enum Stream {
    Own(OwnStream),
    /// Also for a Unix socket: the system calls are the same.
    Glommio(Box<glommio::net::TcpStream>),
}

impl CoreStream {
    /// Registers a connected socket.
    ///
    /// # Errors
    /// As epoll_ctl(2).
    pub fn new(socket: OwnedFd) -> io::Result<Self> {
        Ok(Self(match with_glommio(|_| ()) {
            Some(()) => Stream::Glommio(Box::new(socket2::Socket::from(socket).into())),
            None => Stream::Own(OwnStream(current().reactor.register(socket, Interest::Write)?)),
        }))
    }

    /// Receives bytes; none if the peer has closed its side.
    pub fn poll_read(&mut self, cx: &Context<'_>, into: &mut [u8]) -> Poll<io::Result<usize>> {
        match &mut self.0 {
            Stream::Own(stream) => stream.poll_read(cx, into),
            Stream::Glommio(stream) => {
                Pin::new(stream).poll_read(&mut Context::from_waker(cx.waker()), into)
            }
        }
    }

    /// Lets the rest of a burst arrive before the next read, which saves a wakeup and an ACK for
    /// each packet. An executor that polls prefers latency, and does not wait.
    pub fn expect_burst(&self) {
        if let Stream::Own(stream) = &self.0
            && !current().busy_poll.get().is_enabled()
        {
            stream.0.pause_reading();
        }
    }

    /// Sends as many bytes as the kernel takes.
    pub fn poll_write(
        &mut self,
        cx: &Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match &mut self.0 {
            Stream::Own(stream) => stream.poll_write(cx, slices),
            Stream::Glommio(stream) => {
                Pin::new(stream).poll_write_vectored(&mut Context::from_waker(cx.waker()), slices)
            }
        }
    }

    /// Shuts down the sending side.
    ///
    /// # Errors
    /// As shutdown(2).
    pub fn close_write(&mut self) -> io::Result<()> {
        match &mut self.0 {
            Stream::Own(stream) => Ok(shutdown(&stream.0, Shutdown::Write)?),
            Stream::Glommio(stream) => {
                let closed = stream.close().now_or_never();
                closed.expect("shutdown(2) does not wait")
            }
        }
    }
}

/// A socket on our own loop.
struct OwnStream(Registration);

impl OwnStream {
    fn poll_read(&mut self, cx: &Context<'_>, into: &mut [u8]) -> Poll<io::Result<usize>> {
        let receive = || recv(&self.0, &mut *into, RecvFlags::DONTWAIT).map(|(count, _)| count);
        let count = ready!(self.poll_call(Interest::Read, cx, receive))?;
        if 0 < count && count < into.len() {
            self.0.note_short_read();
        }
        Poll::Ready(Ok(count))
    }

    fn poll_write(&mut self, cx: &Context<'_>, slices: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
        let flags = SendFlags::DONTWAIT | SendFlags::NOSIGNAL;
        let send = || sendmsg(&self.0, slices, &mut SendAncillaryBuffer::default(), flags);
        self.poll_call(Interest::Write, cx, send)
    }

    fn poll_call(
        &self,
        interest: Interest,
        cx: &Context<'_>,
        mut call: impl FnMut() -> rustix::io::Result<usize>,
    ) -> Poll<io::Result<usize>> {
        loop {
            ready!(self.0.poll_ready(interest, cx.waker()));
            match call() {
                Err(Errno::AGAIN) => self.0.clear_ready(interest),
                Err(Errno::INTR) => {}
                result => {
                    let count = result?;
                    with_current(|executor| executor.socket_bytes.update(|bytes| bytes + count));
                    return Poll::Ready(Ok(count));
                }
            }
        }
    }
}
