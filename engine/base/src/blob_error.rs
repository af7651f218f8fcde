//! [`BlobError`]: why an operation on a blob has failed.

use crate::digest::Digest;
use std::{io, sync::Arc};

/// Why the store could not serve a request. Callers treat each variant differently.
#[derive(Clone, Debug, thiserror::Error)]
pub enum BlobError {
    /// Neither this store nor an upstream cache has the blob.
    #[error("blob {0} was not found")]
    NotFound(Digest),
    /// The bytes have another digest than the one they were sent under.
    #[error("the bytes sent do not match digest {0}")]
    Mismatch(Digest),
    /// The sender left before the last byte.
    #[error("the upload of {0} ended before its last byte, or stalled for limits.upload_idle")]
    Incomplete(Digest),
    /// The blob is larger than a bound allows; a retry will not help.
    #[error("the blob has {size} bytes, over the limit of {size_max} (store.blob_bytes_max)")]
    TooLarge {
        /// Size of the blob in bytes.
        size: u64,
        /// The bound in bytes.
        size_max: u64,
    },
    /// Too many requests or uploads are in flight; the caller may retry.
    #[error(
        "the store is overloaded: too many requests (limits.inbox_len_max, limits.in_flight_max), \
         uploads (limits.uploads_max) or writes to the upstream (backing.backlog_max); retry later"
    )]
    Overloaded,
    /// The disk, or the part of it that the store may use, is full.
    #[error(
        "the store is full: free disk space beyond store.free_bytes_min, raise store.bytes_max or \
         limits.memory_bytes_max, or shorten store.lease, which protects blobs from eviction; the \
         node's log and `ringforge doctor` show which applies"
    )]
    Full,
    /// The core that owns the digest has stopped.
    #[error("the store has stopped")]
    Stopped,
    /// The disk failed.
    #[error("disk: {0}")]
    Disk(Arc<io::Error>),
    /// The upstream cache or another node failed; the caller may retry. The message says which.
    #[error("{0}")]
    Upstream(Arc<str>),
}

impl BlobError {
    /// The transfer of a blob from the upstream cache stopped, which says nothing about whether the
    /// upstream has it.
    pub fn upstream_interrupted() -> Self {
        Self::Upstream("the transfer from another cache was interrupted".into())
    }
}

impl From<io::Error> for BlobError {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => Self::Full,
            _ => Self::Disk(Arc::new(error)),
        }
    }
}
