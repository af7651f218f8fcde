//! `ringforge bench replay`: replays a recording on servers, and prints the report.

use crate::bench::named_servers;
use clap::ValueHint;
use client::{
    node_client::NodeArguments,
    output,
    progress::{Progress, spinner},
};
use load::replay::{ReplayOptions, recording::Recording, replay};
use std::{
    cell::{OnceCell, RefCell},
    io::{self, IsTerminal},
    path::PathBuf,
};

/// The arguments of `ringforge bench replay`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Runs the recorded commands on each server in turn, cold and then cached. \
    No real build can hit their results. The blobs stay until they are evicted.\n\
    Exits with 1 if a server fails, or an exit code is not the recorded one.")]
pub(crate) struct ReplayArguments {
    /// Directory of a recording
    #[arg(value_name = "DIR", value_hint = ValueHint::DirPath)]
    directory: PathBuf,
    /// REAPI servers: addresses as for --node, optionally prefixed with NAME= [default: --node]
    #[arg(value_name = "[NAME=]SERVER", conflicts_with = "node")]
    servers: Vec<String>,
    #[command(flatten)]
    node: NodeArguments,
    #[command(flatten)]
    options: ReplayOptions,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// False if a server has failed, or an exit code differs.
pub(crate) async fn run(arguments: &ReplayArguments) -> anyhow::Result<bool> {
    let own = [arguments.node.node.to_string()];
    let servers = if arguments.servers.is_empty() { &own } else { &arguments.servers[..] };
    let servers = named_servers(servers, &arguments.node)?;
    let bar = OnceCell::new();
    let checked = |done, all| bar.get_or_init(|| Progress::new(all)).set_position(done);
    let recording = Recording::open(&arguments.directory, checked)?;
    drop(bar);
    let (line, last_run) = (spinner("starting"), RefCell::new(String::new()));
    let is_terminal = io::stderr().is_terminal();
    let progress = |run: &str, ended: u64, all: u64| {
        if is_terminal {
            line.set_message(format!("{run}: {ended} of {all} actions"));
        } else if *last_run.borrow() != run {
            output::print_message(&format!("replaying on {run}"));
            last_run.replace(run.to_owned());
        }
    };
    let report = replay(&recording, &servers, &arguments.options, &progress).await?;
    line.finish_and_clear();
    output::print_text(&match arguments.json {
        true => serde_json::to_string_pretty(&report)? + "\n",
        false => report.markdown(),
    })?;
    Ok(report.is_faithful())
}
