//! The history of actions: counts by outcome, stage durations, the most recent actions, a log line
//! for each failure, and trace spans.

#[cfg(test)]
pub(crate) mod tests;

use crate::attempt::Attempt;
use action::{ExecError, ExecuteOutcome, PreparedAction};
use base::{
    digest::Digest,
    log_limiter::LogLimiter,
    reapi::{
        requester::Requester,
        stages::{DurationHistogram, STAGES, Timestamps, usage_from_metadata},
    },
    trace::Attribute,
};
use proto::{node::ActionUsage, reapi::Digest as WireDigest};
use std::{
    collections::VecDeque,
    sync::Arc,
    time::{Duration, SystemTime},
};

/// Ended actions that are remembered.
const RECENT_ACTIONS_MAX: usize = 200;
/// Failed actions that are remembered beside them, so that many successes do not push them out.
const FAILED_ACTIONS_MAX: usize = 100;
/// Refused actions that are remembered beside both.
const REFUSED_ACTIONS_MAX: usize = 20;
/// Waiting and running actions in an [`Activity`].
pub(crate) const LISTED_ACTIONS_MAX: usize = 100;

/// Characters of the reason why an action failed.
const WHY_CHARS_MAX: usize = 1000;

/// How an action can end. Metrics, logs and pages use these words.
pub const ACTION_ENDS: [&str; 12] = [
    "success",
    "failure",
    "timeout",
    "cancelled",
    "missing_inputs",
    "invalid",
    "outputs",
    "store",
    "sandbox",
    "worker",
    "memory",
    "refused",
];
const SUCCESS: usize = 0;
const FAILURE: usize = 1;
const CANCELLED: usize = 3;
const REFUSED: usize = 11;

/// Trace span names of [`STAGES`].
const STAGE_SPANS: [&str; STAGES.len()] =
    ["action.queue", "action.stage", "action.run", "action.collect"];

/// Counts of ended actions since the start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EndedActionCounts {
    /// By [`ACTION_ENDS`].
    pub ends: [u64; ACTION_ENDS.len()],
    /// Durations of [`STAGES`], of actions that this node ran itself.
    pub stages: [DurationHistogram; STAGES.len()],
    /// Failures to build a sandbox, by [`sandbox::SandboxStep::ALL`].
    pub sandbox_failures: [u64; sandbox::SandboxStep::ALL.len()],
}

/// An action that waits or runs.
#[derive(Clone, Debug)]
pub struct ActiveAction {
    /// Its digest.
    pub action: Digest,
    /// Its instance.
    pub instance: String,
    /// Who asked for it.
    pub requester: Arc<Requester>,
    /// Lower runs sooner.
    pub priority: i32,
    /// Since when it waits, or since when a worker or a peer has it.
    pub since: SystemTime,
    /// When it went through each step; empty until its command runs.
    pub times: Timestamps,
    /// The peer that runs it; `None` for this node.
    pub peer: Option<Arc<str>>,
}

impl ActiveAction {
    pub(crate) fn new(action: &PreparedAction) -> Self {
        Self {
            action: action.digest,
            instance: action.instance.clone(),
            requester: action.requester.clone(),
            priority: 0,
            since: SystemTime::UNIX_EPOCH,
            times: Timestamps::default(),
            peer: None,
        }
    }
}

/// An action that has ended.
#[derive(Clone, Debug)]
pub struct FinishedAction {
    /// Its digest.
    pub action: Digest,
    /// Its instance.
    pub instance: String,
    /// Who asked for it.
    pub requester: Arc<Requester>,
    /// When it ended.
    pub ended: SystemTime,
    /// When it went through each step.
    pub times: Timestamps,
    /// The peer that ran it; `None` for this node.
    pub peer: Option<Arc<str>>,
    /// One of [`ACTION_ENDS`].
    pub end: &'static str,
    /// The exit code of its command, if that ended by itself.
    pub exit_code: Option<i32>,
    /// Why it failed, or which limit it hit; may be empty.
    pub why: String,
    /// Digests of stdout and stderr.
    pub streams: [Option<WireDigest>; 2],
    /// The resources that it used, where the executor reports them.
    pub usage: Option<ActionUsage>,
}

impl FinishedAction {
    fn new(
        action: &PreparedAction,
        peer: Option<Arc<str>>,
        outcome: &ExecuteOutcome,
        ended: SystemTime,
    ) -> Self {
        let result = outcome.result.as_ref();
        let metadata = result.and_then(|result| result.execution_metadata.as_ref());
        let usage = metadata.and_then(usage_from_metadata);
        let exit_code = match &outcome.error {
            None | Some(ExecError::InvalidOutput(_)) => result.map(|result| result.exit_code),
            Some(_) => None,
        };
        let shorten = |error: &ExecError| error.to_string().chars().take(WHY_CHARS_MAX).collect();
        Self {
            action: action.digest,
            instance: action.instance.clone(),
            requester: action.requester.clone(),
            ended,
            times: metadata.map(Timestamps::from_metadata).unwrap_or_default(),
            peer,
            end: match usage.as_ref().and_then(|usage| usage.bounds) {
                Some(limits) if limits.out_of_memory && outcome.error.is_none() => "memory",
                _ => end_reason(outcome.error.as_ref(), exit_code),
            },
            exit_code,
            why: outcome.error.as_ref().map_or_else(|| outcome.note.clone(), shorten),
            streams: [
                result.and_then(|result| result.stdout_digest.clone()),
                result.and_then(|result| result.stderr_digest.clone()),
            ],
            usage,
        }
    }

    /// Whether the node that ran it failed, rather than the action.
    fn is_node_failure(&self) -> bool {
        matches!(self.end, "store" | "sandbox" | "worker")
    }
}

const fn end_reason(error: Option<&ExecError>, exit_code: Option<i32>) -> &'static str {
    match (error, exit_code) {
        (None, Some(0) | None) => "success",
        (None, Some(_)) => "failure",
        (Some(error), _) => match error {
            ExecError::TimedOut => "timeout",
            ExecError::OutOfMemory { .. } => "memory",
            ExecError::Cancelled | ExecError::Abandoned => "cancelled",
            ExecError::MissingBlobs(_) => "missing_inputs",
            ExecError::Invalid(_) | ExecError::TooLarge(_) | ExecError::NoWorker(_) => "invalid",
            ExecError::InvalidOutput(_) => "outputs",
            ExecError::Store(_) | ExecError::Disk(_) => "store",
            ExecError::Sandbox(_) => "sandbox",
            ExecError::WorkerFailed(_)
            | ExecError::ImageUnavailable(_)
            | ExecError::Overloaded
            | ExecError::Unsettled(_)
            | ExecError::Draining
            | ExecError::UnknownOperation(_) => "worker",
        },
    }
}

/// An action that was not accepted for execution.
#[derive(Clone, Debug)]
pub struct RefusedAction {
    /// Its digest.
    pub action: Digest,
    /// Its instance.
    pub instance: String,
    /// Who asked for it.
    pub requester: Arc<Requester>,
    /// What the client was told.
    pub why: String,
}

/// The actions of a node at one moment.
#[derive(Clone, Debug, Default)]
pub struct Activity {
    /// The first actions in the queue, in order.
    pub waiting: Vec<ActiveAction>,
    /// Running actions, oldest first.
    pub running: Vec<ActiveAction>,
    /// The last actions that ended, latest first.
    pub recent: Vec<Arc<FinishedAction>>,
    /// The last actions that failed, latest first.
    pub failed: Vec<Arc<FinishedAction>>,
    /// The last actions that were refused, latest first.
    pub refused: Vec<Arc<FinishedAction>>,
}

/// Remembers the last ended actions, and counts all.
pub(crate) struct ActionHistory {
    counts: EndedActionCounts,
    recent: VecDeque<Arc<FinishedAction>>,
    failed: VecDeque<Arc<FinishedAction>>,
    refused: VecDeque<Arc<FinishedAction>>,
    log_limit: LogLimiter,
}

impl ActionHistory {
    pub(crate) fn new() -> Self {
        let histogram = DurationHistogram { buckets: [0; _], sum: Duration::ZERO };
        let (ends, stages, sandbox_failures) = ([0; _], [histogram; _], [0; _]);
        Self {
            counts: EndedActionCounts { ends, stages, sandbox_failures },
            recent: VecDeque::new(),
            failed: VecDeque::new(),
            refused: VecDeque::new(),
            log_limit: LogLimiter::for_bursts(),
        }
    }

    pub(crate) const fn counts(&self) -> EndedActionCounts {
        self.counts
    }

    /// The last actions that ended, that failed, and that were refused, latest first.
    pub(crate) fn last_actions(&self) -> [Vec<Arc<FinishedAction>>; 3] {
        [&self.recent, &self.failed, &self.refused]
            .map(|actions| actions.iter().rev().cloned().collect())
    }

    /// Records an attempt that ended. `ended` is by the wall clock, `now` is monotonic.
    pub(crate) fn record_attempt(
        &mut self,
        attempt: &Attempt,
        outcome: &ExecuteOutcome,
        ended: SystemTime,
        now: Duration,
    ) {
        let record = FinishedAction::new(&attempt.action, attempt.peer.clone(), outcome, ended);
        let end = ACTION_ENDS.iter().position(|end| *end == record.end).unwrap_or(FAILURE);
        self.counts.ends[end] += 1;
        if record.peer.is_none() && !outcome.cached {
            let stages = record.times.stage_durations().into_iter().zip(&mut self.counts.stages);
            for (duration, histogram) in stages {
                duration.into_iter().for_each(|duration| histogram.add(duration));
            }
        }
        if let Some(ExecError::Sandbox(failure)) = &outcome.error {
            let step = sandbox::SandboxStep::ALL.iter().position(|(step, _)| *step == failure.step);
            step.into_iter().for_each(|step| self.counts.sandbox_failures[step] += 1);
        }
        record_spans(attempt, &record);
        let record = Arc::new(record);
        if !matches!(end, SUCCESS | CANCELLED) {
            push_bounded(&mut self.failed, record.clone(), FAILED_ACTIONS_MAX);
            self.log_within_limit(&record, now);
        }
        push_bounded(&mut self.recent, record, RECENT_ACTIONS_MAX);
    }

    /// Records an action that was refused. It never had an operation.
    pub(crate) fn record_refusal(&mut self, refused: RefusedAction, at: SystemTime, now: Duration) {
        self.counts.ends[REFUSED] += 1;
        let record = Arc::new(FinishedAction {
            action: refused.action,
            instance: refused.instance,
            requester: refused.requester,
            ended: at,
            times: Timestamps::default(),
            peer: None,
            end: ACTION_ENDS[REFUSED],
            exit_code: None,
            why: refused.why,
            streams: [None, None],
            usage: None,
        });
        self.log_within_limit(&record, now);
        push_bounded(&mut self.refused, record, REFUSED_ACTIONS_MAX);
    }

    /// Logs an operation that ended before a worker had it: it was cancelled or abandoned, was
    /// handed back too often, or the node stops. There was no attempt to count.
    pub(crate) fn log_unstarted(
        &mut self,
        action: &PreparedAction,
        outcome: &ExecuteOutcome,
        (queued, ended): (SystemTime, SystemTime),
        now: Duration,
    ) {
        let mut record = FinishedAction::new(action, None, outcome, ended);
        record.times = Timestamps::never_started(queued, ended);
        if matches!(outcome.error, Some(ExecError::Draining)) {
            // A shutdown is no failure.
            record.end = ACTION_ENDS[CANCELLED];
        }
        self.log_within_limit(&record, now);
    }

    fn log_within_limit(&mut self, record: &FinishedAction, now: Duration) {
        if self.log_limit.admit_unless_omitting(now) {
            log_action(record);
        }
    }

    /// Logs how many lines the limit has suppressed. To be called about once a second.
    pub(crate) fn tick(&mut self, now: Duration) {
        if let Some(count) = self.log_limit.take_omitted(now) {
            tracing::info!(count, "more actions failed but were not logged");
        }
    }
}

fn push_bounded(
    records: &mut VecDeque<Arc<FinishedAction>>,
    record: Arc<FinishedAction>,
    len_max: usize,
) {
    if records.len() >= len_max {
        records.pop_front();
    }
    records.push_back(record);
}

/// Logs an action that failed, or was cancelled before it began. Failures of the node are warnings.
fn log_action(record: &FinishedAction) {
    let [queue_ms, inputs_ms, run_ms, outputs_ms] = record
        .times
        .stage_durations()
        .map(|duration| duration.unwrap_or_default().as_millis() as u64);
    let Requester { target, mnemonic, .. } = &*record.requester;
    let (exit_code, peer) = (record.exit_code, record.peer.as_deref().unwrap_or_default());
    let became = match record.end {
        "cancelled" => "was cancelled",
        "refused" => "was refused",
        _ => "failed",
    };
    macro_rules! log {
        ($level:ident) => {
            tracing::$level!(
                action = %record.action, instance = record.instance, target, mnemonic,
                end = record.end, exit_code, why = record.why, peer,
                queue_ms, inputs_ms, run_ms, outputs_ms, "an action {became}"
            )
        };
    }
    match record.is_node_failure() {
        true => log!(warn),
        false => log!(info),
    }
}

/// Records the trace span of an attempt, and of its stages.
fn record_spans(attempt: &Attempt, record: &FinishedAction) {
    let Some(span) = &attempt.trace else { return };
    let is_local = record.peer.is_none();
    // A peer records the stages itself, in the same trace.
    if is_local {
        let stages = STAGE_SPANS.into_iter().zip(record.times.stage_intervals());
        for (number, (name, interval)) in stages.enumerate() {
            if let Some(interval) = interval {
                span.numbered_child(number).record(name, interval, Vec::new(), None);
            }
        }
    }
    let began = record.times.queued.filter(|_| is_local).unwrap_or(attempt.started);
    // Only the kind of failure. The reason stands in the log: it may name blobs, and what the
    // action wrote.
    let failure = record.is_node_failure().then(|| record.end.to_owned());
    span.record("action", (began, record.ended), span_attributes(record), failure);
}

fn span_attributes(record: &FinishedAction) -> Vec<Attribute> {
    let Requester { target, mnemonic, .. } = &*record.requester;
    let digest = record.action.to_string();
    let texts = [
        ("ringforge.action", &*digest),
        ("ringforge.instance", &record.instance),
        ("ringforge.end", record.end),
        ("ringforge.peer", record.peer.as_deref().unwrap_or_default()),
        ("reapi.target_id", target),
        ("reapi.action_mnemonic", mnemonic),
    ];
    let texts = texts.into_iter().filter(|(_, text)| !text.is_empty());
    let mut attributes: Vec<Attribute> = texts.map(|(name, text)| (name, text.into())).collect();
    if let Some(code) = record.exit_code {
        attributes.push(("ringforge.exit_code", i64::from(code).into()));
    }
    attributes
}
