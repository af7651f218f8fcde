//! Chunks, and blobs that are stored only as chunks, reach upstreams and other nodes.

use crate::matrix::{
    content::{CHUNKED, cut, result_with, text},
    leases::store_as_chunks_only,
    nodes::{CACHE_ONLY, COMPRESSING, Single, start_cluster},
    table::{Outcome, Report, poll},
    target::Target,
};
use ringforge_tests::client::digest;
use std::slice;

/// A load balancer may send SplitBlob to one node and the reads of the chunks to another.
async fn split_here_and_read_there(first: &Target, second: &Target) -> Outcome {
    let blob = text("split", CHUNKED);
    first.put(slice::from_ref(&blob)).await?;
    let Some(chunks) = first.split(&blob).await? else {
        return second.expect_readable(&blob).await;
    };
    let mut whole = Vec::new();
    for chunk in &chunks {
        whole.extend(second.read("blobs", chunk, 0).await?);
    }
    ensure!(whole == blob, "the chunks are another blob");
    Ok(())
}

#[tokio::test]
async fn chunks_of_a_split_are_found_through_a_common_upstream() {
    let (upstream, directory) = (Single::start(&[CACHE_ONLY]), tempfile::tempdir().unwrap());
    let mut report = Report::default();
    for url in [upstream.url(), format!("file://{}", directory.path().display())] {
        let [first, second] =
            [(); 2].map(|()| Single::start(&[CACHE_ONLY, ("BACKING__URL", &url)]));
        report.record(&url, split_here_and_read_there(&first.target, &second.target).await);
    }
    report.finish();
}

#[tokio::test]
async fn chunks_of_a_split_are_found_at_every_node_of_a_cluster() {
    let (_cluster, [first, second, _]) =
        start_cluster(&[CACHE_ONLY, ("CLUSTER__COPIES", "1")], [&[], &[], &[]]).await;
    split_here_and_read_there(&first, &second).await.unwrap();
}

#[tokio::test]
async fn chunks_uploaded_through_one_node_are_spliced_through_another() {
    let upstream = Single::start(&[CACHE_ONLY]);
    let settings = [CACHE_ONLY, ("BACKING__URL", &upstream.url())];
    let [first, second] = [(); 2].map(|()| Single::start(&settings));
    let blob = text("spliced", CHUNKED);
    first.target.put(&cut(&blob)).await.unwrap();
    second.target.splice(&blob, &cut(&blob)).await.unwrap();
    upstream.target.expect_present(&cut(&blob)).await.unwrap();
    upstream.target.expect_readable(&blob).await.unwrap();
}

#[tokio::test]
async fn a_blob_stored_as_chunks_only_reaches_an_upstream_that_is_configured_later() {
    let blobs = ["sync", "async"].map(|mode| text(mode, CHUNKED));
    let node = Single::start(&[&[CACHE_ONLY], COMPRESSING].concat());
    store_as_chunks_only(&node.target, &blobs).await;
    let upstream = Single::start(&[CACHE_ONLY]);
    let modes = ("BACKING__WRITE_BY_INSTANCE", "sync=sync,async=async");
    let node = node.restart(&[CACHE_ONLY, ("BACKING__URL", &upstream.url()), modes]);
    let mut report = Report::default();
    for (mode, blob) in ["sync", "async"].into_iter().zip(&blobs) {
        let (node, upstream) = (node.target.in_instance(mode), upstream.target.in_instance(mode));
        let action = digest(mode.as_bytes());
        let is_upstream = async || {
            ensure!(upstream.get_result(&action).await?.is_some(), "the result is not upstream");
            upstream.expect_readable(blob).await
        };
        let cell = async {
            node.expect_present(slice::from_ref(blob)).await?;
            node.put_result(&action, result_with(blob)).await?;
            if mode == "sync" { is_upstream().await } else { poll(is_upstream).await }
        };
        report.record(mode, cell.await);
    }
    report.finish();
}
