//! What a node that is never restarted may accumulate during a history.

use ringforge_tests::Node;
use std::fs;

/// The allowed growth, which covers connections, open segments, spare threads and buffers.
const LIMITS: [(&str, usize); 4] =
    [("MiB", 200), ("descriptors", 300), ("threads", 60), ("deleted files", 30)];

/// In the order of [`LIMITS`].
pub(super) fn measure(node: &Node) -> [usize; 4] {
    let list = |name: &str| fs::read_dir(format!("/proc/{}/{name}", node.pid())).unwrap().flatten();
    let files = list("fd").filter_map(|entry| fs::read_link(entry.path()).ok());
    let deleted = files.filter(|path| path.to_string_lossy().ends_with("(deleted)"));
    [(node.peak_memory() >> 20) as usize, list("fd").count(), list("task").count(), deleted.count()]
}

pub(super) fn check(node: &Node, before: [usize; 4]) {
    for (((name, limit), before), now) in LIMITS.into_iter().zip(before).zip(measure(node)) {
        println!("{name}: from {before} to {now}");
        assert!(now <= before + limit, "{name}: from {before} to {now}");
    }
}
