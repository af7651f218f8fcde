//! A differential test with real tools. On a node with root and on one without, each must run
//! once, and give the exit code, stdout and outputs that it gives in a plain directory. The actions
//! are in `bench/src/tools/table.rs`.

use bench::{TOOLS, Tool, ToolWorkload};
use ringforge_tests::{Node, TOOLCHAIN_LINKS, built_binary, is_root, require_root, rootless};
use std::{env, process::Command, time::Duration};
use tempfile::TempDir;

/// The tools that are quick, and need only `scripts/install tools-slice`.
const SLICE: &str =
    "gcc go-test python-stale-pyc npm-pack git sqlite-select sqlite-update ldd link";
/// This action changes an input file in place, so a node with root may run it a second time.
const WRITES_INPUT: &str = "sqlite-update";
/// Later targets reuse the inputs that earlier ones left in the node's cache.
const DEFAULT_TARGETS: usize = 3;

#[derive(Clone, Copy, Debug, PartialEq)]
enum User {
    Root,
    Nobody,
}

struct Executor {
    user: User,
    node: Node,
    reruns: usize,
    _home: TempDir,
}

impl Executor {
    fn start(user: User) -> Self {
        let (home, program) = rootless::create_home();
        let settings = [("METRICS__LISTEN", "127.0.0.1:0"), TOOLCHAIN_LINKS];
        let node = match user {
            User::Root => Node::temporary(&settings),
            User::Nobody => rootless::start(home.path(), &program, &settings),
        };
        Self { user, node, reruns: 0, _home: home }
    }

    /// The number of repeated runs since the previous call.
    fn new_reruns(&mut self) -> usize {
        let total = self.node.metrics().value("ringforge_inputs_reruns_total").unwrap() as usize;
        total - std::mem::replace(&mut self.reruns, total)
    }
}

/// Returns a line for each wrong result and each unexpected rerun.
async fn compare(tool: &'static Tool, executors: &mut [Executor]) -> Vec<String> {
    let targets = env::var("TOOLS_TARGETS").map_or(DEFAULT_TARGETS, |text| text.parse().unwrap());
    let addresses = executors.iter().map(|executor| executor.node.address()).collect();
    let mut workload = ToolWorkload::new(tool, addresses).expect(tool.name);
    let mut failures = Vec::new();
    for target in 0..targets {
        let outcomes = workload.run(target, Duration::ZERO).await.expect(tool.name);
        for (executor, outcome) in executors.iter_mut().zip(outcomes.servers) {
            let case = format!("{}, target {target}, as {:?}", tool.name, executor.user);
            let outcome = outcome.expect(&case);
            if let Some(difference) = outcome.difference_from(&outcomes.plain) {
                failures.push(format!("{case}: {difference}"));
            }
            let reruns = executor.new_reruns();
            let reruns_max = usize::from(tool.name == WRITES_INPUT && executor.user == User::Root);
            if reruns > reruns_max || outcome.message.contains("ran again") != (reruns > 0) {
                failures.push(format!("{case}: {} starts: {:?}", reruns + 1, outcome.message));
            }
        }
    }
    println!("{}: {} failures", tool.name, failures.len());
    failures
}

async fn check(tools: impl Iterator<Item = &'static Tool>) {
    let mut executors = [User::Root, User::Nobody].map(Executor::start);
    let mut failures = Vec::new();
    for tool in tools {
        failures.extend(compare(tool, &mut executors).await);
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[tokio::test]
async fn quick_tools_run_once_and_match_a_plain_directory() {
    if is_root() {
        let find = |name| TOOLS.iter().find(|tool| tool.name == name).expect(name);
        check(SLICE.split(' ').map(find)).await;
    }
}

#[tokio::test]
#[ignore = "takes minutes and needs more tools; run scripts/soak tools"]
async fn all_tools_run_once_and_match_a_plain_directory() {
    if is_root() {
        check(TOOLS.iter()).await;
    }
}

fn benchmark(row: &str) -> Command {
    let mut command = Command::new(built_binary("reapi-load"));
    command.args(["tools", "--rows", row, "--rounds=1", "--warmup-rounds=1", "--pause-ms=0"]);
    command
}

#[test]
fn the_benchmark_gives_no_time_to_a_server_that_fails() {
    require_root!();
    let home = tempfile::tempdir().unwrap();
    let good = Node::start(&home.path().join("good"));
    let bad = Node::start_with(&home.path().join("bad"), &[("EXECUTION__INPUT_FILES_MAX", "10")]);
    let output = benchmark("ldd").args([good.address(), bad.address()]).output().unwrap();
    let table = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success() && table.ends_with("| differs |\n"), "{output:?}");
    assert_eq!(table.matches("differs").count(), 1, "{output:?}");
}

#[test]
fn a_missing_tool_is_an_error() {
    let empty_home = tempfile::tempdir().unwrap();
    let output = benchmark("pytest").env("HOME", empty_home.path()).output().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && stderr.contains("scripts/install tools"), "{stderr}");
}
