//! `ringforge decommission`: removes storage nodes from a cluster for good.

use anyhow::anyhow;
use base::text::{hide_user, printable};
use client::{
    node_client::{self, ClientTlsArguments, NodeAddress},
    output, progress,
};
use proto::node::{DecommissionRequest, cluster_client::ClusterClient};
use std::time::Duration;
use tonic::Code;

/// The time between two requests.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The arguments of `ringforge decommission`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Returns when the remaining nodes have all the data; the named nodes can \
    then be stopped. Rebalancing continues if the command is interrupted. A node that restarts \
    joins again. Requires the admin permission.")]
pub(crate) struct DecommissionArguments {
    /// IDs of storage nodes, running or down
    #[arg(value_name = "NODE_ID", required = true)]
    node_ids: Vec<String>,
    #[command(flatten)]
    node: NodeAddress,
    #[command(flatten)]
    tls: ClientTlsArguments,
}

/// Decommissions the nodes, and waits for rebalancing.
///
/// # Errors
/// One line: the node can't be reached, or refuses.
pub(crate) fn run(arguments: &DecommissionArguments) -> anyhow::Result<()> {
    node_client::block_on(decommission(arguments))?;
    output::print_text(&format!("decommissioned: {}\n", printable(&arguments.node_ids.join(", "))))
}

async fn decommission(arguments: &DecommissionArguments) -> anyhow::Result<()> {
    let DecommissionArguments { node_ids, node, tls } = arguments;
    let mut client = ClusterClient::new(node_client::node_target(node, tls)?.open());
    let address = hide_user(node);
    let _spinner = progress::spinner("rebalancing; `ringforge cluster` shows the time left");
    loop {
        let call = client.decommission(DecommissionRequest { node_ids: node_ids.clone() });
        let response = node_client::call_with_timeout(&address, call).await?;
        let response = response.map_err(|status| match status.code() {
            Code::Unimplemented => anyhow!("{address} can't decommission nodes; update it"),
            _ => anyhow!(
                "can't decommission at {address}: {}",
                node_client::failure_text(&address, &status)
            ),
        })?;
        if response.into_inner().done {
            return Ok(());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
