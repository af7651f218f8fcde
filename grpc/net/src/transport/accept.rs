//! Accepts connections and gives each to the core with the fewest.
//!
//! Clients of gRPC open few connections and keep them for long. If the kernel distributed them with
//! SO_REUSEPORT, some cores would stay idle.

use crate::transport::{
    failure_log::{ConnectionFailure, FailureLog},
    listener::{AcceptedSocket, ListenSocket, ListenerProtocol},
};
use crossbeam_utils::CachePadded;
use runtime::executor::round_trip_time;
use socket2::{SockRef, TcpKeepalive};
use std::{
    io,
    net::TcpStream,
    os::fd::AsFd,
    sync::{
        Arc,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
    time::Duration,
};
use tokio::{
    net::{TcpListener, UnixListener},
    sync::watch,
};

/// After this time without data the kernel checks whether the client still exists.
const KEEPALIVE: Duration = Duration::from_secs(60);
/// A connection is closed if the client acknowledges no data for this long. gRPC connections have
/// HTTP/2 pings instead; HTTP/1 has none.
const HTTP_SEND_TIMEOUT: Duration = Duration::from_secs(60);
/// After a failed accept(2), for example because the process has no free descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);
/// A client within this time is in the same data center.
const NEAR_ROUND_TRIP_MAX: Duration = Duration::from_millis(2);

/// Distributes connections to the cores, and counts them.
#[derive(Clone)]
pub struct ConnectionBalancer {
    queues: Arc<[async_channel::Sender<AcceptedSocket>]>,
    open_by_core: Arc<[CachePadded<AtomicUsize>]>,
    totals: Arc<ConnectionTotals>,
}

/// The sockets that were given to one core.
pub type SocketQueue = async_channel::Receiver<AcceptedSocket>;

#[derive(Default)]
struct ConnectionTotals {
    connections_max: AtomicUsize,
    accepted: AtomicU64,
    refused: AtomicU64,
    failures: FailureLog,
    is_shedding: watch::Sender<bool>,
}

#[derive(Clone, Copy, Debug)]
pub struct ConnectionCounts {
    pub open: usize,
    pub open_max: usize,
    /// Given to a core since the start.
    pub accepted: u64,
    /// Closed because there were too many.
    pub refused: u64,
    /// Closed because of TLS or the client's certificate, or refused on the wrong port.
    pub handshake_failures: u64,
}

impl ConnectionBalancer {
    /// While this is set, gRPC clients are asked to connect again, perhaps to another node.
    pub fn set_shedding(&self, is_shedding: bool) {
        self.totals.is_shedding.send_replace(is_shedding);
    }

    pub(crate) fn shedding(&self) -> watch::Receiver<bool> {
        self.totals.is_shedding.subscribe()
    }

    /// Returns the balancer and the queue of each core. The queues are unbounded because the number
    /// of open connections is limited, and that includes connections in a queue. HTTP/1 clients
    /// open a hundred connections at once.
    pub fn new(cores: u16, connections_max: usize) -> (Self, Vec<SocketQueue>) {
        let (senders, receivers): (Vec<_>, Vec<_>) =
            (0..cores).map(|_| async_channel::unbounded()).unzip();
        let counts = (0..cores).map(|_| CachePadded::default()).collect();
        let balancer =
            Self { queues: senders.into(), open_by_core: counts, totals: Arc::default() };
        balancer.set_connections_max(connections_max);
        (balancer, receivers)
    }

    /// Changes the limit. Open connections stay open.
    pub fn set_connections_max(&self, connections_max: usize) {
        self.totals.connections_max.store(connections_max, Ordering::Relaxed);
    }

    /// Gives a connection to the core with the fewest, or closes it if there are too many.
    pub(crate) fn assign_to_core(&self, socket: AcceptedSocket) {
        let loads = self.open_by_core.iter().map(|count| count.load(Ordering::Relaxed));
        let Some((core, _)) = loads.clone().enumerate().min_by_key(|(_, load)| *load) else {
            return;
        };
        let limit = self.totals.connections_max.load(Ordering::Relaxed);
        if loads.sum::<usize>() >= limit {
            self.totals.refused.fetch_add(1, Ordering::Relaxed);
            let (client, why) = (socket.peer_address(), format!("the limit is {limit}"));
            self.failure_log().log(ConnectionFailure::TooManyConnections, client, &why);
            return;
        }
        self.open_by_core[core].fetch_add(1, Ordering::Relaxed);
        if self.queues[core].try_send(socket).is_err() {
            self.open_by_core[core].fetch_sub(1, Ordering::Relaxed);
            return; // the node is ending
        }
        self.totals.accepted.fetch_add(1, Ordering::Relaxed);
    }

    pub fn counts(&self) -> ConnectionCounts {
        ConnectionCounts {
            open: self.open_count(),
            open_max: self.totals.connections_max.load(Ordering::Relaxed),
            accepted: self.totals.accepted.load(Ordering::Relaxed),
            refused: self.totals.refused.load(Ordering::Relaxed),
            handshake_failures: self.totals.failures.failed_handshakes(),
        }
    }

    pub(crate) fn failure_log(&self) -> &FailureLog {
        &self.totals.failures
    }

    /// Open connections of each core.
    pub fn open_on_cores(&self) -> Vec<usize> {
        self.open_by_core.iter().map(|count| count.load(Ordering::Relaxed)).collect()
    }

    pub fn open_count(&self) -> usize {
        self.open_by_core.iter().map(|count| count.load(Ordering::Relaxed)).sum()
    }

    /// Ends the queues. The node also calls this when it stops, because the accepting task may be
    /// dropped before it does.
    pub fn close_queues(&self) {
        for queue in self.queues.iter() {
            queue.close();
        }
    }

    /// Called when a core has closed a connection.
    pub fn release(&self, core: u16) {
        self.open_by_core[usize::from(core)].fetch_sub(1, Ordering::Relaxed);
    }
}

/// A listening socket on the control runtime.
enum AsyncListener {
    Tcp(TcpListener),
    Unix(UnixListener),
}

impl AsyncListener {
    async fn accept_socket(&self, protocol: ListenerProtocol) -> io::Result<AcceptedSocket> {
        match self {
            Self::Tcp(listener) => {
                let stream = listener.accept().await?.0.into_std()?;
                if let Err(error) = set_socket_options(&stream, protocol) {
                    tracing::debug!(%error, "can't set socket options");
                }
                Ok(AcceptedSocket::new(stream, protocol, false))
            }
            Self::Unix(listener) => {
                let stream = listener.accept().await?.0.into_std()?;
                Ok(AcceptedSocket::new(stream, protocol, true))
            }
        }
    }
}

/// Accepts connections on one socket until the node drains.
pub async fn accept_connections(
    listen_socket: ListenSocket,
    protocol: ListenerProtocol,
    connections: ConnectionBalancer,
    mut draining: watch::Receiver<bool>,
) {
    let (listener, own_path) = match listen_socket {
        ListenSocket::Tcp(listener) => {
            // BBR halves what one CPU can send on a fast network, and a connection that has begun
            // with it stays paced. `ringforge doctor` reports if the kernel refuses this.
            let socket = SockRef::from(&listener);
            if socket.tcp_congestion().is_ok_and(|name| name.starts_with(b"bbr")) {
                drop(socket.set_tcp_congestion(b"cubic"));
            }
            (TcpListener::from_std(listener).map(AsyncListener::Tcp), None)
        }
        ListenSocket::Unix(listener, own_path) => {
            (UnixListener::from_std(listener).map(AsyncListener::Unix), own_path)
        }
    };
    let listener = match listener {
        Ok(listener) => listener,
        Err(error) => return tracing::error!(%error, "can't serve the listener"),
    };
    loop {
        let socket = tokio::select! {
            biased;
            _ = draining.wait_for(|draining| *draining) => break,
            socket = listener.accept_socket(protocol) => socket,
        };
        match socket {
            Ok(socket) => connections.assign_to_core(socket),
            Err(error) => {
                tracing::warn!(%error, "can't accept a connection");
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
    drop(own_path);
    connections.close_queues();
}

fn set_socket_options(stream: &TcpStream, protocol: ListenerProtocol) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let socket = SockRef::from(stream);
    socket.set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEPALIVE))?;
    if protocol == ListenerProtocol::Http {
        socket.set_tcp_user_timeout(Some(HTTP_SEND_TIMEOUT))?;
    }
    // Cubic collapses on a long line that loses packets. If the kernel refuses BBR, it stays.
    match round_trip_time(stream.as_fd()) {
        Some(time) if time >= NEAR_ROUND_TRIP_MAX => socket.set_tcp_congestion(b"bbr"),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::net::UnixStream;

    #[test]
    fn connections_wait_for_a_busy_core_up_to_the_limit() {
        let (connections, arriving) = ConnectionBalancer::new(2, 500);
        let peers: Vec<_> = (0..600)
            .map(|_| {
                let (near, far) = UnixStream::pair().unwrap();
                connections.assign_to_core(AcceptedSocket::new(far, ListenerProtocol::Http, true));
                near
            })
            .collect();
        assert_eq!(connections.open_on_cores(), [250, 250]);
        assert!(arriving.iter().all(|core| core.len() == 250));
        let counts = connections.counts();
        assert_eq!((counts.accepted, counts.refused), (500, 100));
        drop(peers);
    }
}
