//! Moves a build to a new node as docs/operations.md says: the node reads through the old cache,
//! which is then switched off.

use crate::bazel::{
    HIT, LOCAL, cache_of,
    runs::{Bazel, Target},
};
use ringforge_tests::{Node, build_tools::has_bazel, fake_cache::FakeCache};
use tempfile::TempDir;

/// Without symlinks among the outputs, which this version of Bazel can't leave on the server.
const TARGETS: [&str; 1] = ["//tools/..."];

#[test]
#[ignore = "full tier: slow"]
fn a_build_hits_a_new_node_after_the_old_cache_is_gone() {
    if !has_bazel() {
        return;
    }
    let bazel = Bazel::new();
    let old = FakeCache::start();
    let old_url = format!("grpc://{}", old.address());
    let old_cache = Target { config: "cache", flag: format!("--remote_cache={old_url}") };
    bazel.clean();
    let first = bazel.test("migration, the old cache", &old_cache, &TARGETS);
    let all = first.spawns.len();
    first.expect(&[(LOCAL, all)]);
    let written = old.call_count("Write") + old.call_count("UpdateActionResult");

    let store = TempDir::new().unwrap();
    let settings = [
        ("BACKING__URL", old_url.as_str()),
        ("BACKING__WRITE", "local-only"),
        ("BACKING__COPY_OUTPUTS", "true"),
    ];
    let node = Node::start_with(store.path(), &settings);
    bazel.clean();
    // Bazel looks up every result and downloads next to nothing.
    let without_downloads = [TARGETS[0], "--remote_download_minimal"];
    let through = bazel.test("migration, reading through", &cache_of(&node), &without_downloads);
    through.expect(&[(HIT, all)]);
    assert_eq!(old.call_count("Write") + old.call_count("UpdateActionResult"), written);
    node.stop();

    drop(old);
    let node = Node::start(store.path());
    bazel.clean();
    let again = bazel.test("migration, without the old cache", &cache_of(&node), &TARGETS);
    again.expect(&[(HIT, all)]);
    assert_eq!(again.products(), first.products(), "the same files");
    node.stop();
}
