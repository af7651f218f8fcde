//! How an upstream tells an edge node for how long the outputs of a hit stay. An edge asks with a
//! header, and the lease arrives as the last auxiliary metadata of the result.

use crate::{Cas, LiveSettings};
use prost_types::Any;
use proto::reapi::ActionResult;
use std::sync::LazyLock;

/// Asks for the lease. Other servers and earlier versions ignore it.
pub const LEASE_HEADER: &str = "ringforge-edge";
/// The seconds, the epoch, and a byte that says whether the result had execution metadata.
const LEASE_TYPE: &str = "ringforge/hit-lease";

/// Keeps the epochs of different processes apart.
static FIRST_EPOCH: LazyLock<u64> = LazyLock::new(|| uuid::Uuid::new_v4().as_u64_pair().1);

/// The promise that the outputs of a hit stay.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HitLease {
    /// 0 if nothing is promised.
    pub(super) seconds: u32,
    /// The lease ends early when the upstream's [`Cas::lease_epoch`] changes.
    pub(super) epoch: u64,
}

impl Cas {
    /// The lease of this caller's hits.
    #[must_use]
    pub fn lease_of_hits(&self, settings: &LiveSettings) -> HitLease {
        let is_certain = self.takes_leases() && self.upstream().is_none();
        let own = if is_certain { settings.leases().lease } else { 0 };
        let seconds = self.cluster_leases().map_or(own, |others| others.seconds.min(own));
        HitLease { seconds, epoch: self.lease_epoch() }
    }

    /// Grows when this node or its cluster may have lost a leased blob.
    #[must_use]
    pub fn lease_epoch(&self) -> u64 {
        let others = self.cluster_leases().map_or(0, |others| others.generation);
        FIRST_EPOCH.wrapping_add(self.loss_generation() + others)
    }
}

/// Adds the lease to a response.
pub fn add_lease(result: &mut ActionResult, HitLease { seconds, epoch }: HitLease) {
    let had_metadata = result.execution_metadata.is_some().into();
    let value = [&seconds.to_le_bytes()[..], &epoch.to_le_bytes(), &[had_metadata]].concat();
    let metadata = result.execution_metadata.get_or_insert_default();
    metadata.auxiliary_metadata.push(Any { type_url: LEASE_TYPE.to_owned(), value });
}

/// Undoes [`add_lease`]. `None` if the upstream does not vouch for the outputs.
pub(super) fn take_lease(result: &mut ActionResult) -> Option<HitLease> {
    let metadata = &mut result.execution_metadata.as_mut()?.auxiliary_metadata;
    let lease = metadata.pop_if(|last| last.type_url == LEASE_TYPE)?;
    let (seconds, rest) = lease.value.split_first_chunk()?;
    let (epoch, had_metadata) = rest.split_first_chunk()?;
    result.execution_metadata.take_if(|_| had_metadata == [0]);
    Some(HitLease { seconds: u32::from_le_bytes(*seconds), epoch: u64::from_le_bytes(*epoch) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lease_leaves_no_trace_in_the_result() {
        for execution_metadata in [None, Some(Default::default())] {
            let original = ActionResult { execution_metadata, ..ActionResult::default() };
            let mut result = original.clone();
            let lease = HitLease { seconds: 600, epoch: u64::MAX - 1 };
            add_lease(&mut result, lease);
            assert_eq!([take_lease(&mut result), take_lease(&mut result)], [Some(lease), None]);
            assert_eq!(result, original);
        }
    }
}
