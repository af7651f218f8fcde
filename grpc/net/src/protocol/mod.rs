//! Parts of the protocols that services, HTTP cache, upstream and cluster share: resource names,
//! error statuses, deadlines, message framing, compression.

pub mod call_order;
pub mod connection_memory;
pub mod deadline;
pub mod encoded_message;
pub mod error_status;
pub mod grpc_compression;
pub mod grpc_messages;
pub mod grpc_reply;
pub mod packed_digests;
pub mod reapi;
pub mod resource_name;
pub mod status_headers;
pub mod zstd_frame_start;
pub mod zstd_stream;
