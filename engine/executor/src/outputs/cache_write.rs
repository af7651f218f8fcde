//! Writes the result of an action to the action cache, while the queue already reports it.

use action::{ExecError, ExecuteOutcome, PreparedAction, outcome::CacheWrite};
use base::digest::HASH_BYTES;
use cache::{
    Result,
    action_cache::{TreeLimits, UnusableResult},
};
use futures_lite::future::{block_on, poll_once};
use futures_util::future::{BoxFuture, FutureExt};
use proto::reapi::ActionResult;
use tokio::sync::oneshot;

/// A write that the store has begun. To be finished after the outcome was reported.
pub(crate) struct PendingCacheWrite<'a> {
    action: &'a PreparedAction,
    write: BoxFuture<'a, Result<()>>,
    done: oneshot::Sender<()>,
}

impl PendingCacheWrite<'_> {
    /// Waits for the store, and releases whoever awaits [`CacheWrite::wait`].
    pub(crate) fn finish(self) {
        warn_if_failed(self.action, block_on(self.write));
        // Nobody may be waiting any more.
        let _ = self.done.send(());
    }
}

/// Publishes the result of an action. Returns at once, unless other machines need its outputs.
pub(crate) fn start_cache_write<'a>(
    action: &'a PreparedAction,
    node: &str,
    tree_limits: TreeLimits,
    outcome: &mut ExecuteOutcome,
) -> Option<PendingCacheWrite<'a>> {
    let result = outcome.result.as_ref()?;
    let mut is_complete = outcome.error.is_none() && !outcome.is_doubtful;
    if is_complete
        && action.cache_key(result).is_some()
        && let Some(unusable) = find_unusable(action, result, tree_limits)
    {
        let note =
            format!("the action result is not cached, because it could never be a hit: {unusable}");
        tracing::warn!(action = %action.digest, "{note}");
        if outcome.note.is_empty() {
            outcome.note = note;
        }
        is_complete = false;
    }
    let cache = action.cache_for(result, node);
    let digest = action.cache_key(result).filter(|_| is_complete);
    let timed_out = matches!(outcome.error, Some(ExecError::TimedOut));
    let has_run = outcome.error.is_none() || timed_out;
    let is_local = cache.writes_locally();
    if !is_local {
        warn_if_failed(action, block_on(action.publish(&cache, result, is_complete)));
    }
    if has_run {
        cache.action_cache().report_run(action.digest, result, timed_out, digest.is_some());
    }
    let digest = digest.filter(|_| is_local)?;
    let mut write = cache.action_cache().put_locally(digest, result).boxed();
    // This sends the request. Between the report and the end of the write, another request for the
    // action finds neither a result nor a running execution, and runs it again.
    if let Some(written) = block_on(poll_once(&mut write)) {
        warn_if_failed(action, written);
        return None;
    }
    let (done, is_done) = oneshot::channel();
    outcome.cache_write = CacheWrite(Some(is_done.shared()));
    Some(PendingCacheWrite { action, write, done })
}

/// Why a result could never be a hit. The node has written its trees itself, so only those that are
/// large enough to exceed a limit are read again.
fn find_unusable(
    action: &PreparedAction,
    result: &ActionResult,
    limits: TreeLimits,
) -> Option<UnusableResult> {
    let trees = result.output_directories.iter().filter_map(|output| output.tree_digest.as_ref());
    let bytes: u64 = trees.map(|tree| tree.size_bytes.unsigned_abs()).sum();
    // Directories that are also stored one by one count twice. Each is named by a hash in hex.
    let directories = bytes / (2 * HASH_BYTES as u64);
    if 2 * bytes <= limits.bytes_max && directories <= limits.directories_max as u64 {
        return None;
    }
    // After an error of the store, the write that follows fails and says so.
    block_on(action.blobs.action_cache().find_unusable_trees(action.digest.function(), result))
        .ok()?
}

fn warn_if_failed(action: &PreparedAction, written: Result<()>) {
    if let Err(error) = written {
        // Not an error of this execution: the next one has to run the action again.
        tracing::warn!(action = %action.digest, %error, "can't cache an action result");
    }
}
