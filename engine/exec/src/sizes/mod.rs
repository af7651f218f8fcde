//! Learned sizes: what actions used in earlier runs, and what to reserve for the next one.
//!
//! 1. A worker measures each run ([`ActionSize`]).
//! 2. The [`SizeTable`] keeps the last few measurements under each of the action's [`SizeKeys`].
//! 3. The most specific key that has measurements gives the estimate for the next action.
//! 4. The [`SizeFile`] keeps the table across restarts.
//!
//! Only the file does I/O. The rest uses neither a clock nor random numbers.

mod file;
mod keys;
mod samples;
mod table;
#[cfg(test)]
mod tests;

pub(crate) use keys::{hash_parts, hash_platform, hash_salt};
pub use {file::SizeFile, keys::SizeKeys, table::SizeTable};

use std::time::Duration;

/// What an action used, or is expected to use.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ActionSize {
    /// Peak memory, without the page cache.
    pub memory_bytes: u64,
    /// Thousandths of a CPU. A measurement has the average over the run. An estimate has only what
    /// the action needs beyond the one CPU that its slot stands for.
    pub cpu_millis: u64,
    /// The run time of the command; zero if it is unknown.
    pub duration: Duration,
}
