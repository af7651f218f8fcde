//! How an upstream tells an edge node for how long the outputs of a hit stay. An edge asks with a
//! header, and the lease arrives as the last auxiliary metadata of the result.

use crate::{Cas, LiveSettings};
use prost_types::Any;
use proto::reapi::ActionResult;

/// Asks for the lease. Other servers and earlier versions ignore it.
pub const LEASE_HEADER: &str = "ringforge-edge";
/// Four bytes of seconds, and a byte that says whether the result had execution metadata.
const LEASE_TYPE: &str = "ringforge/lease";

impl Cas {
    /// The seconds for which the outputs of this caller's hits stay; 0 if that is not certain.
    #[must_use]
    pub fn lease_of_hits(&self, settings: &LiveSettings) -> u32 {
        if !self.takes_leases() || self.upstream().is_some() {
            return 0;
        }
        let own = settings.leases().lease;
        self.cluster_leases().map_or(own, |others| others.seconds.min(own))
    }
}

/// Adds the lease to a response.
pub fn add_lease(result: &mut ActionResult, seconds: u32) {
    let value =
        [&seconds.to_le_bytes()[..], &[result.execution_metadata.is_some().into()]].concat();
    let metadata = result.execution_metadata.get_or_insert_default();
    metadata.auxiliary_metadata.push(Any { type_url: LEASE_TYPE.to_owned(), value });
}

/// Undoes [`add_lease`]. `None` if the upstream does not vouch for the outputs.
pub(super) fn take_lease(result: &mut ActionResult) -> Option<u32> {
    let metadata = &mut result.execution_metadata.as_mut()?.auxiliary_metadata;
    let lease = metadata.pop_if(|last| last.type_url == LEASE_TYPE)?;
    let (seconds, had_metadata) = lease.value.split_first_chunk()?;
    result.execution_metadata.take_if(|_| had_metadata == [0]);
    Some(u32::from_le_bytes(*seconds))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lease_leaves_no_trace_in_the_result() {
        for execution_metadata in [None, Some(Default::default())] {
            let original = ActionResult { execution_metadata, ..ActionResult::default() };
            let mut result = original.clone();
            add_lease(&mut result, 600);
            assert_eq!([take_lease(&mut result), take_lease(&mut result)], [Some(600), None]);
            assert_eq!(result, original);
        }
    }
}
