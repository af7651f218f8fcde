//! Finds the process that listens on a port of this machine, so that nobody has to name it to have
//! its CPU time measured.

use std::{
    collections::HashSet,
    fs,
    net::{TcpListener, ToSocketAddrs},
    path::Path,
};

use anyhow::{Context, Result};

use crate::process_stats::parse_stat;

/// State of a listening socket in /proc/net/tcp.
const LISTENING: &str = "0A";

/// As [`find`], for a measurement that can't do without the process.
pub fn require(address: &str) -> Result<u32> {
    find(address).with_context(|| format!("no local process listens on {address}"))
}

/// The process that listens on `address`, HOST:PORT; `None` if it is on another machine, or belongs
/// to a user whose processes this one may not see.
pub(crate) fn find(address: &str) -> Option<u32> {
    let mut addresses = address.to_socket_addrs().ok()?;
    // Only an address of this machine can be bound.
    let local = addresses.find(|address| TcpListener::bind((address.ip(), 0)).is_ok())?;
    let sockets: HashSet<String> = ["/proc/net/tcp", "/proc/net/tcp6"]
        .into_iter()
        .filter_map(|table| fs::read_to_string(table).ok())
        .flat_map(|table| listening_sockets(&table, local.port()))
        .collect();
    let processes = fs::read_dir("/proc").ok()?.flatten();
    let mut owners: Vec<u32> = processes
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
        .filter(|pid| has_socket(*pid, &sockets))
        .collect();
    owners.sort_unstable();
    let is_child = |pid: &u32| parent(*pid).is_some_and(|parent| owners.contains(&parent));
    // A child may have inherited the socket; its time counts with that of its parent.
    owners.iter().find(|&pid| !is_child(pid)).copied()
}

/// The name of a process.
pub(crate) fn name(pid: u32) -> Option<String> {
    let name = fs::read_to_string(format!("/proc/{pid}/comm")).ok()?;
    Some(name.trim().to_owned())
}

/// The sockets in a /proc/net/tcp that listen on `port`, as links in /proc/PID/fd name them.
fn listening_sockets(table: &str, port: u16) -> Vec<String> {
    let port = format!(":{port:04X}");
    let lines = table.lines().map(|line| line.split_ascii_whitespace().collect::<Vec<_>>());
    let listening = lines.filter(|fields| {
        fields.get(1).is_some_and(|local| local.ends_with(&port))
            && fields.get(3) == Some(&LISTENING)
    });
    listening.filter_map(|fields| Some(format!("socket:[{}]", fields.get(9)?))).collect()
}

fn has_socket(pid: u32, sockets: &HashSet<String>) -> bool {
    let Ok(files) = fs::read_dir(Path::new("/proc").join(pid.to_string()).join("fd")) else {
        return false;
    };
    let mut targets = files.flatten().filter_map(|file| fs::read_link(file.path()).ok());
    targets.any(|target| target.to_str().is_some_and(|name| sockets.contains(name)))
}

fn parent(pid: u32) -> Option<u32> {
    Some(parse_stat(&fs::read_to_string(format!("/proc/{pid}/stat")).ok()?)?.parent)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::{Ipv4Addr, Ipv6Addr};

    #[test]
    fn only_listening_sockets_of_the_port_are_found() {
        let table = "  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt\n\
            0: 0100007F:2314 00000000:0000 0A 00000000:00000000 00:00000000 00000000 0 0 77 1 0\n\
            1: 0100007F:2314 0100007F:9999 01 00000000:00000000 00:00000000 00000000 0 0 78 1 0\n\
            2: 0100007F:0050 00000000:0000 0A 00000000:00000000 00:00000000 00000000 0 0 79 1 0\n";
        assert_eq!(listening_sockets(table, 0x2314), ["socket:[77]"]);
        assert_eq!(listening_sockets(table, 80), ["socket:[79]"]);
        assert_eq!(listening_sockets(table, 81), [""; 0]);
    }

    #[test]
    fn a_listener_of_this_process_is_found() {
        let v4 = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let address = v4.local_addr().unwrap().to_string();
        assert_eq!(find(&address), Some(std::process::id()));
        if let Ok(v6) = TcpListener::bind((Ipv6Addr::LOCALHOST, 0)) {
            let address = v6.local_addr().unwrap().to_string();
            assert_eq!(find(&address), Some(std::process::id()));
        }
        assert_eq!(find("127.0.0.1:0"), None, "nothing can listen there");
        assert!(name(std::process::id()).is_some());
    }
}
