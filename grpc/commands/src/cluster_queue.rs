//! The part of `ringforge cluster` that shows the pools, their workers, and why actions wait.

use base::text::printable;
use client::output::{format_millis, table};
use proto::node::{Member, PoolSummary, QueueSummary, WaitingActions, WorkerSummary};
use serde_json::{Value, json};

const TITLES: [&str; 6] = ["POOL", "NODES", "SLOTS", "RUNNING", "QUEUED", "LONGEST WAIT"];
/// The limit of `QueueSummary.missing`.
const MISSING_LISTED_MAX: usize = 64;

/// The pools that a node serves; `None` if it executes nothing, or its offer is not known.
pub(super) fn node_pools<'a>(queue: &'a QueueSummary, member: &Member) -> Option<&'a [String]> {
    let executor = queue.executors.iter().find(|one| one.node_id == member.node_id)?;
    Some(&executor.pools)
}

/// A node's part in the queue; `None` if it has none, or that is not known.
pub(super) fn queue_state(queue: &QueueSummary, member: &Member) -> Option<&'static str> {
    let state = member.state.as_ref()?;
    // An owner of an earlier version lists no nodes, and a long list is cut.
    let lists_all = queue.settled || (1..MISSING_LISTED_MAX).contains(&queue.missing.len());
    if member.node_id == queue.owner {
        Some("owner")
    } else if queue.missing.contains(&member.node_id) {
        Some("does not report")
    } else {
        (state.has_queue && !state.stalled && lists_all).then_some("reports")
    }
}

pub(super) fn queue_table(queue: &QueueSummary) -> String {
    let row = |pool: &PoolSummary| {
        let numbers = [pool.nodes.into(), pool.slots, pool.running, pool.queued];
        let [nodes, slots, running, queued] = numbers.map(|number: u64| number.to_string());
        let wait = if pool.queued > 0 { format_millis(pool.wait_millis) } else { "-".to_owned() };
        [pool.name.clone(), nodes, slots, running, queued, wait]
    };
    let line = |WaitingActions { pool, platform, count, wait_millis, reason }: &WaitingActions| {
        let with = if platform.is_empty() { String::new() } else { format!(" with {platform}") };
        let wait = format_millis(*wait_millis);
        printable(&format!("{count} queued in {pool}{with} for up to {wait}: {reason}")) + "\n"
    };
    let waiting: String = queue.waiting.iter().map(line).collect();
    format!("\n{}{waiting}", table(TITLES, queue.pools.iter().map(row)))
}

pub(super) fn queue_json(queue: &QueueSummary) -> Value {
    let pools = queue.pools.iter().map(|pool| {
        json!({
            "name": pool.name,
            "nodes": pool.nodes,
            "slots": pool.slots,
            "running": pool.running,
            "queued": pool.queued,
            "wait_ms": pool.wait_millis,
        })
    });
    let waiting = queue.waiting.iter().map(|waiting| {
        json!({
            "pool": waiting.pool,
            "platform": waiting.platform,
            "count": waiting.count,
            "wait_ms": waiting.wait_millis,
            "reason": waiting.reason,
        })
    });
    json!({
        "owner": queue.owner,
        "settled": queue.settled,
        "missing": queue.missing,
        "pools": pools.collect::<Vec<_>>(),
        "waiting": waiting.collect::<Vec<_>>(),
    })
}

pub(super) fn workers_table(workers: &[WorkerSummary]) -> String {
    let row = |worker: &WorkerSummary| {
        let [threads, running] = [worker.threads, worker.running].map(|count| count.to_string());
        let draining = if worker.drained { "yes" } else { "no" };
        [worker.name.clone(), worker.pool.clone(), threads, running, draining.to_owned()]
    };
    let titles = ["WORKER", "POOL", "THREADS", "RUNNING", "DRAINING"];
    format!("\n{}", table(titles, workers.iter().map(row)))
}

pub(super) fn worker_json(worker: &WorkerSummary) -> Value {
    let WorkerSummary { name, pool, threads, running, drained } = worker;
    json!({"name": name, "pool": pool, "threads": threads, "running": running, "drained": drained})
}
