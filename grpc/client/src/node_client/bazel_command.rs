//! [`BazelCommand`]: the command for which a Bazel server has started this credential helper.

use std::{fs, path::PathBuf};

/// The directory of its process in /proc.
pub(crate) struct BazelCommand(PathBuf);

fn read(path: PathBuf) -> Option<String> {
    Some(String::from_utf8_lossy(&fs::read(path).ok()?).into_owned())
}

impl BazelCommand {
    /// Bazel notes the command's process in the lock file of its output base. `None` without
    /// Linux's /proc.
    pub(crate) fn find() -> Option<Self> {
        let status = read("/proc/self/status".into())?;
        let server = status.lines().find_map(|line| line.strip_prefix("PPid:"))?.trim();
        let words = read(format!("/proc/{server}/cmdline").into())?;
        let output_base = words.split('\0').find_map(|word| word.strip_prefix("--output_base="))?;
        let lock = read(format!("{output_base}/lock").into())?;
        let command: u32 = lock.lines().find_map(|line| line.strip_prefix("pid="))?.parse().ok()?;
        Some(Self(format!("/proc/{command}").into()))
    }

    /// Its arguments, including those that a wrapper has added, without those for a program to run.
    pub(crate) fn arguments(&self) -> Vec<String> {
        let words = read(self.0.join("cmdline")).unwrap_or_default();
        words.split('\0').skip(1).take_while(|word| *word != "--").map(str::to_owned).collect()
    }

    pub(crate) fn variables(&self) -> Vec<(String, String)> {
        let environment = read(self.0.join("environ")).unwrap_or_default();
        let pairs = environment.split('\0').filter_map(|pair| pair.split_once('='));
        pairs.map(|(name, value)| (name.to_owned(), value.trim().to_owned())).collect()
    }

    /// Resolves a path among its arguments. Bazel leaves the directory in which it was started.
    pub(crate) fn resolve(&self, path: &str) -> PathBuf {
        let started_in = self.variables().into_iter().find(|(name, _)| name == "PWD");
        let current = || fs::read_link(self.0.join("cwd")).unwrap_or_default();
        let file = started_in.map(|(_, directory)| PathBuf::from(directory).join(path));
        file.filter(|file| file.exists()).unwrap_or_else(|| current().join(path))
    }
}
