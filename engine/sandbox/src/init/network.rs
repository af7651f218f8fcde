//! The network of an action: a network namespace with nothing but loopback, or the host's network.

use std::{
    fs::File,
    io,
    os::{fd::AsFd, unix::fs::FileExt},
};

use rustix::net::{AddressFamily, SocketFlags, SocketType};

use crate::{
    identity::HOST_NAME,
    sandbox_step::{SandboxStep, StepContext, StepFailure},
    security_layer::SecurityLayer,
    sys,
};

/// Largest sockstat file, in bytes. It usually has about 200.
const SOCKSTAT_BYTES_MAX: usize = 2048;

/// Sets the host name, and brings up loopback unless the action uses the host's network.
pub(crate) fn set_up_network(network: bool) -> Result<(), StepFailure> {
    nix::unistd::sethostname(HOST_NAME).at(SandboxStep::Network)?;
    if uses_host_network(network) { Ok(()) } else { bring_loopback_up().at(SandboxStep::Network) }
}

/// Whether the action uses the host's network.
pub(crate) fn uses_host_network(network: bool) -> bool {
    network || !SecurityLayer::Network.holds()
}

/// The kernel's counts of the sockets in this process's network namespace.
pub(crate) struct SocketCounts(File);

impl SocketCounts {
    pub(crate) fn open() -> io::Result<SocketCounts> {
        Ok(SocketCounts(File::open("/proc/net/sockstat")?))
    }

    /// Whether the last action left no socket. An address in TIME_WAIT could not be used by the
    /// next action.
    pub(crate) fn are_zero(&self) -> bool {
        read_sockstat(&self.0).is_ok_and(|text| has_no_socket(&text))
    }
}

/// The kernel gives the whole file to a single read.
fn read_sockstat(counts: &File) -> io::Result<String> {
    let mut text = vec![0; SOCKSTAT_BYTES_MAX];
    let length = counts.read_at(&mut text, 0)?;
    text.truncate(length);
    if length < SOCKSTAT_BYTES_MAX {
        return String::from_utf8(text).map_err(io::Error::other);
    }
    Err(io::ErrorKind::InvalidData.into())
}

/// Parses lines like `TCP: inuse 0 orphan 2 tw 0 alloc 7 mem 1`. `orphan`, `alloc` and `mem` count
/// the whole machine. `used` counts sockets of every family, but not those in TIME_WAIT.
fn has_no_socket(counts: &str) -> bool {
    let words: Vec<&str> = counts.split_whitespace().collect();
    let is_own = |pair: &&[&str]| matches!(pair[0], "used" | "inuse" | "tw");
    words.windows(2).filter(is_own).all(|pair| pair[1] == "0")
}

fn bring_loopback_up() -> io::Result<()> {
    let (family, kind) = (AddressFamily::INET, SocketType::DGRAM);
    let socket = rustix::net::socket_with(family, kind, SocketFlags::CLOEXEC, None)?;
    sys::loopback_up(socket.as_fd())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_leftover_socket_is_found() {
        let counts = |tcp: &str| {
            format!("sockets: used 0\nTCP: {tcp} alloc 7 mem 1\nUDP: inuse 0 mem 0\nRAW: inuse 0\n")
        };
        assert!(has_no_socket(&counts("inuse 0 orphan 0 tw 0")));
        assert!(has_no_socket(&counts("inuse 0 orphan 2 tw 0")));
        for left in ["inuse 1 orphan 0 tw 0", "inuse 0 orphan 0 tw 10"] {
            assert!(!has_no_socket(&counts(left)), "{left}");
        }
        assert!(!has_no_socket("sockets: used 2\nTCP: inuse 0 orphan 0 tw 0 alloc 7 mem 1\n"));
    }
}
