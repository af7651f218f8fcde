//! Tests of the whole store on a simulated machine: a seed drives the clock, the order of the tasks
//! and the faults of the disk. An oracle remembers what clients were told and checks later answers.
//!
//! Real are the store from its handle to its files and the disk space monitor. Simulated are
//! io_uring, the kernel and time; `tests/full/restart` kills real nodes. There are no threads,
//! sockets or actions. Work on a blocking thread runs in one piece, but a crash or an error can
//! come between two of its system calls.

#![cfg_attr(not(test), expect(dead_code, reason = "tests of other crates use only a part"))]
#![expect(missing_docs, reason = "test code")]

pub(crate) mod client;
pub(crate) mod executor;
#[cfg(test)]
mod fault_sweep;
pub mod memory_store;
pub(crate) mod node;
pub(crate) mod oracle;
pub(crate) mod random_lives;
pub mod scenario;
#[cfg(test)]
mod scenarios;
pub mod settings;
#[cfg(test)]
mod several_disks;
