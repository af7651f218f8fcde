//! Matches the summaries of records against a filter.

use crate::calls::{BuildKey, recorded_instance};
use proto::node::{BuildSummary, CallFilter};

/// Further words of a search are ignored.
const WORDS_MAX: usize = 20;

/// The words of a search, as [`search_text`] and its like contain them.
pub(crate) fn search_words(search: &str) -> Vec<String> {
    search.split_whitespace().take(WORDS_MAX).map(str::to_lowercase).collect()
}

pub(crate) fn search_text(build: &BuildSummary) -> String {
    format!("{} {} {} {}", build.id, build.tool, build.client, build.caller).to_lowercase()
}

/// Whether the filter selects the build by its instance and ID.
pub(crate) fn matches_key(filter: &CallFilter, key: BuildKey<'_>) -> bool {
    let is_in = |instance: &String| key.instance == Some(&recorded_instance(instance));
    key.id.starts_with(&filter.id)
        && (filter.ids.is_empty() || filter.ids.iter().any(|id| id == key.id))
        && filter.instance_name.as_ref().is_none_or(is_in)
}

pub(crate) fn matches(filter: &CallFilter, build: &BuildSummary) -> bool {
    let is_named = !filter.id.is_empty() || !filter.ids.is_empty();
    matches_key(filter, BuildKey::of(build))
        && (is_named || !build.is_only_capabilities)
        && build.started_ms >= filter.since_ms
        && (filter.before_ms == 0 || build.started_ms < filter.before_ms)
        && search_words(&filter.search).iter().all(|word| search_text(build).contains(word))
}
