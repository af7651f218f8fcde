//! DELETE: a result of an action that nobody is to get any more, or a raw entry.

use crate::http::{
    HttpCacheService,
    error::HttpCacheError,
    path::{CachePath, HttpCacheEntry},
    turborepo,
};
use base::digest::Digest;
use builds::recall::deletion::{delete_results, delete_with_copies, deletion_of};
use cache::action_cache::RawEntry;
use tonic::Status;

impl HttpCacheService {
    /// Deletes an entry here, upstream and on the other nodes of the cluster.
    pub(crate) async fn delete_entry(&self, path: &CachePath) -> Result<(), HttpCacheError> {
        match &path.entry {
            HttpCacheEntry::Blob(_) => Err(HttpCacheError::BlobMethod),
            HttpCacheEntry::ActionResult(named) => {
                // The deletion looks up the size of the action.
                let unknown = Digest::from_parts(named.function(), *named.hash(), 0);
                let existed = self.delete_result(path, unknown).await?;
                if existed { Ok(()) } else { Err(HttpCacheError::NotFound) }
            }
            // An absent entry is no error: ccache stores nothing more at a server where it could
            // not delete an entry, and another client may have been faster.
            HttpCacheEntry::Raw(key) => {
                for key in turborepo::candidate_keys(key) {
                    self.delete_result(path, RawEntry::key(key)).await?;
                }
                Ok(())
            }
        }
    }

    /// Returns whether the action had a result.
    async fn delete_result(
        &self,
        path: &CachePath,
        action: Digest,
    ) -> Result<bool, HttpCacheError> {
        let request = deletion_of(&path.instance, action);
        let deletion = match path.entry {
            HttpCacheEntry::Raw(_) => delete_results(&self.context.builds, request, false).await?,
            _ => delete_with_copies(&self.context.builds, request).await?,
        };
        if !deletion.failures.is_empty() {
            let message = format!("the result may still exist: {}", deletion.failures.join("; "));
            return Err(Status::unavailable(message).into());
        }
        Ok(deletion.deleted > 0)
    }
}
