//! `ringforge get`: Bazel runs its credential helper with this argument, writes a URI to it, and
//! reads the headers for that URI.

use crate::{
    login::{netrc::netrc_authorization, project_flags::ProjectFlags},
    node_client::{
        ClientTlsArguments,
        ci_job::CiJob,
        credentials::{connect_settings, variable},
        saved_login::{OTHER_JOB_TEXT, SavedLogin},
        workspace::find_workspace,
    },
    output,
};
use anyhow::{Context, ensure};
use base::settings::NODE_VARIABLE;
use serde::Deserialize;
use serde_json::json;
use std::{
    collections::BTreeMap,
    io::{self, Read},
    time::{Duration, SystemTime},
};
use tonic::transport::Uri;

/// A running Bazel server asks again after this time, instead of half an hour. It may outlive a CI
/// job that was killed, or get another service's headers with the next commit.
const CACHED_FOR: Duration = Duration::from_secs(3);
const EVENTS_SERVICE: &str = "/google.devtools.build.v1.PublishBuildEvent";
const REQUEST_BYTES_MAX: u64 = 64 << 10;

#[derive(Deserialize)]
struct Request {
    uri: String,
}

pub(crate) fn run() -> anyhow::Result<()> {
    let request = serde_json::from_reader(io::stdin().take(REQUEST_BYTES_MAX));
    let Request { uri } =
        request.context(r#"expected {"uri": …} on standard input, from Bazel"#)?;
    check_project(&uri)?;
    let headers = find_headers(&uri, SavedLogin::of_job()?)?;
    let headers: BTreeMap<_, _> =
        headers.into_iter().map(|(name, value)| (name, [value])).collect();
    let expires = humantime::format_rfc3339_seconds(SystemTime::now() + CACHED_FOR).to_string();
    output::print_text(&format!("{}\n", json!({"headers": headers, "expires": expires})))
}

/// Fails if Bazel would send another service's headers. It makes no call without this helper.
fn check_project(uri: &str) -> anyhow::Result<()> {
    let login = SavedLogin::current().ok().flatten().filter(|it| is_request_to(&it.node, uri));
    let Some((login, root)) = login.zip(find_workspace()) else { return Ok(()) };
    let flags = ProjectFlags::read(&login, &root)?;
    let headers = flags.sent_headers();
    let remedy = match flags.foreign_policy() {
        Some(policy) => {
            format!("remove those lines; no login can, beside {}", flags.list(&[policy]))
        }
        None => format!(
            "run `ringforge login {}` in this workspace, or remove those lines",
            login.authority()
        ),
    };
    let lines = flags.list(&headers);
    // A running server would go on trying to send the refused build's events, with its headers.
    ensure!(
        headers.is_empty(),
        "Bazel would send {lines} to {}: first run `bazel shutdown`, then {remedy}",
        login.node
    );
    Ok(())
}

fn find_headers(uri: &str, job: Option<SavedLogin>) -> anyhow::Result<Vec<(String, String)>> {
    // For build events, Bazel runs this with the variables of its server's first command.
    if let Some(login) = &job
        && uri.contains(EVENTS_SERVICE)
        && is_request_to(&login.node, uri)
    {
        ensure!(!login.job.iter().any(CiJob::is_other_than_bazel_command), OTHER_JOB_TEXT);
        if login.is_of_other_job() {
            return Ok(login.connect_settings().headers);
        }
    }
    let saved = job.into_iter().chain(SavedLogin::all()).map(|login| login.node);
    let mut nodes = variable(NODE_VARIABLE).into_iter().chain(saved);
    if let Some(node) = nodes.find(|node| is_request_to(node, uri)) {
        return Ok(connect_settings(&node, &ClientTlsArguments::default())?.headers);
    }
    let value = uri.parse::<Uri>().ok().and_then(|uri| netrc_authorization(uri.host()?));
    Ok(Vec::from_iter(value.map(|value| ("Authorization".to_owned(), value))))
}

/// Bazel also asks for downloads from the node's host, which other servers may serve. For gRPC it
/// names the scheme `https`, with or without TLS.
fn is_request_to(node: &str, uri: &str) -> bool {
    let (Ok(node), Ok(uri)) = (node.parse::<Uri>(), uri.parse::<Uri>()) else { return false };
    let host = |uri: &Uri| uri.host().map(str::to_lowercase);
    matches!(uri.scheme_str(), Some("https" | "grpc" | "grpcs"))
        && host(&node) == host(&uri)
        && node.port_u16() == uri.port_u16().or(Some(443))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_node_gets_the_token() {
        for (node, uri, is_node) in [
            ("grpcs://cache:8980", "https://Cache:8980/a.Service", true),
            ("cache:8980", "https://cache:8980/a.Service", true),
            ("grpcs://cache:443", "https://cache/a.Service", true),
            ("grpcs://[::1]:8980", "https://[::1]:8980/a.Service", true),
            ("grpcs://cache:8980", "https://cache/archive.zip", false),
            ("grpcs://cache:8980", "http://cache:8980/archive.zip", false),
            ("grpcs://cache:8980", "https://cache:8980@other:8980/", false),
            ("grpcs://cache:8980", "", false),
        ] {
            assert_eq!(is_request_to(node, uri), is_node, "{node} {uri}");
        }
    }
}
