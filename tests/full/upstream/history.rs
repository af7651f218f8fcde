//! A history test of an edge. Its upstream replaces, recalls and evicts results, and restarts with
//! and without its data. After each step, the edge is asked until it agrees with the upstream.
//!
//! 1. The output of every hit can be read: a small one at the edge, and a large one, which the edge
//!    does not copy, at the upstream.
//! 2. A hit has the current result, or the previous one for at most [`STALE_MAX`].
//! 3. In the end, the edge hits exactly where the upstream does.

use crate::cluster::history::{Random, seeds};
use proto::{
    bytestream::WriteRequest,
    reapi::{Digest, RequestMetadata},
};
use ringforge_tests::{
    Node, binary,
    client::{Client, build_metadata, digest, result_with_files},
    eventually, free_address, random_bytes,
};
use std::{
    fs,
    path::Path,
    process::Command,
    time::{Duration, Instant},
};

const KEYS: usize = 6;
/// `backing.revalidate_after`, and the time for which a revalidation may be in flight.
const STALE_MAX: Duration = Duration::from_secs(1 + 2);
const STORE_MIB: usize = 32;

#[derive(Clone, Copy, Debug)]
enum Step {
    Replace,
    Recall,
    Evict,
    Restart,
    Wipe,
}

fn start_upstream(data: &Path, address: &str) -> Node {
    let size = format!("{STORE_MIB}MiB");
    let settings =
        [("STORE__BYTES_MAX", &*size), ("STORE__SEGMENT_BYTES", "2MiB"), ("STORE__LEASE", "6s")];
    Node::start_with_command(Command::new(binary()), data, address.parse().unwrap(), &settings)
}

fn has_large_output(key: usize) -> bool {
    key % 2 == 1
}

async fn write_result(upstream: &Client, key: usize, build: &str) {
    let content =
        format!("output {key} of {build}").repeat(if has_large_output(key) { 64_000 } else { 1 });
    upload(upstream, content.clone().into()).await;
    let (result, from) = (result_with_files(&[("out", &content)]), build_metadata(build, "", ""));
    upstream.put_result(&digest(&[key as u8]), result, &from).await;
}

/// Waits while leased blobs fill the store.
async fn upload(upstream: &Client, data: bytes::Bytes) {
    let resource_name = format!("uploads/u/blobs/{}/{}", digest(&data).hash, data.len());
    let message = WriteRequest { resource_name, data, finish_write: true, write_offset: 0 };
    eventually("there is room", async || upstream.write(vec![message.clone()]).await.is_ok()).await;
}

async fn output(client: &Client, key: usize) -> Option<Digest> {
    let result = client.get_result(&digest(&[key as u8]), &RequestMetadata::default()).await?;
    result.output_files[0].digest.clone()
}

/// Checks the rules, and returns the current outputs.
async fn check(
    edge: &Client,
    upstream: &Client,
    previous: &[Option<Digest>],
) -> Vec<Option<Digest>> {
    let (changed, mut outputs) = (Instant::now(), Vec::new());
    for (key, previous) in previous.iter().enumerate() {
        let current = output(upstream, key).await;
        eventually("the edge agrees with its upstream", async || {
            let may_be_stale = changed.elapsed() < STALE_MAX;
            let found = output(edge, key).await;
            if let Some(blob) = &found {
                let holder = if has_large_output(key) { upstream } else { edge };
                assert!(holder.read(blob).await.is_ok(), "the output of hit {key} is gone");
                assert!(found == current || may_be_stale && found == *previous, "{key} is stale");
            }
            found == current
        })
        .await;
        outputs.push(current);
    }
    outputs
}

async fn run_seed(seed: u64) {
    let (directory, address) = (tempfile::tempdir().unwrap(), free_address());
    let data = directory.path().join("store");
    let mut upstream = start_upstream(&data, &address);
    let url = format!("grpc://{address}");
    let edge_node = Node::temporary(&[("BACKING__URL", &url), ("BACKING__REVALIDATE_AFTER", "1s")]);
    let (edge, mut random, mut outputs) =
        (edge_node.client().await, Random(seed), vec![None; KEYS]);
    let mut steps = vec![Step::Replace, Step::Recall, Step::Evict, Step::Restart, Step::Wipe];
    while !steps.is_empty() {
        let (step, victim) = (steps.swap_remove(random.below(steps.len())), random.below(KEYS));
        println!("seed {seed}: {step:?}");
        let client = upstream.client().await;
        for key in 0..KEYS {
            write_result(&client, key, &format!("{step:?}-{key}")).await;
        }
        let before = check(&edge, &client, &outputs).await;
        match step {
            Step::Replace => write_result(&client, victim, "replacement").await,
            Step::Recall => {
                let mut recall = Command::new(binary());
                recall.args(["recall", "--node", &address, "--build", &format!("Recall-{victim}")]);
                assert!(recall.arg("--include-unchecked").status().unwrap().success());
            }
            Step::Evict => {
                for number in 0..2 * STORE_MIB {
                    upload(&client, random_bytes(&format!("filler {number}"), 1 << 20)).await;
                }
            }
            Step::Restart | Step::Wipe => {
                assert!(upstream.stop().success());
                if matches!(step, Step::Wipe) {
                    fs::remove_dir_all(&data).unwrap();
                }
                upstream = start_upstream(&data, &address);
            }
        }
        outputs = check(&edge, &upstream.client().await, &before).await;
        assert_eq!(outputs == before, matches!(step, Step::Restart), "{step:?}");
    }
}

#[tokio::test]
async fn faults_of_the_upstream_cause_no_stale_or_incomplete_hit() {
    for seed in seeds() {
        run_seed(seed).await;
    }
}
