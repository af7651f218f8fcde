//! Measures whether the data cores are busy.

use cache::StoreMonitor;
use futures_util::future::try_join_all;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);
/// The cores are busy above this share of their time, in percent.
const BUSY_PERCENT: u32 = 60;

/// Calls `report` after each sample; never returns. Cores that do not answer count as busy.
pub(crate) async fn report_busy_cores(store: &StoreMonitor, report: impl Fn(bool)) {
    let mut before = (Instant::now(), Duration::ZERO);
    loop {
        sleep(SAMPLE_INTERVAL).await;
        let counts = try_join_all((0..store.shards()).map(|core| store.core_counts(core)));
        let Ok(Ok(counts)) = timeout(SAMPLE_INTERVAL, counts).await else {
            report(true);
            continue;
        };
        let busy =
            counts.iter().map(|core| core.busy_time).sum::<Duration>() / u32::from(store.shards());
        report(busy.saturating_sub(before.1) > before.0.elapsed() * BUSY_PERCENT / 100);
        before = (Instant::now(), busy);
    }
}
