//! What tests of `cluster.share` have in common: nodes that only cache, blobs and results by the
//! dozen, and what a single node has itself.

use bytes::Bytes;
use proto::reapi::{
    ActionResult, Digest, FindMissingBlobsRequest, GetActionResultRequest, OutputFile,
};
use ringforge_tests::{
    client::{Client, digest},
    cluster::{Cluster, Settings},
    eventually,
};
use tonic::{Code, Request};

/// Enough that each of five nodes is a replica of some and no replica of others.
pub(crate) const BLOBS: u32 = 60;
/// Settings of nodes that share their caches and run no actions.
pub(crate) const CACHE_ONLY: [(&str, &str); 2] =
    [("CLUSTER__SHARE", "true"), ("EXECUTION__ENABLED", "false")];

/// Settings for [`Cluster::prepare`].
pub(crate) fn settings(pairs: &[(&str, &str)]) -> Settings {
    pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
}

/// Different blobs for each name.
pub(crate) fn texts(of: &str) -> Vec<Bytes> {
    (0..BLOBS).map(|number| Bytes::from(format!("{of} {number}"))).collect()
}

/// Waits until the nodes that run find each other's blobs, and nothing is left to copy. What one of
/// them then writes has two copies.
pub(crate) async fn wait_until_shared(cluster: &Cluster) {
    let clients: Vec<Client> =
        cluster.addresses().iter().map(|address| Client::connect_lazy(address)).collect();
    let early = clients[0].put(texts("early")).await;
    for client in &clients {
        eventually("the nodes know each other", async || {
            client.find_missing(early.clone()).await.unwrap().is_empty()
        })
        .await;
    }
    cluster.wait_until_copied().await;
}

/// Asserts that a client of one node finds and reads all of these.
pub(crate) async fn assert_all_found(client: &Client, digests: &[Digest]) {
    assert_eq!(client.find_missing(digests.to_vec()).await.unwrap(), []);
    for one in digests {
        let read = client.read(one).await.unwrap();
        assert_eq!(&digest(&read), one);
    }
}

/// How many of these the node has in its own store. It answers so where another node asks.
pub(crate) async fn count_own(client: &Client, digests: &[Digest]) -> usize {
    count_found_by(client, digests, "test").await
}

/// How many of these the node finds for another node.
pub(crate) async fn count_found_by(client: &Client, digests: &[Digest], peer: &str) -> usize {
    let request = FindMissingBlobsRequest { blob_digests: digests.to_vec(), ..Default::default() };
    let mut request = Request::new(request);
    request.metadata_mut().insert("ringforge-peer", format!("v1 {peer} 0 -").parse().unwrap());
    let missing = client.cas.clone().find_missing_blobs(request).await.unwrap().into_inner();
    digests.len() - missing.missing_blob_digests.len()
}

/// A result with one output file.
pub(crate) fn result_with(output: &Digest, exit_code: i32) -> ActionResult {
    let output = OutputFile {
        path: "out".to_owned(),
        digest: Some(output.clone()),
        ..OutputFile::default()
    };
    ActionResult { output_files: vec![output], exit_code, ..ActionResult::default() }
}

/// The exit code of the cached result.
pub(crate) async fn find_result(client: &Client, instance: &str, action: &Digest) -> Option<i32> {
    let request = GetActionResultRequest {
        instance_name: instance.to_owned(),
        action_digest: Some(action.clone()),
        ..Default::default()
    };
    match client.action_cache.clone().get_action_result(request).await {
        Ok(result) => Some(result.into_inner().exit_code),
        Err(status) => {
            assert_eq!(status.code(), Code::NotFound, "{status}");
            None
        }
    }
}
