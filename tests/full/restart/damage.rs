//! Tests of a disk that changes bytes of a running node, after the node has read them once. Nobody
//! gets such bytes: neither clients, nor actions, nor cached results.

use crate::restart::{output_of, set_output};
use bytes::Bytes;
use proto::reapi::{BatchReadBlobsRequest, Digest, ExecuteResponse};
use ringforge_tests::{
    Node,
    action::{InputTree, Job},
    client::{Client, digest},
    damage::damage,
    pause_point::{NETWORK, PausePoint},
    random_bytes, require_root,
};
use tonic::{Code, Status};

/// The ways to read the middle of a blob.
#[derive(Clone, Copy, Debug)]
enum Read {
    Whole,
    Range,
    Batch,
}

async fn read(client: &Client, how: Read, digest: &Digest) -> Result<Bytes, Status> {
    let name = format!("blobs/{}/{}", digest.hash, digest.size_bytes);
    match how {
        Read::Whole => client.read(digest).await,
        Read::Range => client.read_range(&name, digest.size_bytes / 2 - 10, 20).await,
        Read::Batch => {
            let request =
                BatchReadBlobsRequest { digests: vec![digest.clone()], ..Default::default() };
            let response = client.cas.clone().batch_read_blobs(request).await?.into_inner();
            let blob = response.responses.into_iter().next().unwrap();
            match blob.status.unwrap_or_default() {
                status if status.code == 0 => Ok(blob.data),
                status => Err(Status::new(Code::from_i32(status.code), status.message)),
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn changed_bytes_are_missing_and_can_be_uploaded_again() {
    let parent = tempfile::tempdir().unwrap();
    let store = parent.path().join("store");
    let node = Node::start(&store);
    let client = node.client().await;
    for size in [1000, 60_000, 70_000, 3_000_000] {
        for how in [Read::Whole, Read::Range, Read::Batch] {
            let blob = random_bytes(&format!("{size} {how:?}"), size);
            let digest = client.put([blob.clone()]).await.remove(0);
            set_output(&client, &digest, &digest).await.unwrap();
            let good = read(&client, how, &digest).await.unwrap();
            assert_eq!(damage(&store, &blob), 1, "{size} {how:?}");
            let code = read(&client, how, &digest).await.expect_err("other bytes are sent").code();
            // A client that has the right pieces before the damage may continue behind them.
            let has_pieces = size == 3_000_000 && matches!(how, Read::Whole);
            let expected = if has_pieces { Code::Unavailable } else { Code::NotFound };
            assert_eq!(code, expected, "{size} {how:?}");
            let code = read(&client, how, &digest).await.expect_err("it is absent").code();
            assert_eq!(code, Code::NotFound, "{size} {how:?}");
            assert_eq!(client.find_missing(vec![digest.clone()]).await.unwrap().len(), 1);
            let result = output_of(&client, &digest).await.expect_err("its output is missing");
            assert_eq!(result.code(), Code::NotFound, "{size} {how:?}");
            client.put([blob]).await;
            assert!(read(&client, how, &digest).await.unwrap() == good, "{size} {how:?}");
            assert_eq!(output_of(&client, &digest).await.unwrap(), digest);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn an_upload_replaces_changed_bytes_that_nobody_has_noticed() {
    let parent = tempfile::tempdir().unwrap();
    let store = parent.path().join("store");
    let node = Node::start(&store);
    let client = node.client().await;
    for size in [1000, 3_000_000] {
        let blob = random_bytes(&format!("again {size}"), size);
        let digest = client.put([blob.clone()]).await.remove(0);
        damage(&store, &blob);
        client.put([blob.clone()]).await;
        assert!(client.read(&digest).await.unwrap() == blob, "{size}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn no_action_reads_changed_inputs() {
    require_root!();
    let parent = tempfile::tempdir().unwrap();
    let store = parent.path().join("store");
    let node = Node::start_with(&store, &[NETWORK]);
    let client = node.client().await;
    let inputs = [5000, 2_000_000].map(|size| random_bytes(&format!("input {size}"), size));
    let tree = InputTree::new().file("small", inputs[0].clone()).file("large", inputs[1].clone());
    let job = || Job::shell("cat in/*").inputs(InputTree::new().directory("in", tree.clone()));
    let right = [&inputs[1][..], &inputs[0]].concat();
    let (first, second) = (job(), job());
    client.put(second.blobs()).await;
    let output =
        |response: ExecuteResponse| response.result.and_then(|result| result.stdout_digest);
    assert_eq!(output(client.run(&first).await), Some(digest(&right)));
    for input in &inputs {
        assert!(damage(&store, input) > 0);
    }
    // Its inputs are not uploaded again.
    let response = client.execute(second.request()).await.unwrap();
    let status = response.status.clone().unwrap_or_default();
    assert_eq!(status.code, Code::FailedPrecondition as i32, "{}", status.message);
    let third = client.run(&job()).await;
    assert_eq!(output(third), Some(digest(&right)));

    // The input is changed while an action reads it: the action runs again.
    let inputs_of_running = InputTree::new().directory("in", tree.clone());
    let pause_point = PausePoint::new();
    let job = pause_point.shell("cat in/*").inputs(inputs_of_running);
    client.put(job.blobs()).await;
    let running = client.start(job.request()).await.unwrap();
    let paused = pause_point.wait();
    damage(&store, &inputs[1]);
    drop(paused);
    let response = running.finish().await.unwrap();
    assert_eq!(response.status.unwrap_or_default().code, Code::FailedPrecondition as i32);
}
