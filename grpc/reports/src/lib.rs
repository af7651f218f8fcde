//! Redacts, compares and formats what builds have recorded. Pages and commands both use it, so that
//! they show the same. It builds on any system.

#![expect(missing_docs, reason = "used only by the binary; a comment must add to the name")]

pub mod bazel_flags;
pub mod explain;
pub mod label;
pub mod message_json;
pub mod secrets;
pub mod summaries;
pub mod terminal;
pub mod time_shares;
