//! Private results: those that depend on the state of a caller who may not store results.
//!
//! They are kept in an instance that no client can name, so no lookup of any version finds them,
//! and they never reach the upstream. An action has one, that of its latest such caller.

use crate::{ActionCache, Cas, action_cache::reuse::usage_of};
use base::digest::Digest;
use proto::reapi::ActionResult;
use store::blob::Result;

const PRIVATE_PREFIX: &str = "\0private/";

/// The instance that has the private results of `instance`.
#[must_use]
pub fn private_instance(instance: &str) -> String {
    format!("{PRIVATE_PREFIX}{instance}")
}

/// Whether this name is from [`private_instance`].
#[must_use]
pub fn is_private_instance(instance: &str) -> bool {
    instance.starts_with(PRIVATE_PREFIX)
}

/// The name of an instance as clients know it.
#[must_use]
pub fn client_instance(instance: &str) -> &str {
    instance.strip_prefix(PRIVATE_PREFIX).unwrap_or(instance)
}

/// The only caller who may get a result, if it is private.
#[must_use]
pub fn private_owner(result: &ActionResult) -> Option<String> {
    Some(usage_of(result)?.worker?.private_to).filter(|owner| !owner.is_empty())
}

impl Cas {
    /// The handle for the private results of this instance.
    #[must_use]
    pub fn for_private_results(&self) -> Self {
        self.in_instance(&private_instance(&self.instance)).without_upstream()
    }
}

impl ActionCache<'_> {
    /// The private result of an action, if it is complete and belongs to `caller`.
    pub async fn get_private(self, action: Digest, caller: &str) -> Result<Option<ActionResult>> {
        // Only results of the upstream would need validation.
        let found = self.cas.for_private_results().action_cache().get(action, |_, _| false).await?;
        let result = found.and_then(|found| found.into_message());
        Ok(result.filter(|result| private_owner(result).is_some_and(|owner| owner == caller)))
    }
}
