//! [`Lane`]: the shards that one transfer thread rebalances. It lists, selects and sends their
//! data, so that the tier thread does no work for each blob.

use cache::transfer_threads::{run_on_thread, thread_count};
use std::ops::Range;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Lane {
    /// `None` on a node without transfer threads.
    thread: Option<usize>,
    pub(super) shards: Range<u16>,
}

impl Lane {
    /// Lanes that cover each shard once. Call it on the tier thread.
    pub(super) fn all(shards: u16) -> Vec<Self> {
        Self::divide(shards, thread_count())
    }

    fn divide(shards: u16, threads: usize) -> Vec<Self> {
        let count = threads.min(shards.into()).max(1);
        let start = |lane: usize| (lane * usize::from(shards) / count) as u16;
        let lane = |at: usize| Self {
            thread: (at < threads).then_some(at),
            shards: start(at)..start(at + 1),
        };
        (0..count).map(lane).collect()
    }

    /// Dropping the future cancels the work.
    pub(super) fn run<T: Send + 'static, F: Future<Output = T> + Send + 'static>(
        &self,
        work: F,
    ) -> impl Future<Output = T> + Send + use<T, F> {
        run_on_thread(self.thread, work)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_shard_is_in_one_lane_and_each_lane_has_its_own_thread() {
        for (shards, threads) in [(1, 0), (5, 0), (1, 2), (3, 3), (63, 32), (64, 32)] {
            let lanes = Lane::divide(shards, threads);
            assert!(lanes.iter().flat_map(|lane| lane.shards.clone()).eq(0..shards));
            assert!(lanes.iter().all(|lane| !lane.shards.is_empty()));
            let used = lanes.iter().filter_map(|lane| lane.thread);
            assert!(used.eq(0..threads.min(shards.into())), "{shards} {threads}");
        }
    }
}
