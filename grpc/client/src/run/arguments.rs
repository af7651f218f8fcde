//! Arguments of `ringforge run`.

use crate::node_client::{NodeArguments, digest_function_parser, parse_digest};
use anyhow::{anyhow, ensure};
use base::{
    digest::{Digest, DigestFunction},
    reapi::paths::resolve_output_path,
};
use clap::ValueHint;
use std::{collections::BTreeSet, path::PathBuf, time::Duration};

/// The arguments of `ringforge run`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Exit status: that of the action's command, or\n  \
    2 = usage error, or an unreadable file\n  \
    123 = the command succeeded, but an --output is missing\n  \
    124 = the action timed out\n  \
    125 = the result is missing or incomplete; standard error says why\n  \
    129, 130, 143 = a signal (SIGHUP, SIGINT, SIGTERM) cancelled the action\n  \
    141 = a broken output pipe cancelled the action")]
pub struct RunArguments {
    #[command(flatten)]
    pub(crate) node: NodeArguments,
    /// Execute this action, which is already on the node
    #[arg(long, value_name = "HASH/SIZE", value_parser = parse_digest)]
    pub(crate) action: Option<Digest>,
    #[command(flatten)]
    pub(crate) made: NewActionArguments,
    /// Execute it even if its result is cached, and cache the new result
    #[arg(long)]
    pub(crate) again: bool,
    /// Priority; lower values run sooner
    #[arg(long, value_name = "N", default_value_t = 0, allow_negative_numbers = true)]
    pub(crate) priority: i32,
    /// Directory for the outputs; existing files are replaced
    #[arg(long, value_name = "DIR", value_hint = ValueHint::DirPath)]
    pub(crate) download: Option<PathBuf>,
    /// Do not print the timing summary
    #[arg(long)]
    pub(crate) quiet: bool,
}

/// An action that is built from a command line.
#[derive(Debug, clap::Args)]
pub(crate) struct NewActionArguments {
    /// Directory with the inputs
    #[arg(long, value_name = "DIR", conflicts_with = "action", value_hint = ValueHint::DirPath)]
    pub(crate) input: Option<PathBuf>,
    /// Output file or directory, relative to the working directory; repeatable
    #[arg(
        long = "output",
        value_name = "PATH",
        conflicts_with = "action",
        value_parser = parse_plain_path
    )]
    pub(crate) outputs: Vec<String>,
    /// Platform property; repeatable
    #[arg(long, value_name = "KEY=VALUE", conflicts_with = "action")]
    pub(crate) platform: Vec<KeyValue>,
    /// Environment variable; repeatable
    #[arg(long, value_name = "KEY=VALUE", conflicts_with = "action")]
    pub(crate) env: Vec<KeyValue>,
    /// Working directory within the inputs
    #[arg(long, value_name = "PATH", conflicts_with = "action", value_parser = parse_plain_path)]
    pub(crate) directory: Option<String>,
    /// Timeout; defaults to the node's setting
    #[arg(
        long,
        value_name = "TIME",
        conflicts_with = "action",
        value_parser = humantime::parse_duration
    )]
    pub(crate) timeout: Option<Duration>,
    /// Neither read nor write the action cache
    #[arg(long, conflicts_with = "action")]
    pub(crate) do_not_cache: bool,
    /// Digest function of the action and its blobs
    #[arg(
        long,
        value_name = "NAME",
        default_value_t,
        conflicts_with = "action",
        value_parser = digest_function_parser()
    )]
    pub(crate) digest_function: DigestFunction,
    /// The command and its arguments
    #[arg(
        last = true,
        value_name = "COMMAND",
        conflicts_with = "action",
        value_hint = ValueHint::CommandWithArguments
    )]
    pub(crate) command: Vec<String>,
}

impl RunArguments {
    /// Checks rules between arguments.
    ///
    /// # Errors
    /// There is nothing to execute, or a name has two values.
    pub(crate) fn check(&self) -> anyhow::Result<()> {
        let NewActionArguments { command, env, platform, .. } = &self.made;
        let is_said = self.action.is_some() || !command.is_empty();
        ensure!(is_said, "nothing to execute: give a command after --, or --action HASH/SIZE");
        for (option, pairs) in [("--env", env), ("--platform", platform)] {
            let mut names = BTreeSet::new();
            if let Some(twice) = pairs.iter().find(|pair| !names.insert(&pair.name)) {
                return Err(anyhow!("{option} {} is given twice", twice.name));
            }
        }
        Ok(())
    }
}

/// Normalizes a path as actions require: `./a/` becomes `a`.
fn parse_plain_path(text: &str) -> anyhow::Result<String> {
    ensure!(!text.starts_with('/'), "expected a path relative to the action's directory");
    let segments: Vec<&str> =
        text.split('/').filter(|segment| !matches!(*segment, "" | ".")).collect();
    let path = segments.join("/");
    resolve_output_path("", &path)?;
    Ok(path)
}

/// A name and its value.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct KeyValue {
    pub(crate) name: String,
    pub(crate) value: String,
}

impl std::str::FromStr for KeyValue {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text.split_once('=') {
            Some((name, value)) if !name.is_empty() => {
                Ok(Self { name: name.to_owned(), value: value.to_owned() })
            }
            _ => Err("expected KEY=VALUE"),
        }
    }
}
