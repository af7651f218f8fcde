//! A bazel-remote in front of the node (`--grpc_proxy.url`) passes on what its own clients write
//! and read. It leaves out offsets and `finish_write`, and knows actions and some blobs by their
//! hash alone.

use crate::cache::byte_stream_write::write_name;
use bytes::Bytes;
use prost::Message;
use proto::{
    asset::{FetchBlobRequest, FetchBlobResponse, Qualifier, fetch_client::FetchClient},
    bytestream::WriteRequest,
    reapi::{ActionResult, Digest, ExecutedActionMetadata, OutputFile},
};
use ringforge_tests::{
    client::{Client, digest, get_request},
    connected_node::own_node,
    random_bytes,
};
use tonic::{Code, Status};

/// Bytes of one message.
const PIECE_BYTES: usize = 2 << 20;

/// Sends bytes as bazel-remote does: the name in the first message, no offsets, and no end.
async fn write(client: &Client, name: &str, bytes: &Bytes) -> Result<i64, Status> {
    let pieces = bytes.chunks(PIECE_BYTES).enumerate().map(|(at, piece)| WriteRequest {
        resource_name: if at == 0 { name.to_owned() } else { String::new() },
        data: bytes.slice_ref(piece),
        ..WriteRequest::default()
    });
    client.write(pieces.collect()).await
}

/// A blob as bazel-remote stores and sends it with `--storage_mode=zstd`: a skippable frame with
/// the offsets of its parts, then each MiB as a frame of its own.
fn compressed_file(blob: &[u8]) -> Bytes {
    let frames: Vec<Vec<u8>> =
        blob.chunks(1 << 20).map(|part| zstd::bulk::compress(part, 1).unwrap()).collect();
    let offsets = 8 * (u32::try_from(frames.len()).unwrap() + 1);
    let mut file = 0x184d_2a50_u32.to_le_bytes().to_vec();
    file.extend_from_slice(&(8 + 1 + 4 + 8 + offsets).to_le_bytes());
    file.resize(file.len() + 21 + offsets as usize, 7);
    file.extend(frames.concat());
    file.into()
}

#[tokio::test]
async fn uploads_without_offsets_and_without_an_end_are_kept() {
    let node = own_node(&[]).await;
    for size in [1, 1000, 65_537, PIECE_BYTES, 5 << 20] {
        let blob = random_bytes("passed on", size);
        let digest = digest(&blob);
        let committed = write(&node, &write_name("edge", &digest), &blob).await.unwrap();
        assert_eq!(committed, digest.size_bytes);
        assert_eq!(node.find_missing(vec![digest.clone()]).await.unwrap(), []);
        assert!(node.read(&digest).await.unwrap() == blob, "{size}");
    }
}

#[tokio::test]
async fn its_compressed_files_are_taken_as_they_are() {
    let node = own_node(&[]).await;
    for size in [100, 3_000_000, 9_000_000] {
        // Compresses to about half.
        let blob = random_bytes("compressed file", size / 2);
        let blob = Bytes::from([&blob[..], &vec![0; size / 2]].concat());
        let digest = digest(&blob);
        let name = write_name("edge", &digest).replace("/blobs/", "/compressed-blobs/zstd/");
        write(&node, &name, &compressed_file(&blob)).await.unwrap();
        assert!(node.read(&digest).await.unwrap() == blob, "{size}");
    }
}

#[tokio::test]
async fn an_incomplete_upload_is_not_confirmed_as_a_whole() {
    let node = own_node(&[]).await;
    let blob = random_bytes("cut off", 5 << 20);
    let digest = digest(&blob);
    let committed = write(&node, &write_name("cut", &digest), &blob.slice(..3 << 20)).await;
    assert!(committed.unwrap() < digest.size_bytes);
    assert_eq!(node.find_missing(vec![digest.clone()]).await.unwrap().len(), 1);
    let longer = Bytes::from([&blob[..], b"x"].concat());
    let refused = write(&node, &write_name("longer", &digest), &longer).await.unwrap_err();
    assert_eq!(refused.code(), Code::InvalidArgument);
    assert_eq!(node.find_missing(vec![digest]).await.unwrap().len(), 1);
}

async fn get(client: &Client, action: Digest) -> Result<ActionResult, Status> {
    let request = get_request(action);
    Ok(client.action_cache.clone().get_action_result(request).await?.into_inner())
}

fn result_of(output: &Bytes) -> ActionResult {
    let worker = "a worker".to_owned();
    ActionResult {
        output_files: vec![OutputFile {
            path: "out".to_owned(),
            digest: Some(digest(output)),
            ..OutputFile::default()
        }],
        execution_metadata: Some(ExecutedActionMetadata { worker, ..Default::default() }),
        ..ActionResult::default()
    }
}

/// It stores a result under the hash of the action and the size of the result, and asks for it with
/// a size of -1. Its own clients know the action's size.
#[tokio::test]
async fn its_results_are_found_by_every_client() {
    let node = own_node(&[]).await;
    let output = random_bytes("output of an action", 500);
    node.put([output.clone()]).await;
    let result = result_of(&output);
    for (case, is_stored) in [("action alone", false), ("action and its blob", true)] {
        let action = Bytes::from(case);
        if is_stored {
            node.put([action.clone()]).await;
        }
        let action = digest(&action);
        let size_bytes = i64::try_from(result.encoded_len()).unwrap();
        node.update_result("", &Digest { size_bytes, ..action.clone() }, result.clone())
            .await
            .unwrap();
        for size_bytes in [-1, action.size_bytes] {
            let found = get(&node, Digest { size_bytes, ..action.clone() }).await;
            assert_eq!(found.unwrap(), result, "{case}: {size_bytes}");
        }
    }
    let absent = Digest { size_bytes: -1, ..digest(b"no such action") };
    assert_eq!(get(&node, absent).await.unwrap_err().code(), Code::NotFound);
}

#[tokio::test]
async fn a_result_has_one_size_of_its_action() {
    let node = own_node(&[]).await;
    let result = result_of(&Bytes::new());
    let [alone, stored] = [&b"an action alone"[..], b"a stored action"].map(digest);
    node.update_result("", &alone, result.clone()).await.unwrap();
    let wrong = |digest: &Digest| Digest { size_bytes: digest.size_bytes + 1, ..digest.clone() };
    assert_eq!(get(&node, wrong(&alone)).await.unwrap_err().code(), Code::NotFound);
    assert_eq!(get(&node, alone).await.unwrap(), result);
    node.put([Bytes::from_static(b"a stored action")]).await;
    let refused = node.update_result("", &wrong(&stored), result.clone()).await.unwrap_err();
    assert_eq!(refused.code(), Code::InvalidArgument);
    node.update_result("", &stored, result.clone()).await.unwrap();
    assert_eq!(get(&node, stored).await.unwrap(), result);
}

async fn fetch(client: &Client, name: &str, value: &str) -> Result<FetchBlobResponse, Status> {
    let qualifier =
        |name: &str, value: &str| Qualifier { name: name.to_owned(), value: value.to_owned() };
    // Bazel sends an id with most checksums.
    let qualifiers = vec![qualifier(name, value), qualifier("bazel.canonical_id", "any")];
    let request = FetchBlobRequest { qualifiers, ..Default::default() };
    let mut assets = FetchClient::new(client.channel.clone());
    Ok(assets.fetch_blob(request).await?.into_inner())
}

/// It looks up blobs whose size it does not know in the Remote Asset API.
#[tokio::test]
async fn blobs_are_found_by_their_checksum() {
    use base64::{Engine, engine::general_purpose::STANDARD};
    use sha2::Digest as _;
    let node = own_node(&[]).await;
    let blob = random_bytes("by checksum", 5000);
    let checksum = |blob: &[u8]| format!("sha256-{}", STANDARD.encode(sha2::Sha256::digest(blob)));
    node.put([blob.clone()]).await;
    let found = fetch(&node, "checksum.sri", &checksum(&blob)).await.unwrap();
    assert_eq!(found.status.unwrap_or_default().code, 0);
    assert_eq!(found.blob_digest, Some(digest(&blob)));
    for (name, value) in [
        ("checksum.sri", checksum(b"absent")),
        ("checksum.sri", "sha512-AAAA".to_owned()),
        ("checksum.sri", "sha256-!".to_owned()),
        ("resource_type", "application/x-git".to_owned()),
    ] {
        let absent = fetch(&node, name, &value).await.unwrap();
        assert_eq!(absent.status.unwrap().code, Code::NotFound as i32, "{name} {value}");
        assert_eq!(absent.blob_digest, None);
    }
}
