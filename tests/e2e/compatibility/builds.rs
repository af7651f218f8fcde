//! What ae0ec03b stored about builds: their events and calls, findings and input samples.

use crate::compatibility::{http_get, run, unpack};
use ringforge_tests::{Node, free_address, require_root};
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
