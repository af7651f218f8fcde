//! Blobs that are read or written in pieces. Whole files and chunks cross between threads, never
//! copies.

pub(crate) mod blob_reader;
pub mod blob_upload;
pub(crate) mod blocking_reader;
pub(crate) mod cache_fill;
pub(crate) mod compressed_reader;
pub(crate) mod compressed_upload;
pub(crate) mod unnamed_file_writer;
pub mod unstored_blob;
pub(crate) mod upload_without_digest;
