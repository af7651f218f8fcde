//! DELETE of raw entries, as ccache sends it, and of results of actions, for operators.

use crate::http::{Connection, Fixture, ac_path, cas_path, encoded_result};
use ringforge_tests::{Node, client::digest, free_address, random_bytes};
use std::fs;

#[test]
fn a_deleted_entry_is_absent_until_it_is_stored_again() {
    let parent = tempfile::tempdir().unwrap();
    let store = parent.path().join("store");
    let http_address = free_address();
    let settings = [("HTTP__LISTEN", &*http_address), ("EXECUTION__ENABLED", "false")];
    let output = random_bytes("an output", 1000);
    let request = |method: &str, path: &str, body: &[u8]| {
        let head = format!("{method} {path} HTTP/1.1\r\nContent-Length: {}", body.len());
        Connection::to(&http_address).request(&head, body).status
    };
    let node = Node::start_with(&store, &settings);
    assert_eq!(request("PUT", &cas_path(&output), &output), 200);
    let (action, in_team) = (ac_path("bad"), format!("/team{}", ac_path("bad")));
    for path in [&action, &in_team] {
        // An older result must not come back.
        for _ in 0..2 {
            assert_eq!(request("PUT", path, &encoded_result(&output)), 200);
        }
    }
    for body in [&b"old"[..], b"newer"] {
        assert_eq!(request("PUT", "/raw/ccache/ab/cdef", body), 200);
    }
    assert_eq!(request("DELETE", &action, b""), 204);
    assert_eq!(request("DELETE", &action, b""), 404, "there is none any more");
    assert_eq!(request("DELETE", &ac_path("unknown"), b""), 404);
    for _ in 0..2 {
        // ccache stores nothing more at a server where this fails.
        assert_eq!(request("DELETE", "/raw/ccache/ab/cdef", b""), 204);
    }
    assert_eq!(request("DELETE", &cas_path(&output), b""), 405);
    let check = || {
        assert_eq!(request("GET", &action, b""), 404);
        assert_eq!(request("GET", "/raw/ccache/ab/cdef", b""), 404);
        assert_eq!(request("GET", &in_team, b""), 200, "instances do not share results");
        assert_eq!(request("GET", &cas_path(&output), b""), 200);
    };
    check();
    node.kill();
    let node = Node::start_with(&store, &settings);
    check();
    assert_eq!(request("PUT", &action, &encoded_result(&output)), 200);
    assert_eq!(request("GET", &action, b""), 200);
    assert!(node.stop().success());
}

#[test]
fn results_are_deleted_by_admins_only_and_entries_by_those_who_may_write_them() {
    const BUILDER: &str = "a token for all but admin";
    const ADMIN: &str = "a token for admin alone..";
    let parent = tempfile::tempdir().unwrap();
    let file = |name: &str| parent.path().join(name).to_str().unwrap().to_owned();
    let (tokens, audit) = (file("tokens"), file("audit"));
    let line = |name: &str, token: &str| format!("{name} {}\n", digest(token.as_bytes()).hash);
    fs::write(&tokens, line("builder", BUILDER) + &line("admin", ADMIN)).unwrap();
    let fixture = Fixture::start(&[
        ("AUTH__TOKENS", &tokens),
        ("AUTH__AUDIT", &audit),
        ("AUTH__GRANTS", "builder main read+write+execute,admin main admin"),
    ]);
    let request = |token: &str, method: &str, path: &str, body: &[u8]| {
        let length = body.len();
        let authorization = match token {
            "" => String::new(),
            token => format!("\r\nAuthorization: Bearer {token}"),
        };
        let head = format!("{method} {path} HTTP/1.1\r\nContent-Length: {length}{authorization}");
        let response = Connection::to(&fixture.http_address).request(&head, body);
        (response.status, String::from_utf8_lossy(&response.body).into_owned())
    };
    let output = random_bytes("an output", 1000);
    let (blob, action) = (format!("/main{}", cas_path(&output)), format!("/main{}", ac_path("x")));
    assert_eq!(request(BUILDER, "PUT", &blob, &output).0, 200);
    assert_eq!(request(BUILDER, "PUT", &action, &encoded_result(&output)).0, 200);
    assert_eq!(request(BUILDER, "PUT", "/main/raw/key", b"an entry").0, 200);
    for (token, path, status, reason) in [
        ("", &*action, 401, "admin in instance \"main\" is not allowed without credentials"),
        (BUILDER, &action, 403, "token:builder does not have admin in instance \"main\""),
        (ADMIN, &ac_path("x"), 403, "token:admin does not have admin in the empty instance"),
        (ADMIN, "/main/raw/key", 403, "token:admin does not have write_ac"),
        (ADMIN, &action, 204, ""),
        (BUILDER, "/main/raw/key", 204, ""),
    ] {
        let (answer, text) = request(token, "DELETE", path, b"");
        assert!(answer == status && text.contains(reason), "{token:?} {path}: {answer} {text}");
    }
    assert_eq!(request(BUILDER, "GET", &action, b"").0, 404);
    assert!(fixture.node.stop().success());
    let audit_log = fs::read_to_string(&audit).unwrap();
    for (method, who) in [("DELETE /ac", "token:admin"), ("DELETE /raw", "token:builder")] {
        let mut lines =
            audit_log.lines().filter(|line| line.contains(method) && line.contains("\"ok\""));
        let line = lines.next().unwrap();
        assert!(line.contains(who) && lines.next().is_none(), "{line}");
    }
}
