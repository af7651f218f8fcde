//! An HTTP/2 client that does what a load generator needs and no more: many gRPC calls on one
//! connection without TLS, at a fraction of the CPU time of the servers that it measures. It is
//! written for this purpose alone, so that no server is measured with its own code.

mod call;
mod connection;
mod frames;
mod headers;
mod huffman;
mod metadata;

pub(crate) use crate::http2::{
    call::Call,
    connection::{CallSpacing, Http2Connection},
};
