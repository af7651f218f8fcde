//! Checks that the ports of a node are free and their addresses belong to this machine.

use client::doctor::findings::Findings;
use config::NodeSettings;
use std::{
    io,
    net::{SocketAddr, TcpListener, UdpSocket},
};

/// Tries each port. If the store is in use, its node most likely has the port.
pub(crate) fn check(findings: &mut Findings, settings: &NodeSettings, in_use: bool) {
    let tcp = |address: SocketAddr| TcpListener::bind(address).map(drop);
    let both = |address: SocketAddr| {
        TcpListener::bind(address)?;
        UdpSocket::bind(address).map(drop)
    };
    for (key, address) in [
        ("server.listen", Some(settings.server.listen)),
        ("http.listen", settings.http.listen),
        ("metrics.listen", settings.metrics.listen),
    ] {
        if let Some(address) = address {
            report_port(findings, key, address, (tcp(address), in_use));
        }
    }
    if let Some(address) = settings.cluster.listen {
        report_port(findings, "cluster.listen", address, (both(address), in_use));
    }
}

fn report_port(
    findings: &mut Findings,
    key: &'static str,
    address: SocketAddr,
    (result, in_use): (io::Result<()>, bool),
) {
    let Err(error) = result else { return findings.ok(key, format!("{address} is free")) };
    let port = address.port();
    let (text, remedy) = match error.kind() {
        io::ErrorKind::AddrInUse if in_use => {
            return findings.ok(key, format!("{address} is in use, most likely by the node"));
        }
        io::ErrorKind::AddrInUse => (
            format!("{address} is in use by another process"),
            format!(
                "stop the process that listens there (ss -tulpn 'sport = :{port}'), or set {key}"
            ),
        ),
        io::ErrorKind::AddrNotAvailable => (
            format!("{address} is not an address of this machine"),
            format!("set {key} to an address of this machine (ip address), or to 0.0.0.0:{port}"),
        ),
        io::ErrorKind::PermissionDenied => (
            format!("this user may not listen on {address}"),
            format!("set {key} to a port above 1023, or give the node CAP_NET_BIND_SERVICE"),
        ),
        _ => (format!("can't listen on {address}: {error}"), format!("set {key}")),
    };
    findings.error(key, text, &remedy);
}
