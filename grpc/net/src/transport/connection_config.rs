//! What a client may do with a connection, and how long it may be silent. The constants limit the
//! memory that clients can use.

use crate::transport::wrong_port::ServedPorts;
use std::time::Duration;

/// Bytes that a client may send on one stream before the node reads them. On the gRPC port, a
/// stream's window grows to this size only while its call reads on.
pub(crate) const STREAM_WINDOW_BYTES: u32 = 4 << 20;
/// Most object files then take one round trip, and a stream carries 1.7 Gbit/s at 150 ms.
pub(crate) const DISTANT_WINDOWS: http2::DistantWindows = http2::DistantWindows {
    round_trip_min: Duration::from_millis(15),
    initial_extra: 256 << 10,
    stream_window_max: 32 << 20,
};
/// The window for all streams of a connection. On the gRPC port, this limits their growth.
pub(crate) const CONNECTION_WINDOW_BYTES: u32 = 64 << 20;
/// The initial windows of all streams of a gRPC connection together: what calls that wait for
/// memory can have buffered.
const INITIAL_WINDOWS_BYTES: u32 = 128 << 20;
/// HTTP/2's default window. Clients use it until they have the node's settings.
const INITIAL_WINDOW_BYTES_MIN: u32 = 64 << 10;
/// Far below HTTP/2's limit of 2 GiB. Reached with more than 15,000 streams.
const GRPC_CONNECTION_WINDOW_BYTES_MAX: u32 = 1 << 30;
/// Clients that respect it send large blobs in fewer frames.
pub(crate) const FRAME_BYTES_MAX: u32 = 256 << 10;
/// Streams that a client may open and reset before they are served. More close the connection
/// (CVE-2023-44487). An interrupted build resets all its open streams.
pub(crate) const RESET_STREAMS_MAX: usize = 256;

/// The bytes that the requests of all gRPC connections of a core may have in memory.
#[derive(Clone, Copy, Debug)]
pub struct CoreBufferLimits {
    /// Large messages from clients, and as many from other nodes.
    pub message_bytes: usize,
    /// The initial windows of calls that wait for that memory.
    pub waiting_bytes: usize,
    /// The growth of windows beyond their initial size.
    pub window_growth_bytes: usize,
}

impl CoreBufferLimits {
    #[cfg(test)]
    pub(crate) const FOR_TESTS: Self =
        Self { message_bytes: 1 << 30, waiting_bytes: 1 << 30, window_growth_bytes: 1 << 30 };
}

#[derive(Clone, Copy, Debug)]
pub struct ConnectionConfig {
    /// For each connection.
    pub streams_max: u32,
    /// For each request.
    pub header_bytes_max: u32,
    /// For each request message. The memory of a connection is a multiple of it.
    pub message_bytes_max: usize,
    pub buffers: CoreBufferLimits,
    /// After this time clients are asked to reconnect; zero for never.
    pub age_max: Duration,
    /// How long connections may stay open while the node drains.
    pub drain_grace: Duration,
    pub timeouts: PeerTimeouts,
    /// For clients that use the wrong one.
    pub ports: ServedPorts,
}

impl ConnectionConfig {
    /// The window of a new stream on the gRPC port.
    pub(crate) fn initial_stream_window(&self) -> u32 {
        let share = INITIAL_WINDOWS_BYTES / self.streams_max.max(1);
        share.clamp(INITIAL_WINDOW_BYTES_MIN, STREAM_WINDOW_BYTES)
    }

    /// The window of a gRPC connection. It holds the windows of all its streams.
    pub(crate) fn grpc_connection_window(&self) -> u32 {
        let initial = self.initial_stream_window().saturating_mul(self.streams_max);
        let all = initial.saturating_add(CONNECTION_WINDOW_BYTES + http2::CONNECTION_CREDIT_BYTES);
        all.min(GRPC_CONNECTION_WINDOW_BYTES_MAX)
    }

    /// When a new connection is asked to close: up to a tenth before `age_max`, so that clients
    /// that connected together do not reconnect together.
    pub(crate) fn jittered_age(&self) -> Option<Duration> {
        if self.age_max.is_zero() {
            return None;
        }
        let [random, ..] = uuid::Uuid::new_v4().into_bytes();
        Some(self.age_max - self.age_max / 10 * u32::from(random) / u32::from(u8::MAX))
    }
}

/// Timeouts for clients that send nothing. A connected idle client costs little and may stay. A
/// client that is gone, or that only blocks a place, may not.
#[derive(Clone, Copy, Debug)]
pub struct PeerTimeouts {
    /// For the TLS handshake.
    pub handshake: Duration,
    /// For the first request of a connection.
    pub(crate) first_request: Duration,
    /// Between two HTTP/2 pings.
    pub(crate) ping_interval: Duration,
    /// For the answer to a ping.
    pub(crate) ping_timeout: Duration,
}

impl PeerTimeouts {
    pub const DEFAULT: Self = Self {
        handshake: Duration::from_secs(10),
        first_request: Duration::from_secs(60),
        ping_interval: Duration::from_secs(60),
        ping_timeout: Duration::from_secs(20),
    };
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    fn config(streams_max: u32, age_max: Duration) -> ConnectionConfig {
        ConnectionConfig {
            streams_max,
            header_bytes_max: 1 << 10,
            message_bytes_max: 1 << 20,
            buffers: CoreBufferLimits::FOR_TESTS,
            age_max,
            drain_grace: Duration::ZERO,
            timeouts: PeerTimeouts::DEFAULT,
            ports: ServedPorts::default(),
        }
    }

    #[test]
    fn the_connection_window_holds_the_windows_of_all_streams() {
        for (streams, initial) in [(1, 4 << 20), (128, 1 << 20), (1024, 128 << 10), (9000, 1 << 16)]
        {
            let config = config(streams, Duration::ZERO);
            assert_eq!(config.initial_stream_window(), initial, "{streams}");
            let all = streams * initial + CONNECTION_WINDOW_BYTES;
            assert!(config.grpc_connection_window() > all, "{streams}");
        }
        assert!(config(100_000, Duration::ZERO).grpc_connection_window() < 1 << 31);
    }

    #[test]
    fn ages_differ_and_stay_within_a_tenth_of_the_limit() {
        assert_eq!(config(1, Duration::ZERO).jittered_age(), None);
        let config = config(1, Duration::from_secs(100));
        let ages: BTreeSet<_> = (0..100).map(|_| config.jittered_age().unwrap()).collect();
        assert!(ages.len() > 1);
        assert!(ages.iter().all(|age| (Duration::from_secs(90)..=config.age_max).contains(age)));
    }
}
