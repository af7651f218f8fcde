//! Reads, verifies and modifies an offline store for the command line.

pub(crate) mod maintenance;
pub(crate) mod offline_disk;
pub(crate) mod offline_store;
