//! Restores the replicas of invocations in the background, after storage nodes have changed or a
//! replica has missed part of a stream.

use crate::invocations::{
    Invocations, now_ms,
    replicas::{Node, StorageNode, rank},
    store::{Entry, Key},
    summary,
};
use foldhash::{HashMap, HashSet};
use proto::node::EventBatch;
use std::{
    sync::Arc,
    time::{Duration, Instant},
};
use tonic::{Code, Status};

const INTERVAL: Duration = Duration::from_secs(5);

/// Runs as long as it is polled.
pub(super) async fn repair_replicas(invocations: Invocations, out_after: Duration) {
    if invocations.peering.is_none() {
        return;
    }
    // A node that is down keeps its place for `out_after`, so that a restart moves nothing.
    let mut members = HashMap::<Arc<str>, (StorageNode, Instant)>::default();
    // The invocations, each with its last change, that all of `placed_on` have been checked for.
    let (mut checked, mut placed_on) = (HashSet::<(Key, i64)>::default(), Vec::new());
    loop {
        tokio::time::sleep(INTERVAL).await;
        members.retain(|_, (_, seen)| seen.elapsed() < out_after);
        let up = invocations.storage_nodes();
        members.extend(up.iter().map(|node| (node.id.clone(), (node.clone(), Instant::now()))));
        let mut nodes: Vec<_> = members.values().map(|(node, _)| node.clone()).collect();
        nodes.sort_by(|one, other| one.id.cmp(&other.id));
        if nodes != placed_on {
            checked.clear();
            placed_on = nodes.clone();
        }
        let Ok(entries) = invocations.with_store(|store| Ok(store.all())).await else { return };
        let (before, mut failed) = (std::mem::take(&mut checked), HashSet::default());
        for entry in entries.iter().filter(|entry| !summary::is_streaming(&entry.summary, now_ms()))
        {
            let version = (entry.key.clone(), entry.summary.updated_ms);
            let mut is_done = true;
            if !before.contains(&version) {
                rank(&mut nodes, &entry.key);
                for replica in
                    nodes.iter().take(invocations.copies).filter(|one| one.node != Node::This)
                {
                    if failed.contains(&replica.id)
                        || !up.contains(replica)
                        || complete(&invocations, entry, &replica.node).await.is_err()
                    {
                        failed.insert(replica.id.clone());
                        is_done = false;
                    }
                }
            }
            checked.extend(is_done.then_some(version));
        }
    }
}

/// Gives a replica the events that it lacks. Fails if it is worth trying again.
async fn complete(invocations: &Invocations, entry: &Entry, replica: &Node) -> Result<(), Status> {
    let query = EventBatch { source: entry.summary.source.clone(), ..EventBatch::default() };
    let copied = async {
        let known = match invocations.append_on(replica, query).await {
            // It has another command with the same ID, and keeps the later one.
            Err(status) if status.code() == Code::FailedPrecondition => Default::default(),
            known => known?,
        };
        let own = (Node::This, entry.summary.clone());
        invocations.copy_events(&own, &mut (replica.clone(), known)).await
    };
    let is_final = |code| {
        matches!(
            code,
            Code::AlreadyExists | Code::FailedPrecondition | Code::InvalidArgument | Code::NotFound
        )
    };
    copied.await.or_else(|status| if is_final(status.code()) { Ok(()) } else { Err(status) })
}
