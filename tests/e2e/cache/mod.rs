//! The cache services of the Remote Execution API, with valid and invalid requests.

mod action_cache;
mod batches;
mod bazel_remote;
mod byte_stream_read;
mod byte_stream_write;
mod capabilities;
mod chunks;
mod committed_size;
mod compression;
mod digest_functions;
mod digests;
mod find_missing;
mod get_tree;
mod instances;
mod interrupted_writes;
mod malformed_requests;
