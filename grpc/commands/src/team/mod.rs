//! The commands that give a team access. `login` and `credential_helper` run on a client; the
//! others work on a node's files.

pub(crate) mod init;
pub(crate) mod join;
mod machines;
pub(crate) mod members;
mod new_files;
pub(crate) mod renew;
mod token_files;

pub(crate) use self::machines::endpoint_text;

use clap::ValueHint;
use config::{
    NodeSettings, SettingsFlags,
    arguments::{INSTALLED_CONFIG, local_config},
};
use std::path::PathBuf;

/// For files and directories with secrets.
const PRIVATE_FILE_MODE: u32 = 0o600;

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

/// Text as a YAML string, which a JSON string is.
fn yaml_text(text: impl ToString) -> String {
    serde_json::Value::from(text.to_string()).to_string()
}
