//! Tests of the input cache after a kill.

use crate::restart::eventually;
use ringforge_tests::{
    Node,
    action::{InputTree, Job},
    require_root,
};
use std::{fs, path::Path};

/// Enough files that the kill comes before all are created.
const FILES: usize = 20_000;

fn entries(directory: &Path) -> usize {
    fs::read_dir(directory).map_or(0, Iterator::count)
}

/// The files of the cached trees on disk, each of which is one flat directory.
fn cached_files(store: &Path) -> usize {
    let trees = fs::read_dir(store.join("trees/laid")).into_iter().flatten().flatten();
    trees.map(|tree| entries(&tree.path().join("root"))).sum()
}

/// An input root with one directory that has the same blob under many names.
fn inputs() -> InputTree {
    let many = (0..FILES).fold(InputTree::new(), |tree, n| {
        let once = InputTree { blobs: Vec::new(), ..tree };
        once.file(&format!("f{n:05}"), "one of many")
    });
    InputTree::new().directory("in", many)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_kill_while_inputs_are_created_leaves_no_partial_directory() {
    require_root!();
    let parent = tempfile::tempdir().unwrap();
    let store = parent.path().join("store");
    let job = || Job::shell("ls in | wc -l; sort in/* | uniq").inputs(inputs());
    let mut interrupted = 0;
    for _ in 0..20 {
        if interrupted == 2 {
            break;
        }
        let node = Node::start(&store);
        let client = node.client().await;
        let killed = job();
        client.put(killed.blobs()).await;
        // This call returns only when the inputs are complete, or after a second.
        let execution = tokio::spawn(async move { client.start(killed.request()).await });
        eventually("the node creates the inputs", || cached_files(&store) > 100).await;
        node.kill();
        // The call ended with the node.
        drop(execution.await);
        // On a busy machine the kill may come too late, and then shows nothing.
        interrupted += usize::from(cached_files(&store) < FILES);
    }
    assert_eq!(interrupted, 2, "each kill came too late");
    let node = Node::start(&store);
    let client = node.client().await;
    assert_eq!(client.stdout(&job()).await, format!("{FILES}\none of many\n"));
    eventually("the trash is empty", || entries(&store.join("trash")) == 0).await;
    assert_eq!(cached_files(&store), FILES);
    node.kill();
    // After a kill, complete directories are not used again either.
    let node = Node::start(&store);
    assert_eq!(cached_files(&store), 0);
    node.kill();
}
