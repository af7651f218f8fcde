//! Runs Bazel in a copy of the workspace, and reads its log of spawns. All tests share one server,
//! which needs a minute to warm up.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use ringforge_tests::{build_tools::run_to_exit, repository_path};
use serde_json::Value;
use tempfile::TempDir;

/// A Bazel command is killed after this many seconds.
const COMMAND_SECONDS_MAX: u32 = 900;

/// How many lines of Bazel's output are shown when it fails.
const LINES_SHOWN_MAX: usize = 80;

/// The configuration in .bazelrc, and the flag with the address of the node.
pub(crate) struct Target {
    pub(crate) config: &'static str,
    pub(crate) flag: String,
}

/// Prints a line that the test harness does not capture.
pub(crate) fn print_line(line: &str) {
    let _ = writeln!(std::io::stdout(), "{line}");
}

/// A Bazel server with a copy of the workspace and its own output root, all removed when it is
/// dropped.
pub(crate) struct Bazel {
    directory: TempDir,
    builds: Cell<u32>,
}

impl Bazel {
    pub(crate) fn new() -> Bazel {
        let directory = TempDir::new().unwrap();
        let checked_in = repository_path("tests/e2e/bazel/workspace");
        copy_tree(&checked_in, &directory.path().join("workspace"));
        let worker = repository_path("tests/support/persistent_worker.py");
        fs::copy(worker, directory.path().join("workspace/persistent_worker/worker.py")).unwrap();
        Bazel { directory, builds: Cell::new(0) }
    }

    pub(crate) fn workspace(&self) -> PathBuf {
        self.directory.path().join("workspace")
    }

    /// Runs a Bazel command in the workspace, without the environment of this process.
    pub(crate) fn run(&self, arguments: &[&str]) -> Output {
        let mut command = Command::new("timeout");
        command
            .args(["--kill-after=10", &COMMAND_SECONDS_MAX.to_string()])
            .args(["bazel", "--nohome_rc"])
            .arg(format!("--output_user_root={}", self.directory.path().join("root").display()))
            .args(arguments)
            .current_dir(self.workspace())
            .env_clear()
            .env("PATH", "/usr/bin:/bin")
            .env("HOME", self.directory.path());
        run_to_exit(&mut command)
    }

    /// Like `run`, but fails the test with the last lines of output if Bazel fails.
    pub(crate) fn succeed(&self, arguments: &[&str]) -> Output {
        let output = self.run(arguments);
        if !output.status.success() {
            let text = [&output.stdout, &output.stderr]
                .map(|output_text| String::from_utf8_lossy(output_text));
            let lines: Vec<&str> =
                text.iter().flat_map(|output_text| output_text.lines()).collect();
            let shown = lines[lines.len().saturating_sub(LINES_SHOWN_MAX)..].join("\n");
            panic!("bazel {arguments:?}: {}\n{shown}", output.status);
        }
        output
    }

    pub(crate) fn query(&self, expression: &str) -> String {
        String::from_utf8(self.succeed(&["query", expression]).stdout).unwrap()
    }

    /// Forgets all outputs and the local action cache.
    pub(crate) fn clean(&self) {
        self.succeed(&["clean"]);
    }

    /// Builds and tests, and returns what Bazel has logged.
    pub(crate) fn test(&self, phase: &str, target: &Target, extra: &[&str]) -> Build {
        let config = format!("--config={}", target.config);
        self.test_with(phase, &[&[config.as_str(), &target.flag], extra].concat())
    }

    /// Like `test`, without a configuration of .bazelrc.
    pub(crate) fn test_with(&self, phase: &str, flags: &[&str]) -> Build {
        self.builds.set(self.builds.get() + 1);
        let log = self.directory.path().join(format!("spawns-{}.json", self.builds.get()));
        let log_flag = format!("--execution_log_json_file={}", log.display());
        let output = self.succeed(&[&["test", log_flag.as_str()], flags].concat());
        let output_text = String::from_utf8_lossy(&output.stderr).into_owned();
        let processes =
            output_text.lines().find(|line| line.contains(" process")).unwrap_or_default();
        let elapsed =
            output_text.lines().find(|line| line.contains("Elapsed time")).unwrap_or_default();
        print_line(&format!("{phase}: {processes} {elapsed}"));
        Build::read(phase, &log, processes)
    }

    /// Replaces a text in a source file of the workspace.
    pub(crate) fn edit(&self, source: &str, from: &str, to: &str) {
        let path = self.workspace().join(source);
        let text = fs::read_to_string(&path).unwrap();
        assert_eq!(text.matches(from).count(), 1, "{source} has {from:?} once");
        fs::write(&path, text.replace(from, to)).unwrap();
    }

    /// Asserts that symlinks in the outputs are symlinks, not copies.
    pub(crate) fn expect_symlinks(&self) {
        let outputs = self.workspace().join("bazel-bin/assets");
        let link = fs::read_link(outputs.join("pair.link")).expect("an output that is a symlink");
        assert_eq!(link, Path::new("pair.txt"));
        let first = outputs.join("pages/first");
        let link = fs::read_link(first).expect("a symlink in an output directory");
        assert_eq!(link, Path::new("chapter-1/section-1/page-1.txt"));
    }
}

impl Drop for Bazel {
    /// Stops the server, also after a panic, because its directory is removed next.
    fn drop(&mut self) {
        self.run(&["shutdown"]);
    }
}

/// An action that Bazel executed or found in the cache, named after its first output.
pub(crate) struct Spawn {
    name: String,
    runner: String,
    inputs: BTreeSet<String>,
    outputs: BTreeMap<String, String>,
}

/// The spawns of one `bazel test`.
pub(crate) struct Build {
    phase: String,
    /// Bazel's log.
    pub(crate) log: PathBuf,
    pub(crate) spawns: Vec<Spawn>,
}

impl Build {
    /// Reads the log of spawns and checks it against the line that Bazel prints at the end.
    fn read(phase: &str, log: &Path, processes: &str) -> Build {
        let text = fs::read_to_string(log).unwrap();
        let spawns: Vec<Spawn> = serde_json::Deserializer::from_str(&text)
            .into_iter::<Value>()
            .map(|entry| spawn(&entry.expect("Bazel's log is JSON")))
            .collect();
        let build = Build { phase: phase.to_owned(), log: log.to_owned(), spawns };
        let printed = printed_counts(processes);
        assert_eq!(build.counts(), printed, "{phase}: the log matches {processes:?}");
        build
    }

    /// The number of spawns by runner.
    fn counts(&self) -> BTreeMap<String, usize> {
        let mut counts = BTreeMap::new();
        for spawn in &self.spawns {
            *counts.entry(spawn.runner.clone()).or_default() += 1;
        }
        counts
    }

    /// Asserts the number of spawns of each runner. All others have none.
    pub(crate) fn expect(&self, runners: &[(&str, usize)]) {
        let expected = runners.iter().map(|(runner, count)| ((*runner).to_owned(), *count));
        assert_eq!(self.counts(), expected.collect(), "{}", self.phase);
    }

    /// Path and digest of every output but the logs of tests, which contain times.
    pub(crate) fn products(&self) -> BTreeMap<String, String> {
        let outputs = self.spawns.iter().flat_map(|spawn| spawn.outputs.clone());
        outputs.filter(|(path, _)| !path.contains("/testlogs/")).collect()
    }

    /// Asserts that the outputs are those of an earlier build, which may have had more.
    pub(crate) fn expect_products_of(&self, earlier: &Build) {
        let known = earlier.products();
        for (path, digest) in self.products() {
            assert_eq!(known.get(&path), Some(&digest), "{}: {path}", self.phase);
        }
    }

    /// The names of the spawns of one runner.
    pub(crate) fn ran(&self, runner: &str) -> BTreeSet<String> {
        let ran = self.spawns.iter().filter(|spawn| spawn.runner == runner);
        ran.map(|spawn| spawn.name.clone()).collect()
    }

    /// The spawns that depend on a source file. They are found by digest, because Bazel creates
    /// symlinks between outputs that are not in this log.
    pub(crate) fn dependants(&self, source: &str) -> BTreeSet<String> {
        let is_source = |input: &&String| input.starts_with(&format!("{source} "));
        let of_source = self.spawns.iter().find_map(|spawn| spawn.inputs.iter().find(is_source));
        let digest = |input: &str| input.rsplit(' ').next().unwrap_or_default().to_owned();
        let mut changed = BTreeSet::from([digest(of_source.expect("the source is an input"))]);
        let mut reached = BTreeSet::new();
        loop {
            let before = reached.len();
            for spawn in &self.spawns {
                if spawn.inputs.iter().any(|input| changed.contains(&digest(input))) {
                    reached.insert(spawn.name.clone());
                    changed.extend(spawn.outputs.values().cloned());
                }
            }
            if reached.len() == before {
                return reached;
            }
        }
    }
}

/// One entry of the log.
fn spawn(entry: &Value) -> Spawn {
    let files = |field: &str| -> Vec<(String, String)> {
        let listed = entry[field].as_array().into_iter().flatten();
        listed.map(|file| (text(&file["path"]), text(&file["digest"]["hash"]))).collect()
    };
    let listed = entry["listedOutputs"].as_array().into_iter().flatten();
    Spawn {
        name: listed.map(text).min().unwrap_or_default(),
        runner: text(&entry["runner"]),
        inputs: files("inputs").iter().map(|(path, digest)| format!("{path} {digest}")).collect(),
        outputs: files("actualOutputs").into_iter().collect(),
    }
}

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

/// `INFO: 7 processes: 2 internal, 5 remote.` without the internal ones.
pub(crate) fn printed_counts(line: &str) -> BTreeMap<String, usize> {
    let (_, list) = line.split_once(": ").and_then(|(_, rest)| rest.split_once(": ")).unwrap();
    let counted = list.trim_end_matches('.').split(", ").filter_map(|part| part.split_once(' '));
    let named = counted.map(|(count, runner)| (runner.to_owned(), count.parse().unwrap()));
    named.filter(|(runner, _)| runner != "internal").collect()
}

fn copy_tree(from: &Path, to: &Path) {
    fs::create_dir(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let target = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy_tree(&entry.path(), &target);
        } else {
            fs::copy(entry.path(), &target).unwrap();
        }
    }
}
