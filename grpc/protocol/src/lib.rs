//! What nodes and their clients share to call each other: statuses, resource names, compression,
//! certificates, invitations, connections, and the client of a REAPI cache. It builds on any
//! system.

#![expect(missing_docs, reason = "used only by the binary; a comment must add to the name")]

pub mod connection;
pub mod error_status;
pub mod framing;
pub mod headers;
pub mod invitation;
pub mod pem_files;
pub mod pinned_ca;
pub mod reapi;
pub mod reapi_client;
pub mod resource_name;
pub mod token_format;
pub mod zstd_frame_start;
pub mod zstd_stream;
