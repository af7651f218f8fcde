//! Tells the rest of the node when the store can't serve, and when it has lost a disk.

use cache::Disks;
use scheduler::Executions;
use tokio::sync::watch;

/// Runs as long as the store does.
pub(crate) async fn follow_disks(
    disks: Disks,
    stalled: watch::Sender<bool>,
    executions: Option<Executions>,
) {
    let mut changes = disks.subscribe();
    let mut loss_id = changes.borrow().loss_id;
    loop {
        let list = changes.borrow_and_update().clone();
        stalled.send_if_modified(|stalled| {
            std::mem::replace(stalled, !list.is_serving) == list.is_serving
        });
        let has_lost_disk = std::mem::replace(&mut loss_id, list.loss_id) != list.loss_id;
        if let Some(executions) = executions.as_ref().filter(|_| has_lost_disk && list.is_serving) {
            executions.restart_after_lost_disk().await;
        }
        if changes.changed().await.is_err() {
            return;
        }
    }
}
