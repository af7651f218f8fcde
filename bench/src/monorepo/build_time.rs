//! Measures how long Bazel takes on each server, with the same flags for all. A round of a server:
//!
//! 1. Cold: a clean build whose actions have a new variable, so that none is cached.
//! 2. Cached: the same build again, after `bazel clean`.
//! 3. Edited: the build after a line was added to one file.
//!
//! For an edge, the cold build goes to its upstream, and an unmeasured one warms the edge.

use std::{
    fs::File,
    io::Write,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use clap::{Args, value_parser};
use uuid::Uuid;

use super::{bazel, workspace};
use crate::{layout::Scale, relay::Relay};
use load::{comparison::split_name, numbers::median};

const BUILDS: [&str; 3] = ["cold", "cached", "edited"];
/// All applications of the generated workspace depend on this file.
const GENERATED_EDIT: &str = "npm/pkg0/file0";
const CACHE_HIT: &str = " remote cache hit";

/// The arguments of `reapi-load build-time`.
#[derive(Args)]
pub(crate) struct BuildTimeOptions {
    /// Servers, as [NAME=]HOST:PORT.
    #[arg(value_name = "SERVER", required = true)]
    servers: Vec<String>,
    /// The workspace, whose outputs are cleaned. Without --edit, a monorepo is generated there.
    #[arg(long, overrides_with = "workspace")]
    workspace: PathBuf,
    /// A source file in your own workspace. It gets an empty line, which is removed again.
    #[arg(long)]
    edit: Option<PathBuf>,
    /// Runs actions locally, for servers that only cache.
    #[arg(long)]
    cache_only: bool,
    /// If the servers are edges: the upstream of each, as HOST:PORT.
    #[arg(long, value_delimiter = ',', requires = "cache_only")]
    upstreams: Vec<String>,
    /// The round-trip times between Bazel and the servers, in milliseconds.
    #[arg(long, value_delimiter = ',', default_value = "0,40,150")]
    round_trips: Vec<u16>,
    /// Rounds of each server at each distance.
    #[arg(long, default_value_t = 3, value_parser = value_parser!(u16).range(1..))]
    rounds: u16,
    #[command(flatten)]
    scale: Scale,
    /// Bazel's command, flags and targets.
    #[arg(last = true, default_values = ["test", "//..."])]
    command: Vec<String>,
}

/// Prints a Markdown table, with the `bazel` in PATH.
pub(crate) async fn run(options: &BuildTimeOptions) -> Result<()> {
    ensure!(
        [0, options.servers.len()].contains(&options.upstreams.len()),
        "--upstreams needs one address for each server"
    );
    if options.edit.is_none() {
        workspace::generate(&options.workspace, options.scale)?;
    }
    let path = options.workspace.join(options.edit.as_deref().unwrap_or(Path::new(GENERATED_EDIT)));
    let source = File::options().append(true).open(&path);
    let source = source.with_context(|| format!("opening {}", path.display()))?;
    print_table(options, &source).await.and(bazel(&options.workspace, &["shutdown"]).map(drop))
}

async fn print_table(options: &BuildTimeOptions, source: &File) -> Result<()> {
    let servers: Vec<_> = options.servers.iter().map(|server| split_name(server)).collect();
    // Warms up Bazel's JVM, and gives every server the sources.
    for (at, (_, address)) in servers.iter().enumerate() {
        let address = options.upstreams.get(at).map_or(*address, String::as_str);
        Build::new(options, address, Uuid::new_v4()).run_clean().await?;
    }
    let names: Vec<&str> = servers.iter().map(|(name, address)| name.unwrap_or(address)).collect();
    println!("| build, s | round trip, ms | {} |", names.join(" | "));
    println!("|---|---:|{}", "---:|".repeat(names.len()));
    for &millis in &options.round_trips {
        let mut rounds = vec![Vec::new(); servers.len()];
        for server in (0..options.rounds).flat_map(|_| 0..servers.len()) {
            let round_trip = Duration::from_millis(millis.into());
            let relay =
                Relay::start("127.0.0.1:0", servers[server].1.to_owned(), round_trip).await?;
            let salt = Uuid::new_v4();
            let upstream = options.upstreams.get(server).map(|one| Build::new(options, one, salt));
            let build = Build::new(options, &relay.address.to_string(), salt);
            let round = build.run_round(upstream, source).await;
            rounds[server].push(round.with_context(|| format!("on {}", names[server]))?);
        }
        for (build, name) in BUILDS.iter().enumerate() {
            let cells: Vec<String> = rounds.iter().map(|rounds| cell(rounds, build)).collect();
            println!("| {name} | {millis} | {} |", cells.join(" | "));
        }
    }
    Ok(())
}

/// The median and the range.
fn cell(rounds: &[[f64; BUILDS.len()]], build: usize) -> String {
    let seconds = || rounds.iter().map(|round| round[build]);
    let [least, most] = [f64::min, f64::max].map(|choose| seconds().fold(f64::NAN, choose));
    format!("{:.1} ({least:.1}–{most:.1})", median(seconds()).unwrap_or(f64::NAN))
}

/// A command of Bazel whose actions no server has seen.
#[derive(Clone)]
struct Build {
    workspace: PathBuf,
    arguments: Vec<String>,
}

impl Build {
    fn new(options: &BuildTimeOptions, address: &str, salt: Uuid) -> Self {
        let url = format!("grpc://{address}");
        let mut flags = vec![format!("--remote_cache={url}"), "--disk_cache=".to_owned()];
        let executor = if options.cache_only { "" } else { &url };
        flags.extend([format!("--remote_executor={executor}"), "--jobs=200".to_owned()]);
        let scopes = ["action", "host_action", "test"];
        flags.extend(scopes.map(|scope| format!("--{scope}_env=BUILD_TIME_ROUND={salt}")));
        if options.cache_only {
            // Bazel's helper for local actions may need the libraries of its package.
            flags.extend(scopes.map(|scope| format!("--{scope}_env=LD_LIBRARY_PATH")));
        }
        let arguments = [&options.command[..1], &flags, &options.command[1..]].concat();
        Self { workspace: options.workspace.clone(), arguments }
    }

    async fn run_round(
        self,
        upstream: Option<Self>,
        mut source: &File,
    ) -> Result<[f64; BUILDS.len()]> {
        let (cold, log) = upstream.as_ref().unwrap_or(&self).run_clean().await?;
        if let Some(line) = log.lines().find(|line| line.contains(CACHE_HIT)) {
            eprintln!("warning: some rules ignore --action_env, so a cold build had hits: {line}");
        }
        if upstream.is_some() {
            self.run_clean().await?;
        }
        let (cached, log) = self.run_clean().await?;
        ensure!(log.contains(CACHE_HIT), "the cached build had no hit:\n{log}");
        let len = source.metadata()?.len();
        source.write_all(b"\n")?;
        let edited = self.run().await;
        source.set_len(len)?;
        Ok([cold, cached, edited?.0])
    }

    async fn run_clean(&self) -> Result<(f64, String)> {
        bazel(&self.workspace, &["clean"])?;
        self.run().await
    }

    /// Returns the seconds and Bazel's output. The relay needs this thread meanwhile.
    async fn run(&self) -> Result<(f64, String)> {
        let (Self { workspace, arguments }, started) = (self.clone(), Instant::now());
        let build =
            move || bazel(&workspace, &Vec::from_iter(arguments.iter().map(String::as_str)));
        let log = tokio::task::spawn_blocking(build).await??;
        Ok((started.elapsed().as_secs_f64(), log))
    }
}
