//! Tries everything that an action must not be able to do. Each attempt must fail with a certain
//! errno, or leave no trace. Without root the tests fail unless SANDBOX_TESTS_WITHOUT_ROOT is set.

#[path = "built_ahead.rs"]
mod built_ahead;
#[path = "cgroup.rs"]
mod cgroup;
#[path = "host_files.rs"]
mod host_files;
#[path = "image.rs"]
mod image;
#[path = "inputs.rs"]
mod inputs;
#[path = "limits.rs"]
mod limits;
#[path = "modes.rs"]
mod modes;
#[path = "neighbours.rs"]
mod neighbours;
#[path = "network.rs"]
mod network;
#[path = "privileges.rs"]
mod privileges;
#[path = "processes.rs"]
mod processes;
#[path = "program.rs"]
mod program;
#[path = "reserved_sandbox.rs"]
mod reserved_sandbox;
#[path = "sandbox_reuse.rs"]
mod sandbox_reuse;
#[cfg(debug_assertions)]
#[path = "security_layers.rs"]
mod security_layers;
#[path = "shared_root.rs"]
mod shared_root;
mod support;
#[path = "system_calls.rs"]
mod system_calls;

use std::collections::BTreeMap;

use support::{SandboxFixture, shared_spawner};

const ENOSPC: i32 = 28;

fn attempts(fixture: &SandboxFixture, port: u16) -> BTreeMap<String, String> {
    let output = fixture.run(&["./probe", "attempts", &port.to_string()]);
    assert_eq!(output.exit_code(), 0, "{output:?}");
    let pairs = output.stdout.lines().filter_map(|line| line.split_once(' '));
    pairs.map(|(name, answer)| (name.to_owned(), answer.to_owned())).collect()
}

fn assert_attempts(fixture: &SandboxFixture, expected: &[(&str, &str)]) {
    let seen = attempts(fixture, 9);
    let wrong: Vec<_> = expected
        .iter()
        .filter(|(name, answer)| seen.get(*name).map(String::as_str) != Some(*answer))
        .map(|(name, answer)| format!("{name}: wanted {answer}, saw {:?}", seen.get(*name)))
        .collect();
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn the_probe_at_the_start_of_a_node_succeeds() {
    let fixture = SandboxFixture::new();
    let spec = &fixture.spec;
    // The spawner builds sandboxes ahead for a kind that repeats.
    for mounts in vec![spec.mounts.clone(); 20] {
        sandbox::probe_sandbox(shared_spawner(), fixture.directory(), spec.uid, spec.gid, mounts)
            .unwrap();
    }
    assert!(sandbox::landlock_enforced().is_some());
    assert!(sandbox::landlock_enforced() <= sandbox::landlock_abi());
    assert!(sandbox::user_namespaces_max().is_none_or(|count| count > 0));
}
