//! `ringforge drain`: makes a node start no further actions, or resumes it.

use anyhow::anyhow;
use base::text::{hide_user, printable};
use client::{
    node_client::{self, ClientTlsArguments, NodeAddress},
    output, progress,
};
use proto::node::{DrainRequest, DrainResponse, cluster_client::ClusterClient};
use std::time::Duration;
use tonic::Code;

/// How often `--wait` asks the node.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The arguments of `ringforge drain`.
#[derive(Debug, clap::Args)]
pub(crate) struct DrainArguments {
    /// ID of any node of the cluster, or worker:NAME [default: the node at --node]
    #[arg(value_name = "NODE_ID")]
    node_id: Option<String>,
    #[command(flatten)]
    node: NodeAddress,
    #[command(flatten)]
    tls: ClientTlsArguments,
    /// Let the node start actions again
    #[arg(long)]
    resume: bool,
    /// Wait until its running actions have ended
    #[arg(long, conflicts_with = "resume")]
    wait: bool,
}

/// # Errors
/// One line: the node is unknown, runs no actions, or does not answer.
pub(crate) fn run(arguments: &DrainArguments) -> anyhow::Result<()> {
    let DrainResponse { node_id, running } = node_client::block_on(drain(arguments))?;
    let node_id = printable(&node_id);
    output::print_text(&match arguments.resume {
        true => format!("{node_id} takes actions\n"),
        false => format!("{node_id} is drained; running actions: {running}\n"),
    })
}

async fn drain(arguments: &DrainArguments) -> anyhow::Result<DrainResponse> {
    let target = node_client::node_target(&arguments.node, &arguments.tls)?;
    let (mut client, address) = (ClusterClient::new(target.open()), hide_user(&arguments.node));
    let mut node_id = arguments.node_id.clone().unwrap_or_default();
    let spinner = progress::spinner("draining");
    // Ends at the latest with the timeouts of the running actions.
    loop {
        let request = DrainRequest { node_id, resume: arguments.resume };
        let answer = node_client::call_with_timeout(&address, client.drain(request)).await?;
        let response = answer.map_err(|status| match status.code() {
            Code::Unimplemented => anyhow!("{address}: the node's version can't be drained"),
            _ => anyhow!("{address}: {}", node_client::failure_text(&address, &status)),
        })?;
        let response = response.into_inner();
        if !arguments.wait || response.running == 0 {
            return Ok(response);
        }
        spinner.set_message(format!("running actions: {}", response.running));
        // Behind a load balancer the next request may reach another node.
        node_id = response.node_id;
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
