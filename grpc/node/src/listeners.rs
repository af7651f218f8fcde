//! The sockets on which a node listens: those of systemd's socket units, and those in the settings.
//! systemd keeps the latter while the node restarts, so that no client is refused.

use crate::{
    startup_report::StartupReport,
    systemd::{InheritedSocket, Notifier},
};
use anyhow::{Context, bail};
use config::{NodeSettings, ServerSettings, StatusPageAccess};
use net::{
    tls::Tls,
    transport::{
        ConnectionBalancer, ListenSocket, ListenerProtocol, ServedPorts, accept_connections,
    },
};
use socket2::SockRef;
use std::{
    io,
    net::{Shutdown, SocketAddr, TcpListener},
};
use tokio::{sync::watch, task::LocalSet};

/// The names under which systemd keeps the sockets of the settings.
const KEPT_GRPC: &str = "kept-grpc";
const KEPT_HTTP: &str = "kept-http";

/// All listeners of a node, by what they serve.
#[derive(Default)]
pub(crate) struct Listeners {
    grpc: Vec<ListenSocket>,
    http: Vec<ListenSocket>,
    metrics: Option<TcpListener>,
    /// Sockets of this node's last process, with their names.
    kept: Vec<(&'static str, TcpListener)>,
    /// Copies of new sockets that systemd is to keep.
    to_keep: Vec<(&'static str, TcpListener)>,
}

impl Listeners {
    /// The sockets that systemd passed, by name. The first one without a name is for gRPC.
    ///
    /// # Errors
    /// A socket has a name that this node does not know.
    pub(crate) fn from_supervisor(sockets: Vec<(String, InheritedSocket)>) -> anyhow::Result<Self> {
        let mut listeners = Self::default();
        for (at, (name, socket)) in sockets.into_iter().enumerate() {
            let kept_name = [KEPT_GRPC, KEPT_HTTP].into_iter().find(|kept| name == *kept);
            let socket = match (socket, kept_name) {
                (InheritedSocket::Tcp(listener), Some(kept_name)) => {
                    listeners.kept.push((kept_name, listener));
                    continue;
                }
                (InheritedSocket::Tcp(listener), None) => {
                    listener.set_nonblocking(true)?;
                    ListenSocket::Tcp(listener)
                }
                (InheritedSocket::Unix(listener), _) => {
                    listener.set_nonblocking(true)?;
                    ListenSocket::Unix(listener, None)
                }
            };
            match (name.as_str(), socket) {
                ("grpc", socket) => listeners.grpc.push(socket),
                ("http", socket) => listeners.http.push(socket),
                ("metrics", ListenSocket::Tcp(listener)) if listeners.metrics.is_none() => {
                    listeners.metrics = Some(listener);
                }
                ("metrics", _) => bail!("metrics need one socket with an IP address"),
                // The name that systemd gives to a socket unit without `FileDescriptorName=`, or no
                // name at all.
                (name, socket) if at == 0 && (name.is_empty() || is_unnamed_socket(name)) => {
                    listeners.grpc.push(socket);
                }
                (name, _) => bail!(
                    "systemd passed a socket named {name:?}; FileDescriptorName= must be grpc, \
                     http or metrics"
                ),
            }
        }
        Ok(listeners)
    }

    /// The addresses of the sockets that systemd passed, each with words for an error message.
    pub(crate) fn inherited_addresses(&self) -> Vec<(&'static str, Option<SocketAddr>)> {
        let listeners = self.grpc.iter().chain(&self.http);
        listeners.map(|socket| ("the socket from systemd at", socket.address())).collect()
    }

    /// Opens the listeners in the settings, except those that systemd passed.
    ///
    /// # Errors
    /// The address that can't be opened, and its setting.
    pub(crate) fn open(
        &mut self,
        config: &NodeSettings,
        notifier: &Notifier,
    ) -> anyhow::Result<()> {
        let ServerSettings { listen, unix, unix_mode, .. } = &config.server;
        let is_handed = !self.grpc.is_empty();
        let http_listen = config.http.listen.filter(|_| self.http.is_empty());
        self.close_changed(
            notifier,
            [(KEPT_GRPC, (!is_handed).then_some(*listen)), (KEPT_HTTP, http_listen)],
        );
        if let Some(path) = unix {
            let socket = ListenSocket::bind_path(path, *unix_mode);
            let path = path.display();
            self.grpc
                .push(socket.with_context(|| format!("can't listen on {path} (server.unix)"))?);
        }
        if let Some(address) = http_listen {
            let socket = self.take_kept_or_bind(KEPT_HTTP, address);
            self.http
                .push(socket.with_context(|| format!("can't listen on {address} (http.listen)"))?);
        }
        if !is_handed {
            // Opened last: a client that can connect finds the other ports open too.
            let socket = self
                .take_kept_or_bind(KEPT_GRPC, *listen)
                .with_context(|| format!("can't listen on {listen}"))?;
            self.grpc.insert(0, socket);
        }
        if config.cluster.listen.is_some() && self.grpc_address().is_none() {
            bail!("a cluster node needs a gRPC socket with an IP address");
        }
        for socket in self.grpc.iter().chain(&self.http) {
            match socket {
                ListenSocket::Tcp(listener) => listener.set_nonblocking(true)?,
                ListenSocket::Unix(listener, _) => listener.set_nonblocking(true)?,
            }
        }
        Ok(())
    }

    /// Closes kept sockets whose address has left the settings, so that their ports are free.
    fn close_changed(&mut self, notifier: &Notifier, addresses: [(&str, Option<SocketAddr>); 2]) {
        self.kept.retain(|(name, listener)| {
            let address =
                addresses.iter().find_map(|(kept, address)| address.filter(|_| kept == name));
            let is_same = address.is_some() && listener.local_addr().ok() == address;
            if !is_same {
                // systemd still has the socket for a moment: closing alone would not free the port.
                if let Err(error) = SockRef::from(listener).shutdown(Shutdown::Both) {
                    tracing::debug!(%error, "can't shut down a socket that systemd holds");
                }
                notifier.forget_sockets(name);
            }
            is_same
        });
    }

    /// The socket of the last process, or a new one for systemd to keep.
    fn take_kept_or_bind(
        &mut self,
        name: &'static str,
        address: SocketAddr,
    ) -> io::Result<ListenSocket> {
        if let Some(at) = self.kept.iter().position(|(kept, _)| *kept == name) {
            return Ok(ListenSocket::Tcp(self.kept.swap_remove(at).1));
        }
        let socket = ListenSocket::bind_address(address)?;
        if let ListenSocket::Tcp(listener) = &socket {
            self.to_keep.push((name, listener.try_clone()?));
        }
        Ok(socket)
    }

    /// The new sockets that systemd is to keep once the node serves, each with its name.
    pub(crate) fn take_sockets_to_keep(&mut self) -> Vec<(&'static str, TcpListener)> {
        std::mem::take(&mut self.to_keep)
    }

    /// The listener for metrics, if systemd passed one.
    pub(crate) fn take_metrics_listener(&mut self) -> Option<TcpListener> {
        self.metrics.take()
    }

    /// Who may see the pages on the sockets of gRPC.
    pub(crate) fn page_access(&self, config: &NodeSettings) -> StatusPageAccess {
        let mut addresses = self.grpc.iter().filter_map(ListenSocket::address).peekable();
        if addresses.peek().is_none() {
            return StatusPageAccess::Nobody;
        }
        config.pages_on_grpc_port(addresses.all(|one| one.ip().to_canonical().is_loopback()))
    }

    /// Whether the HTTP cache is served.
    pub(crate) fn has_http(&self) -> bool {
        !self.http.is_empty()
    }

    /// The address of gRPC; without one, the address in the settings.
    pub(crate) fn serving_address(&self, config: &NodeSettings) -> SocketAddr {
        self.grpc_address().unwrap_or(config.server.listen)
    }

    /// The ports, for clients that use the wrong one.
    pub(crate) fn ports(&self) -> ServedPorts {
        let port = |sockets: &[ListenSocket]| {
            sockets.iter().find_map(ListenSocket::address).map(|address| address.port())
        };
        ServedPorts { grpc: port(&self.grpc), http: port(&self.http) }
    }

    /// The address of gRPC; `None` if it has only unix sockets.
    fn grpc_address(&self) -> Option<SocketAddr> {
        self.grpc.iter().find_map(ListenSocket::address)
    }

    /// Adds one line for each listener.
    pub(crate) fn report(&self, report: &mut StartupReport, tls: Option<&Tls>) {
        for socket in &self.grpc {
            let url = match socket.address() {
                Some(address) => super::serving_line(address, tls),
                None => socket.url("grpc"),
            };
            report.add("serving", url);
        }
        let scheme = if tls.is_some() { "https" } else { "http" };
        self.http.iter().for_each(|socket| report.add("http", socket.url(scheme)));
    }

    /// Accepts connections until the node drains.
    pub(crate) fn accept_connections(
        self,
        local: &LocalSet,
        connections: &ConnectionBalancer,
        draining: &watch::Receiver<bool>,
    ) {
        let grpc = self.grpc.into_iter().map(|socket| (socket, ListenerProtocol::Grpc));
        let http = self.http.into_iter().map(|socket| (socket, ListenerProtocol::Http));
        for (socket, port) in grpc.chain(http) {
            local.spawn_local(accept_connections(
                socket,
                port,
                connections.clone(),
                draining.clone(),
            ));
        }
    }
}

fn is_unnamed_socket(name: &str) -> bool {
    name == "unknown" || name == "connection" || name.ends_with(".socket")
}
