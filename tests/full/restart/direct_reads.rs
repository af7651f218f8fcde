//! Which reads of small blobs bypass the page cache, and that they return the same as the others.

use crate::restart::io_backends::{assert_readable, drop_from_page_cache};
use bytes::Bytes;
use ringforge_tests::{
    Node,
    client::digest,
    random_bytes,
    seccomp::{REFUSE, with_filter},
};
use seccompiler::SeccompAction;
use std::{fs, os::unix::fs::FileExt, path::Path};
use tonic::Code;

const CACHESTAT: i64 = 451;
const SETTINGS: [(&str, &str); 3] = [
    ("EXECUTION__ENABLED", "false"),
    ("STORE__DURABILITY", "sync"),
    ("STORE__SCRUB_BYTES_PER_SECOND", "0"),
];
const BLOBS: usize = 80;
/// So large that no two blobs are neighbours.
const BLOB_BYTES: usize = 40_001;

/// Stores blobs, stops the node, and drops them from the page cache. Returns them in an order in
/// which readahead does not help.
async fn cold_store(store: &Path) -> Vec<Bytes> {
    let blobs: Vec<_> = (0..BLOBS).map(|at| random_bytes(&at.to_string(), BLOB_BYTES)).collect();
    let node = Node::start_with(store, &SETTINGS);
    node.client().await.put(blobs.clone()).await;
    assert!(node.stop().success());
    drop_from_page_cache(store);
    blobs.into_iter().rev().collect()
}

/// How many blobs' worth of bytes the node reads from the disk to serve them.
async fn blobs_from_disk(node: &Node, blobs: &[Bytes]) -> usize {
    let read_bytes = || -> usize {
        let counts = fs::read_to_string(format!("/proc/{}/io", node.pid())).unwrap();
        counts.lines().find_map(|line| line.strip_prefix("read_bytes: ")).unwrap().parse().unwrap()
    };
    let before = read_bytes();
    assert_readable(node, blobs).await;
    (read_bytes() - before) / BLOB_BYTES
}

#[tokio::test]
async fn a_blob_enters_the_page_cache_with_its_second_read() {
    let store = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let blobs = cold_store(store.path()).await;
    // A filter that has nothing against cachestat(2).
    let node = with_filter(&[9999], REFUSE, || Node::start_with(store.path(), &SETTINGS));
    drop_from_page_cache(store.path());
    for is_from_disk in [true, true, false] {
        let count = blobs_from_disk(&node, &blobs).await;
        assert_eq!(count > BLOBS / 2, is_from_disk, "{count}");
    }
}

#[tokio::test]
async fn without_cachestat_a_blob_enters_the_page_cache_at_once() {
    for action in [REFUSE, SeccompAction::KillProcess] {
        let store = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
        let blobs = cold_store(store.path()).await;
        let node = with_filter(&[CACHESTAT], action, || Node::start_with(store.path(), &SETTINGS));
        drop_from_page_cache(store.path());
        for is_from_disk in [true, false] {
            let count = blobs_from_disk(&node, &blobs).await;
            assert_eq!(count > BLOBS / 2, is_from_disk, "{count}");
        }
    }
}

#[tokio::test]
async fn a_direct_read_detects_damage() {
    let store = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let mut blobs = cold_store(store.path()).await;
    let node = Node::start_with(store.path(), &SETTINGS);
    let damaged = blobs.remove(BLOBS / 2);
    for segment in fs::read_dir(store.path().join("segments")).unwrap() {
        let path = segment.unwrap().path();
        let content = fs::read(&path).unwrap();
        if let Some(at) = content.windows(32).position(|bytes| *bytes == damaged[..32]) {
            let file = fs::File::options().write(true).open(path).unwrap();
            file.write_all_at(&[!damaged[0]], at as u64).unwrap();
            file.sync_all().unwrap();
        }
    }
    drop_from_page_cache(store.path());
    let read = node.client().await.read(&digest(&damaged)).await;
    assert_eq!(read.map(drop).unwrap_err().code(), Code::NotFound);
    assert_readable(&node, &blobs).await;
}
