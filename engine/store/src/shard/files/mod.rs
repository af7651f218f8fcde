//! The names of blobs' files, the files that input roots link, and compressed ones.

pub(crate) mod compressed_uploads;
pub(crate) mod compression;
pub(crate) mod file_writer;
pub(crate) mod link_sources;
pub(crate) mod name_locks;
pub(crate) mod unused_copies;
