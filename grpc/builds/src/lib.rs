//! What a cluster knows about builds, and the answers that it derives from that.
//!
//! A build has two kinds of parts, which share its instance and ID:
//!
//! * Its *events* (an invocation): `ingest` receives Bazel's stream, and `events` has the log
//!   format.
//! * A *record* of its REAPI calls from each node that served some: see `calls` and `recorder`.
//!
//! `store` keeps both under one index and one retention policy, and `replication` copies both to
//! the build's replicas. [`Builds`] answers queries from all nodes, and names those that are
//! missing. `report`, `explain`, `findings`, `recall` and `unused_inputs` build on it.

#![expect(missing_docs, reason = "used only by the binary; a comment must add to the name")]

pub(crate) mod action_secrets;
pub mod blocking;
pub mod calls;
mod context;
mod disk_builds;
pub mod events;
pub mod explain;
pub mod findings;
pub mod ingest;
mod nodes;
mod printed_actions;
pub mod queries;
pub mod recall;
mod recorder;
mod replication;
pub mod report;
mod results_client;
mod store;
pub mod test_cases;
pub mod unused_inputs;
mod viewer;

pub use crate::{
    context::{BuildContext, BuildsConfig, NodeParts},
    nodes::MESSAGE_BYTES_MAX,
    queries::Builds,
    store::{EVENTS_DIRECTORY, RECORDS_DIRECTORY},
    viewer::Viewer,
};

use base::clock::unix_ms;
use std::{io, time::SystemTime};
use tonic::Status;

fn now_ms() -> i64 {
    unix_ms(SystemTime::now())
}

fn io_status(error: io::Error) -> Status {
    Status::internal(format!("the stored builds can't be read or written: {error}"))
}
