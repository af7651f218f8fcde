//! The commands that give a team access. `login` and `credential_helper` run on a client; the
//! others work on a node's files.

pub(crate) mod bazel_check;
pub(crate) mod credential_helper;
pub(crate) mod init;
mod invitation;
pub(crate) mod join;
pub(crate) mod login;
pub(crate) mod login_scope;
mod machines;
pub(crate) mod members;
mod netrc;
mod new_files;
pub(crate) mod renew;
mod token_files;

use anyhow::Context;
use base::state_file::rewrite_private_file;
use clap::ValueHint;
use config::{
    NodeSettings, SettingsFlags,
    arguments::{INSTALLED_CONFIG, local_config},
};
use std::{
    fs,
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
};

/// For files and directories with secrets.
const PRIVATE_FILE_MODE: u32 = 0o600;
const PRIVATE_DIRECTORY_MODE: u32 = 0o700;

/// The configuration of the node on this machine.
#[derive(Debug, clap::Args)]
pub(crate) struct ConfigArgument {
    /// The node's configuration [default: ringforge-config/config.yaml, or else
    /// /etc/ringforge/config.yaml]
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    config: Option<PathBuf>,
}

impl ConfigArgument {
    fn load(&self) -> anyhow::Result<NodeSettings> {
        let installed = || Some(PathBuf::from(INSTALLED_CONFIG)).filter(|file| file.exists());
        let file = self.config.clone().or_else(local_config).or_else(installed);
        Ok(NodeSettings::load(file.as_deref(), SettingsFlags::default(), config::environment())?)
    }
}

fn create_private_directory(path: &Path) -> anyhow::Result<()> {
    let created = fs::DirBuilder::new().recursive(true).mode(PRIVATE_DIRECTORY_MODE).create(path);
    created.with_context(|| format!("can't create {}", path.display()))
}

fn rewrite_file(path: &Path, content: &str) -> anyhow::Result<()> {
    rewrite_private_file(path, content).with_context(|| format!("can't write {}", path.display()))
}

/// Text as a YAML string, which a JSON string is.
fn yaml_text(text: impl ToString) -> String {
    serde_json::Value::from(text.to_string()).to_string()
}
