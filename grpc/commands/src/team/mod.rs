//! The commands that give a team access. `init`, `renew` and `members` work on the node's files;
//! `login` and `credential_helper` run on a client.

pub(crate) mod credential_helper;
pub(crate) mod init;
pub(crate) mod login;
pub(crate) mod members;
pub(crate) mod renew;

use anyhow::Context;
use base::state_file::replace_file_synced;
use clap::ValueHint;
use config::{
    NodeSettings, SettingsFlags,
    arguments::{INSTALLED_CONFIG, local_config},
};
use std::{
    fs,
    io::Write,
    os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt, fchown},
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

/// Replaces a file, also behind a symlink, and keeps its owner and mode. A new file is private.
fn rewrite_file(path: &Path, content: &str) -> anyhow::Result<()> {
    let path = fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
    let before = fs::metadata(&path).ok();
    let written = replace_file_synced(&path, |file| {
        let mode = before.as_ref().map_or(PRIVATE_FILE_MODE, MetadataExt::mode);
        file.set_permissions(fs::Permissions::from_mode(mode))?;
        if let Some(before) = &before {
            fchown(&*file, Some(before.uid()), Some(before.gid()))?;
        }
        file.write_all(content.as_bytes())
    });
    // A revoked token must not return after a power failure.
    let directory = path.parent().unwrap_or(&path);
    let synced = written.and_then(|()| fs::File::open(directory)?.sync_all());
    synced.with_context(|| format!("can't write {}", path.display()))
}
