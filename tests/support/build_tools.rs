//! Runs build tools. Some start daemons, which may keep the tool's output open after it has exited,
//! and outlive the test.

use crate::{is_root, skip};
use rustix::process::{Pid, Signal, kill_process};
use std::{
    fs,
    path::Path,
    process::{Command, Output, Stdio},
};
use tempfile::NamedTempFile;

/// Whether Debian's Bazel can build on a node here. If not, reports that the test is skipped.
#[must_use]
pub fn has_bazel() -> bool {
    let paths = ["/usr/bin/bazel", "/usr/share/bazel/rules/java", "/usr/share/bazel/rules/proto"];
    let is_installed = paths.iter().all(|path| Path::new(path).exists());
    if !is_installed {
        skip("run scripts/install bazel");
    }
    is_installed && is_root()
}

/// Runs a command until it has exited itself. It prints to files: a pipe would end only when all
/// daemons have closed it too. The command needs a time limit, as timeout(1) sets it.
pub fn run_to_exit(command: &mut Command) -> Output {
    let files = [(); 2].map(|()| NamedTempFile::new().expect("a file for what it prints"));
    let [stdout, stderr] = files.each_ref().map(|file| file.reopen().expect("a second handle"));
    let status = command.stdin(Stdio::null()).stdout(stdout).stderr(stderr).status();
    let status = status.unwrap_or_else(|error| panic!("{command:?}: {error}"));
    let [stdout, stderr] = files.map(|file| fs::read(file.path()).expect("what it has printed"));
    Output { status, stdout, stderr }
}

/// Kills the daemons of tools that had this home directory.
pub fn kill_daemons(home: &Path) {
    let expected = format!("HOME={}", home.display());
    for process in fs::read_dir("/proc").into_iter().flatten().flatten() {
        let pid = process.file_name().to_string_lossy().parse::<i32>().ok().and_then(Pid::from_raw);
        // An error means that it has exited.
        let variables = fs::read(process.path().join("environ")).unwrap_or_default();
        if let Some(pid) = pid
            && variables.split(|byte| *byte == 0).any(|variable| variable == expected.as_bytes())
        {
            let _ = kill_process(pid, Signal::KILL);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{count_sleep_processes, until};

    #[test]
    fn a_daemon_delays_nobody_and_is_killed() {
        const SECONDS: &str = "100017";
        let home = tempfile::tempdir().expect("a directory");
        let mut command = Command::new("sh");
        command.args(["-c", &format!("sleep {SECONDS} & echo started")]).env("HOME", home.path());
        assert_eq!(run_to_exit(&mut command).stdout, b"started\n");
        until("the daemon runs", || count_sleep_processes(SECONDS) == 1);
        kill_daemons(home.path());
        until("the daemon is gone", || count_sleep_processes(SECONDS) == 0);
    }
}
