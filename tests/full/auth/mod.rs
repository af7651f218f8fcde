//! Authentication and authorisation: the credentials that a node accepts, the permission that each
//! method needs, the limits of one caller, and the audit log.

mod action_secrets;
mod audit;
mod build_records;
mod caller;
mod certificates;
mod ci_jobs;
mod cluster;
mod identity_provider;
mod join;
mod limits;
mod listeners;
mod outputs;
mod passwords;
mod permissions;
mod persistent_workers;
mod project_flags;
mod provenance;
mod remote_workers;
mod team;
mod tokens;
mod warm_python;
mod warm_state;

use caller::Caller;
use ringforge_tests::{Node, binary};
use std::{
    fs,
    io::Write,
    path::PathBuf,
    process::{Command, Stdio},
};
use tempfile::TempDir;

/// A directory for the credential files of a node.
struct Fixture {
    directory: TempDir,
}

impl Fixture {
    fn new() -> Self {
        Self { directory: tempfile::tempdir().unwrap() }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// Replaces a file atomically, as editors do, and returns its path.
    fn write_file(&self, name: &str, text: &str) -> String {
        let path = self.path(name);
        let temporary = self.path("being-written");
        fs::write(&temporary, text).unwrap();
        fs::rename(temporary, &path).unwrap();
        path.to_str().unwrap().to_owned()
    }

    /// Writes a file for `auth.tokens` with the [`token`] of each name, and returns its path.
    fn write_tokens(&self, names: &[&str]) -> String {
        let lines: Vec<String> = names.iter().map(|name| token_line(name)).collect();
        self.write_file("tokens", &lines.concat())
    }
}

/// The token of a caller.
fn token(name: &str) -> String {
    format!("{name}-0123456789abcdefghij")
}

/// The `authorization` header with the token of a caller.
fn bearer(name: &str) -> String {
    format!("Bearer {}", token(name))
}

/// The line for `auth.tokens` that `ringforge token` makes of the [`token`] of a caller.
fn token_line(name: &str) -> String {
    let mut child = Command::new(binary())
        .args(["token", name, "--stdin"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    child.stdin.take().unwrap().write_all(token(name).as_bytes()).unwrap();
    let output = child.wait_with_output().unwrap();
    assert!(output.status.success());
    String::from_utf8(output.stdout).unwrap()
}

/// Connects to a node without TLS.
async fn connect(node: &Node, authorization: Option<&str>) -> Caller {
    Caller::connect(&node.address(), authorization).await
}
