//! Keeps data at its replicas while clients use it at another node.
//!
//! Replicas do not see local hits, and would evict what builds need every day. So every hour, a
//! node sends them what they lack of its recently used data. This also fills a replica that was
//! full.

use crate::{
    due::Due,
    placement::Placement,
    rebalancing::{Pass, Rebalancing, all_steps, can_send},
};
use std::time::Duration;
use tokio::time::Instant;

/// The time between two renewals.
pub(super) const RENEWAL_INTERVAL: Duration = Duration::from_secs(3600);

impl Rebalancing {
    /// Renews the copies periodically. Never returns.
    pub(super) async fn renew_copies(&self, placement: &Placement) {
        if !can_send(placement) {
            return std::future::pending().await;
        }
        let mut next = *self.renewed_at.borrow() + RENEWAL_INTERVAL;
        loop {
            tokio::time::sleep_until(next).await;
            let (started_at, mut is_complete) = (Instant::now(), true);
            let due = vec![Due::last(self.recent_time()); placement.partitions()];
            let pass = Pass::new(self, placement, &due);
            for step in all_steps(&pass.count_blobs().await, pass.due_bytes(), false) {
                if let Err(error) = pass.take_step(&step).await {
                    tracing::debug!(?step, %error, "data was not renewed at a replica");
                    is_complete = false;
                }
            }
            if is_complete {
                self.renewed_at.send_replace(started_at);
            }
            next = Instant::now() + RENEWAL_INTERVAL;
        }
    }
}
