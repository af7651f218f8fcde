//! Demand and capacity by pool, and why actions wait, for metrics and operators.

use crate::{
    action::resource_limits::{ComputeResources, format_bytes},
    queue::dispatcher::{Dispatcher, classes::Class, tickets::TicketKey},
};
use base::env::clock::millis;
use proto::node::{PoolSummary, QueueSummary, WaitingActions};
use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

/// Clients may choose the names of pools, and each pool is a series of metrics.
const POOLS_MAX: usize = 64;
const WAITING_MAX: usize = 32;

impl Dispatcher {
    pub(crate) fn summary(&mut self) -> QueueSummary {
        self.classes.refresh(&self.executors, &self.config);
        let mut pools = BTreeMap::<&str, PoolSummary>::new();
        pools.extend(self.config.pools.iter().map(|name| (&**name, PoolSummary::default())));
        for group in self.executors.groups.values() {
            for name in group.offer.pools() {
                let pool = pools.entry(name).or_default();
                (pool.nodes, pool.slots) = (pool.nodes + group.active, pool.slots + group.slots);
            }
        }
        for job in self.jobs.iter() {
            pools.entry(&job.action.pool).or_default().running += 1;
        }
        let mut waiting = Vec::new();
        for (_, class) in self.classes.with_waiting().filter(|(_, one)| one.refusal.is_none()) {
            let (count, wait_millis) = self.count_waiting(class);
            let pool = pools.entry(&class.pool).or_default();
            (pool.queued, pool.wait_millis) =
                (pool.queued + count, pool.wait_millis.max(wait_millis));
            waiting.push((class, count, wait_millis));
        }
        waiting.sort_by_key(|(_, _, wait_millis)| Reverse(*wait_millis));
        let describe = |(class, count, wait_millis): (&Class, u64, u64)| WaitingActions {
            pool: class.pool.to_string(),
            platform: class.platform_text(),
            count,
            wait_millis,
            reason: self.waiting_reason(class),
        };
        let name_pool = |(name, pool): (&str, _)| PoolSummary { name: name.to_owned(), ..pool };
        QueueSummary {
            owner: self.node_id.to_string(),
            settled: self.is_settled(),
            pools: pools.into_iter().take(POOLS_MAX).map(name_pool).collect(),
            waiting: waiting.into_iter().take(WAITING_MAX).map(describe).collect(),
        }
    }

    /// The number of distinct actions, and the longest wait in milliseconds.
    fn count_waiting(&self, class: &Class) -> (u64, u64) {
        let (mut joinable, mut count, mut longest) = (BTreeSet::new(), 0, Duration::ZERO);
        for ticket in class.waiting.values().flatten().map(|place| &self.tickets[&place.ticket]) {
            count += u64::from(!ticket.action.is_joinable || joinable.insert(ticket.action.key));
            longest = longest.max(ticket.waited_before.saturating_add(self.now - ticket.submitted));
        }
        (count, millis(longest))
    }

    /// Why the first ticket of a class waits.
    fn waiting_reason(&self, class: &Class) -> String {
        if class.active_nodes(&self.executors) == 0 {
            return "no node that can run it is available".to_owned();
        }
        let first = class.waiting.values().flatten().next();
        let lacking = first.and_then(|place| self.lacking_resource(place.ticket, class));
        lacking.unwrap_or_else(|| "all slots are busy".to_owned())
    }

    /// What a ticket lacks on the freest node that has a slot for it.
    fn lacking_resource(&self, key: TicketKey, class: &Class) -> Option<String> {
        let free = class.offers.keys().flat_map(|offer| &self.executors.groups[offer].free);
        let (_, _, node) = free.filter(|one| class.only.is_none_or(|only| only == one.2)).max()?;
        let executor = self.executors.get(*node)?;
        let needs = self.needs(key, executor)?;
        let none = ComputeResources::default();
        let lacks = |part| !self.has_room(key, executor, part);
        Some(if lacks(ComputeResources { devices: needs.devices, ..none }) {
            "its devices are in use".to_owned()
        } else if lacks(ComputeResources { memory_bytes: needs.memory_bytes, ..none }) {
            let memory = format_bytes(needs.memory_bytes.div_ceil(1 << 20) << 20);
            format!("no node has {memory} of memory free")
        } else if lacks(needs) {
            format!("no node has {} CPUs free", needs.cpu_millis as f64 / 1000.0)
        } else {
            "the nodes with free slots have declined or failed actions".to_owned()
        })
    }
}
