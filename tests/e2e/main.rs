//! The main end-to-end tests, which `cargo test` runs.

#![expect(clippy::unwrap_used, reason = "a test that cannot go on ends there")]

mod actions;
mod bazel;
mod cache;
mod compatibility;
mod http;
mod matrix;
