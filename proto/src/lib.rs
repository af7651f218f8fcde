//! Messages, clients and servers of all protocols, generated from the `.proto` files beside this
//! crate, and the little that all their users share.

mod wire {
    #![expect(clippy::all, reason = "generated")]
    include!(concat!(env!("OUT_DIR"), "/wire.rs"));
}

pub mod any;
pub mod bounded;
pub mod execution;
pub mod message_fields;
pub mod tree;

pub use wire::{
    blaze::worker,
    build::bazel::{
        remote::{asset::v1 as asset, execution::v2 as reapi, logstream::v1 as logstream},
        semver,
    },
    build_event_stream as bep,
    buildbarn::remoteworker as remote_worker,
    google::{bytestream, devtools::build::v1 as bes, longrunning, rpc},
    opentelemetry::proto::collector::trace::v1 as otlp,
    ringforge::v1 as node,
};

/// Every file compiled, encoded as a `google.protobuf.FileDescriptorSet`: what reflection serves.
pub const FILE_DESCRIPTOR_SET: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));

impl node::ResultWriter {
    /// Removes what only administrators may see.
    pub fn hide_callers(&mut self) {
        self.caller.clear();
        self.worker_caller.clear();
    }
}
