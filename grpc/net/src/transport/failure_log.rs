//! Logs connections that fail, at most once a minute for each kind of failure: a misconfigured
//! client tries again and again, and must not fill the disk with log lines.

use base::log_limiter::LogLimiter;
use std::{
    fmt,
    net::SocketAddr,
    sync::atomic::{AtomicU64, Ordering},
    time::{Duration, Instant},
};

#[derive(Clone, Copy, Debug)]
pub(crate) enum ConnectionFailure {
    /// The client does not use TLS where the node requires it.
    PlaintextOnTls,
    /// The client uses TLS where the node does not.
    TlsOnPlaintext,
    /// Handshake or certificate are invalid.
    HandshakeFailed,
    /// A client of HTTP/1 uses the port of gRPC.
    Http1OnGrpc,
    /// A gRPC client uses the port of the HTTP cache.
    GrpcOnHttp,
    /// The node has closed a connection that violates HTTP.
    InvalidConnection,
    /// The node has reset a stream that violates HTTP/2.
    InvalidRequest,
    TooManyConnections,
    TooManyStreams,
    HeadersTooLarge,
    /// The node has closed a connection whose incomplete requests held memory that others needed.
    TooSlow,
}

impl ConnectionFailure {
    const COUNT: usize = 11;
    /// The kinds with which a connection fails before it speaks the protocol of its port.
    const OF_HANDSHAKES: [Self; 5] = [
        Self::PlaintextOnTls,
        Self::TlsOnPlaintext,
        Self::HandshakeFailed,
        Self::Http1OnGrpc,
        Self::GrpcOnHttp,
    ];

    const fn log_message(self) -> &'static str {
        match self {
            Self::PlaintextOnTls => {
                "a client without TLS was refused: use grpcs:// on the client (this node has \
                 tls.certificate)"
            }
            Self::TlsOnPlaintext => {
                "a client with TLS was refused: use grpc:// on the client, or set tls.certificate \
                 and tls.key on this node"
            }
            Self::HandshakeFailed => "a TLS handshake failed",
            Self::Http1OnGrpc => {
                "a client sent HTTP/1 to the gRPC port: point it at http.listen, or use grpc:// \
                 instead of http://"
            }
            Self::GrpcOnHttp => {
                "a client sent gRPC to the HTTP cache port: point it at server.listen"
            }
            Self::InvalidConnection => "a connection was closed after a protocol error",
            Self::InvalidRequest => "a request was reset after a protocol error",
            Self::TooManyConnections => {
                "a connection was refused: too many are open (server.connections_max)"
            }
            Self::TooManyStreams => {
                "a request was refused: its connection has too many open streams \
                 (server.streams_max)"
            }
            Self::HeadersTooLarge => {
                "a request was refused: its headers are larger than server.header_bytes_max"
            }
            Self::TooSlow => {
                "a connection was closed: it sent its large requests too slowly while others \
                 waited for memory (limits.memory_bytes_max)"
            }
        }
    }
}

/// Counts failures by kind. All cores share it.
pub(crate) struct FailureLog {
    started: Instant,
    by_kind: [FailureCount; ConnectionFailure::COUNT],
}

#[derive(Default)]
struct FailureCount {
    limiter: LogLimiter,
    total: AtomicU64,
}

impl Default for FailureLog {
    fn default() -> Self {
        Self { started: Instant::now(), by_kind: Default::default() }
    }
}

impl FailureLog {
    /// Logs a failure, or only counts it if the last line is less than a minute old.
    pub(crate) fn log(&self, failure: ConnectionFailure, client: Option<SocketAddr>, why: &str) {
        let Some(untold) = self.unlogged_if_due(failure, self.started.elapsed()) else {
            let client = client.map(tracing::field::display);
            return tracing::debug!(client, why, "{}", failure.log_message());
        };
        let untold = Some(untold).filter(|&count| count > 0);
        let client = client.as_ref().map_or(&"?" as &dyn fmt::Display, |client| client);
        tracing::warn!(%client, why, untold, "{}", failure.log_message());
    }

    pub(crate) fn failed_handshakes(&self) -> u64 {
        let counts = ConnectionFailure::OF_HANDSHAKES.map(|kind| &self.by_kind[kind as usize]);
        counts.iter().map(|count| count.total.load(Ordering::Relaxed)).sum()
    }

    /// Failures since the last line, if a line may be logged now.
    fn unlogged_if_due(&self, failure: ConnectionFailure, now: Duration) -> Option<u64> {
        let line = &self.by_kind[failure as usize];
        line.total.fetch_add(1, Ordering::Relaxed);
        line.limiter.admit(now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repeated_failure_is_logged_once_a_minute_with_its_count() {
        let complaints = FailureLog::default();
        for (seconds, failure, expect) in [
            (0, ConnectionFailure::HandshakeFailed, Some(0)),
            (1, ConnectionFailure::HandshakeFailed, None),
            (2, ConnectionFailure::PlaintextOnTls, Some(0)),
            (59, ConnectionFailure::HandshakeFailed, None),
            (60, ConnectionFailure::HandshakeFailed, Some(2)),
            (61, ConnectionFailure::TlsOnPlaintext, Some(0)),
            (62, ConnectionFailure::InvalidRequest, Some(0)),
            (119, ConnectionFailure::HandshakeFailed, None),
            (500, ConnectionFailure::HandshakeFailed, Some(1)),
        ] {
            let told = complaints.unlogged_if_due(failure, Duration::from_secs(seconds));
            assert_eq!(told, expect, "{failure:?} at {seconds} s");
        }
        assert_eq!(complaints.failed_handshakes(), 8);
    }
}
