//! Keeps the [`DeletionSet`](cache::action_cache::DeletionSet) of all nodes equal.
//!
//! Two nodes compare the checksums of their buckets, and exchange those that differ. A deletion
//! does that with all nodes. Besides, each node does it:
//!
//! 1. At its start, with all storage nodes. It serves no earlier result until one of its
//!    [`Witnesses`] is current, or they and it are a majority, or all nodes have responded.
//! 2. As a storage node, with all others whenever they change.
//! 3. Every [`SHARE_INTERVAL`], with the next storage node.

use crate::{placement::Placement, writer::Writer};
use base::digest::Digest;
use cache::cluster::ShareError;
use cluster::StorageView;
use futures_util::stream::{self, Stream, StreamExt};
use std::{pin::pin, sync::Arc, time::Duration};
use tokio::time::timeout;

const SHARE_INTERVAL: Duration = Duration::from_secs(30);
/// The pause after a failure.
const FAILURE_PAUSE: Duration = Duration::from_secs(2);
/// The pause of a node whose readiness waits for another.
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// Buckets in one call: up to 3 MB.
const BUCKETS_MAX: usize = 32;
/// Nodes that are called concurrently.
const NODES_MAX: usize = 32;

/// Whether the other node is current, or why it may lack deletions.
type Shared = Result<bool, ShareError>;

/// The other storage nodes that this one knew before it started, each with the ID of its store. A
/// new or erased node can't tell what this one has missed, even if it takes itself for current.
pub(super) struct Witnesses(Vec<(Arc<str>, u64)>);

impl Witnesses {
    /// `placement` is the first, from the saved roster.
    pub(super) fn of(placement: &Placement) -> Self {
        let (members, own) = (placement.view().members.iter(), placement.config());
        let others = members.filter(|it| own.holds_replicas && it.weight.node_id != own.node_id);
        Self(others.map(|it| (it.weight.node_id.clone(), it.store_id)).collect())
    }

    /// A node that knew no others has to trust all.
    fn contains(&self, view: &StorageView, node: &Arc<str>) -> bool {
        let member = view.members.iter().find(|member| member.weight.node_id == *node);
        self.0.is_empty() || member.is_some_and(|it| self.0.contains(&(node.clone(), it.store_id)))
    }
}

impl Writer {
    async fn share_with(&self, name: &Arc<str>) -> Shared {
        let unusable =
            |_| ShareError::Failed("it is stalled, or has just joined or left".to_owned());
        let (node, store) = (self.peers.node(name).map_err(unusable)?.cache, &self.sender.store);
        let own = store.deletions();
        let first = node.share_deletions(own.request(&[])).await?;
        store.merge_deletions(first.deletions.unwrap_or_default()).await;
        let checksums = (0..=u8::MAX).zip(own.checksums().zip(first.checksums));
        let differing: Vec<u8> =
            checksums.filter(|(_, (own, other))| own != other).map(|(bucket, _)| bucket).collect();
        for buckets in differing.chunks(BUCKETS_MAX) {
            let response = node.share_deletions(own.request(buckets)).await?;
            store.merge_deletions(response.deletions.unwrap_or_default()).await;
        }
        Ok(first.is_current)
    }

    pub(super) fn share_deletions(
        &self,
        nodes: Vec<Arc<str>>,
    ) -> impl Stream<Item = (Arc<str>, Shared)> {
        let share =
            move |node: Arc<str>| async move { (node.clone(), self.share_with(&node).await) };
        stream::iter(nodes).map(share).buffer_unordered(NODES_MAX)
    }

    /// Step 1. Returns whether a node has failed to respond.
    async fn catch_up(&self, placement: &Placement, witnesses: &Witnesses) -> bool {
        let (deletions, view) = (self.sender.store.deletions(), placement.view());
        let others: Vec<_> = placement.other_members().cloned().collect();
        let mut votes = usize::from(placement.config().holds_replicas);
        let voters = votes + others.len() + view.absent.len();
        let (mut responses, mut has_failed) = (pin!(self.share_deletions(others)), false);
        while let Some((node, response)) = responses.next().await {
            match response {
                Err(ShareError::Failed(_)) => has_failed = true,
                _ if !witnesses.contains(view, &node) => {}
                Ok(true) => {
                    deletions.mark_current();
                    return false;
                }
                Ok(false) | Err(ShareError::Unsupported) => votes += 1,
            }
        }
        let is_complete = !has_failed && view.absent.is_empty();
        if !view.is_isolated && (is_complete || 2 * votes > voters) {
            deletions.mark_current();
        }
        has_failed && !deletions.is_current()
    }

    /// Runs until the placement ends.
    pub(super) async fn follow_deletions(&self, witnesses: &Witnesses) {
        let (mut placements, mut shared_view) = (self.peers.placement.clone(), None);
        let (deletions, mut has_warned) = (self.sender.store.deletions(), false);
        // Nodes begin with different peers.
        let first_turn = Digest::of(placements.borrow().config().node_id.as_bytes()).hash()[0];
        for turn in usize::from(first_turn).. {
            let placement = placements.borrow_and_update().clone();
            let (view, is_storage) = (placement.view(), placement.config().holds_replicas);
            if view.is_isolated && !is_storage {
                // A deletion names the storage nodes that it misses, but no others.
                deletions.mark_outdated();
            }
            let mut is_waiting = false;
            let pause = if deletions.is_current() {
                let mut others: Vec<_> = placement.other_members().cloned().collect();
                let is_changed = shared_view.replace(view.id) != Some(view.id);
                let shares_with_all = is_storage && is_changed;
                if !shares_with_all && !others.is_empty() {
                    others = vec![others.swap_remove(turn % others.len())];
                }
                let responses: Vec<_> = self.share_deletions(others).collect().await;
                let has_failed =
                    responses.iter().any(|(_, it)| matches!(it, Err(ShareError::Failed(_))));
                if has_failed { FAILURE_PAUSE } else { SHARE_INTERVAL }
            } else {
                is_waiting = self.catch_up(&placement, witnesses).await;
                let lacks_nodes = !deletions.is_current() && !view.absent.is_empty();
                if lacks_nodes && is_storage && !std::mem::replace(&mut has_warned, true) {
                    tracing::warn!(
                        absent = view.absent.join(", "),
                        "results from before this start are misses until more storage nodes return \
                         or are decommissioned, because those may know of deletions"
                    );
                }
                if is_waiting { RETRY_PAUSE } else { FAILURE_PAUSE }
            };
            assert!(!is_waiting || !deletions.is_current(), "a current node is ready");
            self.sender.counters.has_deletions.send_if_modified(|has_deletions| {
                std::mem::replace(has_deletions, !is_waiting) == is_waiting
            });
            let is_new = |next: &Arc<Placement>| {
                next.view().id != view.id || next.view().is_isolated != view.is_isolated
            };
            if let Ok(Err(_)) = timeout(pause, placements.wait_for(is_new)).await {
                return;
            }
        }
    }
}
