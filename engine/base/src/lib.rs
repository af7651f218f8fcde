//! Shared by all layers and by the client: digests, text, the clock, and the values and rules that
//! several crates must agree on. It builds on any system.

#![expect(missing_docs, reason = "used only by the binary; a comment must add to the name")]

pub mod backoff;
pub mod blob_error;
pub mod checksums;
pub mod chunking;
pub mod clock;
pub mod digest;
pub mod home;
pub mod limits;
pub mod log_limiter;
pub mod random;
pub mod reapi;
pub mod settings;
pub mod shared_lock;
pub mod single_flight;
pub mod state_file;
pub mod text;
pub mod text_file;
pub mod tier;
pub mod trace;
