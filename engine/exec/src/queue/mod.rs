//! Decides when and where actions run.
//!
//! The `dispatcher` is the queue of the whole cluster, and matches actions with slots. The
//! `scheduler` holds the operations and slots of one node, and reports to a dispatcher. The
//! `scheduler_loop` carries out the decisions of both, and `history` records what has ended.
//! `remote_workers` gives the dispatcher further executors, which are no nodes.

pub(crate) mod dispatcher;
pub(crate) mod forwarded_action;
pub(crate) mod history;
pub(crate) mod operation;
pub(crate) mod peer;
pub(crate) mod remote_workers;
pub(crate) mod request;
pub(crate) mod scheduler;
pub(crate) mod scheduler_loop;
pub(crate) mod session;
#[cfg(test)]
mod simulation;
