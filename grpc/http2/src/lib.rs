//! An HTTP/2 server for few long connections with many small gRPC calls, and a client for short
//! calls between nodes ([`Client`]).
//!
//! [`Connection`] is polled by the socket's owner, on one thread. It serves requests through a
//! [`Service`]: complete requests with complete responses need no allocation for headers; all
//! others use the types of the `http` crates.

mod call;
mod client;
mod connection;
mod frame;
mod hpack;
mod output;
mod request;
mod request_body;
mod service;
mod streams;
mod wire;

pub use crate::{
    client::{CallReply, Client},
    connection::{
        Activity, ClientState, Config, Connection, ConnectionError, Socket, StreamError,
        distance::DistantWindows,
        flow_control::{CONNECTION_CREDIT_BYTES, WindowBudget},
    },
    frame::ErrorCode,
    hpack::{Decoder, InvalidBlock, encode::HeaderBlock},
    request::{Head, VaryingValues},
    request_body::{LowWatermark, RequestBody, RequestCancelled},
    service::{Reply, Service, WholeReply, WholeRequest, WholeRequests},
};

#[cfg(test)]
mod tests;
