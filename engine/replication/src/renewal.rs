//! Keeps data at its replicas while clients use it at another node.
//!
//! Replicas do not see local hits, and would evict what builds need every day. So every hour, a
//! node sends them what they lack of its recently used data. This also fills a replica that was
//! full.

use crate::{
    due::Due,
    placement::Placement,
    rebalancing::{Pass, Rebalancing, can_send},
};
use std::{sync::Arc, time::Duration};
use tokio::time::Instant;

/// The time between two renewals.
pub(super) const RENEWAL_INTERVAL: Duration = Duration::from_secs(3600);

impl Rebalancing {
    /// Renews the copies periodically. Never returns.
    pub(super) async fn renew_copies(&self, placement: &Arc<Placement>) {
        if !can_send(placement) {
            return std::future::pending().await;
        }
        let mut next = *self.renewed_at.borrow() + RENEWAL_INTERVAL;
        loop {
            tokio::time::sleep_until(next).await;
            let (started_at, mut is_complete) = (Instant::now(), true);
            let due = vec![Due::last(self.recent_time()); placement.partitions()];
            let pass = Pass::new(self, placement, &due, true);
            for step in pass.steps(&pass.count_blobs().await, false) {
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
