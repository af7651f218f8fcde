//! The commands for the users of a node. They build on Linux, macOS and Windows. The full binary
//! has them among its own, and [`main`] is that of the small binary, which has only these.

#![expect(missing_docs, reason = "used only by the binary; a comment must add to the name")]

pub mod arguments;
mod build;
mod build_events;
mod build_report;
pub mod doctor;
mod explain;
pub mod findings;
pub mod help;
pub mod login;
pub mod node_client;
pub mod output;
pub mod private_files;
mod probe;
pub mod progress;
mod run;
mod status;
mod system;
mod system_calls;

use crate::{
    build::BuildArguments,
    doctor::NodeCheckArguments,
    explain::ExplainArguments,
    findings::{FindingsArguments, FlakyArguments},
    login::{LoginArguments, logout::LogoutArguments},
    run::arguments::RunArguments,
    status::StatusArguments,
};
use clap::{Parser, Subcommand};
use std::process::ExitCode;

/// The commands that both binaries have. `help.rs` has their order in `--help`.
#[derive(Debug, Subcommand)]
pub enum ClientCommand {
    /// Accept an invitation, and set up Bazel and the other commands
    Login(LoginArguments),
    /// Remove your login and its Bazel settings from this machine
    Logout(LogoutArguments),
    /// Show which node you use, what it lets you do, and your latest build
    Status(StatusArguments),
    /// Give Bazel the token of your login; Bazel runs this as its credential helper
    #[command(hide = true)]
    Get,
    /// Execute an action or a command on a running node and show its output
    Run(Box<RunArguments>),
    /// List recent builds, or show one build's cache hits and misses
    #[command(visible_alias = "builds")]
    Build(BuildArguments),
    /// Show why a build or target was not cached, or what differs between two actions
    Explain(ExplainArguments),
    /// List actions that produced different outputs from the same inputs
    Nonreproducible(FindingsArguments),
    /// List tests that both passed and failed with the same inputs
    Flaky(FlakyArguments),
}

impl ClientCommand {
    /// # Errors
    /// One line for the user.
    pub fn run(self) -> anyhow::Result<ExitCode> {
        match self {
            Self::Login(arguments) => login::log_in(&arguments)?,
            Self::Logout(arguments) => login::logout::log_out(&arguments)?,
            Self::Status(arguments) => status::run(&arguments)?,
            Self::Get => login::credential_helper::run()?,
            Self::Run(arguments) => return Ok(run::run(&arguments)),
            Self::Build(arguments) => build::run(&arguments)?,
            Self::Explain(arguments) => return Ok(explain::run(&arguments)),
            Self::Nonreproducible(arguments) => findings::run_non_reproducible(&arguments)?,
            Self::Flaky(arguments) => findings::run_flaky(&arguments)?,
        }
        Ok(ExitCode::SUCCESS)
    }
}

/// The client of ringforge, a Remote Execution API cache and executor.
#[derive(Debug, Parser)]
#[command(
    name = "ringforge",
    after_help = "The commands that run and operate a node are in the full binary, for Linux.\n\
        Exit status: 0 = success; 1 = failure, or errors found; 2 = usage error. Some commands \
        document others.\n\
        RINGFORGE_NODE, RINGFORGE_CA and RINGFORGE_TOKEN replace a login."
)]
enum Cli {
    #[command(flatten)]
    Client(ClientCommand),
    /// Diagnose a running node and your login, and suggest fixes
    Doctor(NodeCheckArguments),
}

/// Runs the small binary. `version` includes the commit.
pub fn main(version: &'static str) -> ExitCode {
    arguments::run_command_line(version, |cli| match cli {
        Cli::Client(command) => command.run(),
        Cli::Doctor(arguments) => arguments.print(&arguments.check()?),
    })
}
