//! Tests of clusters: nodes forward actions and share their caches, replace nodes that fail, and
//! accept only nodes that know their secrets.

mod bazel;
mod builds;
mod cache_faults;
mod data_paths;
mod deletion;
mod discovery;
mod findings;
mod forwarding;
pub(crate) mod history;
mod mixed_nodes;
mod node_failures;
mod one_cache;
mod operations;
mod output_streams;
mod partitions;
mod placement;
mod queue;
mod readiness;
mod remote_outputs;
mod remote_workers;
mod rolling_update;
mod secrets;
pub(crate) mod shared_cache;
mod unfit_executors;
