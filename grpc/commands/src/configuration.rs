//! `ringforge config`: prints the settings, their reference and schema.

use anyhow::Context;
use clap::{Subcommand, ValueHint};
use config::{
    NodeSettings, SettingsArguments, SettingsErrors, SettingsFlags, json_schema, markdown_reference,
};
use std::{
    fmt::Write as _,
    io::{self, Write as _},
    path::PathBuf,
};

/// The subcommands of `ringforge config`.
#[derive(Debug, Subcommand)]
pub(crate) enum ConfigCommand {
    /// Print every setting with its value and source
    Print(SettingsArguments),
    /// Print the settings that differ from the defaults, or between two files
    Diff(ConfigDiffArguments),
    /// Print the JSON Schema of a configuration file, for editors
    Schema,
    /// Print the configuration reference in Markdown, as in docs/reference/configuration.md
    Reference,
}

/// The two configurations to compare.
#[derive(Debug, clap::Args)]
pub(crate) struct ConfigDiffArguments {
    /// File to compare with the defaults; environment variables apply
    #[arg(value_name = "FILE", value_hint = ValueHint::FilePath)]
    file: Option<PathBuf>,
    /// File to compare with FILE; environment variables are ignored
    #[arg(value_name = "OTHER", requires = "file", value_hint = ValueHint::FilePath)]
    other: Option<PathBuf>,
}

impl ConfigDiffArguments {
    /// Reads both configurations.
    ///
    /// # Errors
    /// A line for each error in the settings: what is wrong, and where.
    pub(crate) fn load(self) -> Result<(NodeSettings, NodeSettings), SettingsErrors> {
        let load = |file: Option<PathBuf>| {
            NodeSettings::load(file.as_deref(), SettingsFlags::default(), std::iter::empty())
        };
        match self.other {
            Some(second) => Ok((load(self.file)?, load(Some(second))?)),
            None => {
                let env = config::environment();
                Ok((
                    load(None)?,
                    NodeSettings::load(self.file.as_deref(), SettingsFlags::default(), env)?,
                ))
            }
        }
    }
}

/// Runs the command.
///
/// # Errors
/// A line for each error in the settings: what is wrong, and where.
pub(crate) fn run(command: ConfigCommand) -> anyhow::Result<()> {
    let text = match command {
        ConfigCommand::Print(settings) => settings.load_installed()?.printed_yaml,
        ConfigCommand::Schema => format!("{:#}\n", json_schema()?),
        ConfigCommand::Reference => markdown_reference()?,
        ConfigCommand::Diff(files) => {
            let (first, second) = files.load()?;
            let mut text = String::new();
            for difference in first.differences(&second) {
                // Writing to a string can't fail.
                let _ = writeln!(text, "{difference}");
            }
            text
        }
    };
    io::stdout().write_all(text.as_bytes()).context("printing")
}
