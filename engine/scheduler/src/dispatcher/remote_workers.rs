//! Remote workers as executors. This node's table of workers reports for them.
//!
//! A worker may run an action that no ticket of this dispatcher has asked for, because the queue
//! has moved or the client's node has failed. A ticket with the same digest adopts such an orphan.

use crate::{
    dispatcher::{Dispatcher, tickets::TicketKey},
    peer::PeerId,
};
use proto::node::{ExecutorOffer, SeenOffer, queue_event::Kind};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

/// A change of one worker.
#[derive(Clone, Debug)]
pub(crate) enum WorkerEvent {
    Joined {
        name: Arc<str>,
        offer: Box<ExecutorOffer>,
    },
    /// What a node would report about its slots.
    Report(Box<Kind>),
    /// The hash prefixes of all its orphans.
    Orphans(Vec<u64>),
    Left,
}

#[derive(Default)]
pub(super) struct RemoteWorkers {
    pub(super) names: BTreeMap<PeerId, Arc<str>>,
    orphans: BTreeSet<(u64, PeerId)>,
}

impl Dispatcher {
    /// Applies the change of a worker. [`Self::dispatch`] has to follow.
    pub(crate) fn report_worker(&mut self, worker: PeerId, event: WorkerEvent) {
        match event {
            WorkerEvent::Joined { name, offer } => {
                self.workers.names.insert(worker, name);
                self.add_executor(worker, &offer);
            }
            WorkerEvent::Report(kind) => self.apply_report(worker, *kind),
            WorkerEvent::Orphans(hashes) => {
                self.workers.orphans.retain(|(_, owner)| *owner != worker);
                self.workers.orphans.extend(hashes.into_iter().map(|hash| (hash, worker)));
            }
            WorkerEvent::Left => {
                self.workers.names.remove(&worker);
                self.remove_executor(worker);
            }
        }
    }

    /// Whether a remote worker is connected, or has been recently.
    pub(crate) fn knows_remote_workers(&self) -> bool {
        self.executors.groups.values().any(|group| group.offer.is_remote_worker())
    }

    /// The offers of the workers that would call again after a restart.
    pub(crate) fn worker_offers(&self) -> Vec<SeenOffer> {
        let groups = self.executors.groups.values();
        let present = groups.filter(|group| group.offer.is_remote_worker() && !group.has_departed);
        present
            .map(|group| SeenOffer { offer: Some(group.encoded.clone()), ..SeenOffer::default() })
            .collect()
    }

    /// Grants a waiting ticket the worker that already runs its action.
    pub(super) fn adopt_orphan(&mut self, key: TicketKey) {
        let Some(hash) = self.waiting(key).map(|ticket| ticket.action.hash_prefix) else { return };
        let same_hash = (hash, PeerId(0))..=(hash, PeerId(u64::MAX));
        if self.workers.orphans.range(same_hash.clone()).next().is_none() {
            return;
        }
        self.refresh_classes();
        let (ticket, mut owners) = (&self.tickets[&key], self.workers.orphans.range(same_hash));
        let found = owners.find_map(|&(_, worker)| {
            let is_allowed = self.classes.all[&ticket.class].only.is_none();
            is_allowed.then_some((worker, self.needs(key, self.executors.get(worker)?)?))
        });
        let Some((worker, needs)) = found else { return };
        let action = ticket.action.clone();
        self.workers.orphans.remove(&(hash, worker));
        let joinable = action.is_joinable.then_some(action.key);
        let job = self.open_job(action, worker, needs);
        self.grant(key, job, false);
        joinable.into_iter().for_each(|action| self.join_waiting(action, job));
    }
}

/// How long a worker may take to find a node that has restarted. gRPC waits up to 144 s between
/// attempts to connect.
pub(crate) const RETURN_TIME_MAX: Duration = Duration::from_secs(150);
