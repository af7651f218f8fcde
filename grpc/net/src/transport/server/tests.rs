//! Clients that connect and then fall silent.

use crate::{
    tls::{Tls, tests::open_test_tls},
    transport::{PeerTimeouts, ServedPorts, server::*},
};
use bytes::Bytes;
use futures_util::future::{LocalBoxFuture, pending};
use http_body_util::Empty;
use hyper::{body::Incoming, service::Service};
use runtime::{
    Env,
    executor::{IoBackend, spawn_executor},
};
use std::{
    convert::Infallible,
    io::{Read, Write},
    net::{TcpListener, TcpStream},
    thread,
    time::Duration,
};

/// Never replies.
#[derive(Clone)]
struct SilentService;

impl Service<http::Request<Incoming>> for SilentService {
    type Response = http::Response<Empty<Bytes>>;
    type Error = Infallible;
    type Future = LocalBoxFuture<'static, Result<Self::Response, Infallible>>;

    fn call(&self, _: http::Request<Incoming>) -> Self::Future {
        Box::pin(pending())
    }
}

impl http2::Service for SilentService {
    type Body = Empty<Bytes>;

    fn call(
        &self,
        _: http::Request<http2::RequestBody>,
    ) -> LocalBoxFuture<'static, http::Response<Empty<Bytes>>> {
        Box::pin(pending())
    }

    fn prepare(&self, _: &mut http2::Head) -> http2::WholeRequests {
        http2::WholeRequests::Never
    }

    fn call_whole(
        &self,
        _: http2::WholeRequest,
    ) -> LocalBoxFuture<'static, http2::Reply<Empty<Bytes>>> {
        Box::pin(pending())
    }
}

/// A test fails if the node takes longer to close a connection.
const LONG: Duration = Duration::from_secs(120);
const SHORT: Duration = Duration::from_millis(50);

const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
/// POST / of http://x, on stream 1.
const HTTP2_REQUEST: &[u8] = b"\0\0\x06\x01\x04\0\0\0\x01\x83\x86\x84\x41\x01x";

/// Whether the node closes the connection of a client that sends these bytes and then nothing.
fn is_hung_up_on(
    bytes: &[&[u8]],
    timeouts: PeerTimeouts,
    (port, tls): (ListenerProtocol, Option<Tls>),
) -> bool {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
    let control = ControlTimer::new(runtime.handle().clone());
    let (end, ended) = tokio::sync::oneshot::channel::<()>();
    let clock = thread::spawn(move || runtime.block_on(ended));
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let mut peer = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    // Before the node may close the connection, which would then be reset.
    bytes.iter().for_each(|bytes| peer.write_all(bytes).unwrap());
    let (connections, mut queues) = ConnectionBalancer::new(1, 1);
    connections.assign_to_core(AcceptedSocket::new(listener.accept().unwrap().0, port, false));
    connections.close_queues();
    let opening = HandshakeConfig { tls, handshakes_max: 1, pages: None };
    let accepted = CoreListener {
        core: 0,
        sockets: queues.remove(0),
        balancer: connections,
        handshake: opening,
    };
    let grace = Duration::from_millis(1);
    let config = ConnectionConfig {
        streams_max: 10,
        header_bytes_max: 10_000,
        message_bytes_max: 1 << 20,
        buffers: crate::transport::CoreBufferLimits::FOR_TESTS,
        age_max: Duration::ZERO,
        drain_grace: grace,
        timeouts,
        ports: ServedPorts::default(),
    };
    let (draining, drain) = watch::channel(false);
    let core = spawn_executor("core", IoBackend::IoUring, None, move || async move {
        let queue = accepted.balancer.clone();
        let timers = Env::real().timers.clone();
        let timer = ConnectionTimers { hyper: control, alarms: timers.clone() };
        let served = async {
            serve_connections(
                accepted,
                config,
                drain,
                timer,
                ProtocolServices { grpc: SilentService, http: SilentService },
            )
            .await;
            while queue.open_count() > 0 {
                timers.sleep(SHORT).await;
            }
        };
        select(pin!(served), pin!(timers.run())).await;
    })
    .unwrap();
    peer.set_read_timeout(Some(LONG)).unwrap();
    let closed = peer.read_to_end(&mut Vec::new()).is_ok();
    drop((peer, draining));
    core.join().unwrap();
    drop(end);
    let _ = clock.join().unwrap();
    closed
}

#[test]
fn a_connection_without_a_request_is_closed() {
    let timeouts = PeerTimeouts {
        handshake: LONG,
        first_request: SHORT,
        ping_interval: LONG,
        ping_timeout: LONG,
    };
    for bytes in [&[][..], &[HTTP2_PREFACE]] {
        assert!(is_hung_up_on(bytes, timeouts, (ListenerProtocol::Grpc, None)), "{bytes:?}");
    }
}

#[test]
fn an_http_connection_without_a_complete_request_is_closed() {
    let timeouts = PeerTimeouts {
        handshake: LONG,
        first_request: SHORT,
        ping_interval: LONG,
        ping_timeout: LONG,
    };
    for bytes in [&b""[..], b"GET", b"GET / HTTP/1.1\r\nHost: x\r\nA: ", HTTP2_PREFACE] {
        assert!(is_hung_up_on(&[bytes], timeouts, (ListenerProtocol::Http, None)), "{bytes:?}");
    }
}

#[test]
fn a_client_that_answers_no_ping_is_disconnected_during_a_request() {
    let timeouts = PeerTimeouts {
        handshake: LONG,
        first_request: LONG,
        ping_interval: SHORT,
        ping_timeout: SHORT,
    };
    assert!(is_hung_up_on(
        &[HTTP2_PREFACE, HTTP2_REQUEST],
        timeouts,
        (ListenerProtocol::Grpc, None)
    ));
}

#[test]
fn a_stalled_handshake_is_closed() {
    let (tls, _files) = open_test_tls();
    let timeouts = PeerTimeouts {
        handshake: SHORT,
        first_request: LONG,
        ping_interval: LONG,
        ping_timeout: LONG,
    };
    // An incomplete TLS record.
    for bytes in [&b""[..], b"\x16", b"\x16\x03\x01\x02\x00\x01"] {
        assert!(
            is_hung_up_on(&[bytes], timeouts, (ListenerProtocol::Grpc, Some(tls.clone()))),
            "{bytes:?}"
        );
    }
}

#[test]
fn a_client_with_the_wrong_protocol_is_disconnected_at_once() {
    let (tls, _files) = open_test_tls();
    let timeouts = PeerTimeouts {
        handshake: LONG,
        first_request: LONG,
        ping_interval: LONG,
        ping_timeout: LONG,
    };
    assert!(is_hung_up_on(&[HTTP2_PREFACE], timeouts, (ListenerProtocol::Grpc, Some(tls))));
    assert!(is_hung_up_on(
        &[b"\x16\x03\x01\x02\x00\x01"],
        timeouts,
        (ListenerProtocol::Grpc, None)
    ));
}
