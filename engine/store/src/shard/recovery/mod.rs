//! Rebuilds the index at startup.

pub(crate) mod blob_files;
pub(crate) mod progress;
pub(crate) mod recover;
pub(crate) mod segment_files;
