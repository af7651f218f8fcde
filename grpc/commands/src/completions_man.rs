//! `ringforge completions` and `ringforge man`. Both are made of the definition that parses the
//! arguments.

use crate::Cli;
use anyhow::Context;
use clap::{CommandFactory, ValueHint};
use std::{fs, io, path::PathBuf};

/// The arguments of `ringforge completions`.
#[derive(Debug, clap::Args)]
pub(crate) struct CompletionsArguments {
    /// Target shell
    #[arg(value_name = "SHELL")]
    pub(crate) shell: clap_complete::Shell,
}

/// The arguments of `ringforge man`.
#[derive(Debug, clap::Args)]
pub(crate) struct ManArguments {
    /// Directory for one page per command, created if absent; omit it to print the main page
    #[arg(value_name = "DIR", value_hint = ValueHint::DirPath)]
    pub(crate) directory: Option<PathBuf>,
}

/// Prints the completions for a shell.
pub(crate) fn print_completions(arguments: &CompletionsArguments, version: &'static str) {
    let mut command = Cli::command().version(version);
    let name = command.get_name().to_owned();
    clap_complete::generate(arguments.shell, &mut command, name, &mut io::stdout());
}

/// Prints the manual page, or writes those of all commands.
///
/// # Errors
/// The directory can't be written.
pub(crate) fn write_manual(arguments: ManArguments, version: &'static str) -> anyhow::Result<()> {
    let Some(directory) = arguments.directory else {
        return clap_mangen::Man::new(Cli::command().version(version))
            .render(&mut io::stdout())
            .context("printing");
    };
    let path = || directory.display().to_string();
    fs::create_dir_all(&directory).with_context(path)?;
    clap_mangen::generate_to(Cli::command().version(version), &directory).with_context(path)
}
