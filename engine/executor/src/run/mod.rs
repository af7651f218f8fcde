//! Runs one action: its sandbox, its limits, and what it used.

mod bytecode_check;
pub(crate) mod context;
pub(crate) mod cpu_pool;
pub(crate) mod device_pool;
mod disk_choice;
pub(crate) mod disk_contexts;
mod disk_probe;
pub(crate) mod disk_watch;
mod go_cache;
mod host_files;
mod leftover_scan;
pub(crate) mod memory_watch;
pub(crate) mod process_tree;
mod python_bytecode;
pub(crate) mod refusals;
mod run_command;
pub(crate) mod run_in_sandbox;
pub(crate) mod sandboxes;
pub(crate) mod slot;
pub(crate) mod stage_inputs;
mod store_outputs;
pub(crate) mod usage;
pub(crate) mod warm_state;
