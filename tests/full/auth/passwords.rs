//! HTTP Basic authentication with a file that htpasswd(1) writes.

use crate::auth::{Fixture, bearer, caller::Caller, connect};
use base64::{Engine, engine::general_purpose::STANDARD};
use futures_util::future::join_all;
use ringforge_tests::{Node, binary, command};
use std::process::Command;

fn basic_header(name_and_password: &str) -> String {
    format!("Basic {}", STANDARD.encode(name_and_password))
}

/// Adds a name to the file; `arguments` choose the hash function and its cost.
fn htpasswd(file: &str, arguments: &[&str], name: &str, password: &str) {
    let output = Command::new("htpasswd").args(arguments).args([file, name, password]).output();
    let output = output.expect("apache2-utils is installed");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn callers_in_an_htpasswd_file_authenticate_with_their_passwords() {
    let fixture = Fixture::new();
    let file = fixture.write_file("htpasswd", "");
    htpasswd(&file, &["-bB", "-C", "10"], "alice", "pass:wörd");
    htpasswd(&file, &["-bB"], "bob", "builder");
    let tokens = fixture.write_tokens(&["ci"]);
    let node = Node::temporary(&[
        ("AUTH__HTPASSWD", &file),
        ("AUTH__TOKENS", &tokens),
        ("AUTH__GRANTS", "basic:alice main read, ci main read"),
    ]);
    let anonymous = connect(&node, None).await;
    for (header, expected) in [
        (basic_header("alice:pass:wörd"), "ok"),
        (basic_header("alice:pass"), "Unauthenticated: wrong name or password"),
        (basic_header("carol:pass:wörd"), "Unauthenticated: wrong name or password"),
        (
            basic_header("alice"),
            "Unauthenticated: authorization: Basic is not base64 of NAME:PASSWORD",
        ),
        (bearer("ci"), "ok"),
    ] {
        for _ in 0..2 {
            assert_eq!(
                anonymous.with_authorization(Some(&header)).capabilities_status("main").await,
                expected,
                "{header}"
            );
        }
    }
    let bob = anonymous
        .with_authorization(Some(&basic_header("bob:builder")))
        .capabilities_status("main")
        .await;
    assert!(bob.starts_with("PermissionDenied: basic:bob does not have"), "{bob}");
    // A build begins with many calls at once, while the node still checks the password of the
    // first. This hash takes long to check.
    let costly = fixture.write_file("dear", "");
    htpasswd(&costly, &["-bB", "-C", "14"], "dora", "x");
    let other_node = Node::temporary(&[("AUTH__HTPASSWD", &costly)]);
    let dora = connect(&other_node, Some(&basic_header("dora:x"))).await;
    let statuses = join_all((0..64).map(|_| dora.capabilities_status("main"))).await;
    assert!(statuses.iter().all(|status| status == "ok"), "{statuses:?}");
    assert!(node.stop().success() && other_node.stop().success());
}

/// Bazel sends name and password of `--remote_cache=grpc://NAME:PASSWORD@HOST` in the authority of
/// each request.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn name_and_password_may_be_part_of_the_address() {
    let fixture = Fixture::new();
    let file = fixture.write_file("htpasswd", "");
    htpasswd(&file, &["-bB"], "alice", "pa@ss");
    let node = Node::temporary(&[("AUTH__HTPASSWD", &file), ("AUTH__GRANTS", "basic:alice * all")]);
    let address = node.address();
    for (user, expected) in
        [("alice:pa%40ss@", "ok"), ("alice:pa%40s@", "Unauthenticated: wrong name or password")]
    {
        let caller = Caller::connect(&format!("{user}{address}"), None).await;
        assert_eq!(caller.capabilities_status("main").await, expected);
        // The header counts more.
        let caller = caller.with_authorization(Some(&basic_header("alice:pa@ss")));
        assert_eq!(caller.capabilities_status("main").await, "ok");
    }
    for (node, is_good) in [
        (format!("grpc://alice:pa%40ss@{address}"), true),
        (format!("alice:pa%40ss@{address}"), true),
        (format!("alice:wrong@{address}"), false),
    ] {
        let output = Command::new(binary()).args(["cluster", "--address", &node]).output().unwrap();
        let stderr = String::from_utf8(output.stderr).unwrap();
        let is_accepted = !stderr.contains("wrong name or password");
        assert_eq!(is_accepted, is_good, "{stderr}");
        assert!(
            stderr.is_empty() || stderr.contains("…@") && !stderr.contains("alice"),
            "{stderr}"
        );
    }
    assert!(node.stop().success());
}

#[test]
fn a_node_refuses_to_start_with_hashes_other_than_bcrypt() {
    let fixture = Fixture::new();
    let file = fixture.write_file("htpasswd", "");
    htpasswd(&file, &["-bm"], "alice", "wonder");
    let output = command(&fixture.path("store"), 0, &[("AUTH__HTPASSWD", &file)]).output().unwrap();
    let stderr = String::from_utf8(output.stderr).unwrap();
    assert!(!output.status.success());
    assert!(stderr.contains("line 1: the hash is not a bcrypt hash: use htpasswd -B"), "{stderr}");
}
