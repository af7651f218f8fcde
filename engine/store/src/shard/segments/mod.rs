//! Segments: files to which small blobs and action results are appended as records.

pub(crate) mod format;
pub(crate) mod listing;
pub(crate) mod payload;
pub(crate) mod read_segment;
pub(crate) mod segment_set;
pub(crate) mod writer;
