//! Connections of clients: listening sockets, TLS, HTTP. It does not know what is sent over them.
//!
//! `accept` gives sockets to the cores. On each core `server` runs `handshake` for every socket,
//! and then `grpc_connection` or, for the HTTP cache, `http_connection`. `page_gateway` takes the
//! requests of browsers. `client` connects to other servers.

pub(crate) mod accept;
pub(crate) mod connection_config;
pub(crate) mod control_timer;
pub(crate) mod failure_log;
pub mod grpc_connection;
pub(crate) mod handshake;
pub mod http_client;
pub mod http_connection;
pub(crate) mod idle;
pub(crate) mod listener;
pub mod page_gateway;
pub(crate) mod server;
pub mod socket;
pub mod tls_socket;
pub(crate) mod write_buffer;
pub(crate) mod wrong_port;

pub use crate::transport::{
    accept::{ConnectionBalancer, ConnectionCounts, SocketQueue, accept_connections},
    connection_config::{ConnectionConfig, CoreBufferLimits, PeerTimeouts},
    control_timer::ControlTimer,
    handshake::HandshakeConfig,
    listener::{ListenSocket, ListenerProtocol},
    server::{ConnectionTimers, CoreListener, ProtocolServices, serve_connections},
    wrong_port::ServedPorts,
};
