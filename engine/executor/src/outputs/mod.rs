//! Collects what an action wrote, stores it, and writes the result to the action cache.

pub(crate) mod cache_write;
pub(crate) mod collector;
pub(crate) mod hash_large_files;
pub(crate) mod output_directory;
pub(crate) mod secret_guard;
pub(crate) mod store_file;
