//! The main end-to-end tests, which `cargo test` runs.

mod actions;
mod bazel;
mod cache;
mod compatibility;
mod http;
mod matrix;
