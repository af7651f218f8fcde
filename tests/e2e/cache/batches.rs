//! Tests of BatchUpdateBlobs and BatchReadBlobs: each blob succeeds or fails by itself, and a whole
//! batch is refused above the size limit.

use bytes::Bytes;
use proto::{
    reapi::{
        BatchReadBlobsRequest, BatchUpdateBlobsRequest, Digest, GetCapabilitiesRequest,
        batch_read_blobs_response, batch_update_blobs_request::Request,
        compressor::Value as Compressor,
    },
    rpc,
};
use ringforge_tests::{
    client::{Client, assert_refused, digest},
    connected_node::own_node,
    random_bytes,
};
use tonic::{Code, Status};

fn upload(blob: &Bytes) -> Request {
    Request { digest: Some(digest(blob)), data: blob.clone(), compressor: 0 }
}

async fn update(
    client: &Client,
    requests: Vec<Request>,
) -> Result<Vec<(Digest, rpc::Status)>, Status> {
    let request = BatchUpdateBlobsRequest { requests, ..Default::default() };
    let response = client.cas.clone().batch_update_blobs(request).await?.into_inner();
    let responses = response.responses.into_iter();
    Ok(responses
        .map(|blob| (blob.digest.unwrap_or_default(), blob.status.unwrap_or_default()))
        .collect())
}

async fn read(
    client: &Client,
    digests: Vec<Digest>,
) -> Result<Vec<batch_read_blobs_response::Response>, Status> {
    let request = BatchReadBlobsRequest { digests, ..Default::default() };
    Ok(client.cas.clone().batch_read_blobs(request).await?.into_inner().responses)
}

#[tokio::test]
async fn blobs_are_returned_in_the_order_of_the_request() {
    let node = own_node(&[]).await;
    // Blobs up to 64 KiB are stored in segments, larger ones in files.
    let sizes = [1, 2, 1000, 65_535, 65_536, 65_537, 200_000];
    let blobs = sizes.map(|size| random_bytes("batch", size));
    let mut digests = node.put(blobs.clone()).await;
    let twice = read(&node, vec![digests[0].clone(), digests[0].clone()]).await.unwrap();
    assert!(twice.len() == 2 && twice.iter().all(|response| response.data == blobs[0]));
    digests.reverse();
    let responses = read(&node, digests.clone()).await.unwrap();
    assert_eq!(responses.len(), blobs.len());
    for ((response, digest), blob) in responses.iter().zip(digests).zip(blobs.iter().rev()) {
        assert_eq!(response.digest.as_ref(), Some(&digest));
        assert_eq!(response.data, blob);
        assert_eq!(response.compressor, Compressor::Identity as i32);
        assert_eq!(response.status.clone().unwrap_or_default().code, 0);
    }
}

#[tokio::test]
async fn an_invalid_blob_does_not_affect_the_others_of_its_batch() {
    let node = own_node(&[]).await;
    let (first, last) = (random_bytes("first good", 100), random_bytes("last good", 100));
    let other = random_bytes("another blob", 100);
    let wrong_hash =
        Request { digest: Some(digest(&random_bytes("promised", 100))), ..upload(&other) };
    let wrong_size = Digest { size_bytes: 99, ..digest(&other) };
    let wrong_size = Request { digest: Some(wrong_size), ..upload(&other) };
    let no_digest = Request { digest: None, ..upload(&other) };
    let compressed = Request { compressor: Compressor::Zstd as i32, ..upload(&other) };
    let unknown = Request { compressor: 99, ..upload(&other) };
    let short = Request { data: other.slice(..50), ..upload(&other) };
    let bad = [wrong_hash, wrong_size, no_digest, compressed, unknown, short];
    let mut requests = vec![upload(&first)];
    requests.extend(bad.clone());
    requests.push(upload(&last));
    let responses = update(&node, requests.clone()).await.unwrap();
    assert_eq!(responses.len(), requests.len());
    for (index, (digest, status)) in responses.iter().enumerate() {
        let good = index == 0 || index == requests.len() - 1;
        let code = if good { Code::Ok } else { Code::InvalidArgument };
        assert_eq!(status.code, code as i32, "{index}: {status:?}");
        assert_eq!(good, status.message.is_empty(), "{index}: {status:?}");
        assert_eq!(*digest, requests[index].digest.clone().unwrap_or_default());
    }
    assert_eq!(node.read(&digest(&first)).await.unwrap(), first);
    assert_eq!(node.read(&digest(&last)).await.unwrap(), last);
    for digest in bad.iter().filter_map(|request| request.digest.clone()) {
        assert_eq!(node.find_missing(vec![digest.clone()]).await.unwrap(), [digest]);
    }
}

#[tokio::test]
async fn a_repeated_upload_changes_nothing() {
    let node = own_node(&[]).await;
    let blob = random_bytes("repeated", 3000);
    for requests in [vec![upload(&blob); 3], vec![upload(&blob)]] {
        for (_, status) in update(&node, requests).await.unwrap() {
            assert_eq!(status.code, 0, "{}", status.message);
        }
    }
    // Other bytes under the same digest are refused although the blob is present.
    let forged = Request { data: random_bytes("forged", 3000), ..upload(&blob) };
    let (_, status) = update(&node, vec![forged]).await.unwrap().remove(0);
    assert_eq!(status.code, Code::InvalidArgument as i32);
    assert_eq!(node.read(&digest(&blob)).await.unwrap(), blob);
}

#[tokio::test]
async fn a_batch_above_the_limit_is_refused() {
    let node = own_node(&[("SERVER__BATCH_BYTES_MAX", "64KiB")]).await;
    let (half, rest) = (random_bytes("half", 32 << 10), random_bytes("rest", 32 << 10));
    let fits = update(&node, vec![upload(&half), upload(&rest)]).await.unwrap();
    assert!(fits.iter().all(|(_, status)| status.code == 0), "{fits:?}");
    let digests = vec![digest(&half), digest(&rest)];
    assert_eq!(read(&node, digests.clone()).await.unwrap().len(), 2);
    let (one, new) = (random_bytes("one more", 1), random_bytes("new", 64 << 10));
    let over = update(&node, vec![upload(&one), upload(&new)]).await;
    assert_refused(over, Code::InvalidArgument, "an update over the limit");
    let digests_sent = vec![digest(&one), digest(&new)];
    assert_eq!(
        node.find_missing(digests_sent.clone()).await.unwrap().len(),
        2,
        "a refused batch is not stored"
    );
    node.put([one.clone()]).await;
    let mut over = digests;
    over.push(digest(&one));
    assert_refused(read(&node, over).await, Code::InvalidArgument, "a read over the limit");
}

#[tokio::test]
async fn a_full_batch_fits_a_message_of_4_mib() {
    let node = own_node(&[]).await;
    let blobs: Vec<Bytes> =
        (0..240).map(|n| random_bytes(&format!("full {n}"), 16 << 10)).collect();
    let digests = node.put(blobs.iter().cloned()).await;
    let request = BatchReadBlobsRequest { digests, ..Default::default() };
    // The default limit of gRPC clients.
    let mut client = node.cas.clone().max_decoding_message_size(4 << 20);
    let responses = client.batch_read_blobs(request).await.unwrap().into_inner().responses;
    assert!(responses.iter().zip(&blobs).all(|(response, blob)| response.data == blob));
}

/// Clients count the bytes of the blobs alone, and a blob that is refused fails their build.
#[tokio::test]
async fn a_batch_within_the_announced_limit_is_answered_whole() {
    let node = own_node(&[]).await;
    let capabilities =
        node.capabilities.clone().get_capabilities(GetCapabilitiesRequest::default()).await;
    let cache = capabilities.unwrap().into_inner().cache_capabilities.unwrap();
    let limit = usize::try_from(cache.max_batch_total_size_bytes).unwrap();
    for size in [256, 1000, limit] {
        let blobs: Vec<Bytes> =
            (0..limit / size).map(|n| random_bytes(&format!("whole {n}"), size)).collect();
        let digests = node.put(blobs.iter().cloned()).await;
        let responses = read(&node, digests).await.unwrap();
        assert_eq!(responses.len(), blobs.len());
        let is_whole = responses.iter().zip(&blobs).all(|(response, blob)| response.data == blob);
        assert!(is_whole, "blobs of {size} bytes");
    }
}

#[tokio::test]
async fn a_missing_or_malformed_digest_fails_only_its_own_response() {
    let node = own_node(&[]).await;
    let stored = node.put([random_bytes("beside an absent one", 10)]).await.remove(0);
    let absent = digest(b"an absent one");
    let malformed = Digest { hash: "abc".to_owned(), size_bytes: 1 };
    let requested = [absent, stored.clone(), malformed, Digest::default(), stored];
    let responses = read(&node, requested.to_vec()).await.unwrap();
    let codes = [Code::NotFound, Code::Ok, Code::InvalidArgument, Code::InvalidArgument, Code::Ok];
    assert_eq!(responses.len(), codes.len());
    for ((response, requested), code) in responses.into_iter().zip(requested).zip(codes) {
        let status = response.status.unwrap_or_default();
        assert_eq!(status.code, code as i32, "{requested:?}: {status:?}");
        assert_eq!(response.digest, Some(requested));
        assert_eq!(response.data.len(), if code == Code::Ok { 10 } else { 0 });
        assert_eq!(status.message.is_empty(), code == Code::Ok);
    }
}

#[tokio::test]
async fn blobs_may_be_returned_uncompressed_whatever_the_client_accepts() {
    let node = own_node(&[]).await;
    let blob = random_bytes("acceptable", 500);
    let stored = node.put([blob.clone()]).await;
    for acceptable in [vec![], vec![1], vec![0, 1, 2, 3], vec![99]] {
        let request = BatchReadBlobsRequest {
            digests: stored.clone(),
            acceptable_compressors: acceptable,
            ..Default::default()
        };
        let response = node.cas.clone().batch_read_blobs(request).await.unwrap();
        let response = response.into_inner().responses.remove(0);
        assert_eq!(response.compressor, Compressor::Identity as i32);
        assert_eq!(response.data, blob);
    }
}

#[tokio::test]
async fn an_empty_batch_gets_an_empty_response() {
    let node = own_node(&[]).await;
    assert_eq!(update(&node, Vec::new()).await.unwrap(), []);
    assert_eq!(read(&node, Vec::new()).await.unwrap(), []);
}

#[tokio::test]
async fn a_blob_above_the_size_limit_is_refused() {
    let node = own_node(&[("STORE__BLOB_BYTES_MAX", "1MiB")]).await;
    let (largest, larger) =
        (random_bytes("largest", 1 << 20), random_bytes("larger", (1 << 20) + 1));
    let responses = update(&node, vec![upload(&largest), upload(&larger)]).await.unwrap();
    assert_eq!(responses[0].1.code, 0, "{}", responses[0].1.message);
    assert_eq!(responses[1].1.code, Code::InvalidArgument as i32);
    assert_eq!(node.find_missing(vec![digest(&larger)]).await.unwrap().len(), 1);
}
