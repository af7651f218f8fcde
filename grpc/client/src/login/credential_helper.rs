//! `ringforge get`: Bazel runs its credential helper with this argument, writes a URI to it, and
//! reads the headers for that URI.

use crate::{
    login::{netrc::netrc_authorization, project_flags::ProjectFlags},
    node_client::{
        ClientTlsArguments,
        bazel_command::BazelServer,
        ci_job::CiJob,
        credentials::{connect_settings, variable},
        saved_login::{OTHER_JOB_TEXT, SavedLogin, login_directory},
        workspace::find_workspace,
    },
    output,
    private_files::rewrite_file,
};
use anyhow::{Context, bail, ensure};
use base::settings::NODE_VARIABLE;
use serde::Deserialize;
use serde_json::json;
use std::{
    collections::BTreeMap,
    fs,
    io::{self, Read},
    time::{Duration, SystemTime},
};
use tonic::transport::Uri;

/// A running Bazel server may outlive a CI job that was killed, or get another service's headers
/// with the next commit. So it has to ask for each call, except for those to the services below,
/// which get thousands. A command calls those only after it has the node's capabilities.
const CACHED_FOR: Duration = Duration::from_secs(3);
const BUSY_SERVICES: [&str; 4] =
    [".ActionCache", ".ByteStream", ".ContentAddressableStorage", ".Execution"];
/// Has the process ID of the Bazel server that was refused last.
const REFUSAL_FILE: &str = "refused-bazel";
/// Longer than Bazel tries to send a build's events.
const RETRIED_FOR: Duration = Duration::from_secs(600);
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
    let is_busy = BUSY_SERVICES.iter().any(|service| uri.ends_with(service));
    let expires = SystemTime::now() + if is_busy { CACHED_FOR } else { Duration::ZERO };
    let expires = humantime::format_rfc3339_seconds(expires).to_string();
    output::print_text(&format!("{}\n", json!({"headers": headers, "expires": expires})))
}

/// Fails if Bazel would send another service's headers. It makes no call without this helper.
fn check_project(uri: &str) -> anyhow::Result<()> {
    let Some(root) = find_workspace() else { return Ok(()) };
    // Bazel may import another login of this node than the one that commands use.
    let logins = SavedLogin::current().ok().flatten().into_iter().chain(SavedLogin::all());
    let logins = Vec::from_iter(logins.filter(|login| is_request_to(&login.node, uri)));
    let Some(node) = logins.first().map(|login| &login.node) else { return Ok(()) };
    let all = logins.iter().map(|login| ProjectFlags::read(login, &root));
    let mut all = all.collect::<anyhow::Result<Vec<_>>>()?;
    let (server, is_for_events) = (BazelServer::find(), uri.contains(EVENTS_SERVICE));
    let commands = server.as_ref().map(|it| it.possible_commands(&root)).unwrap_or_default();
    let problem = all.iter_mut().find_map(|it| it.header_problem(&commands, is_for_events));
    // A running server goes on trying to send a refused build's events, with that build's headers.
    let refusal = login_directory()?.join(REFUSAL_FILE);
    let server = server.map(|server| server.id.to_string());
    let Some((headers, remedy)) = problem else {
        let age = || fs::metadata(&refusal).ok()?.modified().ok()?.elapsed().ok();
        let is_recent = is_for_events && age().is_some_and(|age| age < RETRIED_FOR);
        let was_refused = is_recent && fs::read_to_string(&refusal).ok() == server;
        ensure!(!was_refused, "Bazel still has another service's headers: run `bazel shutdown`");
        return Ok(());
    };
    // The build is refused even if this fails.
    drop(server.map(|server| rewrite_file(&refusal, &server)));
    bail!("Bazel may send {headers} to {node}: first run `bazel shutdown`, then {remedy}")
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
