//! What clients are told while another node is dead, or this one is cut off, so that their default
//! retries outlast it. `docs/reference/cluster.md#what-clients-are-told` has their budgets.

use crate::services::ServiceContext;
use action::ExecError;
use base::blob_error::BlobError;
use net::auth::RequestHead;
use protocol::error_status::{blob_status, retryable_status};
use std::time::Duration;
use tonic::{Code, Status};

/// Gossip drops a dead node within 7 s, and Pants makes three attempts without a pause.
const UNAVAILABLE_DELAY: Duration = Duration::from_secs(4);

/// Whether most storage nodes have vanished. This node is then cut off, or the last survivor.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Isolation {
    None,
    /// It is not, but another storage node has just vanished, which may still be taking uploads.
    Elsewhere,
    /// Its remaining clients have no other node. It serves them, but denies no blob.
    Lasting,
    /// Until load balancers have noticed, it also refuses writes, actions and FindMissingBlobs.
    Recent,
}

impl ServiceContext {
    fn is_cluster_client(&self, head: RequestHead<'_>) -> bool {
        self.peering.is_some() && !head.claims_to_be_peer()
    }

    /// Fails for a client from `level` on.
    pub(crate) fn check_isolation(
        &self,
        head: RequestHead<'_>,
        level: Isolation,
    ) -> Result<(), Status> {
        if !self.is_cluster_client(head) || *self.isolation.borrow() < level {
            return Ok(());
        }
        let message = format!(
            "{} reaches too few storage nodes and may be cut off; if they are gone for good, \
             run `ringforge decommission`",
            self.node_id
        );
        Err(retryable_status(Code::Unavailable, message))
    }

    /// Fails a whole batch if a blob has failed at another node. Buck2 and siso retry no single
    /// blob, and Pants takes its failed write for a success.
    pub(crate) fn check_batch<T>(
        &self,
        head: RequestHead<'_>,
        outcomes: &[cache::Result<T>],
    ) -> Result<(), Status> {
        let mut errors = outcomes.iter().filter_map(|outcome| outcome.as_ref().err());
        let failure = errors.find(|error| matches!(error, BlobError::Upstream(_)));
        failure.filter(|_| self.is_cluster_client(head)).map_or(Ok(()), |it| Err(blob_status(it)))
    }

    /// Delays the request to upload inputs again while those may go to a node that is cut off.
    /// Bazel makes five more attempts without a pause.
    pub(crate) async fn delay_missing_inputs(&self, error: Option<&ExecError>) {
        let is_missing = matches!(error, Some(ExecError::MissingBlobs(_)));
        if is_missing && *self.isolation.borrow() == Isolation::Elsewhere {
            self.sleep(UNAVAILABLE_DELAY).await;
        }
    }

    /// Whether a client has to wait before it gets this status.
    pub(crate) fn failover_delay(&self, is_peer: bool, status: &Status) -> Option<Duration> {
        let is_delayed = status.code() == Code::Unavailable
            && self.peering.is_some()
            && !is_peer
            && !*self.closing.borrow();
        is_delayed.then_some(UNAVAILABLE_DELAY)
    }
}
