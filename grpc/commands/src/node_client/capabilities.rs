//! What a node's capabilities say that the caller may do.

use proto::reapi::ServerCapabilities;

pub(crate) fn may_execute(capabilities: &ServerCapabilities) -> bool {
    capabilities.execution_capabilities.as_ref().is_some_and(|execution| execution.exec_enabled)
}

pub(crate) fn may_store_results(capabilities: &ServerCapabilities) -> bool {
    let cache = capabilities.cache_capabilities.as_ref();
    let update = cache.and_then(|cache| cache.action_cache_update_capabilities.as_ref());
    update.is_some_and(|update| update.update_enabled)
}
