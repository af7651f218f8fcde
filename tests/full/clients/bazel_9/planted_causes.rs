//! Plants one known cause at a time in a random workspace with tests, local steps and equal
//! outputs. `explain` has to report that cause and no other, and `recall` has to delete all that it
//! tainted.
//!
//! `scripts/soak causes` runs more seeds.

use super::{BAZEL, write_workspace_for_tests};
use crate::clients::Fixture;
use ringforge_tests::{
    binary, cache_servers::find_installed_program, random_bytes, read_response, require_root, skip,
};
use serde_json::Value;
use std::{io::Write, net::TcpStream, process::Command};

const STEPS: usize = 9;
const TESTS: usize = 3;
const TRIALS_PER_SEED: usize = 5;
/// The arguments are the output, a word, and the inputs, of which the last is a source.
const MIX: &str = "(echo $2 $MODE; shift 2; cat $@) | cksum >$1";
const COMMANDS: [&str; 5] = [MIX, MIX, MIX, "cat $3 >$1", "echo same >$1"];

struct Target {
    name: String,
    /// `None` for a test.
    command: Option<&'static str>,
    is_local: bool,
    /// Whether the node never learns of it.
    is_unseen: bool,
    dependencies: Vec<String>,
    word: String,
    mode: String,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Change {
    Source,
    Argument,
    Variable,
    NewTarget,
    Deletion,
}

struct Workspace {
    fixture: Fixture,
    seed: u64,
    draws: u64,
    builds: u64,
    targets: Vec<Target>,
}

impl Workspace {
    fn new(seed: u64) -> Self {
        let fixture = Fixture::new();
        write_workspace_for_tests(&fixture);
        fixture.write("steps.bzl", include_str!("planted_causes.bzl"));
        let mut workspace = Self { fixture, seed, draws: 0, builds: 0, targets: Vec::new() };
        (0..STEPS + TESTS).for_each(|number| workspace.add_target(number >= STEPS));
        workspace
    }

    /// Then all actions run on the client.
    fn is_cache_only(&self) -> bool {
        self.seed % 4 == 3
    }

    fn below(&mut self, end: usize) -> usize {
        self.draws += 1;
        usize::from(random_bytes(&format!("{} {}", self.seed, self.draws), 1)[0]) % end
    }

    fn add_target(&mut self, is_test: bool) {
        let (number, steps) = (self.targets.len(), self.targets.len().min(STEPS));
        let count = steps.min(self.below(3) + usize::from(is_test));
        let mut dependencies: Vec<_> =
            (0..count).map(|_| format!("t{:02}", self.below(steps))).collect();
        dependencies.sort();
        dependencies.dedup();
        let command = if number == 0 { MIX } else { COMMANDS[self.below(COMMANDS.len())] };
        let target = Target {
            name: format!("t{number:02}"),
            command: (!is_test).then_some(command),
            is_local: !is_test && self.below(5) == 0,
            is_unseen: false,
            dependencies,
            word: "word".to_owned(),
            mode: "mode".to_owned(),
        };
        self.fixture.write(&format!("{}.txt", target.name), "equal sources\n");
        self.targets.push(target);
    }

    /// Returns the ID of the build, which is also the name of its execution log.
    fn build(&mut self, prefix: &str, command: &str) -> String {
        let rules = self.targets.iter().map(|target| {
            let Target { name, command, is_local, is_unseen, dependencies, word, mode } = target;
            let shared = format!(
                "name = {name:?}, mode = {mode:?}, srcs = {dependencies:?} + ['{name}.txt']"
            );
            let tags = if *is_local { "['no-remote-exec']" } else { "[]" };
            let tags = if *is_unseen { "['no-remote']" } else { tags };
            match command {
                Some(command) => format!(
                    "step({shared}, word = {word:?}, command = {command:?}, tags = {tags})\n"
                ),
                None => format!("check_test({shared}, args = [{word:?}])\n"),
            }
        });
        let load = "load(':steps.bzl', 'check_test', 'step')\n";
        self.fixture.write("BUILD", &format!("{load}{}", rules.collect::<String>()));
        self.builds += 1;
        let (id, node) =
            (format!("00000000-0000-0000-0000-{:012}", self.builds), self.fixture.node.address());
        let service = if self.is_cache_only() { "cache" } else { "executor" };
        let mut flags = format!(
            "--remote_{service}=grpc://{node} --bes_backend=grpc://{node} --invocation_id={id}"
        );
        if !self.targets.iter().any(|target| target.is_unseen) {
            flags += &format!(" --execution_log_compact_file={id}");
        }
        self.fixture.run(BAZEL, &format!("{prefix} bazel {command} {flags}"));
        id
    }

    fn ringforge(&self, arguments: &[&str]) -> Value {
        let mut command = Command::new(binary());
        command.args(arguments).args(["--json", "--node", &self.fixture.node.address()]);
        let output = command.current_dir(self.fixture.path("")).output().unwrap();
        serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{output:?}"))
    }

    fn view(&self, path: &str) -> Value {
        let mut stream = TcpStream::connect(("127.0.0.1", self.fixture.metrics_port)).unwrap();
        write!(stream, "GET {path}format=json HTTP/1.0\r\n\r\n").unwrap();
        let response = String::from_utf8(read_response(&mut stream, path).unwrap()).unwrap();
        serde_json::from_str(response.split_once("\r\n\r\n").unwrap().1).unwrap()
    }

    /// The digests of the actions that ran in a build.
    fn executions(&self, build: &str, search: &str) -> Vec<String> {
        let view = self.view(&format!("/build/{build}/executions?search={search}&"));
        let rows = view["executions"].as_array().unwrap().iter();
        rows.map(|row| row["digest"].as_str().unwrap().to_owned()).collect()
    }

    /// Makes a change, and returns the name of its target.
    fn plant(&mut self, change: Change, mut at: usize) -> String {
        let value = format!("value{}", self.builds);
        match change {
            Change::Source => self.fixture.write(&format!("t{at:02}.txt"), &format!("{value}\n")),
            Change::Argument => self.targets[at].word = value,
            Change::Variable => self.targets[at].mode = value,
            Change::NewTarget => {
                at = self.targets.len();
                self.add_target(false);
            }
            Change::Deletion => {
                let mut builds =
                    (1..=self.builds).rev().map(|n| format!("00000000-0000-0000-0000-{n:012}"));
                let label = format!("//:t{at:02}");
                let action = builds.find_map(|id| self.executions(&id, &label).pop());
                let delete = ["delete", "--node", &self.fixture.node.address(), &action.unwrap()];
                assert!(Command::new(binary()).args(delete).output().unwrap().status.success());
            }
        }
        self.targets[at].name.clone()
    }
}

/// Whether a report has the planted cause alone. Panics if it has a wrong one.
fn is_exact(report: &Value, change: Change, name: &str) -> bool {
    let is_planted = |cause: &&Value| {
        let difference = &cause["differences"][0];
        let is_at_target = cause["origins"][0]["target"]
            .as_str()
            .unwrap_or_default()
            .ends_with(&format!(":{name}"));
        is_at_target
            && match change {
                Change::Source => {
                    cause["kind"] == "input"
                        && difference["name"].as_str().unwrap().ends_with(&format!("{name}.txt"))
                }
                Change::Argument => cause["kind"] == "command" && difference["kind"] == "argument",
                Change::Variable => cause["kind"] == "command" && difference["name"] == "MODE",
                Change::NewTarget => cause["kind"] == "new",
                Change::Deletion => cause["kind"] == "evicted",
            }
    };
    let causes = report["causes"].as_array().unwrap();
    let known = causes.iter().filter(|cause| cause["kind"] != "unknown");
    assert!(known.clone().all(|cause| is_planted(&cause)), "{change:?} at {name}: {report:#}");
    causes.len() == 1 && known.count() == 1
}

/// Returns how many trials the node explains exactly, and how many `--logs` does.
fn run_explain_trials(workspace: &mut Workspace) -> [usize; 2] {
    use Change::{Argument, Deletion, NewTarget, Source, Variable};
    let (mut previous, mut exact) = (workspace.build("", "test //:all"), [0; 2]);
    for change in [Source, Argument, Variable, NewTarget, Deletion] {
        let at = workspace.below(if change == Deletion { STEPS } else { STEPS + TESTS });
        let name = workspace.plant(change, at);
        let id = workspace.build("bazel clean;", "test //:all");
        let report = workspace.ringforge(&["explain", "--build", &id]);
        let from_node = is_exact(&report, change, &name);
        let from_logs =
            is_exact(&workspace.ringforge(&["explain", "--logs", &previous, &id]), change, &name);
        println!(
            "seed {}, {change:?} at {name}: node {from_node}, logs {from_logs}",
            workspace.seed
        );
        if !from_node {
            println!("{report:#}");
        }
        // Only remote execution uploads the contents of sources.
        let is_uploaded = !workspace.is_cache_only() && !workspace.targets[at].is_local;
        if change == Source && from_node && is_uploaded {
            assert!(report["causes"][0]["diff"].to_string().contains("+value"), "{report}");
        }
        exact[0] += usize::from(from_node);
        exact[1] += usize::from(from_logs);
        previous = id;
    }
    exact
}

/// Returns whether the recall had to report a gap.
fn run_recall_trial(workspace: &mut Workspace) -> bool {
    let mixes: Vec<_> =
        (0..STEPS).filter(|at| workspace.targets[*at].command == Some(MIX)).collect();
    let at = mixes[workspace.below(mixes.len())];
    // The bad output also passes through a step on the client, which no execution log has.
    for is_unseen in [true, false] {
        let input = if is_unseen { at } else { workspace.targets.len() - 1 };
        workspace.add_target(false);
        let target = workspace.targets.last_mut().unwrap();
        (target.is_unseen, target.is_local, target.command) = (is_unseen, false, Some(MIX));
        (target.word, target.dependencies) = (target.name.clone(), vec![format!("t{input:02}")]);
    }
    let name = workspace.plant(Change::Source, at);
    let bad = workspace.build("", &format!("build //:{name}"));
    let later = workspace.build("", "test //:all");
    let tainted = [workspace.executions(&bad, ""), workspace.executions(&later, "")].concat();
    let remaining = || -> Vec<&String> {
        let is_cached =
            |action: &&String| !workspace.view(&format!("/action/{action}?"))["result"].is_null();
        tainted.iter().filter(is_cached).collect()
    };
    assert!(!tainted.is_empty() && remaining().len() == tainted.len(), "{tainted:?}");
    let recall = workspace.ringforge(&["recall", "--build", &bad]);
    let has_gap = recall["gaps"][0].is_string();
    assert!(has_gap || remaining().is_empty(), "{:?} remain after {recall:#}", remaining());
    let recall = workspace.ringforge(&["recall", "--build", &bad, "--include-unchecked"]);
    assert!(remaining().is_empty(), "{:?} remain after {recall:#}", remaining());
    has_gap
}

#[test]
fn explain_names_the_planted_cause_and_recall_deletes_what_it_tainted() {
    if find_installed_program(BAZEL.0, "bazel").is_none() {
        return skip("run scripts/install bazel-9");
    }
    require_root!();
    let number = |name: &str| std::env::var(name).ok().map(|text| text.parse::<u64>().unwrap());
    let (first, count) = (number("SIM_FIRST").unwrap_or(0), number("SIM_COUNT").unwrap_or(1));
    let (mut from_node, mut with_logs, mut gaps) = (0, 0, 0);
    for seed in first..first + count {
        let mut workspace = Workspace::new(seed);
        let [node, logs] = run_explain_trials(&mut workspace);
        (from_node, with_logs) = (from_node + node, with_logs + logs);
        gaps += (0..TRIALS_PER_SEED).filter(|_| run_recall_trial(&mut workspace)).count();
    }
    let trials = count as usize * TRIALS_PER_SEED;
    println!("explain, {trials} trials: {from_node} exact from the node, {with_logs} with --logs");
    println!("recall, {trials} trials: {gaps} reported a gap");
    assert!(from_node.min(with_logs) * 100 >= trials * 97);
}
