//! The real ccache, with the node as its remote storage.

use crate::http::Fixture;
use std::{fs, path::Path, process::Command};

/// ccache gives up a connection after 100 ms, which a busy machine may need.
const PATIENCE: &str = "connect-timeout=60000|operation-timeout=60000";

/// One of ccache's statistics.
fn statistic(cache: &Path, name: &str) -> u64 {
    let output = Command::new("ccache")
        .args(["--print-stats"])
        .env("CCACHE_DIR", cache)
        .output()
        .expect("ccache can be run (scripts/install ccache)");
    let stdout = String::from_utf8(output.stdout).unwrap();
    let line = stdout.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix('\t'));
    line.and_then(|count| count.parse().ok()).unwrap_or(0)
}

#[test]
#[ignore = "full tier: needs ccache"]
fn ccache_with_an_empty_local_cache_finds_its_objects_at_the_node() {
    let fixture = Fixture::start(&[]);
    for layout in ["flat", "subdirs", "bazel"] {
        let directory = tempfile::tempdir().unwrap();
        let source = directory.path().join("sum.c");
        fs::write(&source, format!("int sum_{layout}(int a, int b) {{ return a + b; }}\n"))
            .unwrap();
        let mut objects = Vec::new();
        for (round, hits) in [("first", 0), ("second", 1)] {
            let cache = directory.path().join(round);
            let address = &fixture.http_address;
            let url = format!("http://{address}/team/raw/{layout}|layout={layout}|{PATIENCE}");
            let output = Command::new("ccache")
                .args(["cc", "-O1", "-c", "sum.c", "-o", "sum.o"])
                .current_dir(directory.path())
                .env("CCACHE_DIR", &cache)
                .env("CCACHE_REMOTE_STORAGE", &url)
                .env("CCACHE_NODIRECT", "1")
                .output()
                .expect("ccache can be run (scripts/install ccache)");
            assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
            objects.push(fs::read(directory.path().join("sum.o")).unwrap());
            assert_eq!(statistic(&cache, "remote_storage_error"), 0, "{layout}, {round}");
            assert_eq!(statistic(&cache, "remote_storage_timeout"), 0, "{layout}, {round}");
            assert_eq!(statistic(&cache, "remote_storage_hit").min(1), hits, "{layout}, {round}");
            assert_eq!(statistic(&cache, "preprocessed_cache_hit"), hits, "{layout}, {round}");
        }
        assert_eq!(objects[0], objects[1]);
    }
    assert!(fixture.node.stop().success());
}
