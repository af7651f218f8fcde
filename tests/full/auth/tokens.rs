//! Bearer tokens of the file `auth.tokens`.

use crate::auth::{Fixture, bearer, connect, token_line};
use ringforge_tests::{Node, binary, command, eventually};
use std::process::Command;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_token_made_by_ringforge_token_is_accepted_and_others_are_not() {
    let output = Command::new(binary()).args(["token", "ci"]).output().unwrap();
    assert!(output.status.success());
    let token = String::from_utf8(output.stderr).unwrap().trim().to_owned();
    let line = String::from_utf8(output.stdout).unwrap();
    assert!(token.starts_with("rf_") && token.len() >= 43, "{token}");
    assert!(line.starts_with("ci sha256:") && !line.contains(&token), "{line}");
    let fixture = Fixture::new();
    let node = Node::temporary(&[("AUTH__TOKENS", &fixture.write_file("tokens", &line))]);
    let ci = connect(&node, Some(&format!("Bearer {token}"))).await;
    assert_eq!(ci.capabilities_status("main").await, "ok");
    for (header, expected) in [
        (
            None,
            "Unauthenticated: this node requires credentials, such as Bazel's \
             --remote_header=authorization=\"Bearer TOKEN\"",
        ),
        (Some("Bearer other"), "Unauthenticated: the bearer token is unknown"),
        (Some(&*line), "Unauthenticated: authorization is neither Bearer nor Basic"),
        (
            Some("Basic Y2k6eA=="),
            "Unauthenticated: the password is not a known token, and auth.htpasswd is not set",
        ),
    ] {
        let header = header.map(str::trim);
        assert_eq!(
            ci.with_authorization(header).capabilities_status("main").await,
            expected,
            "{header:?}"
        );
    }
    assert!(node.log().contains("callers need credentials: 1 tokens"), "{}", node.log());
    assert!(!node.log().contains(&token));
    assert!(node.stop().success());
}

#[test]
fn invalid_names_and_short_tokens_are_refused() {
    for arguments in [vec!["token", "two words"], vec!["token", ""], vec!["token", "#x"]] {
        assert!(!Command::new(binary()).args(arguments).output().unwrap().status.success());
    }
    let output = Command::new("sh")
        .args(["-c", &format!("echo short | {} token ci --stdin", binary().display())])
        .output()
        .unwrap();
    assert!(!output.status.success() && output.stdout.is_empty());
}

/// Replaces the file of tokens, and waits until the node has logged `message`.
async fn replace_tokens(node: &Node, fixture: &Fixture, text: &str, message: &str) {
    let before = node.log().matches(message).count();
    fixture.write_file("tokens", text);
    eventually("the node reads the file again", async || {
        node.log().matches(message).count() > before
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_node_reads_changed_tokens_again_and_ignores_an_invalid_file() {
    let fixture = Fixture::new();
    let tokens = fixture.write_tokens(&["old"]);
    let node = Node::temporary(&[("AUTH__TOKENS", &tokens)]);
    let old = connect(&node, Some(&bearer("old"))).await;
    let new = old.with_authorization(Some(&bearer("new")));
    assert_eq!(old.capabilities_status("").await, "ok");
    assert!(new.capabilities_status("").await.starts_with("Unauthenticated"));
    replace_tokens(
        &node,
        &fixture,
        &(token_line("old") + &token_line("new")),
        "reloaded tokens and passwords",
    )
    .await;
    assert_eq!(new.capabilities_status("").await, "ok");
    assert_eq!(old.capabilities_status("").await, "ok");
    replace_tokens(&node, &fixture, "new not-a-hash\n", "keeping the previous tokens").await;
    assert_eq!(new.capabilities_status("").await, "ok");
    assert_eq!(old.capabilities_status("").await, "ok");
    replace_tokens(&node, &fixture, &token_line("new"), "reloaded tokens and passwords").await;
    assert_eq!(new.capabilities_status("").await, "ok");
    // The removed token is refused on a connection that was open before, too.
    assert!(old.capabilities_status("").await.starts_with("Unauthenticated"));
    let before = node.log().matches("reloaded tokens and passwords").count();
    node.signal("HUP");
    eventually("SIGHUP has the node read the file again", async || {
        node.log().matches("reloaded tokens and passwords").count() > before
    })
    .await;
    assert!(node.stop().success());
}

#[test]
fn an_invalid_file_is_reported_with_its_line_by_serve_and_check() {
    let fixture = Fixture::new();
    let invalid = fixture.write_file("tokens", "# tokens\nci s3cret\n");
    let mut check = Command::new(binary());
    check.arg("check").env("RINGFORGE__AUTH__TOKENS", &invalid);
    for mut command in [command(&fixture.path("store"), 0, &[("AUTH__TOKENS", &invalid)]), check] {
        let output = command.output().unwrap();
        let output_text = String::from_utf8(output.stderr).unwrap();
        assert!(!output.status.success());
        assert!(
            output_text.contains(&format!("{invalid}, line 2: the hash must be")),
            "{output_text}"
        );
        assert!(!output_text.contains("s3cret"), "{output_text}");
    }
    let valid = fixture.write_file("tokens", &token_line("ci"));
    let mut check = Command::new(binary());
    let output = check.arg("check").env("RINGFORGE__AUTH__TOKENS", &valid).output().unwrap();
    let output_text = String::from_utf8(output.stdout).unwrap();
    assert!(output.status.success() && output_text.contains("1 tokens"), "{output_text}");
}
