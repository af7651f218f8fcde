//! Arguments of all commands that read the settings of a node: `serve`, `check`, `doctor`.

use crate::{NodeSettings, SettingsErrors};
use clap::ValueHint;
use rustix::process::geteuid;
use std::{
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

/// The settings of the package's unit, packaging/ringforge.service.
pub const INSTALLED_CONFIG: &str = "/etc/ringforge/config.yaml";
/// Its `StateDirectory=`.
const INSTALLED_STATE_DIRECTORY: &str = "/var/lib/ringforge";
/// Where `ringforge init` writes by default, relative to the working directory.
pub const LOCAL_CONFIG_DIRECTORY: &str = "ringforge-config";
pub const CONFIG_FILE_NAME: &str = "config.yaml";

/// Where the settings come from, beside the environment.
#[derive(Debug, Clone, clap::Args)]
pub struct SettingsArguments {
    /// Configuration file: YAML, or TOML if named *.toml [default: ringforge-config/config.yaml, if
    /// it exists]
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub config: Option<PathBuf>,
    #[command(flatten)]
    pub flags: SettingsFlags,
}

impl SettingsArguments {
    /// Reads the settings that a node with these arguments has.
    ///
    /// # Errors
    /// A line for each error in the settings: what is wrong, and where.
    pub fn load(self) -> Result<NodeSettings, SettingsErrors> {
        let file = self.config.or_else(local_config);
        NodeSettings::load(file.as_deref(), self.flags, crate::environment())
    }

    /// As [`Self::load`], for commands about the node of this machine: where neither an argument, a
    /// variable nor the working directory names a store, that is the one of the installed package.
    ///
    /// # Errors
    /// As for [`Self::load`].
    pub fn load_installed(mut self) -> Result<NodeSettings, SettingsErrors> {
        let (config, state) = (Path::new(INSTALLED_CONFIG), INSTALLED_STATE_DIRECTORY);
        let settings = self.clone().load()?;
        let has_store = settings.has_store_directory() || settings.store.directory.exists();
        if settings.file.is_some() || has_store || !config.exists() {
            return Ok(settings);
        }
        self.config = Some(config.to_owned());
        // As systemd tells the node.
        let state = ("STATE_DIRECTORY".to_owned(), state.to_owned());
        let environment = crate::environment().chain([state]);
        NodeSettings::load(self.config.as_deref(), self.flags, environment)
    }
}

/// The configuration that `ringforge init` has written in the working directory. One that another
/// user has put into a shared directory, such as /tmp, does not count.
pub fn local_config() -> Option<PathBuf> {
    let owner = |path: &str| Path::new(path).symlink_metadata().ok().map(|found| found.uid());
    let trusted = [Some(0), Some(geteuid().as_raw()), owner(".")];
    let is_trusted = trusted.contains(&Some(owner(LOCAL_CONFIG_DIRECTORY)?));
    let file = Path::new(LOCAL_CONFIG_DIRECTORY).join(CONFIG_FILE_NAME);
    // A directory that can't be read must be an error, not a node without authentication.
    (is_trusted && file.try_exists().unwrap_or(true)).then_some(file)
}

/// Whether the file is in the volume of a ConfigMap or Secret, which has the link `..data`.
pub fn is_from_kubernetes(file: &Path) -> bool {
    file.with_file_name("..data").is_symlink()
}

/// Flags of `serve` that override settings.
#[derive(Debug, Clone, Default, clap::Args)]
pub struct SettingsFlags {
    /// Address and port for clients; overrides server.listen
    #[arg(long, value_name = "HOST:PORT", value_hint = ValueHint::Hostname)]
    pub listen: Option<String>,
    /// Data directory; overrides store.directory
    #[arg(long, value_name = "DIR", value_hint = ValueHint::DirPath)]
    pub data: Option<String>,
    /// Whether callers must authenticate: auto, required or none; overrides auth.mode
    #[arg(
        long,
        value_name = "MODE",
        value_parser = ["auto", "required", "none"],
        hide_possible_values = true // the help has them
    )]
    pub auth: Option<String>,
}
