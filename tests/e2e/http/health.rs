//! The health endpoints of the HTTP port, as a load balancer calls them.

use crate::http::Fixture;
use ringforge_tests::{action::Job, client::digest, count_sleep_processes, require_root, until};
use std::fs;

#[test]
fn health_checks_need_no_credentials() {
    let tokens = tempfile::NamedTempFile::new().unwrap();
    fs::write(&tokens, format!("ci {}\n", digest(b"a token").hash)).unwrap();
    let fixture = Fixture::start(&[("AUTH__TOKENS", tokens.path().to_str().unwrap())]);
    for (request, status, body) in [
        ("GET /healthz", 200, "alive\n"),
        ("GET /readyz?from=balancer", 200, "serving\n"),
        ("HEAD /readyz", 200, ""),
    ] {
        let response = fixture.request(&format!("{request} HTTP/1.1"), b"");
        assert_eq!((response.status, &*response.body), (status, body.as_bytes()), "{request}");
    }
    assert_eq!(fixture.get("/raw/readyz").status, 401);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_draining_node_is_not_ready_but_serves_the_cache() {
    const SECONDS: &str = "100931";
    require_root!();
    let fixture = Fixture::start(&[("EXECUTION__ENABLED", "true"), ("SERVER__GRACE", "10m")]);
    let (client, job) = (fixture.node.client().await, Job::new(&["sleep", SECONDS]));
    client.put(job.blobs()).await;
    let _running = client.start(job.request()).await.unwrap();
    until("the action runs", || count_sleep_processes(SECONDS) == 1);
    fixture.node.signal("TERM");
    until("the node is not ready", || fixture.get("/readyz").status == 503);
    assert_eq!(fixture.get("/healthz").status, 200);
    assert_eq!(fixture.put("/raw/key", b"value").status, 200);
}
