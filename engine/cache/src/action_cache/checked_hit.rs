//! How an upstream tells an edge node that it has just found all outputs of a hit. The edge asks
//! with a header, and the confirmation is the last auxiliary metadata of the result.

use prost_types::Any;
use proto::reapi::ActionResult;

/// Asks for the confirmation. Other servers and earlier versions ignore it.
pub const EDGE_HEADER: &str = "ringforge-check-outputs";
/// Its value is a byte that says whether the result had execution metadata.
const CONFIRMATION_TYPE: &str = "ringforge/checked-hit";

/// Adds the confirmation to a response.
pub fn add_confirmation(result: &mut ActionResult) {
    let value = vec![result.execution_metadata.is_some().into()];
    let metadata = result.execution_metadata.get_or_insert_default();
    metadata.auxiliary_metadata.push(Any { type_url: CONFIRMATION_TYPE.to_owned(), value });
}

/// Undoes [`add_confirmation`], and returns whether there was one.
pub(super) fn take_confirmation(result: &mut ActionResult) -> bool {
    let Some(metadata) = &mut result.execution_metadata else { return false };
    let confirmation = metadata.auxiliary_metadata.pop_if(|it| it.type_url == CONFIRMATION_TYPE);
    let Some(confirmation) = confirmation else { return false };
    result.execution_metadata.take_if(|_| confirmation.value == [0]);
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_confirmation_leaves_no_trace_in_the_result() {
        for execution_metadata in [None, Some(Default::default())] {
            let original = ActionResult { execution_metadata, ..ActionResult::default() };
            let mut result = original.clone();
            add_confirmation(&mut result);
            assert!(take_confirmation(&mut result));
            assert!(!take_confirmation(&mut result));
            assert_eq!(result, original);
        }
    }
}
