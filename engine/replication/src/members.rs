//! Keeps the placement of blobs and results up to date with the storage nodes of the cluster.

use crate::{Placement, ReplicationCounters};
use cluster::StorageView;
use std::sync::{Arc, atomic::Ordering::Release};
use tokio::sync::watch;

/// Publishes a placement for each view. `counters` are those of this node. Ends with the cluster,
/// or when the last receiver of the placement is dropped.
pub async fn follow_members(
    mut views: watch::Receiver<Arc<StorageView>>,
    placement: watch::Sender<Arc<Placement>>,
    counters: Arc<ReplicationCounters>,
) {
    loop {
        let (view, current) = (views.borrow_and_update().clone(), placement.borrow().clone());
        counters.newest_view.store(view.id, Release);
        // With a thousand storage nodes this takes about a second.
        let Ok(next) = tokio::task::spawn_blocking(move || current.for_view(view)).await else {
            return;
        };
        placement.send_replace(Arc::new(next));
        tokio::select! {
            changed = views.changed() => if changed.is_err() { return },
            () = placement.closed() => return,
        }
    }
}
