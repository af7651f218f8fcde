//! Parts of the protocols that services, HTTP cache, upstream and cluster share: resource names,
//! error statuses, deadlines, message framing, compression.

pub(crate) mod connection_memory;
pub(crate) mod deadline;
pub(crate) mod error_status;
pub(crate) mod grpc_compression;
pub(crate) mod grpc_messages;
pub(crate) mod grpc_reply;
pub(crate) mod message_fields;
pub(crate) mod packed_digests;
pub(crate) mod reapi;
pub(crate) mod reply_message;
pub(crate) mod resource_name;
pub(crate) mod status_headers;
pub(crate) mod zstd_frame_start;
pub(crate) mod zstd_stream;
