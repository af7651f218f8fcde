//! How an upstream tells an edge node that it has just found all outputs of a hit. The edge asks
//! with a header, and the confirmation is the last auxiliary metadata of the result.

use prost_types::Any;
use proto::reapi::ActionResult;

/// Its value is a byte that says whether the result had execution metadata, and then the
/// seconds of the lease, in four little-endian bytes.
const CONFIRMATION_TYPE: &str = "ringforge/checked-hit";

/// Adds the confirmation to a response whose outputs are leased for so many seconds.
pub fn add_confirmation(result: &mut ActionResult, lease_seconds: u32) {
    let mut value = vec![result.execution_metadata.is_some().into()];
    value.extend(lease_seconds.to_le_bytes());
    let metadata = result.execution_metadata.get_or_insert_default();
    metadata.auxiliary_metadata.push(Any { type_url: CONFIRMATION_TYPE.to_owned(), value });
}

/// Undoes [`add_confirmation`], and returns the seconds of the lease if there was one.
pub(super) fn take_confirmation(result: &mut ActionResult) -> Option<u32> {
    let metadata = result.execution_metadata.as_mut()?;
    let confirmation = metadata.auxiliary_metadata.pop_if(|it| it.type_url == CONFIRMATION_TYPE)?;
    let (had_metadata, lease) = confirmation.value.split_first()?;
    result.execution_metadata.take_if(|_| *had_metadata == 0);
    Some(lease.first_chunk().copied().map_or(0, u32::from_le_bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_confirmation_leaves_no_trace_in_the_result() {
        for execution_metadata in [None, Some(Default::default())] {
            let original = ActionResult { execution_metadata, ..ActionResult::default() };
            let mut result = original.clone();
            add_confirmation(&mut result, 600);
            assert_eq!(take_confirmation(&mut result), Some(600));
            assert_eq!(take_confirmation(&mut result), None);
            assert_eq!(result, original);
        }
    }
}
