//! The records of warm state: what actions with `recycle-runner` have left in their scratch
//! directories. Clients can't name their instance, and they never reach the upstream.

use crate::ActionCache;
use base::{digest::Digest, tier::results::result_key};
use proto::reapi::ActionResult;
use store::blob::Result;

const WARM_INSTANCE: &str = "\0warm";

/// An instance and an action without a result. Its deletion ends all warm state.
#[must_use]
pub fn warm_state_marker() -> (&'static str, Digest) {
    ("", Digest::of(b"the warm state of all actions"))
}

impl ActionCache<'_> {
    /// The last deletion of [`warm_state_marker`], which each key has to include. `None` while this
    /// node may have missed one.
    #[must_use]
    pub fn warm_state_epoch(self) -> Option<u64> {
        let (instance, action) = warm_state_marker();
        let deletions = &self.cas.tiers.deletions;
        deletions.is_current().then(|| deletions.last_time(&result_key(instance, action)))
    }

    /// The record under a key, if all its blobs are available.
    pub async fn get_warm_state(self, key: Digest) -> Result<Option<ActionResult>> {
        self.internal(WARM_INSTANCE).action_cache().get_record(key, Some).await
    }

    /// Replaces a record, and replicates its blobs, which only this node may have.
    pub async fn put_warm_state(self, key: Digest, record: &ActionResult) -> Result<()> {
        let records = self.internal(WARM_INSTANCE);
        records.action_cache().put_execution(key.function(), Some(key), record).await
    }
}
