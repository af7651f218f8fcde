//! Limits the bandwidth of rebalancing.

use base::{
    limits::BLOB_READ_BYTES,
    shared_lock::{SharedLock, SharedLockGuard},
    tier::BlobStream,
};
use bytes::Bytes;
use futures_util::stream::{self, StreamExt};
use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::{sync::Notify, time::Instant};

/// Bytes of the shortest pieces into which blobs are cut. Fewer would cost more than they smooth.
const PIECE_BYTES_MIN: usize = 4 << 10;

/// Batches of small blobs in a second. Clients of both nodes wait while one is read or stored.
const BATCHES_PER_SECOND: u64 = 250;
/// Smaller batches would cost more than they smooth.
const BATCH_BYTES_MIN: u64 = 64 << 10;

/// The delay of a late timer is made up for, but not a longer pause.
const LATENESS_MAX: Duration = Duration::from_millis(100);

/// The default rate fills a node in this time, and is at least the minimum.
const FILL_SECONDS: u64 = 4 * 3600;
const DEFAULT_RATE_MIN: u64 = 64 << 20;
/// While a node is busy, it sends at the default rate divided by this.
const BUSY_DIVISOR: u64 = 4;
/// One transfer thread can't send much more.
const THREAD_RATE_MAX: u64 = 256 << 20;

/// The bandwidth with which all other nodes together fill one node. It can change at any time.
#[derive(Debug, Default)]
pub struct CopyRate {
    bytes_per_second: AtomicU64,
    is_busy: AtomicBool,
    changed: Notify,
}

impl CopyRate {
    /// Sets the rate; 0 = by the capacity of the node that is filled.
    pub fn set(&self, bytes_per_second: u64) {
        if self.bytes_per_second.swap(bytes_per_second, Ordering::Relaxed) != bytes_per_second {
            self.changed.notify_waiters();
        }
    }

    /// Notes whether this node's clients need its cores.
    pub fn set_busy(&self, is_busy: bool) {
        self.is_busy.store(is_busy, Ordering::Relaxed);
    }

    fn for_capacity(&self, capacity: u64) -> u64 {
        let default = (capacity / FILL_SECONDS).max(DEFAULT_RATE_MIN);
        match self.bytes_per_second.load(Ordering::Relaxed) {
            0 if self.is_busy.load(Ordering::Relaxed) => default / BUSY_DIVISOR,
            0 => default,
            configured => configured,
        }
    }
}

/// The bandwidth of the copies for one node.
#[derive(Debug)]
pub(super) struct Pace {
    rate: Arc<CopyRate>,
    capacity: u64,
    /// The nodes that share the rate.
    senders: u64,
    /// When the bytes that were sent so far have used up their time.
    free_at: SharedLock<Instant>,
}

impl Pace {
    pub(super) fn new(rate: Arc<CopyRate>, capacity: u64, senders: u64) -> Arc<Self> {
        Arc::new(Self { rate, capacity, senders, free_at: SharedLock::new(Instant::now()) })
    }

    fn bytes_per_second(&self) -> u64 {
        (self.rate.for_capacity(self.capacity) / self.senders).max(1)
    }

    fn free_at(&self) -> SharedLockGuard<'_, Instant> {
        self.free_at.lock()
    }

    /// Whether the bandwidth is too much for one transfer thread.
    pub(super) fn needs_threads(&self) -> bool {
        self.bytes_per_second() > THREAD_RATE_MAX
    }

    /// Bytes of small blobs that are sent together.
    pub(super) fn batch_bytes(&self) -> u64 {
        (self.bytes_per_second() / BATCHES_PER_SECOND).max(BATCH_BYTES_MIN)
    }

    /// Waits until these bytes may be sent, or the rate is set anew.
    pub(super) async fn wait_for(&self, bytes: u64) {
        let changed = self.rate.changed.notified();
        let start = {
            let mut free_at = self.free_at();
            let now = Instant::now();
            let start = now.checked_sub(LATENESS_MAX).unwrap_or(now).max(*free_at);
            let seconds = bytes as f64 / self.bytes_per_second() as f64;
            *free_at = start + Duration::from_secs_f64(seconds);
            start
        };
        if tokio::time::timeout_at(start, changed).await.is_ok() {
            *self.free_at() = Instant::now();
        }
    }

    /// Limits a stream to the bandwidth.
    pub(super) fn slow_down(self: Arc<Self>, blob: BlobStream) -> BlobStream {
        // Four pieces a second, so that the other node does not take a slow blob for a dead one.
        let piece_bytes = usize::try_from(self.bytes_per_second() / 4).unwrap_or(BLOB_READ_BYTES);
        let piece_bytes = piece_bytes.clamp(PIECE_BYTES_MIN, BLOB_READ_BYTES);
        let pieces = stream::try_unfold((blob, Bytes::new()), move |(mut blob, mut rest)| {
            let pace = self.clone();
            async move {
                while rest.is_empty() {
                    match blob.next().await.transpose()? {
                        Some(next) => rest = next,
                        None => return Ok(None),
                    }
                }
                let piece = rest.split_to(rest.len().min(piece_bytes));
                pace.wait_for(piece.len() as u64).await;
                Ok(Some((piece, (blob, rest))))
            }
        });
        pieces.boxed()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pace_of(bytes_per_second: u64) -> Arc<Pace> {
        let pace = Pace::new(Arc::default(), 0, 1);
        pace.rate.set(bytes_per_second);
        pace
    }

    #[test]
    fn the_default_rate_follows_the_capacity_and_yields_to_clients() {
        const TB: u64 = 1_000_000_000_000;
        for (configured, is_busy, capacity, expected) in [
            (0, false, TB / 10, 32 << 20),
            (0, false, 36 * TB, 1_250_000_000),
            (0, true, 36 * TB, 312_500_000),
            (1000, true, 36 * TB, 500),
        ] {
            let pace = Pace::new(Arc::default(), capacity, 2);
            pace.rate.set(configured);
            pace.rate.set_busy(is_busy);
            assert_eq!(pace.bytes_per_second(), expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_new_rate_ends_the_waits_of_the_old_one() {
        let (pace, start) = (pace_of(1), Instant::now());
        pace.wait_for(1 << 20).await;
        tokio::join!(pace.wait_for(1), async { pace.rate.set(1 << 20) });
        pace.wait_for(1).await;
        assert!(start.elapsed() < Duration::from_secs(1));
    }
    use futures_util::TryStreamExt;

    #[tokio::test(start_paused = true)]
    async fn batches_and_streams_keep_to_the_bandwidth_together() {
        let (pace, start) = (pace_of(1 << 20), Instant::now());
        for _ in 0..4 {
            pace.wait_for(1 << 20).await;
        }
        let blob = Bytes::from(vec![7; 5 << 20]);
        let sent = pace.clone().slow_down(stream::iter([Ok(blob.clone()), Ok(blob)]).boxed());
        let pieces: Vec<Bytes> = sent.try_collect().await.unwrap();
        assert!(pieces.iter().all(|piece| piece.len() <= BLOB_READ_BYTES));
        assert_eq!(pieces.concat().len(), 10 << 20);
        pace.wait_for(1).await;
        assert_eq!(start.elapsed().as_secs(), 14);
    }

    #[tokio::test(start_paused = true)]
    async fn time_without_copies_is_not_made_up_for() {
        let pace = pace_of(1000);
        tokio::time::sleep(Duration::from_secs(60)).await;
        let start = Instant::now();
        for _ in 0..5 {
            pace.wait_for(1000).await;
        }
        assert!(start.elapsed() + LATENESS_MAX >= Duration::from_secs(4));
    }
}
