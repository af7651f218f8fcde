//! One attempt at an action: what the queue gives to a worker or a peer, and what they report.

use crate::{live_output::LiveOutput, used_disks::UsedDisks};
use action::{ExecuteOutcome, PreparedAction};
use base::{
    reapi::stages::Timestamps,
    trace::{self, ContextGuard, RemoteSpan, SpanContext},
};
use rustix::fd::OwnedFd;
use std::{
    sync::Arc,
    time::{Duration, SystemTime},
};

/// Names one attempt of a worker or a peer at an action. An action that was handed back gets a new
/// one, so that a late report of the first attempt is not taken for one of the second.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct AttemptId(pub(crate) u64);

/// One attempt at an action, from its start to its record in the history.
#[derive(Debug)]
pub struct Attempt {
    /// Its number.
    pub id: AttemptId,
    /// What to run.
    pub action: Arc<PreparedAction>,
    /// Lower runs sooner.
    pub priority: i32,
    /// When the operation was queued, by the wall clock.
    pub queued: SystemTime,
    /// When the attempt was given to its worker or peer, by the wall clock.
    pub(crate) started: SystemTime,
    /// The peer that makes it; `None` for a worker of this node.
    pub peer: Option<Arc<str>>,
    /// Whether to look into the action cache again: a result may have arrived since the client's
    /// call, and all its clients accept one.
    pub checks_cache: bool,
    /// Whether all its clients accept the result of another run.
    pub accepts_reuse: bool,
    /// Its trace span, where the caller sent a trace context.
    pub trace: Option<RemoteSpan>,
}

impl Attempt {
    /// The time from the client's call to the start of this attempt.
    #[must_use]
    pub fn waited(&self) -> Duration {
        self.started.duration_since(self.queued).unwrap_or_default()
    }

    /// The result that another run has cached since the client's call, if the attempt asks for it.
    pub async fn find_cached(&self) -> Option<ExecuteOutcome> {
        let action = self.checks_cache.then_some(&self.action)?;
        // Only results of the upstream would need validation.
        let blobs = action.blobs().clone().without_upstream();
        let found = blobs.action_cache().get(action.digest, |_, _| false).await.ok()??;
        let result = Some(found.into_message()?);
        Some(ExecuteOutcome { result, cached: true, ..ExecuteOutcome::default() })
    }

    /// The span of an attempt at this action.
    pub(crate) fn start_span(action: &PreparedAction) -> Option<RemoteSpan> {
        action.trace.as_ref().map(SpanContext::start_remote_child)
    }

    /// Until the guard is dropped, spans of this thread are children of the attempt's span.
    pub fn enter_span(&self) -> Option<ContextGuard> {
        let span = self.trace.as_ref()?;
        Some(trace::enter_context(Some(span.context().clone())))
    }

    /// The same for the span of one of [`STAGES`](base::reapi::stages::STAGES).
    pub fn enter_stage_span(&self, stage: usize) -> Option<ContextGuard> {
        let span = self.trace.as_ref()?.numbered_child(stage);
        Some(trace::enter_context(Some(span.context().clone())))
    }
}

/// An attempt for a worker of this node.
pub struct WorkerJob {
    pub attempt: Arc<Attempt>,
    /// An eventfd; readable once the worker has to end the action.
    pub cancel: Arc<OwnedFd>,
    pub disks: UsedDisks,
}

/// What a worker or a peer reports during an attempt.
#[derive(Clone, Debug)]
pub enum AttemptProgress {
    /// The peer has accepted the action.
    Accepted,
    /// The command runs.
    Executing(Timestamps, LiveOutput),
}
