//! Tests of large blobs as lists of chunks: SplitBlob and SpliceBlob, GetChunkMapping and
//! RegisterChunkMapping.

use crate::cache::byte_stream_write::{messages, read_name};
use prost::Message;
use proto::{
    reapi::{
        Digest, GetChunkMappingRequest, RegisterChunkMappingRequest, SpliceBlobRequest,
        SplitBlobRequest, SplitBlobResponse, chunking_function::Value as Chunking,
        digest_function::Value as Function,
    },
    rpc,
};
use ringforge_tests::{
    client::{Client, assert_refused, blob_name, digest, digest_by, status_to_proto},
    connected_node::own_node,
    eventually, random_bytes,
};
use tonic::{Code, Status};

async fn split(
    client: &Client,
    function: Function,
    blob: &Digest,
    chunking: Chunking,
) -> Result<SplitBlobResponse, Status> {
    let request = SplitBlobRequest {
        blob_digest: Some(blob.clone()),
        digest_function: function as i32,
        chunking_function: chunking as i32,
        ..Default::default()
    };
    Ok(client.cas.clone().split_blob(request).await?.into_inner())
}

async fn splice(
    client: &Client,
    function: Function,
    blob: &Digest,
    list: &SplitBlobResponse,
) -> Result<Digest, Status> {
    let request = SpliceBlobRequest {
        blob_digest: Some(blob.clone()),
        chunk_digests: list.chunk_digests.clone(),
        digest_function: function as i32,
        chunking_function: list.chunking_function,
        ..Default::default()
    };
    let response = client.cas.clone().splice_blob(request).await?.into_inner();
    Ok(response.blob_digest.unwrap())
}

/// The same by GetChunkMapping, as the message of SplitBlob.
async fn get_mapping(
    client: &Client,
    function: Function,
    blob: &Digest,
    chunking: Chunking,
) -> Result<SplitBlobResponse, Status> {
    let request = GetChunkMappingRequest {
        blob_digest: Some(blob.clone()),
        digest_function: function as i32,
        chunking_function: chunking as i32,
        ..Default::default()
    };
    let mut messages = client.cas.clone().get_chunk_mapping(request).await?.into_inner();
    let mut list = SplitBlobResponse::default();
    while let Some(mut message) = messages.message().await? {
        list.chunk_digests.append(&mut message.chunk_digests);
        list.chunking_function = list.chunking_function.max(message.chunking_function);
    }
    Ok(list)
}

/// The same by RegisterChunkMapping, one chunk a message. Only the first says what it is about.
async fn register_mapping(
    client: &Client,
    function: Function,
    blob: &Digest,
    list: &SplitBlobResponse,
) -> Result<Digest, Status> {
    let first = RegisterChunkMappingRequest {
        blob_digest: Some(blob.clone()),
        digest_function: function as i32,
        chunking_function: list.chunking_function,
        ..Default::default()
    };
    let others = list.chunk_digests.clone().into_iter().map(|chunk| RegisterChunkMappingRequest {
        instance_name: "ignored".to_owned(),
        blob_digest: Some(digest(b"ignored")),
        chunk_digests: vec![chunk],
        ..Default::default()
    });
    let requests = tokio_stream::iter([first].into_iter().chain(others).collect::<Vec<_>>());
    let response = client.cas.clone().register_chunk_mapping(requests).await?.into_inner();
    Ok(response.blob_digest.unwrap())
}

#[tokio::test]
async fn a_mapping_is_streamed() {
    let (first, second) = (own_node(&[]).await, own_node(&[("EXECUTION__ENABLED", "false")]).await);
    let (function, chunking) = (Function::Sha256, Chunking::RepMaxCdc);
    let blob = random_bytes("a streamed mapping", 1_100_000);
    let whole = digest(&blob);
    let missing = get_mapping(&first, function, &whole, chunking).await;
    assert_refused(missing, Code::NotFound, "a blob that nobody has stored");
    first.put([blob.clone()]).await;
    let list = get_mapping(&first, function, &whole, chunking).await.unwrap();
    assert!(list.chunk_digests.len() > 1);
    assert_eq!(split(&first, function, &whole, chunking).await.unwrap(), list);

    let refused = register_mapping(&second, function, &whole, &list).await;
    assert_refused(refused, Code::NotFound, "chunks that nobody has stored");
    for chunk in &list.chunk_digests {
        second.put([first.read(chunk).await.unwrap()]).await;
    }
    assert_eq!(register_mapping(&second, function, &whole, &list).await.unwrap(), whole);
    assert!(second.read(&whole).await.unwrap() == blob);
    assert_eq!(get_mapping(&second, function, &whole, chunking).await.unwrap(), list);

    let nothing = tokio_stream::empty::<RegisterChunkMappingRequest>();
    let refused = second.cas.clone().register_chunk_mapping(nothing).await;
    assert_refused(refused, Code::InvalidArgument, "a request without a message");
}

#[tokio::test]
async fn a_blob_is_split_on_one_node_and_spliced_on_another() {
    let (first, second) = (own_node(&[]).await, own_node(&[("EXECUTION__ENABLED", "false")]).await);
    for (function, chunking, chunk_bytes_max) in [
        (Function::Sha256, Chunking::FastCdc2020, 2 << 20),
        (Function::Blake3, Chunking::RepMaxCdc, (512 << 10) - 1),
    ] {
        let blob = random_bytes(&format!("chunks {chunking:?}"), chunk_bytes_max as usize + 99_999);
        let whole = digest_by(function, &blob);
        let missing = split(&first, function, &whole, chunking).await;
        assert_refused(missing, Code::NotFound, "a blob that nobody has stored");
        let name = format!("uploads/u/{}", blob_name(function, &whole));
        first.write(messages(&name, &blob, 1 << 20)).await.unwrap();
        let list = split(&first, function, &whole, chunking).await.unwrap();
        assert!(list.chunk_digests.len() > 1);
        assert!(list.chunk_digests.iter().all(|chunk| chunk.size_bytes <= chunk_bytes_max));
        assert_eq!(list.chunking_function, chunking as i32);
        for again in [chunking, Chunking::Unknown] {
            assert_eq!(split(&first, function, &whole, again).await.unwrap(), list);
        }

        let mut chunks = Vec::new();
        for chunk in &list.chunk_digests {
            chunks.push(first.read_by(function, chunk).await.unwrap());
        }
        assert!(chunks.concat() == blob);
        let last = chunks.pop().unwrap();
        for chunk in chunks {
            second.put_by(function, [chunk]).await;
        }
        let refused = splice(&second, function, &whole, &list).await.unwrap_err();
        assert_eq!(refused.code(), Code::NotFound, "{refused:?}");
        let details = status_to_proto(&refused).details;
        let failure = rpc::PreconditionFailure::decode(&*details[0].value).unwrap();
        let subjects: Vec<_> = failure.violations.into_iter().map(|one| one.subject).collect();
        assert_eq!(subjects, [blob_name(function, &digest_by(function, &last))]);

        second.put_by(function, [last]).await;
        let mut swapped = list.clone();
        swapped.chunk_digests.swap(0, 1);
        let mut short = list.clone();
        short.chunk_digests.pop();
        for wrong in [swapped, short] {
            let refused = splice(&second, function, &whole, &wrong).await;
            assert_refused(refused, Code::InvalidArgument, "chunks of another blob");
            let missing = second.find_missing_by(function, vec![whole.clone()]).await.unwrap();
            assert_eq!(missing, std::slice::from_ref(&whole));
        }
        for _ in 0..2 {
            assert_eq!(splice(&second, function, &whole, &list).await.unwrap(), whole);
        }
        assert!(second.read_by(function, &whole).await.unwrap() == blob);
        assert_eq!(split(&second, function, &whole, chunking).await.unwrap(), list);
    }
}

#[tokio::test]
async fn a_blob_that_lies_as_chunks_alone_is_read_as_before() {
    let settings = [("STORE__LEASE", "1s"), ("STORE__COMPRESS_BYTES_PER_SECOND", "1GiB")];
    let node = own_node(&settings).await;
    let blob = random_bytes("chunks alone", 2_500_000);
    let whole = node.put([blob.clone()]).await.remove(0);
    let list = split(&node, Function::Sha256, &whole, Chunking::RepMaxCdc).await.unwrap();
    let file = node.process.directory().join("store/cas");
    let file = file.join(&whole.hash[..2]).join(&whole.hash);
    eventually("its copy is removed", async || !file.exists()).await;
    assert_eq!(node.find_missing(vec![whole.clone()]).await.unwrap(), []);
    assert_eq!(split(&node, Function::Sha256, &whole, Chunking::RepMaxCdc).await.unwrap(), list);
    let part = node.read_range(&read_name(&whole), 1_000_000, 1_200_000).await.unwrap();
    assert!(part == blob[1_000_000..2_200_000]);
    assert!(node.read(&whole).await.unwrap() == blob);
}

#[tokio::test]
async fn a_small_blob_is_one_chunk() {
    let node = own_node(&[]).await;
    let blob = random_bytes("one chunk", 100_000);
    node.put([blob.clone()]).await;
    for (blob, count) in [(&blob[..], 1), (b"", 0)] {
        let whole = digest(blob);
        for (asked, used) in [
            (Chunking::Unknown, Chunking::FastCdc2020),
            (Chunking::FastCdc2020, Chunking::FastCdc2020),
            (Chunking::RepMaxCdc, Chunking::RepMaxCdc),
        ] {
            let list = split(&node, Function::Unknown, &whole, asked).await.unwrap();
            assert_eq!(list.chunk_digests, vec![whole.clone(); count]);
            assert_eq!(list.chunking_function, used as i32);
            assert_eq!(splice(&node, Function::Unknown, &whole, &list).await.unwrap(), whole);
        }
    }
}
