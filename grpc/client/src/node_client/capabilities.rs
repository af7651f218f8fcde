//! What a node's capabilities say that the caller may do.

use proto::reapi::{GetCapabilitiesRequest, capabilities_client::CapabilitiesClient};
use protocol::{connection::GrpcConnection, headers::PROVISIONAL_HEADER};
use std::time::Duration;
use tokio::time::{sleep, timeout};
use tonic::Status;

/// A cluster settles about five seconds after its start.
const SETTLING_TIMEOUT: Duration = Duration::from_secs(15);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// Why capabilities are still provisional after [`Capabilities::await_final`].
pub(crate) const UNSETTLED_TEXT: &str = "not all nodes of the cluster are reachable, so it is \
    unknown whether any executes actions; `ringforge cluster` shows them";

#[derive(Clone, Copy, Debug)]
pub struct Capabilities {
    pub may_execute: bool,
    pub may_store_results: bool,
    /// Whether the node may still find that its cluster has no executor.
    pub is_provisional: bool,
}

impl Capabilities {
    /// Makes one call, without a time limit.
    pub async fn fetch(node: &GrpcConnection, instance: &str) -> Result<Self, Status> {
        let request = GetCapabilitiesRequest { instance_name: instance.to_owned() };
        let response = CapabilitiesClient::new(node.clone()).get_capabilities(request).await?;
        let (metadata, offered, _) = response.into_parts();
        let may_execute = offered.execution_capabilities.is_some_and(|one| one.exec_enabled);
        let cache = offered.cache_capabilities;
        let update = cache.and_then(|cache| cache.action_cache_update_capabilities);
        Ok(Self {
            may_execute,
            may_store_results: update.is_some_and(|update| update.update_enabled),
            is_provisional: may_execute && metadata.contains_key(PROVISIONAL_HEADER),
        })
    }

    /// Fetches them again while they are provisional, for at most [`SETTLING_TIMEOUT`].
    pub async fn await_final(mut self, node: &GrpcConnection, instance: &str) -> Self {
        let fetch_again = async {
            while self.is_provisional {
                sleep(RETRY_INTERVAL).await;
                self = Self::fetch(node, instance).await.unwrap_or(self);
            }
        };
        let _ = timeout(SETTLING_TIMEOUT, fetch_again).await;
        self
    }
}
