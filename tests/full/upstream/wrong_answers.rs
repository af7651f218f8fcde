//! Tests of an upstream that answers wrongly: clients never read corrupt data, and an upload
//! repairs it.

use crate::upstream::node::{
    SHORT_PAUSES, TestNode, get_result, put, read, read_batch, read_name, result_of,
    update_in_time, write_large,
};
use bytes::Bytes;
use prost::Message;
use proto::rpc;
use ringforge_tests::{
    action::{InputTree, Job},
    client::{Client, digest},
    eventually,
    fake_cache::{FakeCache, ReadInterruption, WrongBytes, WrongMissing, WrongResult},
    is_root, random_bytes,
};
use tonic::Code;

const WRONG: [WrongBytes; 4] =
    [WrongBytes::SameLength, WrongBytes::Shorter, WrongBytes::Longer, WrongBytes::LastByte];
/// From blobs in batches to blobs of many ByteStream messages.
const SIZES: [usize; 5] = [1, 5000, 1 << 20, (1 << 20) + 1, 6 << 20];

/// Uploads a blob as a client does when it is missing.
async fn upload(client: &Client, blob: &Bytes) {
    if blob.len() <= 1 << 20 {
        assert_eq!(put(client, "", blob).await, Code::Ok);
    } else {
        write_large(client, blob).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn corrupt_upstream_blobs_are_never_served_and_an_upload_repairs_them() {
    for wrong in WRONG {
        // Each kind has a node of its own, because a node stops asking an upstream after 20 wrong
        // answers.
        let upstream = FakeCache::start();
        let node = TestNode::with_upstream(upstream.address(), &SHORT_PAUSES).await;
        for size in SIZES {
            let blob = random_bytes(&format!("{wrong:?} {size}"), size);
            let blob_digest = upstream.put(blob.clone());
            upstream.set_faults(|faults| faults.all_wrong_bytes = Some(wrong));
            let what = format!("{wrong:?}, {size}");
            if size <= 1 << 20 {
                let batched = read_batch(&node, std::slice::from_ref(&blob_digest)).await.remove(0);
                assert_eq!(batched.unwrap_err(), Code::NotFound, "{what}");
            }
            let streamed = read(&node, &blob_digest).await.expect_err(&what);
            assert_eq!(streamed.code(), Code::NotFound, "{what}: {streamed:?}");
            let end = i64::try_from(size - 1).unwrap();
            let last_byte =
                node.read_range(&read_name(&blob_digest), end, 0).await.expect_err(&what);
            assert_eq!(last_byte.code(), Code::NotFound, "{what}: {last_byte:?}");
            let missing = node.find_missing(vec![blob_digest.clone()]).await.unwrap();
            assert_eq!(missing, std::slice::from_ref(&blob_digest), "{what}");
            // Removed, so that the check below shows that the upload reaches the upstream.
            assert!(upstream.remove(&blob_digest));
            upload(&node, &blob).await;
            assert_eq!(upstream.blobs().get(&blob_digest.hash), Some(&blob), "{what}");
            assert_eq!(read(&node, &blob_digest).await.unwrap(), blob, "{what}");
            upstream.clear_faults();
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_interrupted_upstream_read_is_resumed() {
    let upstream = FakeCache::start();
    let node = TestNode::with_upstream(upstream.address(), &[]).await;
    let blob = random_bytes("broken off", 8 << 20);
    let blob_digest = upstream.put(blob.clone());
    upstream.set_faults(|faults| {
        faults.read_interruption = Some(ReadInterruption { after_bytes: 2 << 20, times: 3 })
    });
    assert_eq!(read(&node, &blob_digest).await.unwrap(), blob);
    let never = upstream.put(random_bytes("never whole", 8 << 20));
    upstream.set_faults(|faults| {
        faults.read_interruption = Some(ReadInterruption { after_bytes: 1 << 20, times: 1000 })
    });
    assert_eq!(read(&node, &never).await.unwrap_err().code(), Code::Unavailable);
    upstream.clear_faults();
    eventually("the blob can be read", async || read(&node, &never).await.is_ok()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_invalid_upstream_result_is_no_hit() {
    let upstream = FakeCache::start();
    let node = TestNode::with_upstream(upstream.address(), &SHORT_PAUSES).await;
    let action = digest(b"wrong result");
    upstream.put_result(&action, result_of(&upstream.put("an output")));
    for wrong in WrongResult::ALL {
        upstream.set_faults(|faults| faults.wrong_result = Some(wrong));
        let response = get_result(&node, "", &action).await;
        assert_eq!(response.unwrap_err().code(), Code::NotFound, "{wrong:?}");
    }
    upstream.clear_faults();
    eventually("the result is a hit", async || get_result(&node, "", &action).await.is_ok()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_upstream_that_claims_to_have_every_blob_is_found_out() {
    let upstream = FakeCache::start();
    let node = TestNode::with_upstream(upstream.address(), &SHORT_PAUSES).await;
    upstream.set_faults(|faults| faults.wrong_missing = Some(WrongMissing::Nothing));
    let absent = random_bytes("claimed", 5000);
    let blob_digest = digest(&absent);
    assert!(
        node.find_missing(vec![blob_digest.clone()]).await.unwrap().is_empty(),
        "the node believes the upstream"
    );
    assert_eq!(read(&node, &blob_digest).await.unwrap_err().code(), Code::NotFound);
    if is_root() {
        let job = Job::shell("cat in").inputs(InputTree::new().file("in", absent.clone()));
        node.put(job.blobs().into_iter().filter(|blob| *blob != absent)).await;
        let status = node.execute_status(job.request()).await;
        assert_eq!(Code::from(status.code), Code::FailedPrecondition, "{}", status.message);
        let failure = status.details.iter().find(|any| any.type_url.contains("Precondition"));
        let failure = rpc::PreconditionFailure::decode(&*failure.unwrap().value).unwrap();
        assert_eq!(failure.violations[0].r#type, "MISSING");
        let subject = format!("blobs/{}/{}", blob_digest.hash, blob_digest.size_bytes);
        assert_eq!(failure.violations[0].subject, subject);
        assert_eq!(failure.violations.len(), 1);
    }
    // A client may upload the blob nevertheless.
    assert_eq!(put(&node, "", &absent).await, Code::Ok);
    assert_eq!(read(&node, &blob_digest).await.unwrap(), absent);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_upstream_that_claims_to_have_no_blob_is_still_read() {
    let upstream = FakeCache::start();
    let node = TestNode::with_upstream(upstream.address(), &SHORT_PAUSES).await;
    let blob = random_bytes("denied", 2 << 20);
    write_large(&node, &blob).await.unwrap();
    upstream.set_faults(|faults| faults.wrong_missing = Some(WrongMissing::Everything));
    let upstream_blob = upstream.put("only below");
    assert!(
        node.find_missing(vec![digest(&blob)]).await.unwrap().is_empty(),
        "the blob is stored locally"
    );
    assert_eq!(
        node.find_missing(vec![upstream_blob.clone()]).await.unwrap(),
        std::slice::from_ref(&upstream_blob)
    );
    assert_eq!(
        read(&node, &upstream_blob).await.unwrap(),
        "only below",
        "the node asks the upstream nevertheless"
    );
    let action = digest(b"denied");
    update_in_time(&node, "", &action, result_of(&digest(&blob))).await.unwrap();
    assert!(get_result(&node, "", &action).await.is_ok());
}
