//! Persistent workers: long-lived processes that run one action after another, as in Bazel. An
//! action never depends on one: it can always run in its own sandbox instead.

pub(crate) mod command_line;
pub(crate) mod failed_starts;
pub(crate) mod manifest;
pub(crate) mod pipe;
pub(crate) mod pool;
pub(crate) mod process;
pub(crate) mod protocol;
pub(crate) mod run_action;
pub(crate) mod workdir;
