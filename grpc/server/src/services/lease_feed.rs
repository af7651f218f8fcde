//! The stream with which an edge node follows this node's lease epoch.

use crate::services::ServiceContext;
use cache::Access;
use futures_util::stream::{self, BoxStream, StreamExt};
use proto::node::WatchLeasesResponse;
use std::time::Duration;
use tonic::Status;

/// The epoch is a sum of counters on all cores, so it is sampled.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(25);
const SAMPLES_PER_HEARTBEAT: usize = 10;

pub(super) type LeaseFeed = BoxStream<'static, Result<WatchLeasesResponse, Status>>;

pub(super) fn lease_feed(context: ServiceContext) -> LeaseFeed {
    let cas = context.cache.cas("", Access::Client);
    let feed = stream::unfold((context, cas, None), |(context, cas, sent)| async move {
        for _ in 0..SAMPLES_PER_HEARTBEAT {
            if *context.closing.borrow() {
                return None;
            }
            if sent != Some(cas.lease_epoch()) {
                break;
            }
            context.sleep(SAMPLE_INTERVAL).await;
        }
        let epoch = cas.lease_epoch();
        Some((Ok(WatchLeasesResponse { epoch }), (context, cas, Some(epoch))))
    });
    feed.boxed()
}
