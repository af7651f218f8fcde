//! Completes action results that earlier versions of ringforge produced. They list symlink outputs
//! only in `output_symlinks`, so clients that read the fields of API 2.0 would lose them.
//!
//! Results that a client has uploaded are served unchanged.

use action::worker_action::fill_older_symlink_fields;
use cache::action_cache::CompleteResult;
use proto::{any::of_any, message_fields::MessageFields, node::ActionUsage, reapi::ActionResult};
use std::collections::BTreeSet;

/// The number of the field `output_symlinks` in an ActionResult.
const OUTPUT_SYMLINKS: u32 = 12;

/// The result with its symlinks in both forms. One without symlinks is not decoded.
pub(crate) fn with_legacy_symlinks(found: CompleteResult) -> Option<CompleteResult> {
    if let CompleteResult::Encoded(result) = &found
        && !MessageFields::new(result).flatten().any(|(number, _)| number == OUTPUT_SYMLINKS)
    {
        return Some(found);
    }
    let mut result = found.into_message()?;
    add_legacy_symlinks(&mut result);
    Some(result.into())
}

#[expect(deprecated, reason = "what clients of API 2.0 read")]
fn add_legacy_symlinks(result: &mut ActionResult) {
    let mut details = result.execution_metadata.iter().flat_map(|one| &one.auxiliary_metadata);
    if result.output_symlinks.is_empty()
        || !(result.output_file_symlinks.is_empty() && result.output_directory_symlinks.is_empty())
        || !details.any(|detail| of_any::<ActionUsage>(detail).is_some())
    {
        return;
    }
    fill_older_symlink_fields(result, &BTreeSet::new());
}
