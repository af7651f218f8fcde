//! Blobs and action results on disk.
//!
//! The digests are divided into ranges. One CPU core alone reads and writes a range, and has a
//! shard of it on each disk (`shard_set`). A request takes this way:
//!
//! 1. [`Store`] (`handle.rs`) finds the core that owns the digest (`request_routing.rs`). If the
//!    calling thread runs that core, it calls the `shard` directly (`local_core.rs`), and a request
//!    that needs no waiting is done.
//! 2. Otherwise it sends a `Request` (`request.rs`) to the inbox of that core (`inbox.rs`), whose
//!    loop (`core_loop.rs`) takes it when it has capacity and calls its shards.
//! 3. A shard finds the blob in its index, reads or writes it, and the loop sends the reply.
//!
//! Blobs that are read or written in pieces go through `streams`. `disks` decides which disks are
//! in service.

pub mod blob;
pub(crate) mod blob_requests;
pub(crate) mod core_loop;
pub(crate) mod disk_space_monitor;
pub mod disks;
pub(crate) mod file_requests;
pub(crate) mod handle;
pub(crate) mod inbox;
pub(crate) mod local_core;
pub(crate) mod request;
pub(crate) mod request_routing;
pub(crate) mod result_requests;
pub mod retention;
pub mod shard;
pub(crate) mod shard_set;
mod shortage_sampler;
#[cfg(any(test, feature = "simulation"))]
pub mod sim;
#[cfg(any(test, feature = "simulation"))]
pub(crate) mod simulated_cores;
pub(crate) mod start;
pub mod streams;
pub(crate) mod upload_requests;
pub(crate) mod upload_slots;

pub use crate::{
    blob_requests::BLOB_PARTS,
    handle::Store,
    request::{CoreCounts, InboxCounts, RequestCounts},
    result_requests::ACTION_RESULT_PARTS,
    shard::MergeResults,
    start::{
        CoreContext, CoreFrontend, RunningCores, StartError, UnstartedCores, prepare_cores,
        start_cores,
    },
    streams::{
        blob_reader::BlobReader,
        blob_upload::BlobUpload,
        blocking_reader::BlockingReader,
        cache_fill::{CacheFill, PartialBlob},
        compressed_reader::CompressedReader,
        compressed_upload::CompressedUpload,
        upload_without_digest::UploadWithoutDigest,
    },
};
