//! The tokens of this machine's node: those of `auth.tokens`, and those that its cluster shares.

use anyhow::{Context, anyhow};
use backends::joined::{LEASE, Machines};
use base::{text::printable, text_file::read_text_file};
use client::{node_client::block_on, output, private_files::rewrite_file};
use config::{NodeSettings, grants::Grant};
use net::auth::{TokenLine, shared_file::SharedFile};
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

/// The grants that the node applies.
pub(super) fn effective_grants(settings: &NodeSettings) -> anyhow::Result<Vec<Grant>> {
    let state = SharedFile::find(&settings.auth).map(|file| file.read()).transpose()?;
    Ok(state.unwrap_or_default().effective_grants(&settings.auth.grants))
}

/// Nodes compare their state only with storage nodes, so a change has to begin at one of them.
pub(super) fn check_may_change(settings: &NodeSettings) -> anyhow::Result<()> {
    let Some(machines) = Machines::of(settings) else { return Ok(()) };
    let state = machines.file.read()?;
    match state.storage_machines().next().filter(|_| !settings.cluster.has_storage_role()) {
        Some((_, other)) => Err(anyhow!("run this on a storage node, such as {}", other.name)),
        None => Ok(()),
    }
}

/// The machines that an exchange has not reached.
#[derive(Default)]
pub(super) struct Unreached {
    /// Why, for each storage node.
    storage_nodes: Vec<String>,
    /// The same for nodes that accept tokens only during a lease.
    others: Vec<String>,
}

impl Unreached {
    /// A text about the storage nodes, if there are any.
    pub(super) fn text(&self) -> Option<String> {
        let lines: String = self.storage_nodes.iter().flat_map(|why| ["\n  ", why]).collect();
        let text = "these nodes were not reached, and get the change when they reach another node:";
        (!lines.is_empty()).then(|| format!("{text}{lines}"))
    }

    /// Returns when the others have the change or accept no token.
    pub(super) fn wait_for_leases(&self) {
        if let Some(why) = self.others.first() {
            let time = LEASE + LEASE / 10;
            let count = self.others.len();
            output::print_message(&format!(
                "waiting {time:?} until unreached executors and frontends ({count}) accept no \
                 token; {why}"
            ));
            std::thread::sleep(time);
        }
    }
}

/// Exchanges the shared state with all machines.
pub(super) fn share_with_cluster(settings: &NodeSettings) -> anyhow::Result<Unreached> {
    let Some(machines) = Machines::of(settings) else { return Ok(Unreached::default()) };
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
    machines.file.merge(&state, None)?;
    // This machine's node reads the file.
    failures.retain(|(endpoint, _)| *endpoint != machines.own_endpoint);
    let mut unreached = Unreached::default();
    let storage: Vec<&String> = state.storage_machines().map(|(endpoint, _)| endpoint).collect();
    for (endpoint, why) in failures {
        let is_awaited = storage.is_empty() || storage.contains(&&endpoint);
        let list = if is_awaited { &mut unreached.storage_nodes } else { &mut unreached.others };
        list.push(printable(&why));
    }
    Ok(unreached)
}

/// As [`share_with_cluster`], after a change. In other clusters, the operator has to do it.
pub(super) fn publish_change(settings: &NodeSettings) -> anyhow::Result<Unreached> {
    if let Some((_, path)) = settings.cluster.listen.zip(settings.auth.tokens.as_ref())
        && Machines::of(settings).is_none()
    {
        let path = path.display();
        output::print_message(&format!("copy {path} to the other nodes, unless they share it"));
    }
    share_with_cluster(settings)
}
