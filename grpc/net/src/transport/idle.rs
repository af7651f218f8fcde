//! When the node closes a connection whose client was asked to leave.

use runtime::timers::Timers;
use std::time::Duration;

/// While the node drains, a connection without a request is closed after this time. Data may still
/// be on its way to a slow client.
pub(crate) const DRAIN_CLOSE_DELAY: Duration = Duration::from_millis(500);
/// The same for a connection that has reached its maximum age. The node is not in a hurry then.
pub(crate) const AGED_CLOSE_DELAY: Duration = Duration::from_secs(60);

/// Returns when a connection had no open request for `delay`. Its client may not answer the GOAWAY
/// frame, so the node does not wait for that.
pub(crate) async fn wait_until_idle(
    open_requests: impl Fn() -> usize,
    timers: &Timers,
    delay: Duration,
) {
    loop {
        let before = open_requests();
        timers.sleep(delay).await;
        if before == 0 && open_requests() == 0 {
            return;
        }
    }
}
