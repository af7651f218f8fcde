//! `ringforge status`: the node that commands use, and what it lets this caller do.

use crate::{
    login::{cross_build::executor_line, scope},
    node_client::{
        self, NodeArguments,
        capabilities::{Capabilities, UNSETTLED_TEXT},
        credentials::connect_settings,
        identity::{LatestBuild, pages_url},
        saved_login::SavedLogin,
        workspace::has_line,
    },
    output,
};
use anyhow::anyhow;
use base::text::{align_columns, hide_user, printable};
use protocol::connection::GrpcConnection;
use serde::Serialize;
use std::time::Duration;
use tonic::{Code, Status};

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// The arguments of `ringforge status`.
#[derive(Debug, clap::Args)]
pub struct StatusArguments {
    #[command(flatten)]
    node: NodeArguments,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Serialize)]
struct NodeStatus {
    node: String,
    instance: String,
    caller: Option<String>,
    executes: bool,
    stores_results: bool,
    pages: Option<String>,
    latest_build: Option<String>,
}

pub(crate) fn run(arguments: &StatusArguments) -> anyhow::Result<()> {
    let NodeArguments { node, tls, .. } = &arguments.node;
    let url = hide_user(&connect_settings(node, tls)?.url);
    let calls = async |node| fetch(&node, arguments.node.instance_name(), url).await;
    let saved = SavedLogin::for_node(node);
    let is_cache_only = saved.iter().flatten().any(|login| {
        login.bazel_file().is_ok_and(|file| has_line(&file, &executor_line(&login.node)))
    });
    let login = match saved {
        Ok(Some(login)) => format!("Bazel uses it {}", scope::describe(&login)),
        Err(refusal) => format!("{refusal:#}"),
        Ok(None) => {
            let others =
                SavedLogin::all().into_iter().map(|it| format!("; try --node {}", it.node));
            format!("you are not logged in to this node{}", others.collect::<String>())
        }
    };
    let status = node_client::call_node(node, tls, RESPONSE_TIMEOUT, calls);
    let status = status.map_err(|error| anyhow!("{error:#}\n{login}"))?;
    if arguments.json {
        return output::print_text(&format!("{}\n", serde_json::to_string_pretty(&status)?));
    }
    let yes_or_no = |is_offered: bool| Some(if is_offered { "yes" } else { "no" }.to_owned());
    let executes = match status.executes && is_cache_only {
        true => Some("yes, but not in builds for this system: the executors run Linux".to_owned()),
        false => yes_or_no(status.executes),
    };
    let rows = [
        ("node", Some(status.node)),
        ("instance", Some(status.instance).filter(|name| !name.is_empty())),
        ("login", Some(login)),
        ("caller", status.caller),
        ("remote execution", executes),
        ("upload of local results", yes_or_no(status.stores_results)),
        ("pages", status.pages),
        ("your latest build", status.latest_build),
    ];
    let rows =
        rows.into_iter().filter_map(|(name, value)| Some([name.to_owned(), printable(&value?)]));
    output::print_text(&align_columns(&rows.collect::<Vec<_>>()))
}

async fn fetch(node: &GrpcConnection, instance: String, url: String) -> Result<NodeStatus, Status> {
    let capabilities = Capabilities::fetch(node, &instance).await?;
    let capabilities = capabilities.await_final(node, &instance).await;
    if capabilities.is_provisional {
        output::print_message(UNSETTLED_TEXT);
    }
    let latest = if_available(LatestBuild::find(node, None).await)?;
    let identity = latest.as_ref().map(|latest| &latest.identity);
    Ok(NodeStatus {
        pages: identity.filter(|one| one.has_pages).map(|_| pages_url(&url)),
        node: url,
        instance,
        caller: identity.and_then(|one| one.caller.clone()),
        executes: capabilities.may_execute,
        stores_results: capabilities.may_store_results,
        latest_build: latest.and_then(|latest| latest.into_build().ok()).map(|build| build.id),
    })
}

/// `None` if the server lists no builds, or none for this caller.
fn if_available<T>(outcome: Result<T, Status>) -> Result<Option<T>, Status> {
    use Code::{PermissionDenied, Unimplemented};
    outcome.map(Some).or_else(|status| match status.code() {
        PermissionDenied | Unimplemented => Ok(None),
        _ => Err(status),
    })
}
