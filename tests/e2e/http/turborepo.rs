//! The details of Turborepo's API. tests/full/clients runs the real client.

use crate::http::Fixture;
use serde_json::{Value, json};

fn post(fixture: &Fixture, path: &str, body: &str) -> (u16, Vec<u8>) {
    let head = format!("POST {path} HTTP/1.1\r\nContent-Length: {}", body.len());
    let response = fixture.request(&head, body.as_bytes());
    (response.status, response.body)
}

#[test]
fn artifacts_keep_their_headers_below_every_prefix() {
    let fixture = Fixture::start(&[]);
    for prefix in ["", "/main", "/raw/turbo", "/main/raw/a/b"] {
        let base = format!("{prefix}/v8/artifacts");
        assert_eq!(fixture.get(&format!("{base}/status")).body, br#"{"status":"enabled"}"#);
        let headers = "Content-Length: 3\r\nx-artifact-tag: dGFn\r\nx-artifact-duration: 70";
        let put = format!("PUT {base}/1f?slug=web HTTP/1.1\r\n{headers}\r\nx-other: no");
        assert_eq!(fixture.request(&put, b"tar").status, 200);
        for method in ["GET", "HEAD"] {
            let response = fixture.request(&format!("{method} {base}/1f?slug=web HTTP/1.1"), b"");
            let headers = ["x-artifact-tag", "x-artifact-duration", "x-other"]
                .map(|name| response.header(name));
            assert_eq!(headers, [Some("dGFn"), Some("70"), None], "{method} {base}");
        }
        let (_, found) = post(&fixture, &format!("{base}?slug=web"), r#"{"hashes":["1f","2e"]}"#);
        let expected = json!({"1f": {"size": 3, "tag": "dGFn", "taskDurationMs": 70}, "2e": null});
        assert_eq!(serde_json::from_slice::<Value>(&found).unwrap(), expected);
        assert_eq!(post(&fixture, &format!("{base}/events"), "[]").0, 200);
    }
    for query in ["", "[]", r#"{"hashes":["1f//web"]}"#, &" ".repeat(300_000)] {
        assert_eq!(post(&fixture, "/v8/artifacts", query).0, 400);
    }
}

#[test]
fn each_team_has_its_own_artifacts_and_those_without_a_team() {
    let fixture = Fixture::start(&[]);
    let path = |query: &str| format!("/v8/artifacts/1f{query}");
    fixture.put(&path("?slug=web"), b"web");
    assert_eq!(fixture.get(&path("?slug=mobile")).status, 404);
    fixture.put(&path("?teamId=team_7&slug=web"), b"seven");
    fixture.put(&path(""), b"shared");
    for (query, body) in [("?slug=web", "web"), ("?teamId=team_7", "seven"), ("?slug=x", "shared")]
    {
        assert_eq!(fixture.get(&path(query)).body, body.as_bytes(), "{query}");
    }
    assert_eq!(fixture.delete(&path("?slug=web")).status, 204);
    assert_eq!(fixture.get(&path("?slug=web")).status, 404);
    assert_eq!(fixture.get(&path("?teamId=team_7")).status, 200);
    // The query string of any other entry is ignored.
    fixture.put("/raw/key?slug=web", b"value");
    assert_eq!(fixture.get("/raw/key?slug=mobile").body, b"value");
}
