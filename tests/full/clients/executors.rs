//! recc and Pants with a node that executes their actions.

use crate::clients::Fixture;
use ringforge_tests::require_root;
use std::fs;

/// The series of actions that succeeded.
const SUCCESSFUL_ACTIONS: &str = "ringforge_executions_ended_total{end=\"success\"}";
/// The series of action results that were found.
const CACHE_HITS: &str =
    "ringforge_lookups_total{instance=\"main\",asked=\"result\",found=\"true\"}";

#[test]
fn recc_compiles_at_the_node_and_finds_the_result_the_second_time() {
    require_root!();
    let fixture = Fixture::new();
    let compile = fixture.snippet("reference/clients.md", "recc", "sh");
    fixture.write("hello.h", "inline const char* hello() { return \"hello\"; }\n");
    let source = "#include \"hello.h\"\n#include <cstdio>\nint main() { std::puts(hello()); }\n";
    fixture.write("hello.cc", source);
    for hits in [0.0, 1.0] {
        let output =
            fixture.run(("recc", "recc"), &format!("{compile}c++ hello.o -o hello; ./hello"));
        assert!(output.contains("hello\n"), "{output}");
        assert_eq!(
            (fixture.metric(SUCCESSFUL_ACTIONS), fixture.metric(CACHE_HITS)),
            (1.0, hits),
            "{output}"
        );
        fs::remove_file(fixture.path("hello.o")).unwrap();
    }
}

#[test]
fn pants_executes_its_processes_at_the_node() {
    require_root!();
    let fixture = Fixture::new();
    let global = fixture.snippet("clients.md", "Pants", "toml");
    fixture.write("pants.toml", &format!("{global}backend_packages = [\"pants.backend.shell\"]\n"));
    let command = "command=\"/bin/echo hello >out.txt\", tools=[], output_files=[\"out.txt\"]";
    fixture.write("BUILD", &format!("shell_command(name=\"hello\", {command})\n"));
    fixture.run(("pants", "pants"), "pants --no-pantsd export-codegen ::");
    assert_eq!(fs::read_to_string(fixture.path("dist/codegen/out.txt")).unwrap(), "hello\n");
    assert!(fixture.metric(SUCCESSFUL_ACTIONS) >= 1.0);
}
