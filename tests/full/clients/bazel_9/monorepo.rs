//! Bazel tests the workspace of `reapi-load monorepo`, whose actions have a toolchain, runfiles and
//! `node_modules` as inputs.

use super::BAZEL;
use crate::clients::Fixture;
use ringforge_tests::{built_binary, cache_servers::find_installed_program, require_root, skip};

/// Hashes what the remote actions produced for the applications, and the installed packages.
const HASH_OUTPUTS: &str = "cd bazel-bin; sha256sum app/*/binary app/*/bundle.js; \
    find -L node_modules -type f | sort | xargs sha256sum";

#[test]
fn a_monorepo_builds_as_it_does_locally() {
    if find_installed_program(BAZEL.0, "bazel").is_none() {
        return skip("run scripts/install bazel-9");
    }
    require_root!();
    let fixture = Fixture::with_settings(&[("STORE__SCRUB_BYTES_PER_SECOND", "0")]);
    let (reapi_load, node) = (built_binary("reapi-load"), fixture.node.address());
    let measure = format!("'{}' monorepo . --shrink 30 --server {node}", reapi_load.display());
    let table = fixture.run(BAZEL, &measure);
    // 10 libraries and 34 packages. Each of 2 applications compiles, links, bundles and tests.
    assert!(table.contains("| first build | 52 |"), "{table}");
    // The package, and each application's bundle and test.
    assert!(table.contains("| one npm package changed | 5 |"), "{table}");

    let remote = format!("--remote_executor=grpc://{node} --remote_download_all");
    let log = fixture.run(BAZEL, &format!("bazel clean; bazel test {remote} //..."));
    assert!(log.contains(" 52 remote cache hit"), "{log}");
    let remote_outputs = fixture.run(BAZEL, HASH_OUTPUTS);

    // Bazel's helper for local actions needs the libraries of its package.
    let local = "bazel test --spawn_strategy=local --action_env=LD_LIBRARY_PATH \
                 --test_env=LD_LIBRARY_PATH //...";
    let log = fixture.run(BAZEL, &format!("bazel clean; {local}"));
    assert!(log.contains("Executed 2 out of 2 tests: 2 tests pass"), "{log}");
    assert_eq!(remote_outputs, fixture.run(BAZEL, HASH_OUTPUTS));

    // The workspace's tests must notice a missing input.
    let script = format!("rm data/*/file0; ! bazel test {remote} //...");
    let log = fixture.run(BAZEL, &script);
    assert!(log.contains("2 fail remotely"), "{log}");
}

#[test]
fn build_time_measures_a_workspace_and_undoes_its_edit() {
    if find_installed_program(BAZEL.0, "bazel").is_none() {
        return skip("run scripts/install bazel-9");
    }
    require_root!();
    let fixture = Fixture::with_settings(&[]);
    super::write_workspace_for_tests(&fixture);
    let build = "load(':rules.bzl', 'shell')\nshell(name = 'a', src = 'in', command = 'cp $2 $1')";
    fixture.write("BUILD", build);
    fixture.write("in", "source");
    let (reapi_load, node) = (built_binary("reapi-load"), fixture.node.address());
    let options = "--workspace . --edit in --rounds 1 --round-trips 40 -- build :a";
    let measure = format!("'{}' build-time {node} {options}", reapi_load.display());
    let table = fixture.run(BAZEL, &measure);
    assert!(table.matches(" | 40 | ").count() == 3 && !table.contains("warning"), "{table}");
    assert_eq!(std::fs::read_to_string(fixture.path("in")).unwrap(), "source");
}
