//! The parts of gRPC that only servers need: deadlines, message framing, compression and replies.

pub mod call_order;
pub mod connection_memory;
pub mod deadline;
pub mod encoded_message;
pub mod grpc_compression;
pub mod grpc_messages;
pub mod grpc_reply;
pub mod packed_digests;
pub mod status_headers;
