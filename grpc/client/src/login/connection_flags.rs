//! The flags that decide where Bazel connects, and with what credentials. A login owns them all.

use crate::node_client::{credentials::variable, workspace::bazel_word};
use std::path::Path;

/// How a login ends a value that is not its own.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// An address, which an empty value turns off.
    Endpoint,
    /// Another flag that this value turns off.
    Off(&'static str),
    /// A project may choose one at this node, so it is cleared only beside another service.
    Instance,
    /// Bazel collects all values, so only an invocation policy removes one.
    Header,
    /// Bazel takes an empty value literally, so this needs the policy too.
    Literal,
}

/// The name that Bazel 7 to 9 accept, other names of the same flag, and its kind.
const FLAGS: [(&str, &[&str], Kind); 25] = [
    ("remote_executor", &[], Kind::Endpoint),
    ("remote_cache", &["remote_http_cache"], Kind::Endpoint),
    ("experimental_remote_downloader", &["remote_downloader"], Kind::Endpoint),
    ("bes_backend", &[], Kind::Endpoint),
    ("remote_instance_name", &[], Kind::Instance),
    ("remote_bytestream_uri_prefix", &[], Kind::Off("")),
    ("remote_proxy", &["remote_cache_proxy"], Kind::Literal),
    ("bes_instance_name", &["project_id"], Kind::Instance),
    ("bes_results_url", &[], Kind::Off("")),
    ("bes_proxy", &[], Kind::Literal),
    ("google_default_credentials", &["auth_enabled"], Kind::Off("false")),
    ("remote_header", &[], Kind::Header),
    ("remote_cache_header", &[], Kind::Header),
    ("remote_exec_header", &[], Kind::Header),
    ("remote_downloader_header", &[], Kind::Header),
    ("bes_header", &[], Kind::Header),
    ("google_credentials", &["auth_credentials"], Kind::Literal),
    ("tls_certificate", &[], Kind::Literal),
    ("tls_client_certificate", &[], Kind::Literal),
    ("tls_client_key", &[], Kind::Literal),
    ("tls_authority_override", &[], Kind::Literal),
    ("experimental_remote_output_service", &["remote_output_service"], Kind::Literal),
    (HELPER_FLAG, &["experimental_credential_helper"], Kind::Literal),
    (POLICY_FLAG, &[], Kind::Literal),
    (PROPERTIES_FLAG, &[], Kind::Literal),
];
pub(super) const HELPER_FLAG: &str = "credential_helper";
/// No part of the connection, but a node may refuse what was meant for another service.
pub(super) const PROPERTIES_FLAG: &str = "remote_default_exec_properties";
/// A startup flag, which Bazel accepts only once.
pub(super) const POLICY_FLAG: &str = "invocation_policy";

/// Copies of the login's `common` and `build` lines, for commands that have lines of their own.
pub(super) const CONFIG_LINES: [&str; 2] = ["common:ringforge-query", "common:ringforge-build"];
pub(super) const PLAIN_LINES: [&str; 2] = ["common", "build"];
/// Bazel's other commands that may connect.
const QUERY_COMMANDS: &str = "mod query sync";
const BUILD_COMMANDS: &str =
    "aquery clean coverage cquery fetch info mobile-install run test vendor";
const SYSTEM_CA_FILES: [&str; 3] =
    ["/etc/ssl/certs/ca-certificates.crt", "/etc/pki/tls/certs/ca-bundle.crt", "/etc/ssl/cert.pem"];

/// The usual name of a flag, if it is one of these.
pub(super) fn usual_name(name: &str) -> Option<&'static str> {
    FLAGS.iter().find(|(usual, others, _)| *usual == name || others.contains(&name)).map(|it| it.0)
}

pub(super) fn kind_of(usual_name: &str) -> Option<Kind> {
    let found = FLAGS.iter().find(|(name, ..)| *name == usual_name).map(|it| it.2);
    found.filter(|_| ![POLICY_FLAG, PROPERTIES_FLAG].contains(&usual_name))
}

pub(super) fn header_flags() -> impl Iterator<Item = &'static str> {
    FLAGS.iter().filter(|(.., kind)| *kind == Kind::Header).map(|(name, ..)| *name)
}

/// The host and the path in a value of [`HELPER_FLAG`]. A host has no slash.
pub(super) fn split_helper(value: &str) -> (Option<&str>, &str) {
    let both = value.split_once('=').filter(|(host, _)| !host.contains('/'));
    both.map_or((None, value), |(host, path)| (Some(host), path))
}

/// `flags`, and one that turns off each of the others.
fn completed(flags: Vec<String>) -> String {
    let off = FLAGS.iter().filter_map(|(name, _, kind)| {
        let start = format!("--{name}=");
        match kind {
            _ if flags.iter().any(|flag| flag.starts_with(&start)) => None,
            Kind::Endpoint => Some(start),
            Kind::Off(value) => Some(start + value),
            Kind::Instance | Kind::Header | Kind::Literal => None,
        }
    });
    Vec::from_iter(flags.iter().cloned().chain(off).map(|flag| bazel_word(&flag))).join(" ")
}

/// The lines that give every command these flags, and no other connection. `build` lines override
/// `common` ones, whichever file Bazel reads last. Queries send no events: editors run too many.
pub(super) fn connection_lines(starts: [&str; 2], remote: &[String], events: &[String]) -> String {
    let [common, build] = [remote.to_vec(), [remote, events].concat()].map(completed);
    format!("{} {common}\n{} {build}\n", starts[0], starts[1])
}

/// The line that repeats the login's flags for a command, if that is none of the [`PLAIN_LINES`].
pub(super) fn command_line(command: &str) -> Option<String> {
    let has_command = |list: &&str| list.split(' ').any(|known| known == command);
    let at = [QUERY_COMMANDS, BUILD_COMMANDS].iter().position(has_command)?;
    Some(format!("{command} --config={}\n", CONFIG_LINES[at].strip_prefix("common:")?))
}

/// The lines that undo the settings of a login. Its credential helper may stay, because that gives
/// each node only its own token.
pub(super) fn undo_lines(settings: &str) -> String {
    if settings.is_empty() {
        return String::new();
    }
    let mut flags = Vec::new();
    if settings.contains("--noremote_upload_local_results") {
        flags.push("--remote_upload_local_results".to_owned());
    }
    if settings.contains("--remote_instance_name=") {
        flags.push("--remote_instance_name=".to_owned());
    }
    if settings.contains("--tls_certificate=") {
        let mut files =
            variable("SSL_CERT_FILE").into_iter().chain(SYSTEM_CA_FILES.map(Into::into));
        let file = files.find(|file| Path::new(file).is_file());
        flags.extend(file.map(|file| format!("--tls_certificate={file}")));
    }
    connection_lines(PLAIN_LINES, &flags, &[])
}

/// The line that makes Bazel ignore all values of these flags.
pub(super) fn policy_line<'a>(names: impl Iterator<Item = &'a str>) -> String {
    let reset = |name| format!(r#"flag_policies {{ flag_name: "{name}" use_default {{}} }}"#);
    let policy = Vec::from_iter(names.map(reset)).join(" ");
    format!("startup {}\n", bazel_word(&format!("--{POLICY_FLAG}={policy}")))
}
