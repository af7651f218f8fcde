//! Tests of the input cache: actions share equal input directories. Some tests look at the files of
//! the cache in `store/trees`.

use bytes::Bytes;
use proto::reapi::{Platform, platform::Property};
use ringforge_tests::{
    action::{InputTree, Job},
    binary,
    client::digest,
    connected_node::{ConnectedNode, own_node, own_node_with_command},
    eventually, random_bytes, require_root,
};
use std::{
    collections::BTreeSet,
    fs,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    process::Command,
};

/// A directory of `count` files whose contents differ.
fn files(name: &str, count: usize) -> InputTree {
    let file = |n: usize| (format!("f{n}"), Bytes::from(format!("{name} {n}")));
    (0..count).map(file).fold(InputTree::new(), |tree, (name, text)| tree.file(&name, text))
}

/// Enough files for an overlay, and for a cached tree when the node first sees them.
const MANY: usize = 1100;

fn store_path(node: &ConnectedNode, path: &str) -> PathBuf {
    node.process.directory().join("store").join(path)
}

fn list(node: &ConnectedNode, path: &str) -> BTreeSet<PathBuf> {
    fs::read_dir(store_path(node, path)).unwrap().map(|entry| entry.unwrap().path()).collect()
}

fn cached_trees(node: &ConnectedNode) -> BTreeSet<PathBuf> {
    list(node, "trees/laid")
}

#[tokio::test]
async fn equal_and_similar_directories_are_created_once_for_all_actions() {
    require_root!();
    let node = own_node(&[]).await;
    let script = "find . -type f | wc -l; cat lib/big/f7 lib/f1; stat -c ' %i' lib/big/f7";
    let mut inodes = BTreeSet::new();
    for (beside, big) in [(3, MANY), (3, MANY), (4, MANY), (3, MANY + 1), (2, MANY - 1)] {
        let library = files("a", beside).directory("big", files("b", big));
        let job = Job::shell(script).inputs(InputTree::new().directory("lib", library));
        let printed = node.stdout(&job).await;
        let inode = printed.strip_prefix(&format!("{}\nb 7a 1", beside + big)).unwrap();
        inodes.insert(inode.to_owned());
        assert_eq!(cached_trees(&node).len(), 1);
    }
    assert_eq!(inodes.len(), 1);
}

#[tokio::test]
async fn outputs_may_lie_in_input_directories() {
    require_root!();
    let node = own_node(&[]).await;
    let inputs = InputTree::new()
        .directory(
            "a",
            files("beside", 40).directory("b", files("below", 40)).directory("c", files("c", 9)),
        )
        .directory("t", files("tree", 2).directory("d", files("tree", 3)));
    let script = "echo out > a/b/o; echo more > t/d/more; rm t/f0; cat a/c/f8; \
                  cat a/f39 a/b/f39; echo x > a/c/x";
    let job = Job::shell(script).inputs(inputs).outputs(&["a/b/o", "t", "a/b/f1", "new/dir/o"]);
    let result = node.expect_success(&job).await;
    let paths: Vec<&str> = result.output_files.iter().map(|file| &*file.path).collect();
    assert_eq!(paths, ["a/b/o", "a/b/f1"]);
    assert_eq!(result.output_files[0].digest, Some(digest(b"out\n")));
    assert_eq!(result.output_files[1].digest, Some(digest(b"below 1")));
    let tree = node.read(result.output_directories[0].tree_digest.as_ref().unwrap()).await;
    let tree: proto::reapi::Tree = prost::Message::decode(tree.unwrap()).unwrap();
    assert_eq!(tree.root.unwrap().files.len(), 1);
    assert_eq!(tree.children[0].files.len(), 4);
}

#[tokio::test]
async fn an_output_may_lie_behind_a_symlink_of_the_inputs() {
    require_root!();
    let node = own_node(&[]).await;
    let inputs = InputTree::new().directory("real", files("real", 5)).symlink("way", "real");
    let job = Job::shell("echo out > way/o").inputs(inputs).outputs(&["way/o"]);
    let result = node.expect_success(&job).await;
    assert_eq!(result.output_files[0].digest, Some(digest(b"out\n")));
}

#[tokio::test]
async fn an_action_may_ask_for_writable_inputs() {
    require_root!();
    let node = own_node(&[]).await;
    let inputs =
        || InputTree::new().directory("in", files("asked", 5).directory("deep", files("x", 50)));
    let mut job = Job::shell("echo mine > in/new; rm in/f0; echo > in/deep/y").inputs(inputs());
    let property = |name: &str, value: &str| Property { name: name.into(), value: value.into() };
    job.action.platform = Some(Platform { properties: vec![property("writable-inputs", "true")] });
    node.expect_success(&job).await;
    assert_eq!(node.stdout(&Job::shell("cat in/f0").inputs(inputs())).await, "asked 0");
}

#[tokio::test]
async fn an_input_cache_without_entries_keeps_nothing() {
    require_root!();
    let node = own_node(&[("EXECUTION__TREE_CACHE_ENTRIES_MAX", "0")]).await;
    let inputs = files("own", MANY).file("large", random_bytes("pinned", 100_000));
    node.expect_success(&Job::shell("echo mine > new; rm f0").inputs(inputs)).await;
    assert!(cached_trees(&node).is_empty());
    eventually("no blob is pinned", async || list(&node, "trees/data").is_empty()).await;
}

/// Settings that leave room for two trees. A quarter of the store is for the input cache.
const LIMITS: [&[(&str, &str)]; 2] = [
    &[("EXECUTION__TREE_CACHE_ENTRIES_MAX", "2300")],
    &[("STORE__BYTES_MAX", "44MiB"), ("STORE__SEGMENT_BYTES", "1MiB")],
];

#[tokio::test]
async fn the_input_cache_stays_within_each_limit() {
    require_root!();
    for settings in LIMITS {
        let node = own_node(settings).await;
        let mut seen = BTreeSet::new();
        for n in 0..5 {
            // The second use caches a tree that has the same names as another one.
            for _ in 0..2 {
                let job = Job::shell("cat f3").inputs(files(&format!("limited {n}"), MANY));
                assert_eq!(node.stdout(&job).await, format!("limited {n} 3"));
                assert!(cached_trees(&node).len() <= 2, "{settings:?}");
                seen.extend(cached_trees(&node));
            }
        }
        assert_eq!(seen.len(), 5, "{settings:?}");
    }
}

/// Runs the node with each removal in `trees/laid` taking longer than its periodic eviction pauses.
fn with_slow_removal(store: &Path) -> Command {
    let mut strace = Command::new("strace");
    strace.args(["-D", "-f", "-qq", "--seccomp-bpf", "-o", "/dev/null", "-e", "trace=unlinkat"]);
    strace.args(["-e", "inject=unlinkat:delay_enter=1s", "-P"]).arg(store.join("trees/laid"));
    strace.arg(binary());
    strace
}

#[tokio::test]
async fn a_tree_that_is_slow_to_remove_evicts_no_other() {
    require_root!();
    for settings in LIMITS {
        let node = own_node_with_command(with_slow_removal, settings).await;
        let mut cached = Vec::new();
        for n in 0..3 {
            for _ in 0..2 {
                let job = Job::shell("cat f3").inputs(files(&format!("slow {n}"), MANY));
                assert_eq!(node.stdout(&job).await, format!("slow {n} 3"));
            }
            cached.push(cached_trees(&node));
        }
        let second = cached[1].difference(&cached[0]).next().unwrap();
        assert_eq!(cached[2].len(), 2, "{settings:?}: {cached:?}");
        assert!(second.join("root/f3").exists(), "{settings:?}: {cached:?}");
    }
}

#[tokio::test]
async fn concurrent_actions_share_equal_directories() {
    require_root!();
    let node = own_node(&[("EXECUTION__SLOTS", "8")]).await;
    let shared = files("common", MANY).directory("deep", files("deep", 60));
    let jobs: Vec<Job> = (0..24)
        .map(|n| {
            let own = files(&format!("own {n}"), 2);
            let inputs = InputTree::new().directory("common", shared.clone()).directory("own", own);
            let script = "cat own/f1 common/deep/f59; find common | wc -l; echo x > common/x";
            Job::shell(script).inputs(inputs)
        })
        .collect();
    let executions = jobs.iter().map(|job| node.stdout(job));
    let printed = futures_util::future::join_all(executions).await;
    for (n, printed) in printed.into_iter().enumerate() {
        assert_eq!(printed, format!("own {n} 1deep 591162\n"));
    }
    assert_eq!(cached_trees(&node).len(), 1);
}

#[tokio::test]
async fn cached_inputs_belong_to_root_and_large_ones_are_stored_once() {
    require_root!();
    let node = own_node(&[]).await;
    let blob = random_bytes("kept", 300_000);
    let inputs = || {
        let small = files("kept", MANY).executable("x", "#!/bin/sh\n").file("empty", Bytes::new());
        let all = small.file("large", blob.clone()).executable("tool", blob.clone());
        InputTree::new().directory("in", all)
    };
    let change = "set +e; chmod 777 in in/*; echo > in/empty; echo >> in/large; chown 1 in/x; true";
    for script in ["cmp in/large in/tool", change, "cmp in/large in/tool"] {
        node.expect_success(&Job::shell(script).inputs(inputs())).await;
    }
    let tree = cached_trees(&node).first().unwrap().join("root");
    assert_eq!(fs::metadata(&tree).unwrap().mode() & 0o7777, 0o755);
    for (name, mode) in
        [("f0", 0o644), ("x", 0o755), ("large", 0o644), ("tool", 0o755), ("empty", 0o644)]
    {
        let found = fs::metadata(tree.join(name)).unwrap();
        assert_eq!((found.mode() & 0o7777, found.uid(), found.nlink()), (mode, 0, 1), "{name}");
        assert!(found.blocks() * 512 < 10_000, "{name}");
    }
    let pins: Vec<_> = list(&node, "trees/data").first().unwrap().read_dir().unwrap().collect();
    let [Ok(pin)] = &pins[..] else { panic!("{pins:?}") };
    assert_eq!(pin.metadata().unwrap().nlink(), 2);
    assert!(node.read(&digest(&blob)).await.unwrap() == blob);
}

/// The node does not read the messages of a cached tree, and a client does not upload them again.
#[tokio::test]
async fn the_blobs_of_a_tree_in_use_do_not_expire() {
    require_root!();
    let expiry = [("STORE__LEASE", "1s"), ("STORE__UNUSED_MAX", "10s")];
    let node = own_node(&[&expiry[..], &[("STORE__SMALL_BLOB_BYTES_MAX", "4KiB")]].concat()).await;
    let has_file = |blob: &[u8]| {
        let hash = digest(blob).hash;
        let mut files = list(&node, "cas").into_iter().flat_map(|at| at.read_dir().unwrap());
        files.any(|file| file.unwrap().file_name().to_string_lossy().starts_with(&hash))
    };
    let (file, unused) = (random_bytes("used", 5000), random_bytes("unused", 5000));
    let library = files("leased", MANY).file("larger", file.clone());
    let inputs = InputTree::new().directory("lib", library.clone());
    node.expect_success(&Job::shell("true").inputs(inputs.clone())).await;
    node.put([unused.clone()]).await;
    let root_only = InputTree { blobs: Vec::new(), ..inputs };
    eventually("an unused blob expires", async || {
        node.expect_success(&Job::shell("true").inputs(root_only.clone())).await;
        !has_file(&unused)
    })
    .await;
    assert!(has_file(&file) && has_file(&library.encoded()));
}
