//! The REAPI calls of a build: what it found in the cache, and what was slow, failed or refused.
//!
//! 1. `call.rs` gathers what one call does, and `log.rs` queues it on the core that serves it.
//! 2. The recorder adds the queued calls to the build's record (`record.rs`).
//! 3. `report.rs` answers queries from a record, and merges the answers of several.

mod action_end;
mod call;
mod executions;
pub(crate) mod filter;
mod log;
pub(crate) mod metadata;
pub(crate) mod record;
pub mod report;

pub(crate) use self::log::{BuildEvent, CallLog, CallOrigin, LoggedCalls};
pub use self::{
    action_end::{ActionEnd, has_printed},
    call::{BuildCall, BuildCallEnd, HeadBuildCalls},
    log::{BuildLogs, CoreBuildLog},
};

use self::{log::are_same, metadata::clean_text};
use base::{digest::Digest, text::is_same_text};
use proto::node::BuildSummary;
use std::borrow::Cow;

/// Identifies a build. Clients choose the ID, so builds in different instances may share it.
#[derive(Clone, Copy, Debug, Eq)]
pub struct BuildKey<'a> {
    pub id: &'a str,
    /// `None` for calls that belong to no instance; see `BuildSummary.without_instance`.
    pub instance: Option<&'a str>,
}

impl PartialEq for BuildKey<'_> {
    fn eq(&self, other: &Self) -> bool {
        self.id == other.id && are_same(self.instance, other.instance, is_same_text)
    }
}

impl<'a> BuildKey<'a> {
    pub fn of(build: &'a BuildSummary) -> Self {
        Self { id: &build.id, instance: (!build.without_instance).then_some(&build.instance_name) }
    }

    /// A summary that has only this key.
    pub fn to_summary(self) -> BuildSummary {
        BuildSummary {
            id: self.id.to_owned(),
            instance_name: self.instance.unwrap_or_default().to_owned(),
            without_instance: self.instance.is_none(),
            ..BuildSummary::default()
        }
    }
}

/// The name of an instance in records: short and printable, and different for each instance.
pub(crate) fn recorded_instance(instance: &str) -> Cow<'_, str> {
    match clean_text(instance) {
        clean @ Cow::Borrowed(_) => clean,
        clean if clean == instance => clean,
        clean => format!("{clean}#{:016x}", Digest::of(instance.as_bytes()).hash_prefix()).into(),
    }
}
