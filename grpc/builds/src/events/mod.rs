//! The stored form of Bazel's build events. An invocation is one Bazel command.
//!
//! * `log.rs` has the format of its log, and `limits.rs` decides what fits.
//! * `summary.rs` folds the events into the summary that lists and searches use.
//! * `timeline.rs` and `target_index.rs` derive files from the log when the stream has ended.
//! * `time_shares.rs` divides the wall time.
//! * `view.rs` answers a query with one pass over the log, which fills the table of `targets.rs`.

mod bottleneck;
pub(crate) mod limits;
pub(crate) mod log;
#[cfg(test)]
mod profile_tests;
pub(crate) mod ranges;
pub mod summary;
mod sweep;
pub(crate) mod target_index;
pub(crate) mod targets;
mod time_shares;
pub(crate) mod timeline;
pub(crate) mod view;

/// The value that counts for an option. `start` is such as `--jobs=`.
pub(crate) fn last_value<'a>(options: &'a [String], start: &str) -> Option<&'a str> {
    options.iter().rev().find_map(|option| option.strip_prefix(start))
}
