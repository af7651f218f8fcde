//! Tests of FindMissingBlobs, and of the empty blob, which is always present.

use proto::reapi::{BatchReadBlobsRequest, Digest};
use ringforge_tests::{
    client::{assert_refused, digest},
    connected_node::own_node,
    random_bytes,
};
use std::collections::BTreeSet;
use tonic::Code;

#[tokio::test]
async fn only_absent_blobs_are_missing() {
    let node = own_node(&[]).await;
    let present = node.put((0..20).map(|n| random_bytes(&format!("present {n}"), 100 + n))).await;
    let absent: Vec<Digest> =
        (0..20).map(|n| digest(&random_bytes(&format!("absent {n}"), 100 + n))).collect();
    let requested =
        present.iter().zip(&absent).flat_map(|(one, other)| [one.clone(), other.clone()]);
    let missing = node.find_missing(requested.collect()).await.unwrap();
    let names = |digests: &[Digest]| -> BTreeSet<String> {
        digests.iter().map(|digest| digest.hash.clone()).collect()
    };
    assert_eq!(names(&missing), names(&absent));
    assert_eq!(missing.len(), absent.len());
}

#[tokio::test]
async fn an_empty_request_gets_an_empty_response() {
    assert_eq!(own_node(&[]).await.find_missing(Vec::new()).await.unwrap(), []);
}

#[tokio::test]
async fn a_repeated_digest_is_allowed() {
    let node = own_node(&[]).await;
    let absent = digest(b"requested twice");
    let missing = node.find_missing(vec![absent.clone(), absent.clone()]).await.unwrap();
    assert!(!missing.is_empty() && missing.iter().all(|one| *one == absent), "{missing:?}");
}

#[tokio::test]
async fn a_known_hash_with_another_size_is_missing() {
    let node = own_node(&[]).await;
    let present = node.put([random_bytes("another size", 50)]).await.remove(0);
    for size_bytes in [1, 49, 51, i64::MAX] {
        let other = Digest { size_bytes, ..present.clone() };
        let missing = node.find_missing(vec![other.clone()]).await.unwrap();
        assert_eq!(missing, std::slice::from_ref(&other));
        assert_refused(node.read(&other).await, Code::NotFound, "a wrong size");
        let request = BatchReadBlobsRequest { digests: vec![other], ..Default::default() };
        match node.cas.clone().batch_read_blobs(request).await {
            // The size is above the limit of a batch.
            Err(refused) => assert_eq!(refused.code(), Code::InvalidArgument),
            Ok(response) => {
                let blob = response.into_inner().responses.remove(0);
                assert_eq!(blob.status.unwrap().code, Code::NotFound as i32);
                assert!(blob.data.is_empty());
            }
        }
    }
    assert_eq!(node.find_missing(vec![present]).await.unwrap(), []);
}

#[tokio::test]
async fn the_empty_blob_is_always_present() {
    let node = own_node(&[]).await;
    let empty = digest(b"");
    assert_eq!(node.find_missing(vec![empty.clone()]).await.unwrap(), []);
    assert_eq!(node.read(&empty).await.unwrap(), "");
    let request = BatchReadBlobsRequest { digests: vec![empty.clone()], ..Default::default() };
    let one = node.cas.clone().batch_read_blobs(request).await.unwrap();
    let one = one.into_inner().responses.remove(0);
    assert_eq!(one.status.unwrap_or_default().code, 0);
    assert_eq!((one.digest.unwrap(), one.data.len()), (empty, 0));
    node.put([bytes::Bytes::new()]).await;
}

#[tokio::test]
async fn ten_thousand_digests_fit_one_request() {
    let node = own_node(&[]).await;
    let digests: Vec<Digest> = (0..10_000_u32).map(|n| digest(&n.to_be_bytes())).collect();
    assert_eq!(node.find_missing(digests.clone()).await.unwrap().len(), digests.len());
}

#[tokio::test]
async fn a_request_with_too_many_digests_is_refused() {
    let node = own_node(&[("SERVER__FIND_MISSING_DIGESTS_MAX", "10")]).await;
    let digests = |count: u32| (0..count).map(|n| digest(&n.to_be_bytes())).collect::<Vec<_>>();
    assert_eq!(node.find_missing(digests(10)).await.unwrap().len(), 10);
    assert_refused(node.find_missing(digests(11)).await, Code::InvalidArgument, "11 digests");
}
