//! Tests of stores with several shards, whose number may change between two starts.

use crate::restart::{blob, output_of, set_output};
use bytes::Bytes;
use proto::reapi::Digest;
use ringforge_tests::{
    Node,
    action::{InputTree, Job},
    client::digest,
    require_root,
};

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn the_number_of_shards_may_change_between_starts() {
    let parent = tempfile::tempdir().unwrap();
    let store = parent.path().join("store");
    let mut stored: Vec<(Digest, Bytes)> = Vec::new();
    let mut actions: Vec<(Digest, Digest)> = Vec::new();
    for (round, shards) in ["1", "2", "8", "1", "8", "2", "3"].into_iter().enumerate() {
        let node = Node::start_with(&store, &[("CPUS__SHARDS", shards)]);
        let client = node.client().await;
        let digests: Vec<Digest> = stored.iter().map(|(digest, _)| digest.clone()).collect();
        assert_eq!(client.find_missing(digests).await.unwrap(), [], "{shards}");
        for (digest, blob) in &stored {
            assert!(client.read(digest).await.unwrap() == *blob, "{shards}");
        }
        for (action, output) in &actions {
            assert_eq!(output_of(&client, action).await.unwrap(), *output, "{shards}");
        }
        let blobs: Vec<Bytes> = (0..40)
            .map(|n| blob(&format!("{round} {n}"), if n % 8 == 0 { 100_000 } else { 100 * n + 1 }))
            .collect();
        let digests = client.put(blobs.clone()).await;
        for (n, output) in digests.iter().enumerate() {
            // Every second result replaces that of the round before.
            let name = if n % 2 == 0 { format!("{round} {n}") } else { format!("{n}") };
            let action = digest(name.as_bytes());
            set_output(&client, &action, output).await.unwrap();
            actions.retain(|(known, _)| *known != action);
            actions.push((action, output.clone()));
        }
        stored.extend(digests.into_iter().zip(blobs));
        // The node is stopped and killed by turns.
        if round % 2 == 0 {
            drop(client);
            assert!(node.stop().success());
        } else {
            node.kill();
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn every_service_works_across_eight_shards() {
    require_root!();
    let node = Node::temporary(&[("CPUS__SHARDS", "8")]);
    let client = node.client().await;
    let inputs = (0..50).fold(InputTree::new(), |tree, n| {
        tree.file(
            &format!("f{n:02}"),
            blob(&format!("input {n}"), if n % 10 == 0 { 90_000 } else { 50 }),
        )
    });
    let job = Job::shell("mkdir o; for f in f*; do cp $f o/$f; done; cat f*")
        .inputs(inputs)
        .outputs(&["o"]);
    let result = client.expect_success(&job).await;
    assert_eq!(result.output_directories.len(), 1);
    let again = client.execute(job.request()).await.unwrap();
    assert!(again.cached_result);
    assert_eq!(again.result.unwrap(), result);
}
