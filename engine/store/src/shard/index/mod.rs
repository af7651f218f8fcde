//! The in-memory indexes: one for blobs and one for action results.

pub(crate) mod action_result_index;
pub(crate) mod blob_entry;
pub(crate) mod blob_index;
pub(crate) mod blob_tables;
pub(crate) mod hash_table;
mod packed_entry;
