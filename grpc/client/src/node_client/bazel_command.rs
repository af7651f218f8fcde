//! [`BazelServer`]: the process that has started this credential helper, and the commands that it
//! serves. Bazel tells a helper nothing about either.

use std::{
    fs,
    path::{Path, PathBuf},
};
use sysinfo::{Pid, Process, ProcessRefreshKind, ProcessesToUpdate, System, UpdateKind};

pub(crate) struct BazelServer {
    pub id: Pid,
    /// `None` if the process is no Bazel server.
    output_base: Option<PathBuf>,
}

/// The process of a `bazel` command.
pub(crate) struct BazelCommand {
    /// Including those that a wrapper has added, without those for a program to run.
    pub arguments: Vec<String>,
    pub variables: Vec<(String, String)>,
    directory: PathBuf,
}

fn read_processes(which: ProcessesToUpdate<'_>) -> Option<System> {
    let always = UpdateKind::Always;
    let details = ProcessRefreshKind::nothing().with_cmd(always).with_environ(always);
    let mut system = System::new().ok()?;
    system.refresh_processes_specifics(which, false, details.with_cwd(always).without_tasks());
    Some(system)
}

fn read_process<T>(id: Pid, read: impl FnOnce(&Process) -> T) -> Option<T> {
    read_processes(ProcessesToUpdate::Some(&[id]))?.process(id).map(read)
}

impl BazelServer {
    pub(crate) fn find() -> Option<Self> {
        let id = read_process(sysinfo::get_current_pid().ok()?, Process::parent)??;
        let arguments = read_process(id, BazelCommand::of)?.arguments;
        let output_base = arguments.iter().find_map(|word| word.strip_prefix("--output_base="));
        Some(Self { id, output_base: output_base.map(PathBuf::from) })
    }

    /// Bazel notes its command in the lock file of its output base, except on Windows.
    fn command(&self) -> Option<BazelCommand> {
        let lock = fs::read(self.output_base.as_ref()?.join("lock")).ok()?;
        let lock = String::from_utf8_lossy(&lock);
        let id = lock.lines().find_map(|line| line.strip_prefix("pid="))?.parse().ok()?;
        read_process(id, BazelCommand::of)
    }

    /// That command, or else all of Bazel's commands that run in this workspace.
    pub(crate) fn possible_commands(&self, root: &Path) -> Vec<BazelCommand> {
        let is_command = |it: &&Process| {
            it.pid() != self.id
                && it.name().to_string_lossy().starts_with("bazel")
                && it.cwd().is_some_and(|directory| directory.starts_with(root))
        };
        match (self.command(), &self.output_base) {
            (Some(command), _) => vec![command],
            (None, None) => Vec::new(),
            (None, Some(_)) => {
                let all = read_processes(ProcessesToUpdate::All);
                let all = all.iter().flat_map(|all| all.processes().values());
                all.filter(is_command).map(BazelCommand::of).collect()
            }
        }
    }
}

impl BazelCommand {
    fn of(process: &Process) -> Self {
        let words = process.cmd().iter().skip(1).map(|word| word.to_string_lossy().into_owned());
        let variables = process.environ().iter().filter_map(|pair| {
            let (name, value) = pair.to_str()?.split_once('=')?;
            Some((name.to_owned(), value.trim().to_owned()))
        });
        Self {
            arguments: words.take_while(|word| word != "--").collect(),
            variables: variables.collect(),
            directory: process.cwd().map(Path::to_owned).unwrap_or_default(),
        }
    }

    /// Resolves a path among its arguments. Bazel leaves the directory in which it was started.
    pub(crate) fn resolve(&self, path: &str) -> PathBuf {
        let started_in = self.variables.iter().find(|(name, _)| name == "PWD");
        let file = started_in.map(|(_, directory)| Path::new(directory).join(path));
        file.filter(|file| file.exists()).unwrap_or_else(|| self.directory.join(path))
    }
}
