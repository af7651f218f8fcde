//! The tokens of this machine's node: those of `auth.tokens`, and those that its cluster shares.

use anyhow::{Context, anyhow};
use backends::joined::Machines;
use base::{text::printable, text_file::read_text_file};
use client::{node_client::block_on, output, private_files::rewrite_file};
use config::NodeSettings;
use net::auth::{TokenLine, shared_state::SharedFile};
use std::{
    collections::BTreeSet,
    fs::{self, File},
    path::PathBuf,
};

/// A response may name further machines, which the next round calls.
const ROUNDS_MAX: usize = 5;

/// The file of `auth.tokens`. Other commands wait while this value exists, and so does
/// [`SharedFile::update`].
pub(super) struct TokenFile {
    path: PathBuf,
    /// Each line as written, so that comments stay.
    pub(super) lines: Vec<(String, Option<TokenLine>)>,
    _lock: File,
}

impl TokenFile {
    pub(super) fn open(settings: &NodeSettings) -> anyhow::Result<Self> {
        let path = settings.auth.tokens.as_ref().context(
            "the configuration has no auth.tokens: name it with --config, or create one with \
             `ringforge init`",
        )?;
        let unreadable = || format!("can't read {}", path.display());
        let path = fs::canonicalize(path).with_context(unreadable)?;
        // The file itself is replaced by each change.
        let lock = File::open(path.parent().unwrap_or(&path)).with_context(unreadable)?;
        lock.lock().with_context(unreadable)?;
        let text = read_text_file(&path).with_context(unreadable)?;
        let parse = |(line, number): (&str, u64)| match TokenLine::parse(line) {
            Ok(token) => Ok((line.to_owned(), token)),
            Err(why) => Err(anyhow!("{}, line {number}: {why}", path.display())),
        };
        let lines = text.lines().zip(1..).map(parse).collect::<anyhow::Result<_>>()?;
        Ok(Self { path, lines, _lock: lock })
    }

    pub(super) fn tokens(&self) -> impl Iterator<Item = &TokenLine> {
        self.lines.iter().filter_map(|(_, token)| token.as_ref())
    }

    pub(super) fn save(&self) -> anyhow::Result<()> {
        let text: String = self.lines.iter().flat_map(|(line, _)| [line, "\n"]).collect();
        rewrite_file(&self.path, &text)
    }
}

/// The tokens that the node accepts.
pub(super) fn valid_tokens(settings: &NodeSettings) -> anyhow::Result<Vec<TokenLine>> {
    let mut tokens: Vec<TokenLine> = TokenFile::open(settings)?.tokens().cloned().collect();
    if let Some(file) = SharedFile::find(&settings.auth) {
        let state = file.read()?;
        let all: BTreeSet<_> = tokens.into_iter().chain(state.tokens().cloned()).collect();
        tokens = all.into_iter().filter(|token| !state.is_revoked(token)).collect();
    }
    Ok(tokens)
}

/// A node that returns waits only for the storage nodes, so a change has to begin at one of them.
pub(super) fn check_may_change(settings: &NodeSettings) -> anyhow::Result<()> {
    let Some(machines) = Machines::of(settings) else { return Ok(()) };
    let state = machines.file.read()?;
    let storage: Vec<_> = state.storage_machines().collect();
    let is_storage = storage.iter().any(|(endpoint, _)| **endpoint == machines.own_endpoint);
    match storage.first().filter(|_| !is_storage) {
        Some((_, other)) => Err(anyhow!("run this on a storage node, such as {}", other.name)),
        None => Ok(()),
    }
}

/// Exchanges the shared state with all machines. Returns a text about those that it can't reach.
pub(super) fn share_with_cluster(settings: &NodeSettings) -> anyhow::Result<Option<String>> {
    let Some(machines) = Machines::of(settings) else { return Ok(None) };
    let (mut called, mut failures) = (BTreeSet::<String>::new(), Vec::new());
    let mut state = machines.file.read()?;
    for _ in 0..ROUNDS_MAX {
        let is_new = |endpoint: &str| !called.contains(endpoint);
        if !state.machines().any(|(endpoint, _)| is_new(endpoint)) {
            break;
        }
        let exchange = block_on(async { Ok(machines.exchange(&state, is_new).await) })?;
        called.extend(state.machines().map(|(endpoint, _)| endpoint.clone()));
        failures.extend(exchange.failures);
        state = exchange.state;
    }
    machines.file.merge(&state)?;
    // This machine's node reads the file.
    failures.retain(|(endpoint, _)| *endpoint != machines.own_endpoint);
    let lines: String = failures.iter().map(|(_, why)| format!("\n  {}", printable(why))).collect();
    let text = "these nodes were not reached, and get the change when they reach another node:";
    Ok((!lines.is_empty()).then(|| format!("{text}{lines}")))
}

/// As [`share_with_cluster`], after a change. In other clusters, the operator has to do it.
pub(super) fn publish_change(settings: &NodeSettings) -> anyhow::Result<Option<String>> {
    if let Some((_, path)) = settings.cluster.listen.zip(settings.auth.tokens.as_ref())
        && Machines::of(settings).is_none()
    {
        let path = path.display();
        output::print_message(&format!("copy {path} to the other nodes, unless they share it"));
    }
    share_with_cluster(settings)
}
