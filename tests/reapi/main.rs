//! Tests of the Remote Execution API: clients send valid and invalid calls to a real node, and look
//! at its responses and at the files that it keeps.
#![expect(clippy::unwrap_used, reason = "a test that cannot go on ends there")]

mod action_cache;
mod assets;
mod batches;
mod bazel_remote;
mod byte_stream_read;
mod byte_stream_write;
mod capabilities;
mod chunks;
mod command_environment;
mod compression;
mod devices;
mod digest_functions;
mod digests;
mod download_proxy;
mod downloads;
mod execution;
mod find_missing;
mod get_tree;
mod hostile_actions;
mod image_registry;
mod images;
mod input_cache;
mod input_roots;
mod instances;
mod interrupted_writes;
mod isolation;
mod malformed_requests;
mod nodes;
mod operations;
mod output_streams;
mod outputs;
mod persistent_workers;
mod programs;
mod queue;
mod refusals;
mod repositories;
mod resource_limits;
mod rootless;
mod unusual_outputs;
mod usage;
mod writable_inputs;
