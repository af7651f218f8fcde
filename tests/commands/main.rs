//! The commands `run`, `build`, `explain`, `bench`, `cluster`, `delete` and `store`, run as
//! processes against real nodes and stores.
#![expect(clippy::unwrap_used, reason = "a test that cannot go on ends there")]

mod bench;
mod bench_inputs;
mod build;
mod cluster;
mod control_characters;
mod delete;
mod digest_function;
mod explain;
mod findings;
mod root_causes;
mod run;
mod store;

use ringforge_tests::{Node, binary};
use std::process::{Command, Output};
use tempfile::TempDir;

/// A node, and the directory that has its store.
struct Fixture {
    directory: TempDir,
    node: Node,
}

impl Fixture {
    fn new(settings: &[(&str, &str)]) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let node = Node::start_with(&directory.path().join("store"), settings);
        Self { directory, node }
    }

    /// `ringforge NAME --node …`. Signals have their default action again: nohup(1) and some shells
    /// have their children ignore them.
    fn command(&self, name: &str) -> Command {
        let mut command = Command::new("env");
        command.arg("--default-signal").arg(binary());
        command.args([name, "--node", &self.node.address()]).current_dir(self.directory.path());
        command
    }

    /// Exit status, stdout and stderr of a command.
    fn run(&self, name: &str, arguments: &[&str]) -> (Option<i32>, String, String) {
        status_and_output(&self.command(name).args(arguments).output().unwrap())
    }
}

/// Exit status, stdout and stderr.
fn status_and_output(output: &Output) -> (Option<i32>, String, String) {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    (output.status.code(), text(&output.stdout), text(&output.stderr))
}
