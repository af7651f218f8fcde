//! Gives a pod the files that `ringforge join` gives a machine. It runs before each start of the
//! pod, and keeps what the node has written since: its renewed certificate, and the tokens.

use crate::kubernetes::secrets::TEST_TOKEN_KEY;
use anyhow::{Context, ensure};
use client::private_files::{create_private_directory, rewrite_file};
use net::{
    auth::{TokenLine, shared_file::SharedFile, shared_state::SharedState},
    tls::issuer::{CA_KEY_FILE, PrivateCa, parse_host, renewal_request},
};
use rustix::process::geteuid;
use std::{
    fs,
    os::unix::fs::{MetadataExt, symlink},
    path::{Path, PathBuf},
    time::SystemTime,
};

const TEST_TOKEN_NAME: &str = "helm-test";
/// The key of the Secret with which an operator confirms a new CA.
const REPLACE_KEY: &str = "replace";

#[derive(Debug, clap::Args)]
pub(crate) struct TeamArguments {
    /// Directory for the files
    #[arg(long, value_name = "DIR")]
    directory: PathBuf,
    /// The keys of the team's Secret that this pod may have
    #[arg(long, value_name = "DIR")]
    secret: PathBuf,
    /// File with the endpoint of each storage node, one per line
    #[arg(long, value_name = "FILE")]
    storage_nodes: PathBuf,
    /// Name that the certificate must have; repeat it for each
    #[arg(long, value_name = "NAME", value_parser = parse_host)]
    host: Vec<String>,
    /// The operator's own file of tokens, which apply as well
    #[arg(long, value_name = "FILE")]
    tokens: Option<PathBuf>,
}

pub(super) fn prepare(arguments: &TeamArguments) -> anyhow::Result<()> {
    let TeamArguments { directory, secret, host, .. } = arguments;
    create_private_directory(directory)?;
    let shared = SharedFile::beside(&directory.join("tokens"));
    take_ownership(directory, &shared)?;
    if secret.join("node.pem").exists() {
        copy_certificates(secret, directory)?;
        add_hosts(directory, host)?;
    }
    link_tokens(&directory.join("tokens"), arguments.tokens.as_deref())?;
    if !shared.0.exists() {
        let endpoints = read(&arguments.storage_nodes)?;
        shared.merge(&SharedState::expecting(endpoints.split_whitespace()), None)?;
    }
    let token = secret.join(TEST_TOKEN_KEY);
    if token.exists() {
        let line = TokenLine::new(TEST_TOKEN_NAME, Some("admin"), read(&token)?.trim());
        shared.update(|state| {
            let replaced = state.tokens().filter(|it| it.name == line.name && **it != line);
            replaced.cloned().collect::<Vec<_>>().iter().for_each(|old| state.revoke(old));
            state.add_tokens([line])
        })?;
    }
    Ok(())
}

fn read(path: &Path) -> anyhow::Result<String> {
    fs::read_to_string(path).with_context(|| format!("can't read {}", path.display()))
}

/// A node that is no longer root can't replace root's files, because it would keep their owner.
fn take_ownership(directory: &Path, shared: &SharedFile) -> anyhow::Result<()> {
    let was_original = shared.is_original();
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        let metadata = path.symlink_metadata()?;
        if metadata.is_file() && metadata.uid() != geteuid().as_raw() && !geteuid().is_root() {
            let copy = path.with_added_extension("copy");
            rewrite_file(&copy, &read(&path)?)?;
            fs::rename(copy, path)?;
        }
    }
    if was_original {
        shared.merge(&SharedState::default(), Some(true))?;
    }
    Ok(())
}

/// Copies the files of a CA that the directory does not have yet. Its certificate comes last.
fn copy_certificates(secret: &Path, directory: &Path) -> anyhow::Result<()> {
    if read(&directory.join("ca.pem")).ok() == Some(read(&secret.join("ca.pem"))?) {
        return Ok(());
    }
    ensure!(
        !directory.join(CA_KEY_FILE).exists() || secret.join(REPLACE_KEY).exists(),
        "the Secret NAME-team has another CA than this volume, so all logins would end: restore \
         that Secret from its backup, or give it the key `{REPLACE_KEY}` to accept the new CA"
    );
    let names = [CA_KEY_FILE, "node.key", "node.pem", "ca.pem"].into_iter();
    names
        .filter(|name| secret.join(name).exists())
        .try_for_each(|name| rewrite_file(&directory.join(name), &read(&secret.join(name))?))
}

/// Invitations name the first host of the certificate, so `hosts` come first.
fn add_hosts(directory: &Path, hosts: &[String]) -> anyhow::Result<()> {
    let chain = directory.join("node.pem");
    let mut request = renewal_request(&chain, &directory.join("node.key"))?;
    if hosts.iter().all(|host| request.hosts.contains(host))
        && hosts.first().is_none_or(|first| request.hosts.first() == Some(first))
    {
        return Ok(());
    }
    request.hosts.splice(0..0, hosts.iter().cloned());
    let now = SystemTime::now();
    let issued = PrivateCa::open(&chain, &directory.join(CA_KEY_FILE), now)?.issue(&request, now);
    let issued = issued.context(
        "team.hosts may gain only private addresses, and subdomains of the hosts at the \
         installation; another name needs a new CA or tlsSecret, as docs/kubernetes.md describes",
    )?;
    rewrite_file(&chain, &issued)
}

/// The shared tokens are found beside this file, so the operator's own file is linked here.
fn link_tokens(path: &Path, own: Option<&Path>) -> anyhow::Result<()> {
    if path.is_symlink() || own.is_some() && path.exists() {
        fs::remove_file(path)?;
    }
    match own {
        Some(own) => Ok(symlink(own, path)?),
        None if path.exists() => Ok(()),
        None => rewrite_file(path, "# The team's tokens are in tokens.shared.\n"),
    }
}
