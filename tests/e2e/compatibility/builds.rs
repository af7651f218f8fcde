//! What earlier versions stored beside blobs: builds, findings, input samples and the backlog.

use crate::compatibility::{http_get, run, unpack};
use proto::reapi::{GetActionResultRequest, action_cache_client::ActionCacheClient};
use ringforge_tests::{Node, client::digest, eventually, free_address, require_root};
use serde_json::{Value, json};

#[test]
fn builds_findings_and_samples_open_whole() {
    require_root!();
    let place = tempfile::tempdir().unwrap();
    let (store, pages) = (place.path().join("store"), free_address());
    unpack("ae0ec03b/builds.tar.gz", &store);
    let settings = [
        ("METRICS__LISTEN", &*pages),
        ("BUILDS__RETENTION", "3650d"),
        ("BUILDS__INPUT_SAMPLE_PERCENT", "100"),
    ];
    // The second start has an index.
    for _ in 0..2 {
        let node = Node::start_with(&store, &settings);
        let view = |path: &str| -> Value {
            serde_json::from_str(&http_get(&pages, &format!("{path}format=json"))).unwrap()
        };
        let list = view("/builds?");
        let rows = list["builds"].as_array().unwrap().iter();
        let rows: Value =
            rows.map(|row| json!([row["id"], row["status"], row["misses"]])).collect();
        let expected = json!([
            ["cut", "DISCONNECTED", 0],
            ["calls-only", null, 2],
            ["second", "FAILED", 2],
            ["first", "SUCCEEDED", 1]
        ]);
        assert_eq!(rows, expected);
        let second = view("/build/second?");
        assert_eq!(second["console"]["text"], "the console of second\n");
        assert_eq!(second["calls"]["failed"][0]["action"]["exit_code"], 3);
        assert_eq!(view("/build/second/executions?")["execution_count"], 2);
        assert_eq!(
            view("/build/second/explain?target=//app:main&")["causes"][0]["kind"],
            "command"
        );
        assert_eq!(view("/history?target=//app:main&")["entries"].as_array().unwrap().len(), 3);
        for (command, expected) in
            [("nonreproducible", "//app:stamp"), ("unused-inputs", "notes.txt")]
        {
            let output = run(&[command, "--node", &node.address()]);
            assert!(String::from_utf8_lossy(&output.stdout).contains(expected), "{output:?}");
        }
        assert!(!node.log().contains("can't"), "{}", node.log());
        node.stop();
    }
}

#[tokio::test]
async fn builds_and_backlog_open_whole_on_one_disk_and_on_swapped_ones() {
    let place = tempfile::tempdir().unwrap();
    let (stores, pages) = (place.path().join("stores"), free_address());
    unpack("dd0cacb7/edges.tar.gz", &stores);
    for (first, others) in [("one", String::new()), ("b", format!("{}/a", stores.display()))] {
        let upstream = Node::temporary(&[("EXECUTION__ENABLED", "false")]);
        let settings = [
            ("METRICS__LISTEN", &*pages),
            ("BUILDS__RETENTION", "3650d"),
            ("EXECUTION__ENABLED", "false"),
            ("STORE__DISKS", &others),
            ("BACKING__URL", &format!("grpc://{}", upstream.address())),
            ("BACKING__WRITE", "async"),
        ];
        let _node = Node::start_with(&stores.join(first), &settings);
        assert!(http_get(&pages, "/builds?format=json").contains("stored-build"));
        let client = upstream.client().await;
        eventually("the upstream has the result", async || {
            let action_digest = Some(digest(b"action"));
            let request = GetActionResultRequest { action_digest, ..Default::default() };
            ActionCacheClient::new(client.channel.clone()).get_action_result(request).await.is_ok()
        })
        .await;
        assert_eq!(client.read(&digest(b"queued")).await.unwrap(), &b"queued"[..]);
    }
}
