//! Limits the memory of the index. Each core has an equal share of the store's limit. Above 95 % of
//! it the core's shards evict down to 90 %, and at the limit writes wait as on a full disk.

use crate::shard::{
    Shard,
    core_shared::share_of,
    index::{action_result_index::RESULT_ENTRY_MEMORY_BYTES, blob_index::INDEX_PARTS},
};
use futures_lite::future::yield_now;
use std::sync::Once;

const EVICT_ABOVE_PERCENT: u64 = 95;
const EVICT_TO_PERCENT: u64 = 90;

impl Shard {
    /// The memory that the shard's index needs, in bytes.
    pub(crate) fn index_bytes(&self) -> u64 {
        let results = self.action_results.borrow().len() as u64;
        self.index.borrow().bytes().memory + results * RESULT_ENTRY_MEMORY_BYTES
    }

    /// The same for all shards of the core.
    pub(crate) fn core_index_bytes(&self) -> u64 {
        self.core.sum(Self::index_bytes)
    }

    pub(crate) fn core_index_bytes_max(&self) -> u64 {
        self.context.resources.index_bytes_max / self.space.shards()
    }

    /// The memory to which eviction has to reduce the index; `None` if it may grow.
    pub(crate) fn index_bytes_goal(&self) -> Option<u64> {
        static WARNING: Once = Once::new();
        let (percent, total) = (self.core_index_bytes_max() / 100, self.core_index_bytes());
        if total <= percent * EVICT_ABOVE_PERCENT {
            return None;
        }
        WARNING.call_once(|| {
            tracing::warn!(
                index_bytes_max = self.context.resources.index_bytes_max,
                "the index has reached its share of the memory, so the store evicts although its \
                 disk may have free space; give the node more memory (limits.memory_bytes_max)"
            );
        });
        Some(share_of(percent * EVICT_TO_PERCENT, self.index_bytes(), total))
    }

    /// Frees the memory of evicted entries where they will not be replaced soon.
    pub(crate) async fn shrink_index(&self) {
        for part in 0..INDEX_PARTS {
            self.index.borrow_mut().shrink(part);
            self.action_results.borrow_mut().shrink(part);
            yield_now().await;
        }
    }
}
