//! The commands of the binary. Each has a folder or a file here.

mod bench;
mod cluster;
mod cluster_queue;
mod completions_man;
mod configuration;
mod decommission;
mod delete;
mod doctor;
mod drain;
mod kubernetes;
mod recall;
mod store;
mod team;
mod token;
mod trace;
mod unused_inputs;

use crate::{
    bench::BenchArguments,
    cluster::ClusterArguments,
    completions_man::{CompletionsArguments, ManArguments},
    configuration::ConfigCommand,
    decommission::DecommissionArguments,
    delete::DeleteArguments,
    doctor::DoctorArguments,
    drain::DrainArguments,
    kubernetes::KubernetesCommand,
    recall::RecallArguments,
    store::StoreArguments,
    team::{
        init::InitArguments,
        join::JoinArguments,
        members::{InviteArguments, MembersArguments, RevokeArguments},
        renew::RenewArguments,
    },
    token::TokenArguments,
    trace::TraceArguments,
    unused_inputs::UnusedInputsArguments,
};
use anyhow::Context;
use clap::{Parser, Subcommand};
use client::{ClientCommand, arguments::run_command_line, output};
use config::{SettingsArguments, arguments::INSTALLED_CONFIG};
use net::auth;
use std::{
    io::{self, Write},
    path::Path,
    process::ExitCode,
};

/// A Remote Execution API cache and executor node for Linux.
///
/// By default, `ringforge serve` listens on 127.0.0.1:8980 and stores its data in ./data.
#[derive(Debug, Parser)]
#[command(
    name = "ringforge", // else that of the package
    after_help = "Signals: SIGTERM and SIGINT drain the node within server.grace; a second \
        signal stops it immediately (status 130). SIGHUP reloads the configuration.\n\
        Exit status: 0 = success (serve: drained within server.grace); 1 = failure, or damage or \
        errors found; 2 = usage error. Some commands document others.\n\
        `ringforge config reference` describes every setting; RINGFORGE__SECTION__KEY \
        environment variables override them.\n\
        RINGFORGE_NODE, RINGFORGE_CA and RINGFORGE_TOKEN replace a login."
)]
pub(crate) struct Cli {
    #[command(subcommand)]
    pub(crate) command: Command,
}

/// The commands. `help.rs` has their order in `--help`.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Run a node until a signal stops it
    Serve(SettingsArguments),
    /// Write a configuration for a team, with TLS and an administrator
    Init(InitArguments),
    /// Write the configuration of a further node, from an invitation for machines
    Join(JoinArguments),
    /// Give a person, a CI system or machines access, and print the invitation
    Invite(InviteArguments),
    /// List who has a token, with role and permissions
    Members(MembersArguments),
    /// Remove the access of a person or a CI system
    Revoke(RevokeArguments),
    /// Renew the node's certificate for another year
    Renew(RenewArguments),
    #[command(flatten)]
    Client(ClientCommand),
    /// Validate the configuration and referenced files without starting a node
    Check(SettingsArguments),
    /// Diagnose this machine and configuration, or a running node, and suggest fixes
    Doctor(DoctorArguments),
    /// Show the cluster's members, pools and queued actions, as seen by one node
    Cluster(ClusterArguments),
    /// Make a node start no further actions, or resume it
    Drain(DrainArguments),
    /// Remove storage nodes for good, and wait until the other nodes have their data
    Decommission(DecommissionArguments),
    /// Delete cached action results on a running node
    Delete(DeleteArguments),
    /// List the inputs that actions never opened, and the reruns that they caused
    UnusedInputs(UnusedInputsArguments),
    /// Delete the results of a caller, node, image or time range, and what was built from them
    Recall(RecallArguments),
    /// Benchmark a running node, or compare any REAPI servers
    Bench(Box<BenchArguments>),
    /// Export an action's timeline as trace events for Perfetto and Chrome
    Trace(TraceArguments),
    /// Create a bearer token and its line for auth.tokens
    Token(TokenArguments),
    /// Inspect or change the store of a stopped node
    Store(StoreArguments),
    /// Print or compare configurations
    #[command(subcommand)]
    Config(ConfigCommand),
    /// Print shell completions
    Completions(CompletionsArguments),
    /// Print the manual page, or write one per command
    Man(ManArguments),
    /// Steps of the Helm chart
    #[command(subcommand, hide = true)]
    Kubernetes(KubernetesCommand),
}

/// Reads the command line and runs the command that it names. `version` includes the commit.
pub fn main(version: &'static str) -> ExitCode {
    run_command_line(version, |cli: Cli| run(cli, version))
}

fn run(cli: Cli, version: &'static str) -> anyhow::Result<ExitCode> {
    match cli.command {
        Command::Serve(arguments) => return node::serve(arguments, version),
        Command::Check(arguments) => {
            let settings =
                arguments.load_installed().map_err(|errors| node::all_errors(&errors))?;
            if settings.file.is_none() && Path::new(INSTALLED_CONFIG).exists() {
                output::print_message(&format!(
                    "this checks the defaults; add --config {INSTALLED_CONFIG} to check that file"
                ));
            }
            writeln!(io::stdout(), "{}", node::check_settings(&settings)?).context("printing")?;
        }
        Command::Init(arguments) => team::init::run(&arguments)?,
        Command::Join(arguments) => team::join::run(&arguments)?,
        Command::Invite(arguments) => team::members::invite(&arguments)?,
        Command::Members(arguments) => team::members::list(&arguments)?,
        Command::Revoke(arguments) => team::members::revoke(&arguments)?,
        Command::Renew(arguments) => team::renew::run(&arguments)?,
        Command::Client(command) => return command.run(),
        Command::Doctor(arguments) => return doctor::run(arguments),
        Command::Cluster(arguments) => cluster::run(arguments)?,
        Command::Drain(arguments) => drain::run(&arguments)?,
        Command::Decommission(arguments) => decommission::run(&arguments)?,
        Command::Delete(arguments) => delete::run(&arguments)?,
        Command::UnusedInputs(arguments) => unused_inputs::run(&arguments)?,
        Command::Recall(arguments) => recall::run(&arguments)?,
        Command::Bench(arguments) => return bench::run(&arguments),
        Command::Trace(arguments) => return trace::run(arguments),
        Command::Token(arguments) => auth::make_token(&arguments.name, arguments.stdin)?,
        Command::Store(arguments) => return store::run(arguments),
        Command::Config(command) => configuration::run(command)?,
        Command::Completions(arguments) => completions_man::print_completions(&arguments, version),
        Command::Kubernetes(command) => command.run()?,
        Command::Man(arguments) => completions_man::write_manual(arguments, version)?,
    }
    Ok(ExitCode::SUCCESS)
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::{Command, CommandFactory};
    use client::help::GROUPS;

    #[test]
    fn each_command_is_in_one_group() {
        let command = Cli::command();
        let visible = command.get_subcommands().filter(|one| !one.is_hide_set());
        let mut names: Vec<&str> = visible.map(Command::get_name).collect();
        let mut grouped = GROUPS.map(|(_, names)| names).concat();
        names.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, names);
    }
}
