//! Demand and capacity by pool, and why actions wait, for metrics and operators.

use crate::{
    dispatcher::{
        Dispatcher, backlog::Backlog, classes::Class, executors::OfferId, tickets::TicketKey,
    },
    peer::PeerId,
};
use action::resource_limits::{ComputeResources, format_bytes};
use base::clock::millis;
use proto::node::{ExecutorPools, PoolSummary, QueueSummary, WaitingActions};
use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

/// Clients may choose the names of pools, and each pool is a series of metrics.
const POOLS_MAX: usize = 64;
const WAITING_MAX: usize = 32;
const MISSING_MAX: usize = 64;

impl Dispatcher {
    pub(crate) fn summary(&mut self) -> QueueSummary {
        self.refresh_classes();
        let mut pools = BTreeMap::<&str, PoolSummary>::new();
        pools.extend(self.config.pools.iter().map(|name| (&**name, PoolSummary::default())));
        for group in self.executors.groups.values() {
            for name in group.offer.pools() {
                let pool = pools.entry(name).or_default();
                (pool.nodes, pool.slots) = (pool.nodes + group.active, pool.slots + group.slots);
                let of_all = |of_one: u64| of_one.saturating_mul(group.active.into());
                let capacity = group.offer.capacity();
                pool.cpu_millis = pool.cpu_millis.saturating_add(of_all(capacity.cpu_millis));
                pool.memory_bytes = pool.memory_bytes.saturating_add(of_all(capacity.memory_bytes));
            }
        }
        for job in self.jobs.iter() {
            let offer = self.executors.get(job.executor).map(|executor| &executor.offer);
            pools.entry(self.serving_pool(&job.action.pool, offer)).or_default().running += 1;
        }
        let mut waiting = BTreeMap::<_, (&Class, u64, u64)>::new();
        for (_, class) in self.classes.with_waiting().filter(|(_, one)| one.refusal.is_none()) {
            let (count, wait_millis) = self.count_waiting(class);
            let pool = pools
                .entry(self.serving_pool(&class.pool, class.offers.keys().next()))
                .or_default();
            (pool.queued, pool.wait_millis) =
                (pool.queued + count, pool.wait_millis.max(wait_millis));
            // One row covers all instances.
            let row = waiting.entry((class.platform_hash, class.only)).or_insert((class, 0, 0));
            let longest = if wait_millis > row.2 { class } else { row.0 };
            *row = (longest, row.1 + count, row.2.max(wait_millis));
        }
        let mut waiting: Vec<_> = waiting.into_values().collect();
        waiting.sort_by_key(|(_, _, wait_millis)| Reverse(*wait_millis));
        let describe = |(class, count, wait_millis): (&Class, u64, u64)| WaitingActions {
            pool: self.serving_pool(&class.pool, class.offers.keys().next()).to_owned(),
            platform: class.platform_text(),
            count,
            wait_millis,
            reason: self.waiting_reason(class),
        };
        let name_pool = |(name, pool): (&str, _)| PoolSummary { name: name.to_owned(), ..pool };
        let missing = self.missing_members().filter_map(|node| self.name(node));
        QueueSummary {
            missing: missing.take(MISSING_MAX).map(str::to_owned).collect(),
            executors: Vec::new(),
            owner: self.node_id.to_string(),
            settled: self.is_settled(),
            persistent_workers: self.has_persistent_workers(),
            pools: pools.into_iter().take(POOLS_MAX).map(name_pool).collect(),
            waiting: waiting.into_iter().take(WAITING_MAX).map(describe).collect(),
        }
    }

    /// Whether an executor has persistent workers, or had them when it left.
    pub(crate) fn has_persistent_workers(&self) -> bool {
        self.executors.groups.values().any(|group| group.encoded.persistent_workers)
    }

    /// An action that only names its operating system is demand for the pool of those workers.
    fn serving_pool<'a>(&'a self, named: &'a str, offer: Option<&OfferId>) -> &'a str {
        let group = offer.and_then(|offer| self.executors.groups.get(offer));
        let workers = group.filter(|group| group.offer.is_remote_worker());
        workers.and_then(|group| group.offer.pools().next()).unwrap_or(named)
    }

    /// The pools of each known executor.
    pub(crate) fn executor_pools(&self) -> Vec<ExecutorPools> {
        let nodes = self.names.keys().chain([&self.own]);
        let pools = |&node: &PeerId| {
            let pools = self.executors.last_offer(node)?.offer.pools().map(str::to_owned).collect();
            Some(ExecutorPools { node_id: self.name(node)?.to_owned(), pools })
        };
        nodes.filter_map(pools).collect()
    }

    /// The number of distinct actions, and the longest wait in milliseconds.
    fn count_waiting(&self, class: &Class) -> (u64, u64) {
        let (mut joinable, mut count, mut longest) = (BTreeSet::new(), 0, Duration::ZERO);
        for ticket in class.places().map(|place| &self.tickets[&place.ticket]) {
            count += u64::from(!ticket.action.is_joinable || joinable.insert(ticket.action.key));
            longest = longest.max(ticket.waited_before.saturating_add(self.now - ticket.submitted));
        }
        (count, millis(longest))
    }

    /// Why the most urgent ticket of a class waits.
    fn waiting_reason(&self, class: &Class) -> String {
        if class.active_nodes(&self.executors) == 0 {
            let missing = self.describe_missing().map(|missing| format!("; {missing}"));
            return format!("no node that can run it is available{}", missing.unwrap_or_default());
        }
        let first = class.waiting.values().filter_map(Backlog::first).min();
        let Some(key) = first.map(|place| place.ticket) else { return String::new() };
        let ticket = &self.tickets[&key];
        if let Some(node) = ticket.pending_at {
            return self.describe_pending(node);
        }
        let free = class.offers.keys().flat_map(|offer| &self.executors.groups[offer].free);
        let free = free.filter(|(_, _, node)| class.only.is_none_or(|only| only == *node));
        let freest = free.max_by_key(|entry| (self.allows(key, entry.2), **entry));
        let obstacle = freest.and_then(|(_, _, node)| self.obstacle(key, class, *node));
        let reason = obstacle.unwrap_or_else(|| "all slots are busy".to_owned());
        match ticket.reserved {
            Some(one) => format!("{reason}; it has reserved {}", self.list_names([one.node])),
            None => reason,
        }
    }

    fn describe_pending(&self, node: PeerId) -> String {
        let name = self.list_names([node]);
        format!("{name} has not accepted such an action yet, and may be fetching its image")
    }

    /// What keeps a ticket from a node that has a free slot.
    fn obstacle(&self, key: TicketKey, class: &Class, node: PeerId) -> Option<String> {
        let executor = self.executors.get(node)?;
        let needs = self.needs(key, executor)?;
        let name = self.list_names([node]);
        let none = ComputeResources::default();
        let lacks = |part: ComputeResources| !part.fits(executor.reserved, executor.capacity);
        Some(if self.setbacks.is_pending(class, node) {
            self.describe_pending(node)
        } else if executor.is_store_full {
            format!("the store of {name} is full, and all other slots are busy")
        } else if !self.allows(key, node) {
            format!("the nodes with free slots, such as {name}, have declined or failed actions")
        } else if lacks(ComputeResources { devices: needs.devices, ..none }) {
            "its devices are in use".to_owned()
        } else if lacks(ComputeResources { memory_bytes: needs.memory_bytes, ..none }) {
            let memory = format_bytes(needs.memory_bytes.div_ceil(1 << 20) << 20);
            format!("no node has {memory} of memory free")
        } else if lacks(needs) {
            format!("no node has {} CPUs free", needs.cpu_millis as f64 / 1000.0)
        } else if self.passages(key, executor, needs).any(|(_, passage)| passage.is_none()) {
            format!("{name} is reserved for a larger action")
        } else if self.is_taking_over() {
            "the queue has a new owner, which waits for the reports of all nodes".to_owned()
        } else {
            format!("it is about to start on {name}")
        })
    }
}
