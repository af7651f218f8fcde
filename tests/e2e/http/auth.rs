//! Authentication and authorisation over HTTP.

use crate::http::{Connection, Fixture, HttpResponse, ac_path, cas_path, encoded_result};
use ringforge_tests::{client::digest, random_bytes, until};
use std::fs;

/// A request with credentials: `NAME:PASSWORD`, a bearer token, or none if `credentials` is empty.
fn request_as(fixture: &Fixture, credentials: &str, head: &str, body: &[u8]) -> HttpResponse {
    let authorization = match credentials {
        "" => String::new(),
        basic if basic.contains(':') => format!("\r\nAuthorization: Basic {}", base64(basic)),
        token => format!("\r\nAuthorization: Bearer {token}"),
    };
    let head = format!("{head} HTTP/1.1\r\nContent-Length: {}{authorization}", body.len());
    Connection::to(&fixture.http_address).request(&head, body)
}

fn base64(text: &str) -> String {
    const DIGITS: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
    let mut encoded = String::new();
    for group in text.as_bytes().chunks(3) {
        let byte_at = |n: usize| group.get(n).map_or(0, |byte| usize::from(*byte));
        let bits = byte_at(0) << 16 | byte_at(1) << 8 | byte_at(2);
        for n in 0..4 {
            let digit = char::from(DIGITS[bits >> (18 - 6 * n) & 63]);
            encoded.push(if n > group.len() { '=' } else { digit });
        }
    }
    encoded
}

#[test]
fn each_caller_may_do_only_what_is_granted() {
    const READER: &str = "a token for reading alone";
    const WRITER: &str = "a token for writing blobs";
    const OWNER: &str = "a token for all of main..";
    let parent = tempfile::tempdir().unwrap();
    let file = |name: &str| parent.path().join(name).to_str().unwrap().to_owned();
    let (tokens, audit) = (file("tokens"), file("audit"));
    let line = |name: &str, token: &str| format!("{name} {}\n", digest(token.as_bytes()).hash);
    let lines = [line("reader", READER), line("writer", WRITER), line("owner", OWNER)];
    fs::write(&tokens, lines.concat()).unwrap();
    let fixture = Fixture::start(&[
        ("AUTH__TOKENS", &tokens),
        ("AUTH__AUDIT", &audit),
        ("AUTH__GRANTS", "reader * read,writer * read+write_cas,owner main read+write"),
    ]);
    let blob = random_bytes("granted", 1000);
    let (blob_in_main, result) =
        (format!("/main{}", cas_path(&blob)), format!("/main{}", ac_path("granted")));
    for (credentials, method, path, status) in [
        (WRITER, "PUT", cas_path(&blob), 200),
        (READER, "PUT", cas_path(&blob), 403),
        ("", "PUT", cas_path(&blob), 401),
        ("no token of anybody's", "GET", cas_path(&blob), 401),
        ("", "GET", cas_path(&blob), 401),
        ("", "HEAD", cas_path(&blob), 401),
        (READER, "GET", cas_path(&blob), 200),
        (OWNER, "GET", cas_path(&blob), 403),
        (OWNER, "GET", blob_in_main.clone(), 200),
        (WRITER, "PUT", result.clone(), 403),
        (OWNER, "PUT", result.clone(), 200),
        (OWNER, "PUT", ac_path("granted"), 403),
        (READER, "GET", result.clone(), 200),
        (OWNER, "PUT", "/main/raw/key".to_owned(), 200),
        (WRITER, "PUT", "/main/raw/key".to_owned(), 403),
        (READER, "GET", "/main/raw/key".to_owned(), 200),
        ("", "GET", "/main/raw/key".to_owned(), 401),
        ("no token of anybody's", "PUT", "/main/raw/key".to_owned(), 401),
        (OWNER, "DELETE", result.clone(), 403),
        (READER, "DELETE", "/main/raw/key".to_owned(), 403),
        (READER, "MKCOL", "/main/raw/directory".to_owned(), 403),
        (&format!("any name:{READER}"), "GET", "/main/raw/key".to_owned(), 200),
    ] {
        let body = match method {
            "PUT" if path.contains("/ac/") => encoded_result(&blob),
            "PUT" => blob.to_vec(),
            _ => Vec::new(),
        };
        let response = request_as(&fixture, credentials, &format!("{method} {path}"), &body);
        assert_eq!(response.status, status, "{credentials:?} {method} {path}: {response:?}");
        let challenge = response.header("www-authenticate");
        assert_eq!(challenge.is_some(), status == 401, "{credentials:?} {method} {path}");
    }
    until("all is audited", || fs::read_to_string(&audit).unwrap().contains("MKCOL"));
    assert!(fixture.node.stop().success());
    let audit_log = fs::read_to_string(&audit).unwrap();
    assert_writes_are_audited(&audit_log);
    assert!(audit_log.contains(&digest(b"granted").hash), "{audit_log}");
    assert!(!audit_log.contains(OWNER), "{audit_log}");
}

/// The lines for the requests of the test above.
fn assert_writes_are_audited(audit_log: &str) {
    let summary = |line: &str| {
        let line: serde_json::Value = serde_json::from_str(line).unwrap();
        let [who, method, outcome] =
            ["who", "method", "outcome"].map(|key| line[key].as_str().unwrap());
        format!("{who} {method} {}", outcome.split(':').next().unwrap())
    };
    let expected = [
        "token:reader PUT /cas 403",
        "anonymous PUT /cas 401",
        "token:writer PUT /ac 403",
        "token:owner PUT /ac ok",
        "token:owner PUT /ac 403",
        "token:owner PUT /raw ok",
        "token:writer PUT /raw 403",
        "unknown PUT /raw 401",
        "token:owner DELETE /ac 403",
        "token:reader DELETE /raw 403",
        "token:reader MKCOL /raw 403",
    ];
    assert_eq!(audit_log.lines().map(summary).collect::<Vec<_>>(), expected);
}

#[test]
fn a_repeated_authorization_header_is_accepted_only_with_the_same_value() {
    let tokens = tempfile::NamedTempFile::new().unwrap();
    let line = |name: &str| format!("{name} {}\n", digest(name.as_bytes()).hash);
    fs::write(&tokens, line("one") + &line("two")).unwrap();
    let fixture = Fixture::start(&[("AUTH__TOKENS", tokens.path().to_str().unwrap())]);
    for (names, status) in [(["one", "one", "one"], 404), (["one", "one", "two"], 401)] {
        let headers = names.map(|name| format!("\r\nAuthorization: Bearer {name}")).concat();
        assert_eq!(fixture.request(&format!("GET /raw/x HTTP/1.1{headers}"), b"").status, status);
    }
}

#[test]
fn passwords_are_accepted_over_http() {
    let parent = tempfile::tempdir().unwrap();
    let file = parent.path().join("htpasswd");
    // The password is `correct horse`, with bcrypt's lowest cost.
    fs::write(&file, "ann:$2y$04$kTvd89G8VusnBT58Icwm7.9cXN8LltL/Lrr2uvxsfUovCSw/.pjpW\n").unwrap();
    let fixture = Fixture::start(&[("AUTH__HTPASSWD", file.to_str().unwrap())]);
    for (credentials, status) in
        [("ann:correct horse", 404), ("ann:another", 401), ("bob:correct horse", 401), ("", 401)]
    {
        let response = request_as(&fixture, credentials, "GET /raw/x", b"");
        assert_eq!(response.status, status, "{credentials}: {response:?}");
        let challenge = response.header("www-authenticate").unwrap_or_default();
        assert_eq!(challenge.starts_with("Basic "), status == 401, "{credentials}");
    }
    assert!(fixture.node.stop().success());
}

#[test]
fn a_node_without_auth_refuses_to_serve_http_beyond_the_loopback() {
    let parent = tempfile::tempdir().unwrap();
    let settings = [("HTTP__LISTEN", "0.0.0.0:0")];
    let port = ringforge_tests::free_port();
    let mut command = ringforge_tests::command(&parent.path().join("store"), port, &settings);
    let output = command.output().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && stderr.contains("http.listen"), "{stderr}");
}
