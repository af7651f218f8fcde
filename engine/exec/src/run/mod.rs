//! Runs one action: its sandbox, its limits, its live output, and what it used.

pub(crate) mod attempt;
pub(crate) mod context;
pub(crate) mod cpu_pool;
pub(crate) mod device_pool;
mod disk_choice;
pub(crate) mod disk_contexts;
mod disk_probe;
pub(crate) mod disk_watch;
mod host_files;
pub(crate) mod job_queue;
pub(crate) mod live_output;
pub(crate) mod memory_watch;
pub(crate) mod process_tree;
pub(crate) mod refusals;
pub(crate) mod reused_inodes;
pub(crate) mod run_in_sandbox;
mod secret_matcher;
mod secret_pieces;
pub(crate) mod secrets;
pub(crate) mod usage;
pub(crate) mod used_disks;
