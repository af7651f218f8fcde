//! Turns an accepted socket into a connection, with a TLS handshake where TLS is set. The number of
//! handshakes is limited, so that slow or hostile clients do not lock out others.

use crate::{
    tls::{ClientCertificate, Tls, TlsConfigs},
    transport::{
        accept::ConnectionBalancer,
        failure_log::ConnectionFailure,
        listener::{AcceptedSocket, ListenerProtocol},
        page_gateway::PageGateway,
        socket::{ConnectionSocket, CoreSocket, FirstByte},
        tls_socket::{HandshakeError, TlsSocket},
    },
};
use futures_util::future::{Either, select};
use protocol::pinned_ca::ALPN_GRPC;
use runtime::{executor::CoreStream, timers::Timers};
use rustls::{Error, pki_types::UnixTime};
use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    future::poll_fn,
    net::SocketAddr,
    pin::pin,
    rc::Rc,
    time::Duration,
};
use tokio::sync::oneshot;

/// How long the node waits for a rejected client to read the reason.
const REJECTION_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Clone)]
pub struct HandshakeConfig {
    /// `None` to serve without TLS.
    pub tls: Option<Tls>,
    /// For each core. One more ends the oldest.
    pub handshakes_max: usize,
    /// `None` if the gRPC port serves no pages.
    pub pages: Option<PageGateway>,
}

pub(crate) struct EstablishedConnection {
    pub socket: ConnectionSocket,
    /// If an authority of the settings has signed it.
    pub certificate: Option<ClientCertificate>,
    /// `None` on a Unix socket, and if the client has already disconnected.
    pub client_address: Option<SocketAddr>,
    /// Whether the first byte of a plaintext connection belongs to TLS.
    pub(crate) first_byte: Rc<FirstByte>,
}

pub(crate) struct CoreHandshakes {
    config: HandshakeConfig,
    balancer: ConnectionBalancer,
    alarms: Timers,
    /// Handshakes in progress by age. Dropping the sender ends the handshake.
    open: RefCell<BTreeMap<u64, oneshot::Sender<()>>>,
    next_id: Cell<u64>,
}

impl CoreHandshakes {
    pub(crate) fn new(
        config: HandshakeConfig,
        balancer: ConnectionBalancer,
        timers: Timers,
    ) -> Self {
        Self { config, balancer, alarms: timers, open: RefCell::default(), next_id: Cell::new(0) }
    }

    /// Returns the connection, or `None` if the handshake fails or takes longer than `timeout`.
    pub(crate) async fn establish(
        &self,
        socket: AcceptedSocket,
        timeout: Duration,
    ) -> Option<EstablishedConnection> {
        let client = socket.peer_address();
        let AcceptedSocket { socket, protocol, is_unix } = socket;
        let stream = CoreStream::new(socket.into())
            .inspect_err(|error| tracing::warn!(%error, "a connection could not be registered"))
            .ok()?;
        let first = Rc::new(FirstByte::default());
        let Some(tls) = self.config.tls.as_ref().filter(|_| !is_unix) else {
            let wire =
                ConnectionSocket::Plaintext(CoreSocket::for_plaintext(stream, first.clone()));
            return Some(EstablishedConnection {
                socket: wire,
                certificate: None,
                client_address: client,
                first_byte: first,
            });
        };
        let tls_configs = tls.current_configs();
        let is_only_grpc = protocol == ListenerProtocol::Grpc && self.config.pages.is_none();
        let server = if is_only_grpc { &tls_configs.grpc } else { &tls_configs.http };
        let tls_socket = TlsSocket::new(CoreSocket::new(stream), server.clone());
        let mut tls_socket = Box::new(tls_socket.ok()?);
        let refusal = match self.run_handshake(&mut tls_socket, timeout).await? {
            Ok(()) => match check_client_certificate(&tls_socket, &tls_configs, is_only_grpc) {
                Ok(certificate) => {
                    let wire = ConnectionSocket::Tls(tls_socket);
                    return Some(EstablishedConnection {
                        socket: wire,
                        certificate,
                        client_address: client,
                        first_byte: first,
                    });
                }
                Err(error) => HandshakeError::Tls(error),
            },
            Err(refusal) => refusal,
        };
        self.reject_client(tls_socket, client, &refusal).await;
        None
    }

    /// `None` if the handshake was ended by a timeout or by newer handshakes.
    async fn run_handshake(
        &self,
        tls_socket: &mut TlsSocket,
        timeout: Duration,
    ) -> Option<HandshakeResult> {
        let (id, ended) = self.register_handshake();
        let handshake = poll_fn(|cx| tls_socket.poll_handshake(cx));
        let timeout = pin!(self.alarms.sleep(timeout));
        let outcome = match select(pin!(handshake), select(ended, timeout)).await {
            Either::Left((outcome, _)) => Some(outcome),
            Either::Right(_) => {
                tracing::debug!("a TLS handshake timed out, or was dropped for a newer one");
                None
            }
        };
        self.open.borrow_mut().remove(&id);
        outcome
    }

    /// Adds a handshake, and ends the oldest if there are too many.
    fn register_handshake(&self) -> (u64, oneshot::Receiver<()>) {
        let (sender, ended) = oneshot::channel();
        let id = self.next_id.replace(self.next_id.get() + 1);
        let mut open = self.open.borrow_mut();
        open.insert(id, sender);
        if open.len() > self.config.handshakes_max {
            open.pop_first();
        }
        (id, ended)
    }

    /// Tells the client the reason, and logs it.
    async fn reject_client(
        &self,
        mut tls_socket: Box<TlsSocket>,
        client: Option<SocketAddr>,
        error: &HandshakeError,
    ) {
        let log = self.balancer.failure_log();
        match error {
            // Port scanners and health checks connect and leave.
            HandshakeError::ConnectionLost(error) => {
                return tracing::debug!(%error, "a TLS handshake was interrupted");
            }
            HandshakeError::NotTls => {
                return log.log(ConnectionFailure::PlaintextOnTls, client, "");
            }
            HandshakeError::Tls(error) => {
                log.log(ConnectionFailure::HandshakeFailed, client, &error.to_string())
            }
        }
        let rejection = poll_fn(|cx| tls_socket.poll_reject(cx));
        select(pin!(rejection), pin!(self.alarms.sleep(REJECTION_TIMEOUT))).await;
    }

    /// Logs a failure if a client has used TLS on a plaintext connection.
    pub(crate) fn log_tls_on_plaintext(&self, first: &FirstByte, client: Option<SocketAddr>) {
        if first.is_tls.get() {
            self.balancer.failure_log().log(ConnectionFailure::TlsOnPlaintext, client, "");
        }
    }
}

type HandshakeResult = Result<(), HandshakeError>;

/// Checks protocol and certificate after the handshake.
fn check_client_certificate(
    tls_socket: &TlsSocket,
    tls_configs: &TlsConfigs,
    is_only_grpc: bool,
) -> Result<Option<ClientCertificate>, Error> {
    let session = tls_socket.session();
    // HTTP/1 clients may leave out ALPN.
    if is_only_grpc && session.alpn_protocol() != Some(ALPN_GRPC) {
        return Err(Error::NoApplicationProtocol);
    }
    let chain = session.peer_certificates().unwrap_or_default();
    tls_configs.client_checker.check_chain(chain, UnixTime::now())
}

#[cfg(test)]
mod tests {
    use super::*;
    use runtime::{
        Env,
        executor::{IoBackend, spawn_executor},
    };
    use tokio::sync::oneshot::error::TryRecvError;

    #[test]
    fn a_new_handshake_ends_the_oldest() {
        let core = spawn_executor("core", IoBackend::IoUring, None, || async {
            let (balancer, _queues) = ConnectionBalancer::new(1, 10);
            let config = HandshakeConfig { tls: None, handshakes_max: 2, pages: None };
            let handshakes = CoreHandshakes::new(config, balancer, Env::real().timers.clone());
            let mut begun: Vec<_> = (0..3).map(|_| handshakes.register_handshake()).collect();
            let mut state = |at: usize| begun[at].1.try_recv();
            assert_eq!(state(0), Err(TryRecvError::Closed));
            assert_eq!(state(1), Err(TryRecvError::Empty));
            assert_eq!(state(2), Err(TryRecvError::Empty));
            // A finished handshake makes room as well.
            handshakes.open.borrow_mut().remove(&1);
            begun.push(handshakes.register_handshake());
            assert_eq!(begun[2].1.try_recv(), Err(TryRecvError::Empty));
        });
        core.unwrap().join().unwrap();
    }
}
