//! Runs and operations: what the scheduler knows of each, and which runs others may join.

use crate::{
    dispatcher::jobs::ActionKey,
    node_scheduler::{
        Scheduler,
        event::{AttemptId, ComputeResources, ExecutionStage, OperationId, RunRequest},
        retry::Retries,
    },
    peer::PeerId,
};
use action::size::SizeKeys;
use proto::{node::ActionProfile, reapi::Platform};
use std::{collections::BTreeSet, sync::Arc, time::Duration};

/// Names a run. The numbers rise in the order of arrival.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct RunId(u64);

/// A live operation.
pub(crate) struct Operation {
    pub(crate) run: RunId,
    pub(crate) priority: i32,
    caller: u64,
    build: u64,
    pub(crate) is_from_peer: bool,
    pub(crate) arrived: Duration,
    /// Set while its run waits for a slot, and its client for the run.
    pub(crate) ticket: Option<u64>,
    pub(crate) unwatched_since: Option<Duration>,
    /// Whether its last client has cancelled the call.
    pub(crate) is_given_up: bool,
    /// Until then its client counts as present, even without a stream.
    pub(crate) polled_until: Duration,
    /// From then on its client would not call again if this node stopped.
    pub(crate) retries_until: Option<Duration>,
}

impl Operation {
    pub(crate) fn new(run: RunId, request: &RunRequest, arrived: Duration) -> Self {
        let &RunRequest { priority, caller, build, is_from_peer, .. } = request;
        Self {
            run,
            priority,
            caller,
            build,
            is_from_peer,
            arrived,
            ticket: None,
            unwatched_since: None,
            is_given_up: false,
            polled_until: Duration::ZERO,
            retries_until: request.retries_for.map(|time| arrived + time),
        }
    }

    pub(crate) fn has_client(&self, now: Duration) -> bool {
        self.unwatched_since.is_none() || now < self.polled_until
    }
}

/// Where a run is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RunLocation {
    /// It waits for a grant.
    Queued,
    /// With a worker of this node.
    Local(AttemptId),
    /// Given to a peer.
    Forwarded(AttemptId),
}

impl RunLocation {
    pub(crate) const fn attempt(self) -> Option<AttemptId> {
        match self {
            Self::Queued => None,
            Self::Local(attempt) | Self::Forwarded(attempt) => Some(attempt),
        }
    }
}

/// An action that one or more operations wait for.
pub(crate) struct Run {
    pub(crate) action: ActionKey,
    instance: String,
    hash_prefix: u64,
    pub(crate) joinable: bool,
    platform: Arc<Platform>,
    size_keys: SizeKeys,
    /// What it reserves on this node; `None` if it can't run here.
    pub(crate) declared: Option<ComputeResources>,
    /// Most urgent first. Never empty between events.
    pub(crate) operations: BTreeSet<(i32, OperationId)>,
    pub(crate) stage: ExecutionStage,
    pub(crate) location: RunLocation,
    /// The peer that has been sent it, and has not accepted it in time (`pending.rs`).
    pub(crate) pending_at: Option<PeerId>,
    pub(crate) retries: Retries,
}

impl Run {
    /// Whether its operations ask for a slot.
    pub(crate) fn needs_slot(&self) -> bool {
        self.location == RunLocation::Queued || self.pending_at.is_some()
    }

    pub(crate) fn most_urgent(&self) -> OperationId {
        self.operations.first().expect("a run has an operation").1
    }

    pub(crate) fn operation_ids(&self) -> Vec<OperationId> {
        self.operations.iter().map(|&(_, operation)| operation).collect()
    }

    /// What the dispatcher knows of it, as the action of this operation.
    pub(crate) fn profile(&self, operation: &Operation) -> ActionProfile {
        ActionProfile {
            key: self.action.0.to_vec(),
            joinable: self.joinable,
            caller: operation.caller,
            build: operation.build,
            size_keys: self.size_keys.0.to_vec(),
            platform: Some((*self.platform).clone()),
            instance: self.instance.clone(),
            hash_prefix: self.hash_prefix,
        }
    }
}

impl Scheduler {
    /// The attempt that an operation waits for; `None` while it is queued.
    pub(crate) fn current_attempt(&self, operation: OperationId) -> Option<AttemptId> {
        let run = self.operations.get(&operation)?.run;
        self.runs.get(&run)?.location.attempt()
    }

    /// The operations that wait for an attempt.
    pub(crate) fn operations_of(&self, attempt: AttemptId) -> Vec<OperationId> {
        self.run_of(attempt).map(|run| self.runs[&run].operation_ids()).unwrap_or_default()
    }

    /// The runs whose operations ask for a slot.
    pub(crate) fn waiting_runs(&self) -> Vec<RunId> {
        self.runs.iter().filter(|(_, run)| run.needs_slot()).map(|(id, _)| *id).collect()
    }

    /// The queued runs by priority and arrival, each by its most urgent operation.
    pub(crate) fn waiting_operations(&self) -> impl Iterator<Item = OperationId> {
        let firsts = self.queued.iter().filter_map(|run| self.runs[run].operations.first());
        firsts.collect::<BTreeSet<_>>().into_iter().map(|&(_, operation)| operation)
    }

    /// Opens a queued run, which has no operation yet.
    pub(crate) fn open_run(&mut self, request: &RunRequest) -> RunId {
        self.last_run += 1;
        let run_id = RunId(self.last_run);
        let run = Run {
            action: request.action,
            instance: request.instance.clone(),
            hash_prefix: request.hash_prefix,
            joinable: request.joinable,
            platform: request.platform.clone(),
            size_keys: request.size_keys,
            declared: request.declared,
            operations: BTreeSet::new(),
            stage: ExecutionStage::Queued,
            location: RunLocation::Queued,
            pending_at: None,
            retries: Retries::default(),
        };
        self.runs.insert(run_id, run);
        self.list_run(run_id);
        run_id
    }

    /// Removes a run, so that no operation can join it.
    pub(crate) fn close_run(&mut self, run_id: RunId) -> Run {
        self.unlist_run(run_id);
        self.runs.remove(&run_id).expect("a run is closed once")
    }

    pub(crate) fn move_run(&mut self, run_id: RunId, location: RunLocation) {
        self.unlist_run(run_id);
        self.runs.entry(run_id).and_modify(|run| run.location = location);
        self.list_run(run_id);
    }

    /// Lets operations join a run, depending on where it is.
    fn list_run(&mut self, run_id: RunId) {
        let run = &self.runs[&run_id];
        self.queued.extend((run.location == RunLocation::Queued).then_some(run_id));
        match run.location {
            _ if !run.joinable => None,
            RunLocation::Forwarded(_) => self.joinable_forwarded.insert(run.action, run_id),
            _ => self.joinable.insert(run.action, run_id),
        };
    }

    fn unlist_run(&mut self, run_id: RunId) {
        let run = &self.runs[&run_id];
        self.queued.remove(&run_id);
        let listed = match run.location {
            RunLocation::Forwarded(_) => &mut self.joinable_forwarded,
            _ => &mut self.joinable,
        };
        if listed.get(&run.action) == Some(&run_id) {
            listed.remove(&run.action);
        }
    }
}
