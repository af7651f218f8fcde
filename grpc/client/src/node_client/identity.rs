//! Who the caller is to a node, and which of its builds is the latest.

use crate::{node_client::MESSAGE_BYTES_MAX, output};
use base::text::decode_percent;
use proto::node::{
    BuildSummary, CallFilter, InvocationFilter, InvocationSource, ListBuildsRequest,
    ListBuildsResponse, ListInvocationsRequest, builds_client::BuildsClient,
    invocations_client::InvocationsClient,
};
use protocol::{
    connection::GrpcConnection,
    headers::{
        CALLER_HEADER, DOWNLOADS_HEADER, PAGES_HEADER, PERSISTENT_WORKERS_HEADER, ROLE_HEADER,
    },
};
use reports::summaries::gaps_text;
use tonic::{Code, Status};

/// Stands for the ID of the caller's latest build.
pub(crate) const LATEST: &str = "latest";
/// The tool of the actions that `ringforge bench` runs.
const LOAD_TOOL: &str = "reapi-load ";
/// The builds that are searched for the caller's: few at first, then the node's maximum.
const SEARCHED_BUILDS_FIRST: u32 = 100;
const SEARCHED_BUILDS_MAX: u32 = 10_000;
/// Those whose text has the caller's name, in the order of their clients' clocks.
const SEARCHED_INVOCATIONS: u32 = 200;

pub(crate) struct Identity {
    /// As in the node's log; `None` from an earlier version.
    pub caller: Option<String>,
    /// That of its token; `None` from an earlier version.
    pub role: Option<String>,
    /// Whether the node's address serves pages too.
    pub has_pages: bool,
    pub has_persistent_workers: bool,
    pub has_downloader: bool,
}

impl Identity {
    pub(crate) async fn fetch(node: &GrpcConnection) -> Result<Self, Status> {
        Ok(list_builds(node, 1, None).await?.0)
    }
}

async fn list_builds(
    node: &GrpcConnection,
    count: u32,
    instance_name: Option<String>,
) -> Result<(Identity, ListBuildsResponse), Status> {
    let filter = Some(CallFilter { instance_name, ..CallFilter::default() });
    let mut client = BuildsClient::new(node.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX);
    let response = client.list_builds(ListBuildsRequest { count, filter, record_count: 0 }).await?;
    let text = |header: &str| {
        let bytes = response.metadata().get_bin(header)?.to_bytes().ok()?;
        Some(String::from_utf8_lossy(&bytes).into_owned())
    };
    let identity = Identity {
        caller: text(CALLER_HEADER),
        role: text(ROLE_HEADER),
        has_pages: response.metadata().contains_key(PAGES_HEADER),
        has_persistent_workers: response.metadata().contains_key(PERSISTENT_WORKERS_HEADER),
        has_downloader: response.metadata().contains_key(DOWNLOADS_HEADER),
    };
    Ok((identity, response.into_inner()))
}

/// A build of the caller.
pub(crate) struct OwnBuild {
    pub id: String,
    pub instance_name: String,
    /// By a node's clock, because the client's may be wrong.
    arrived_ms: i64,
}

/// The caller's latest build, as far as it has been searched for.
pub(crate) struct LatestBuild {
    pub identity: Identity,
    found: Option<OwnBuild>,
    /// The nodes that may know a later one.
    gaps: Vec<String>,
}

impl LatestBuild {
    /// Among the builds that have made calls.
    async fn with_calls(node: &GrpcConnection, instance: Option<String>) -> Result<Self, Status> {
        let mut count = SEARCHED_BUILDS_FIRST;
        loop {
            let (identity, list) = list_builds(node, count, instance.clone()).await?;
            let is_all = list.builds.len() < count as usize || count == SEARCHED_BUILDS_MAX;
            let own = list.builds.into_iter().find(|build| {
                Some(&build.caller) == identity.caller.as_ref()
                    && !build.tool.starts_with(LOAD_TOOL)
            });
            if own.is_some() || is_all || identity.caller.is_none() {
                let found = own.map(|BuildSummary { id, instance_name, started_ms, .. }| {
                    OwnBuild { id, instance_name, arrived_ms: started_ms }
                });
                return Ok(Self { identity, found, gaps: list.gaps });
            }
            count = SEARCHED_BUILDS_MAX;
        }
    }

    /// A build also counts if it has only sent events, as one does that fails before its first
    /// action.
    pub(crate) async fn find(
        node: &GrpcConnection,
        instance_name: Option<String>,
    ) -> Result<Self, Status> {
        let mut latest = Self::with_calls(node, instance_name.clone()).await?;
        let Some(caller) = &latest.identity.caller else { return Ok(latest) };
        let filter =
            InvocationFilter { instance_name, search: caller.clone(), ..Default::default() };
        let request = ListInvocationsRequest { filter: Some(filter), count: SEARCHED_INVOCATIONS };
        let mut client =
            InvocationsClient::new(node.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX);
        let list = match client.list_invocations(request).await {
            Err(status) if status.code() == Code::Unimplemented => return Ok(latest),
            listed => listed?.into_inner(),
        };
        // Oldest first, so that the newest wins among those of a node that gives no arrival.
        let own = list.invocations.into_iter().rev().filter_map(|invocation| {
            let InvocationSource { id, instance_name, .. } =
                invocation.source.filter(|source| source.caller == *caller)?;
            Some(OwnBuild { id, instance_name, arrived_ms: invocation.arrived_ms })
        });
        latest.found = latest.found.into_iter().chain(own).max_by_key(|build| build.arrived_ms);
        if latest.gaps.is_empty() {
            let nodes = list.unreachable_nodes.iter();
            latest.gaps = nodes.map(|node| format!("{node} does not respond")).collect();
        }
        Ok(latest)
    }

    /// Warns on standard error if a node that may know a later build did not respond.
    ///
    /// # Errors
    /// NOT_FOUND if the caller has no recent build.
    pub(crate) fn into_build(self) -> Result<OwnBuild, Status> {
        if self.identity.caller.is_none() {
            let text = "the node's version can't tell your builds: name an ID";
            return Err(Status::failed_precondition(text));
        }
        let gaps = gaps_text(&self.gaps).map(|gaps| format!(". {gaps}"));
        let Some(build) = self.found else {
            let text = "none of the recent builds is yours: `ringforge build` lists all";
            return Err(Status::not_found(text.to_owned() + &gaps.unwrap_or_default()));
        };
        if let Some(gaps) = gaps {
            output::print_message(&format!("you may have a later build{gaps}"));
        }
        Ok(build)
    }
}

/// The ID that an argument means: itself, that in the URL of a build's page, or for [`LATEST`] that
/// of the caller's latest build with calls. A URL may name the instance too.
pub(crate) async fn resolve_build(
    node: &GrpcConnection,
    argument: &str,
    instance: Option<String>,
) -> Result<(String, Option<String>), Status> {
    if argument == LATEST {
        let build = LatestBuild::with_calls(node, instance).await?.into_build()?;
        return Ok((build.id, Some(build.instance_name)));
    }
    if !is_url(argument) {
        return Ok((argument.to_owned(), instance));
    }
    let not_a_page = || Status::invalid_argument("the URL has no /build/ID");
    let (id, in_url) = parse_page_url(argument).ok_or_else(not_a_page)?;
    Ok((id, instance.or(in_url)))
}

pub(crate) fn is_url(text: &str) -> bool {
    text.starts_with("http://") || text.starts_with("https://")
}

fn parse_page_url(url: &str) -> Option<(String, Option<String>)> {
    let url = url.split('#').next()?;
    let (path, query) = url.split_once('?').unwrap_or((url, ""));
    let (_, path) = path.split_once("://")?;
    let id = path.split_once("/build/")?.1.split('/').next().filter(|id| !id.is_empty())?;
    let id = String::from_utf8_lossy(&decode_percent(id)).into_owned();
    Some((id, base::text::query_value(query, "instance")))
}

/// The address of the pages of a node that serves them at `grpc://…` or `grpcs://…`.
pub(crate) fn pages_url(node_url: &str) -> String {
    format!("{}/", node_url.replacen("grpc", "http", 1).trim_end_matches('/'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_url_of_any_page_of_a_build_names_it() {
        for (url, expected) in [
            ("https://cache:8980/build/ab-12", Some(("ab-12", None))),
            ("http://build/build/a%2Fb/target?label=//build/x#log", Some(("a/b", None))),
            ("https://cache/build/1?instance=a%20b", Some(("1", Some("a b")))),
            ("https://cache/build/", None),
            ("https://cache/builds?search=/build/1", None),
        ] {
            let found = parse_page_url(url);
            assert_eq!(
                found.as_ref().map(|(id, name)| (&**id, name.as_deref())),
                expected,
                "{url}"
            );
        }
    }
}
