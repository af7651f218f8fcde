//! The directory that `ringforge init` or `join` fills.

use crate::team::PRIVATE_FILE_MODE;
use anyhow::{Context, ensure};
use base::text::shell_word;
use client::private_files::create_private_directory;
use config::arguments::{CONFIG_FILE_NAME, INSTALLED_CONFIG, LOCAL_CONFIG_DIRECTORY};
use std::{
    fs::{self, File},
    io::Write,
    os::unix::fs::OpenOptionsExt,
    path::{self, Path, PathBuf},
};

/// Removes what it has created, unless the command succeeds.
pub(super) struct NewFiles {
    pub(super) directory: PathBuf,
    pub(super) is_new_directory: bool,
    files: Vec<PathBuf>,
    pub(super) is_kept: bool,
}

impl NewFiles {
    pub(super) fn in_directory(directory: &Path) -> anyhow::Result<Self> {
        let directory = path::absolute(directory)?;
        ensure!(directory.to_str().is_some(), "the directory's path is not UTF-8");
        let is_new_directory = !directory.exists();
        create_private_directory(&directory)?;
        Ok(Self { directory, is_new_directory, files: Vec::new(), is_kept: false })
    }

    pub(super) fn write(&mut self, name: &str, content: &str) -> anyhow::Result<PathBuf> {
        let path = self.directory.join(name);
        ensure!(
            path.symlink_metadata().is_err(),
            "{} exists, so nothing was changed: move it away, or choose another --directory",
            path.display()
        );
        let failed = || format!("can't write {}", path.display());
        let file = File::options().write(true).create_new(true).mode(PRIVATE_FILE_MODE).open(&path);
        let mut file = file.with_context(failed)?;
        self.files.push(path.clone());
        file.write_all(content.as_bytes()).and_then(|()| file.sync_all()).with_context(failed)?;
        Ok(path)
    }
}

impl Drop for NewFiles {
    fn drop(&mut self) {
        if !self.is_kept {
            // The command already fails with the first error.
            self.files.iter().for_each(|file| drop(fs::remove_file(file)));
            let _ = self.is_new_directory.then(|| fs::remove_dir(&self.directory));
        }
    }
}

/// Says how to start the node whose files are in `directory`.
pub(super) fn start_advice(directory: &Path) -> anyhow::Result<String> {
    let config = path::absolute(directory)?.join(CONFIG_FILE_NAME);
    let is_installed = config == Path::new(INSTALLED_CONFIG);
    let start = match directory {
        _ if directory == Path::new(LOCAL_CONFIG_DIRECTORY) => "ringforge serve".to_owned(),
        _ if is_installed => "systemctl restart ringforge".to_owned(),
        _ => format!("ringforge serve --config {}", shell_word(&config.to_string_lossy())),
    };
    let mut text = format!("wrote {}; start the node with `{start}`", config.display());
    if !is_installed && Path::new(INSTALLED_CONFIG).exists() {
        text += "\nthe package's service does not use it: for that, move its config.yaml away and \
                 pass --directory /etc/ringforge";
    }
    Ok(text)
}
