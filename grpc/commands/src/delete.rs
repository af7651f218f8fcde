//! `ringforge delete`: deletes cached results on a running node, upstream and in its cluster.

use anyhow::{Context, bail};
use base::{
    digest::DigestFunction,
    text::{hide_user, printable},
};
use client::node_client::{self, NodeArguments};
use proto::{
    node::{DeleteResultsRequest, results_client::ResultsClient},
    reapi::Digest,
};
use protocol::reapi::digest_function_to_proto;
use std::{
    io::{self, Write},
    time::Duration,
};

/// The arguments of `ringforge delete`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Also deletes from the upstream cache and the cluster's other nodes. Requires \
        the admin permission, in all instances for --output.\n\
        Exit status 1: no result matched, or one may remain; standard error says where."
)]
pub(crate) struct DeleteArguments {
    /// Action whose result to delete: HASH or HASH/SIZE
    #[arg(value_name = "ACTION", required_unless_present = "output", conflicts_with = "output")]
    action: Option<String>,
    /// Instead, delete all results with this output digest: HASH or HASH/SIZE
    #[arg(long, value_name = "DIGEST")]
    output: Option<String>,
    #[command(flatten)]
    node: NodeArguments,
}

/// Deletes results and prints their number.
///
/// # Errors
/// One line: the node can't be reached or refuses, there was no such result, or one may be left.
pub(crate) fn run(arguments: &DeleteArguments) -> anyhow::Result<()> {
    // One of the two is given.
    let named = arguments.action.as_deref().or(arguments.output.as_deref()).unwrap_or_default();
    let (function, name) = DigestFunction::split_name(named);
    let digest = parse_digest(name)?;
    let request = DeleteResultsRequest {
        only_copies: false,
        instance_name: arguments.node.instance_name(),
        action_digest: arguments.action.is_some().then(|| digest.clone()),
        output_digest: arguments.output.is_some().then_some(digest),
        digest_function: digest_function_to_proto(function),
    };
    let NodeArguments { node, tls, .. } = &arguments.node;
    let call = async |node| ResultsClient::new(node).delete(request).await;
    let deletion = node_client::call_node(node, tls, Duration::MAX, call)?.into_inner();
    if !deletion.failures.is_empty() {
        let left = printable(&deletion.failures.join("; "));
        bail!("{} deleted, but some may remain: {left}", deletion.deleted);
    }
    if deletion.deleted == 0 {
        bail!("{} has no such result", hide_user(node));
    }
    writeln!(io::stdout(), "{} deleted", deletion.deleted).context("printing")
}

/// Parses HASH or HASH/SIZE. Without a size, the node looks for it.
fn parse_digest(text: &str) -> anyhow::Result<Digest> {
    let (hash, size) = text.split_once('/').unwrap_or((text, "0"));
    let size_bytes =
        size.parse().with_context(|| format!("{text:?}: {size:?} is not a valid size"))?;
    Ok(Digest { hash: hash.to_owned(), size_bytes })
}
