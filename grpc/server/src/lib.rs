//! What a node serves to clients: the gRPC services and the HTTP cache, with their metrics.

#![expect(missing_docs, reason = "used only by the binary; a comment must add to the name")]

pub mod core_server;
pub mod http;
pub mod metrics;
pub mod services;
