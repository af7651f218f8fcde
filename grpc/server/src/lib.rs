//! What a node serves: the gRPC services, the HTTP cache, metrics and status pages.

#![expect(missing_docs, reason = "used only by the binary; a comment must add to the name")]

mod atomic_file;
mod blocking;
pub mod builds;
pub mod core_server;
pub mod findings;
pub mod http;
pub mod invocations;
pub mod metrics;
pub mod profile;
mod recall;
pub mod services;
pub mod status_page;
