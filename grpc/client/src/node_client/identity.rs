//! Who the caller is to a node, and which of its builds is the latest.

use crate::{node_client::MESSAGE_BYTES_MAX, output, probe::PROBE_TOOL};
use base::text::decode_percent;
use proto::node::{
    BuildSummary, CallFilter, InvocationFilter, ListBuildsRequest, ListBuildsResponse,
    ListInvocationsRequest, builds_client::BuildsClient, invocations_client::InvocationsClient,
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
/// The tools of the actions that `ringforge doctor`, `login` and `bench` run.
const OWN_TOOLS: [&str; 2] = [PROBE_TOOL, "reapi-load "];
/// The builds that are searched for the caller's: few at first, then the node's maximum.
const SEARCHED_BUILDS: [u32; 2] = [100, 10_000];
const SEARCHED_INVOCATIONS: u32 = 1000;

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

/// Warns on standard error if a node that may know a later build did not respond.
///
/// # Errors
/// NOT_FOUND if the caller has no recent build.
pub(crate) async fn latest_build(
    node: &GrpcConnection,
    instance: Option<String>,
) -> Result<BuildSummary, Status> {
    let mut gaps = None;
    for count in SEARCHED_BUILDS {
        let (identity, list) = list_builds(node, count, instance.clone()).await?;
        let caller = identity.caller.ok_or_else(|| {
            Status::failed_precondition("the node's version can't tell your builds: name an ID")
        })?;
        let is_all = list.builds.len() < count as usize;
        let is_own = |build: &BuildSummary| {
            build.caller == caller && !OWN_TOOLS.iter().any(|tool| build.tool.starts_with(tool))
        };
        gaps = gaps_text(&list.gaps);
        if let Some(build) = list.builds.into_iter().find(is_own) {
            if let Some(gaps) = gaps {
                output::print_message(&format!("you may have a later build. {gaps}"));
            }
            return Ok(build);
        }
        if is_all {
            break;
        }
    }
    let text = "none of the recent builds is yours: `ringforge build` lists all";
    let gaps = gaps.map(|gaps| format!(". {gaps}"));
    Err(Status::not_found(text.to_owned() + &gaps.unwrap_or_default()))
}

/// As [`latest_build`], but a build counts even if it has only sent events, as one does that fails
/// before its first action. Returns its ID and instance.
pub(crate) async fn latest_reported_build(
    node: &GrpcConnection,
    instance_name: Option<String>,
) -> Result<(String, Option<String>), Status> {
    let with_calls = latest_build(node, instance_name.clone()).await;
    let since_ms = match &with_calls {
        Ok(build) => build.started_ms,
        Err(status) if status.code() == Code::NotFound => 0,
        Err(status) => return Err(status.clone()),
    };
    let filter = Some(InvocationFilter { instance_name, since_ms, ..InvocationFilter::default() });
    let request = ListInvocationsRequest { filter, count: SEARCHED_INVOCATIONS };
    let mut client =
        InvocationsClient::new(node.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX);
    let later = match client.list_invocations(request).await {
        Err(status) if status.code() == Code::Unimplemented => Vec::new(),
        listed => listed?.into_inner().invocations,
    };
    let caller = Identity::fetch(node).await?.caller;
    let mut sources = later.into_iter().filter_map(|invocation| invocation.source);
    match sources.find(|source| Some(&source.caller) == caller.as_ref()) {
        Some(source) => Ok((source.id, Some(source.instance_name))),
        None => with_calls.map(|build| (build.id, Some(build.instance_name))),
    }
}

/// The ID that an argument means: itself, that in the URL of a build's page, or for [`LATEST`] that
/// of the caller's latest build. A URL may name the instance too.
pub(crate) async fn resolve_build(
    node: &GrpcConnection,
    argument: &str,
    instance: Option<String>,
) -> Result<(String, Option<String>), Status> {
    if argument == LATEST {
        let build = latest_build(node, instance).await?;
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
