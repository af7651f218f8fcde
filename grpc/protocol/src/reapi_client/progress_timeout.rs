//! A timeout for streams: they have to make progress at a minimum speed. The time in which the
//! reader does not ask for more does not count.

use base::tier::{TierError, TierResult};
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// Bytes that a stream has to bring within the timeout. A server that sends one byte a second is as
/// useless as one that sends none, and blocks a slot.
pub(crate) const PROGRESS_BYTES_MIN: usize = 64 << 10;

/// The time that is left for the next bytes of a stream.
#[derive(Debug)]
pub(crate) struct ProgressTimeout {
    timeout: Duration,
    left: Duration,
    bytes: usize,
}

impl ProgressTimeout {
    /// Allows `timeout` for each [`PROGRESS_BYTES_MIN`].
    pub(super) const fn new(timeout: Duration) -> Self {
        Self { timeout, left: timeout, bytes: 0 }
    }

    /// Waits for the next step of the stream.
    pub(super) async fn wait<T>(&mut self, step: impl Future<Output = T>) -> TierResult<T> {
        let start = Instant::now();
        let done = timeout(self.left, step).await.map_err(|_| TierError::TimedOut)?;
        self.left = self.left.saturating_sub(start.elapsed());
        Ok(done)
    }

    /// Counts bytes, and renews the time when there were enough.
    pub(crate) const fn add_bytes(&mut self, bytes: usize) {
        self.bytes = self.bytes.saturating_add(bytes);
        if self.bytes >= PROGRESS_BYTES_MIN {
            self.bytes = 0;
            self.left = self.timeout;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_enough_bytes_renew_the_time() {
        for (moves, bytes, renewed) in [
            (0, 0, false),
            (9, 1, false),
            (9, PROGRESS_BYTES_MIN / 10, false),
            (10, PROGRESS_BYTES_MIN / 10 + 1, true),
            (1, PROGRESS_BYTES_MIN, true),
            (1, usize::MAX, true),
        ] {
            let mut progress = ProgressTimeout {
                left: Duration::ZERO,
                ..ProgressTimeout::new(Duration::from_secs(9))
            };
            (0..moves).for_each(|_| progress.add_bytes(bytes));
            assert_eq!(progress.left, if renewed { progress.timeout } else { Duration::ZERO });
            // Bytes that are there already need no time.
            assert!(progress.wait(async {}).await.is_ok());
        }
    }

    #[tokio::test]
    async fn waiting_uses_up_the_time() {
        let time = Duration::from_millis(20);
        let mut progress = ProgressTimeout::new(time);
        progress.wait(tokio::time::sleep(Duration::from_millis(5))).await.ok();
        assert!(progress.left < time);
        let silent = progress.wait(std::future::pending::<()>()).await;
        assert!(matches!(silent, Err(TierError::TimedOut)));
    }
}
