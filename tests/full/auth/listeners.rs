//! Beyond the loopback a node listens only if `auth` says who may use it.

use crate::auth::{Fixture, connect};
use ringforge_tests::{Node, binary};
use std::process::Command;

/// Runs `ringforge check` with these settings: its stdout, or its stderr if it fails.
fn check(settings: &[(&str, &str)]) -> Result<String, String> {
    let mut command = Command::new(binary());
    command.arg("check");
    for (key, value) in settings {
        command.env(format!("RINGFORGE__{key}"), value);
    }
    let output = command.output().unwrap();
    let text = |bytes: Vec<u8>| String::from_utf8(bytes).unwrap();
    if output.status.success() { Ok(text(output.stdout)) } else { Err(text(output.stderr)) }
}

#[test]
fn only_a_node_with_auth_settings_listens_beyond_the_loopback() {
    let fixture = Fixture::new();
    let tokens = fixture.write_tokens(&["ci"]);
    let (open_to_all, required) = ("anyone who can reach this node", "callers need credentials");
    let all_addresses = ("SERVER__LISTEN", "0.0.0.0:8980");
    for (settings, expected) in [
        (vec![], Ok(open_to_all)),
        (vec![("SERVER__LISTEN", "[::1]:8980")], Ok(open_to_all)),
        (
            vec![all_addresses],
            Err("auth: server.listen 0.0.0.0:8980 can be reached from other machines"),
        ),
        (vec![("SERVER__LISTEN", "[::]:1")], Err("can be reached from other machines")),
        (vec![("SERVER__LISTEN", "10.1.2.3:1")], Err("can be reached from other machines")),
        (vec![all_addresses, ("AUTH__MODE", "none")], Ok(open_to_all)),
        (vec![all_addresses, ("AUTH__TOKENS", &tokens)], Ok(required)),
        (vec![all_addresses, ("AUTH__GRANTS", "anonymous * read")], Ok(required)),
        (vec![("AUTH__MODE", "required")], Err("no caller would have any access")),
        (vec![("AUTH__GRANTS", "ci * read")], Err("no caller would have any access")),
        (
            vec![("AUTH__MODE", "none"), ("AUTH__TOKENS", &tokens)],
            Err("`auth.mode`: expected auto or required"),
        ),
        (vec![("AUTH__GRANTS", "ci main reed")], Err("`auth.grants`: expected permissions from")),
        (vec![("AUTH__GRANTS", "ci")], Err("`auth.grants`: expected NAME INSTANCE")),
        (
            vec![("AUTH__TOKENS", &tokens), ("CLUSTER__LISTEN", "127.0.0.1:1")],
            Err("cluster.secret is required with authentication"),
        ),
    ] {
        match (check(&settings), expected) {
            (Ok(output), Ok(expected)) | (Err(output), Err(expected)) => {
                assert!(output.contains(expected), "{settings:?}: {output}");
            }
            (output, expected) => panic!("{settings:?}: {output:?}, expected {expected:?}"),
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn on_the_loopback_credentials_are_ignored() {
    let node = Node::temporary(&[]);
    for header in [None, Some("Bearer whatever"), Some("nonsense")] {
        let capabilities = connect(&node, header).await.capabilities("main").await.unwrap();
        assert!(capabilities.execution_capabilities.unwrap().exec_enabled, "{header:?}");
    }
    assert!(node.log().contains("anyone who can reach this node has full access"));
    assert!(node.stop().success());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn anonymous_callers_can_have_grants() {
    let node = Node::temporary(&[("AUTH__GRANTS", "anonymous public* read")]);
    let anonymous = connect(&node, None).await;
    let capabilities = anonymous.capabilities("public/a").await.unwrap();
    let cache = capabilities.cache_capabilities.unwrap();
    assert!(!cache.action_cache_update_capabilities.unwrap().update_enabled);
    let private = anonymous.capabilities_status("private").await;
    assert!(private.starts_with("Unauthenticated"), "{private}");
    assert!(node.stop().success());
}
