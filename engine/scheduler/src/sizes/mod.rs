//! Learned sizes: what actions used in earlier runs, and what to reserve for the next one.
//!
//! 1. A worker measures each run ([`ActionSize`]).
//! 2. The [`SizeTable`] keeps the last few measurements under each of the action's [`SizeKeys`].
//! 3. The most specific key that has measurements gives the estimate for the next action.
//! 4. The [`SizeFile`] keeps the table across restarts.
//!
//! Only the file does I/O. The rest uses neither a clock nor random numbers.

pub(crate) mod file;
mod samples;
pub(crate) mod table;
#[cfg(test)]
mod tests;
