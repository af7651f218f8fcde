//! Builds a copy of tests/e2e/bazel/workspace with Debian's Bazel 4.2.3, first with the node as a
//! cache, then with remote execution only. Bazel's own log of spawns says where each action ran.
//! Needs no network.

mod builds;
mod downloads;
mod findings;
mod migration;
mod restarts;
mod runs;
mod test_results;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;

use ringforge_tests::{
    Node, TOOLCHAIN_LINKS, build_tools::has_bazel, cache_servers::CacheServer, free_address,
    metrics::scrape, repository_path,
};
use runs::{Bazel, Build, Target, print_line, printed_counts};
use tempfile::TempDir;

/// The test proves little with fewer C++ targets.
const CPP_TARGETS_MIN: usize = 40;

// The runners of spawns in Bazel's log.
const HIT: &str = "remote cache hit";
const LOCAL: &str = "local";
const REMOTE: &str = "remote";

/// A source file and an edit that changes its machine code but not its behaviour.
const EDITED: &str = "text/split.cc";
const EDIT: (&str, &str) = ("text + \" \"", "text + \"\\n\"");

/// Builds without downloading outputs, so that later actions read files that Bazel never had. This
/// version of Bazel can't do that with outputs that are symlinks, which //assets has.
const WITHOUT_DOWNLOADS: [&str; 3] = ["//text/...", "//tools/...", "--remote_download_minimal"];

/// Outputs of every kind, and programs.
const ALL_KINDS: [&str; 2] = ["//assets/...", "//tools/..."];

#[test]
fn bazel_executes_each_action_once_and_then_hits_the_cache() {
    if !has_bazel() {
        return;
    }
    let bazel = Bazel::new();
    let targets = bazel.query("kind('cc_(library|binary|test) rule', //...)").lines().count();
    assert!(targets >= CPP_TARGETS_MIN, "only {targets} C++ targets");
    print_line(&format!("workspace: {targets} C++ targets"));

    let local = test_cache(&bazel);
    let remote = test_execution(&bazel, &local);
    test_persistent_workers(&bazel, &local);
    print_line(&format!("each of {remote} actions ran on the node, none on this machine"));
}

/// Uses a node as a cache: a second clean build hits what the first one stored. Returns the first
/// build, whose actions ran on this machine.
fn test_cache(bazel: &Bazel) -> Build {
    let store = TempDir::new().unwrap();
    let http = free_address();
    let node = Node::start_with(store.path(), &[("HTTP__LISTEN", &http)]);
    let target = cache_of(&node);
    bazel.clean();
    let first = bazel.test("cache, empty", &target, &["//..."]);
    first.expect(&[(LOCAL, first.spawns.len())]);
    bazel.clean();
    let again = bazel.test("cache, after clean", &target, &["//..."]);
    again.expect(&[(HIT, first.spawns.len())]);
    assert_eq!(again.products(), first.products(), "the cache returned the same files");
    test_http_cache(bazel, &http, &first);
    node.stop();
    first
}

/// Uses the HTTP cache: it has the results that were stored by gRPC, and keeps instances separate.
fn test_http_cache(bazel: &Bazel, address: &str, first: &Build) {
    let target = |path: &str| Target {
        config: "cache",
        flag: format!("--remote_cache=http://{address}{path}"),
    };
    bazel.clean();
    let again = bazel.test("HTTP, what came by gRPC", &target(""), &ALL_KINDS);
    again.expect(&[(HIT, again.spawns.len())]);
    again.expect_products_of(first);
    bazel.clean();
    let cold = bazel.test("HTTP, another instance, empty", &target("/other/one"), &ALL_KINDS);
    cold.expect(&[(LOCAL, cold.spawns.len())]);
    bazel.clean();
    let again = bazel.test("HTTP, another instance, again", &target("/other/one"), &ALL_KINDS);
    again.expect(&[(HIT, cold.spawns.len())]);
    again.expect_products_of(first);
}

/// Uses an S3 server as the upstream of two nodes: the second node finds what a build stored at the
/// first.
#[test]
#[ignore = "full tier: slow"]
fn a_fresh_node_hits_what_another_node_stored_in_s3() {
    if !has_bazel() {
        return;
    }
    let bazel = Bazel::new();
    let s3 = CacheServer::start_s3();
    let settings = s3.s3_settings();
    let settings: Vec<_> = settings.iter().map(|(key, value)| (*key, value.as_str())).collect();
    let phases = [("before S3, empty", LOCAL), ("before S3, a fresh node", HIT)];
    let [local, cached] = phases.map(|(what, from)| {
        let store = TempDir::new().unwrap();
        let node = Node::start_with(store.path(), &settings);
        bazel.clean();
        let build = bazel.test(what, &cache_of(&node), &ALL_KINDS);
        build.expect(&[(from, build.spawns.len())]);
        node.stop();
        build
    });
    assert_eq!(cached.products(), local.products(), "S3 returned the same files");
}

/// Executes everything on a new node, restarts it, and edits a source file. Returns how many
/// actions the first build executed.
fn test_execution(bazel: &Bazel, local: &Build) -> usize {
    let store = TempDir::new().unwrap();
    let node = Node::start_with(store.path(), &[TOOLCHAIN_LINKS]);
    let target = execute_on(&node);
    bazel.clean();
    let first = bazel.test("execute, fresh node", &target, &["//..."]);
    let all = first.spawns.len();
    assert_eq!(all, local.spawns.len(), "remote and local builds have the same number of actions");
    first.expect(&[(REMOTE, all)]);
    assert_eq!(first.products(), local.products(), "actions on the node create the same files");
    bazel.expect_symlinks();

    bazel.clean();
    let again = bazel.test("execute, after clean", &target, &["//..."]);
    again.expect(&[(HIT, all)]);
    assert_eq!(again.products(), first.products(), "cache hits return the same files");

    test_second_execution(bazel, &node, &first);
    test_first_project(bazel, &node);
    node.stop();
    let node = Node::start_with(store.path(), &[TOOLCHAIN_LINKS]);
    let target = execute_on(&node);
    bazel.clean();
    let again = bazel.test("execute, node restarted", &target, &ALL_KINDS);
    again.expect(&[(HIT, again.spawns.len())]);

    test_source_edit(bazel, &target, &first);
    node.stop();
    bazel.clean();
    let without_node = bazel.run(&["build", "//tools:checksum", "--config=execute", &target.flag]);
    assert!(
        !without_node.status.success(),
        "Bazel fails without the node, so it did not fall back before"
    );
    all
}

/// Executes actions with a persistent worker: all use it but those that come while it is busy, and
/// their outputs are the same. This version of Bazel does not send worker keys, so a flag sets one.
fn test_persistent_workers(bazel: &Bazel, local: &Build) {
    let store = TempDir::new().unwrap();
    let pages = free_address();
    let settings =
        [("EXECUTION__PERSISTENT_WORKERS_MAX", "1"), ("METRICS__LISTEN", &pages), TOOLCHAIN_LINKS];
    let node = Node::start_with(store.path(), &settings);
    let target = execute_on(&node);
    let key = "--remote_default_exec_properties=persistentWorkerKey=any";
    bazel.clean();
    let build =
        bazel.test("execute, persistent workers", &target, &["//persistent_worker/...", key]);
    build.expect(&[(REMOTE, build.spawns.len())]);
    build.expect_products_of(local);
    let page = scrape(&pages);
    let count = |name: &str| -> usize {
        let line = page.lines().find_map(|line| line.strip_prefix(name)).expect("a number");
        line.trim().parse().unwrap()
    };
    let by_worker = count("ringforge_persistent_workers_actions_total ");
    let without_worker = count("ringforge_persistent_workers_declined_total ");
    assert!(
        by_worker > 0 && by_worker + without_worker == build.spawns.len(),
        "{by_worker} {without_worker}"
    );
    assert_eq!(count("ringforge_persistent_workers_failed_total "), 0);
    node.stop();
}

/// Executes actions again although the node has their results: the files are the same. Uses only
/// the flags in docs/clients.md, which have to be enough for remote execution.
fn test_second_execution(bazel: &Bazel, node: &Node, first: &Build) {
    let page = repository_path("docs/clients.md");
    let page = fs::read_to_string(page).unwrap();
    let (_, rest) = page.split_once("```bazelrc\n").expect("a snippet for Bazel");
    let (snippet, _) = rest.split_once("```").unwrap();
    let snippet = snippet.replace("127.0.0.1:8980", &node.address());
    let flags = snippet.lines().filter_map(|line| line.strip_prefix("build "));
    let targets = ["--noremote_accept_cached", "//assets/...", "//text/..."];
    let flags: Vec<&str> = flags.chain(targets).collect();
    bazel.clean();
    let build = bazel.test_with("execute again, as the page says", &flags);
    build.expect(&[(REMOTE, build.spawns.len())]);
    build.expect_products_of(first);
}

/// Builds the new project of docs/getting-started.md twice, as a package of this workspace.
fn test_first_project(bazel: &Bazel, node: &Node) {
    let page = repository_path("docs/getting-started.md");
    let page = fs::read_to_string(page).unwrap().replace("127.0.0.1:8980", &node.address());
    let part = |from: &str, to: &str| {
        let (_, rest) = page.split_once(from).expect(from);
        rest.split_once(to).expect(to).0
    };
    let package = bazel.workspace().join("hello");
    fs::create_dir(&package).unwrap();
    fs::write(package.join("BUILD"), part("echo '", "' >BUILD")).unwrap();
    for runner in [REMOTE, HIT] {
        bazel.clean();
        let build = ["build", part("\nbuild ", "\n"), "//hello:all"];
        let output = String::from_utf8(bazel.succeed(&build).stderr).unwrap();
        let processes = output.lines().find(|line| line.contains(" process")).unwrap();
        assert_eq!(printed_counts(processes), BTreeMap::from([(runner.to_owned(), 1)]), "{output}");
    }
    fs::remove_dir_all(package).unwrap();
}

/// Edits a source file: only the actions that depend on it run, although Bazel has forgotten
/// everything. After the edit is undone, they hit the cache.
fn test_source_edit(bazel: &Bazel, target: &Target, first: &Build) {
    let dependants = first.dependants(EDITED);
    let label = EDITED.replace('/', ":");
    let tests = bazel.query(&format!("kind(test, rdeps(//..., //{label}))"));
    assert_eq!(tests_among(&dependants), tests.lines().map(str::to_owned).collect());
    bazel.edit(EDITED, EDIT.0, EDIT.1);
    bazel.clean();
    let edited = bazel.test("execute, source edited", target, &WITHOUT_DOWNLOADS);
    let untouched = edited.spawns.len() - dependants.len();
    edited.expect(&[(REMOTE, dependants.len()), (HIT, untouched)]);
    assert_eq!(edited.ran(REMOTE), dependants, "only the dependants of {EDITED} run");

    bazel.edit(EDITED, EDIT.1, EDIT.0);
    let undone = bazel.test("execute, edit undone", target, &WITHOUT_DOWNLOADS);
    undone.expect(&[(HIT, dependants.len())]);
    assert_eq!(undone.ran(HIT), dependants, "only the dependants of {EDITED} are looked up");
}

/// The labels of the tests among named spawns: `…/testlogs/PACKAGE/TEST/OUTPUT`.
fn tests_among(spawns: &BTreeSet<String>) -> BTreeSet<String> {
    let logs = spawns.iter().filter_map(|name| name.split_once("/testlogs/"));
    let places = logs.filter_map(|(_, place)| place.rsplit_once('/').map(|(test, _)| test));
    places.map(|place| format!("//{}", place.replace('/', ":"))).collect()
}

fn url(node: &Node) -> String {
    format!("grpc://127.0.0.1:{}", node.port())
}

fn cache_of(node: &Node) -> Target {
    Target { config: "cache", flag: format!("--remote_cache={}", url(node)) }
}

fn execute_on(node: &Node) -> Target {
    Target { config: "execute", flag: format!("--remote_executor={}", url(node)) }
}
