//! Runs the actions that the scheduler gives to this node.
//!
//! ```text
//! worker ──> reuse: look for a run that used the same inputs
//!        ──> inputs: stage the input root
//!        ──> run: run the command in a sandbox, or in a persistent_worker
//!        ──> outputs: store the outputs and the result
//! ```
//!
//! `inputs` imports no other folder, and `reuse` and `outputs` import only that one.

mod inputs;
mod outputs;
mod persistent_worker;
mod reuse;
mod run;
mod start;
mod worker;

pub use crate::{
    inputs::{
        directories::{create_execution_roots, create_input_cache},
        input_cache::{InputCacheConfig, pool::can_pool_inputs},
        leftover_remover::LeftoverRemover,
        staging_choice::InputSharing,
        unused::InputSamplingConfig,
    },
    persistent_worker::pool::PersistentWorkersConfig,
    reuse::{ReuseConfig, toolchain_scan::ToolchainScan},
    run::{
        disk_watch::DiskUse,
        sandboxes::{SandboxConfig, Sandboxes},
    },
    start::{ExecutionsConfig, Workers, start_executions},
};
