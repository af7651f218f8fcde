//! The round-trip time of a TCP connection.

use std::{
    os::fd::{AsRawFd, BorrowedFd},
    time::Duration,
};

/// The kernel's estimate, which is that of the handshake at first. `None` if it has none.
#[must_use]
pub fn round_trip_time(socket: BorrowedFd<'_>) -> Option<Duration> {
    // SAFETY: a tcp_info consists of numbers, for which zero is valid.
    let mut info: libc::tcp_info = unsafe { std::mem::zeroed() };
    let mut size = size_of_val(&info) as libc::socklen_t;
    let value = (&raw mut info).cast();
    // SAFETY: the kernel writes at most `size` bytes into the live tcp_info.
    let outcome = unsafe {
        libc::getsockopt(socket.as_raw_fd(), libc::SOL_TCP, libc::TCP_INFO, value, &raw mut size)
    };
    (outcome == 0 && info.tcpi_rtt > 0).then(|| Duration::from_micros(info.tcpi_rtt.into()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{
        net::{TcpListener, TcpStream},
        os::{fd::AsFd, unix::net::UnixStream},
    };

    #[test]
    fn an_accepted_connection_has_the_time_of_its_handshake() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let _client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        assert!(round_trip_time(listener.accept().unwrap().0.as_fd()).is_some());
        assert_eq!(round_trip_time(UnixStream::pair().unwrap().0.as_fd()), None);
    }
}
