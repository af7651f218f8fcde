//! Recall: deletes the results of a writer, and everything that was built from them.
//!
//! The node that receives the request does the work, on a blocking thread:
//!
//! 1. List the results of every node (`listing.rs`), and select by provenance (`selection.rs`).
//! 2. Read the input trees of all other results (`input_graph.rs`), and follow the outputs of the
//!    selected ones through them (`inventory.rs`).
//! 3. Ask every node for the builds that had a cache hit for one of them, and find the results that
//!    can't be proved clean. If those are recalled too, repeat this.
//! 4. Unless this is a dry run, record the results (`journal.rs`), and delete them and all warm
//!    state.
//! 5. Search once more, because builds had hits for those results until they were deleted.
//!
//! Whatever a step can't check is reported as a gap.

pub mod deletion;
mod input_graph;
mod inventory;
pub(crate) mod journal;
pub mod listing;
mod selection;

use self::inventory::Inventory;
use crate::{
    BuildContext,
    calls::report::merge_records,
    recall::deletion::delete_actions,
    results_client::{call_peer, call_peers},
};
use base::digest::{Digest, parse_digest_text};
use cache::{
    Access, Cas,
    action_cache::{client_instance, warm_state_marker},
};
use futures_util::future::join;
use proto::node::{
    BuildSummary, FindConsumersRequest, ListBuildsResponse, RecallRequest, RecallResponse,
    RecalledResult, StoredResultsCursor, recalled_result::Reason,
};
use protocol::error_status::{blob_status, retryable_status, shorten_message};
use std::{cmp::Reverse, collections::BTreeSet, time::Duration};
use tokio::sync::Semaphore;
use tonic::{Code, Status};

/// Results and builds in a response.
const LISTED_MAX: usize = 1_000;
/// Gaps in a response. Further ones probably have the same cause.
const GAPS_MAX: usize = 100;
/// Repetitions of step 3.
const ROUNDS_MAX: usize = 10;
/// Actions in one request for consumers, which stays below 4 MiB.
const ACTIONS_PER_REQUEST: usize = 40_000;
const PEER_TIMEOUT: Duration = Duration::from_secs(120);

/// A recall may take a gigabyte of memory, so a node runs one at a time.
static RUNNING: Semaphore = Semaphore::const_new(1);

/// Runs a recall for a caller who may do so. Must run on a thread that may block.
///
/// # Errors
/// INVALID_ARGUMENT, RESOURCE_EXHAUSTED while another recall runs, and those of this node's store.
pub async fn recall(
    context: &BuildContext,
    request: &RecallRequest,
) -> Result<RecallResponse, Status> {
    selection::check_conditions(request)?;
    let _running = RUNNING.try_acquire().map_err(|_| {
        retryable_status(Code::ResourceExhausted, "this node is running another recall".to_owned())
    })?;
    let mut gaps = BTreeSet::new();
    let (mut inventory, mut consumers) = search(context, request, &mut gaps).await?;
    if !request.dry_run
        && let Err(error) = context.node.findings.recall_journal().add(inventory.to_delete())
    {
        inventory.gaps.push(format!(
            "the deleted results could not be recorded, so a repeated recall may not find what was \
             built from them: {error}"
        ));
    }
    let marked = inventory.marked();
    let (mut results, unchecked) = inventory.finish(request);
    gaps.extend(unchecked);
    if context.node.cache.upstream().is_some() {
        gaps.insert("results that only the upstream cache has were not searched".to_owned());
    }
    let deleted = if request.dry_run { 0 } else { delete_all(context, &results, &mut gaps).await };
    if deleted > 0 {
        // Further builds may have had hits meanwhile.
        consumers = find_consumers(context, marked, request.since_ms, &mut gaps).await;
        if gaps.is_empty() {
            check_none_left(context, request, &mut gaps).await;
        }
    }
    if consumers.len() > LISTED_MAX {
        let older = consumers.drain(LISTED_MAX..).count();
        gaps.insert(format!("{older} older builds also consumed recalled results"));
    }
    let count = |reason| results.iter().filter(|result| result.reason() == reason).count() as u64;
    let [selected, dependent, unchecked] =
        [Reason::Selected, Reason::Dependent, Reason::Unchecked].map(count);
    results.truncate(LISTED_MAX);
    for result in &mut results {
        result.instance_name = client_instance(&result.instance_name).to_owned();
    }
    let more = (gaps.len() >= GAPS_MAX).then(|| "further gaps are not listed".to_owned());
    let gaps = gaps.into_iter().take(GAPS_MAX).chain(more).collect();
    Ok(RecallResponse { selected, dependent, unchecked, deleted, results, consumers, gaps })
}

/// Steps 1 to 3. Also returns the builds that had hits for the marked results.
async fn search(
    context: &BuildContext,
    request: &RecallRequest,
    gaps: &mut BTreeSet<String>,
) -> Result<(Inventory, Vec<BuildSummary>), Status> {
    let mut inventory = Inventory::default();
    let sources = list_cluster(context, request, &mut inventory).await?;
    inventory.find_dependents(&sources).await;
    let mut consumers = Vec::new();
    for round in 1..=ROUNDS_MAX {
        consumers = find_consumers(context, inventory.marked(), request.since_ms, gaps).await;
        if !inventory.find_unchecked(&consumers, request.include_unchecked) {
            break;
        }
        if round == ROUNDS_MAX {
            gaps.insert("too many builds used each other's results; select by time".to_owned());
        }
    }
    Ok((inventory, consumers))
}

/// Step 5.
async fn check_none_left(
    context: &BuildContext,
    request: &RecallRequest,
    gaps: &mut BTreeSet<String>,
) {
    match search(context, request, gaps).await {
        Ok((inventory, _)) => {
            let (left, unchecked) = inventory.finish(request);
            gaps.extend(unchecked);
            if !left.is_empty() {
                gaps.insert(format!("{} more results arrived meanwhile; run it again", left.len()));
            }
        }
        Err(error) => _ = gaps.insert(format!("the final check failed: {}", error.message())),
    }
}

/// Adds the results of all nodes. Returns a handle for the blobs of each listed node.
async fn list_cluster(
    context: &BuildContext,
    request: &RecallRequest,
    inventory: &mut Inventory,
) -> Result<Vec<Cas>, Status> {
    let cas =
        context.node.cache.cas("", Access::Operator).for_other_threads().without_absence_cache();
    let mut next = Some(StoredResultsCursor::default());
    while let Some(cursor) = next {
        let mut page = listing::list_page(context, cursor).await.map_err(blob_status)?;
        next = page.next.take();
        inventory.add_page(request, 0, page);
    }
    let mut sources = vec![cas.clone()];
    for node in context.node.peers.names() {
        // A node that does not share its cache is the only one with the inputs of its results.
        let peer = context.node.peers.0.as_ref().and_then(|network| network.connection_to(&node));
        sources.push(peer.map_or_else(
            || cas.clone(),
            |peer| cas.clone().with_peer(peer.upstream.clone(), false),
        ));
        let mut next = Some(StoredResultsCursor::default());
        while let Some(cursor) = next.take() {
            let page = call_peer(context, &node, PEER_TIMEOUT, |mut peer| async move {
                peer.list_stored_results(cursor).await
            });
            match page.await {
                Ok(mut page) => {
                    next = page.next.take();
                    inventory.add_page(request, sources.len() - 1, page);
                }
                Err(why) => inventory.gaps.push(format!("results were not searched on {why}")),
            }
        }
    }
    Ok(sources)
}

/// Returns how many were deleted.
async fn delete_all(
    context: &BuildContext,
    results: &[RecalledResult],
    gaps: &mut BTreeSet<String>,
) -> u64 {
    let name =
        |it: &RecalledResult| Some((it.instance_name.clone(), parse_digest_text(&it.action)?));
    let mut actions: Vec<_> = results.iter().filter_map(name).collect();
    let count = actions.len() as u64;
    // Nothing tells which warm state has a trace of the selected writer.
    let (instance, marker) = warm_state_marker();
    actions.push((instance.to_owned(), marker));
    let (deleted, failures) = match delete_actions(context, actions).await {
        Ok(deletion) => (count, deletion.failures),
        Err(status) => (0, vec![format!("{}: {}", context.node.node_id, status.message())]),
    };
    gaps.extend(failures.iter().map(|why| shorten_message(format!("results may remain on {why}"))));
    deleted
}

/// `since_ms`: no selected result is older, and so none that was built from one.
async fn find_consumers(
    context: &BuildContext,
    mut results: Vec<(String, Digest)>,
    since_ms: Option<i64>,
    gaps: &mut BTreeSet<String>,
) -> Vec<BuildSummary> {
    results.sort_unstable();
    let instances = results.chunk_by(|one, other| one.0 == other.0);
    let mut consumers: Vec<BuildSummary> = Vec::new();
    for results in instances.flat_map(|results| results.chunks(ACTIONS_PER_REQUEST)) {
        let request = FindConsumersRequest {
            instance_name: Some(results[0].0.clone()),
            actions: results.iter().map(|(_, action)| action.to_string()).collect(),
            since_ms: since_ms.unwrap_or(0),
        };
        let others = call_peers(context, PEER_TIMEOUT, |mut peer| {
            let request = request.clone();
            async move { peer.find_consumers(request).await }
        });
        let ((mut all, mut missing), own) =
            join(others, own_consumers(context, request.clone())).await;
        match own {
            Ok(own) => all.push(own),
            Err(error) => missing.push(format!("{}: {}", context.node.node_id, error.message())),
        }
        missing.extend(all.iter().flat_map(|response| response.gaps.clone()));
        gaps.extend(missing.iter().map(|why| format!("builds were not searched on {why}")));
        let records = all.into_iter().flat_map(|response| response.builds).map(|one| ((), one));
        let mut found = merge_records(records.collect());
        let known: BTreeSet<_> =
            consumers.iter().map(|one| (&one.id, &one.instance_name)).collect();
        found.retain(|one| !known.contains(&(&one.summary.id, &one.summary.instance_name)));
        consumers.extend(found.into_iter().map(|build| build.summary));
    }
    consumers.sort_by_key(|build| Reverse(build.started_ms));
    consumers
}

/// The records on this node that have a cache hit for one of the actions.
pub async fn own_consumers(
    context: &BuildContext,
    request: FindConsumersRequest,
) -> Result<ListBuildsResponse, Status> {
    let actions = request.actions.iter().filter_map(|action| parse_digest_text(action)).collect();
    let mut found =
        context.records_with_hits(actions, request.instance_name, request.since_ms).await?;
    found.gaps.iter_mut().for_each(|gap| *gap = format!("{}: {gap}", context.node.node_id));
    Ok(found)
}
