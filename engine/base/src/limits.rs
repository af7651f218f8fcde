//! A node's limits. The defaults of configurable limits are in the configuration, not here.

use std::time::Duration;

/// Bounds of one node. Sizes in bytes.
#[derive(Clone, Debug)]
pub struct Limits {
    /// Requests that wait in one core's inbox; further ones are refused.
    pub inbox_len_max: usize,
    /// Requests that one core serves at the same time.
    pub in_flight_max: usize,
    /// Uploads that are open on one core.
    pub uploads_max: usize,
    /// Memory for further uploads, which wait until one of those ends.
    pub waiting_upload_bytes: usize,
    /// Bytes of uploads that one core has received and their owners have not yet written. Above
    /// it, uploads wait.
    pub upload_queue_bytes: u32,
    /// How long an upload may send nothing before it is dropped.
    pub upload_idle: Duration,
    /// The largest blob that is accepted.
    pub blob_bytes_max: u64,
    /// The largest encoded Tree, Directory, Action or Command that is read into memory.
    pub tree_bytes_max: u64,
    /// Directories in one tree.
    pub tree_directories_max: usize,
}

impl Limits {
    /// Small limits, for tests.
    pub const FOR_TESTS: Self = Self {
        inbox_len_max: 10_000,
        in_flight_max: 64,
        uploads_max: 16,
        waiting_upload_bytes: 1 << 26,
        upload_queue_bytes: 1 << 26,
        upload_idle: Duration::from_secs(5),
        blob_bytes_max: 4 << 20,
        tree_bytes_max: 1 << 20,
        tree_directories_max: 100,
    };
}

/// Chunks of one upload that wait between the connection and the core that stores them.
pub const UPLOAD_QUEUE_CHUNKS_MAX: usize = 16;

/// Bytes that one system call reads from a socket. hyper reads a few KiB at a time; copying them
/// from this buffer costs less than more system calls.
pub const RECEIVE_BUFFER_BYTES: usize = 64 * 1024;

/// Large blobs are read in pieces of this size.
pub const BLOB_READ_BYTES: usize = 256 * 1024;

/// Less of a large blob is not written before its end. One write costs as much as copying some
/// tens of KiB.
pub const BLOB_WRITE_BYTES: usize = 256 * 1024;

/// Of an upload so much is hashed and written together, if it has arrived.
pub const UPLOAD_PIECE_BYTES: usize = 1024 * 1024;

/// Bytes of records that wait for one write of a segment; further requests wait for room.
pub const SEGMENT_BATCH_BYTES_MAX: usize = 64 * 1024 * 1024;
