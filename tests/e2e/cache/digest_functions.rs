//! Tests of BLAKE3 beside SHA-256: the same content has a digest by each, and neither answers for
//! the other.

use crate::cache::byte_stream_write::messages;
use bytes::Bytes;
use prost::Message;
use proto::{
    bytestream::QueryWriteStatusRequest,
    reapi::{
        Action, ActionResult, BatchReadBlobsRequest, Command, Digest, Directory, ExecuteRequest,
        FileNode, GetActionResultRequest, GetTreeRequest, SymlinkNode, Tree,
        UpdateActionResultRequest, digest_function::Value as Function,
    },
};
use ringforge_tests::{
    client::{Client, assert_refused, blob_name, digest_by},
    connected_node::own_node,
    random_bytes, require_root,
};
use tonic::{Code, Status};

/// Each function, and the other one.
const FUNCTIONS: [[Function; 2]; 2] =
    [[Function::Sha256, Function::Blake3], [Function::Blake3, Function::Sha256]];

/// The calls that look for something by its digest.
const LOOKUPS: [&str; 6] = [
    "FindMissingBlobs",
    "BatchReadBlobs",
    "Read",
    "QueryWriteStatus",
    "GetTree",
    "GetActionResult",
];

/// Whether a node has what this digest names.
async fn is_found(client: &Client, lookup: &str, function: Function, digest: &Digest) -> bool {
    let (digest, digest_function) = (digest.clone(), function as i32);
    let name = blob_name(function, &digest);
    match lookup {
        "FindMissingBlobs" => {
            client.find_missing_by(function, vec![digest]).await.unwrap().is_empty()
        }
        "BatchReadBlobs" => {
            let digests = vec![digest];
            let request = BatchReadBlobsRequest { digests, digest_function, ..Default::default() };
            let answer = client.cas.clone().batch_read_blobs(request).await.unwrap().into_inner();
            answer.responses[0].status.as_ref().is_none_or(|status| status.code == 0)
        }
        "Read" => client.read_range(&name, 0, 0).await.is_ok(),
        "QueryWriteStatus" => {
            let request = QueryWriteStatusRequest { resource_name: format!("uploads/u/{name}") };
            let answer = client.byte_stream.clone().query_write_status(request).await;
            answer.is_ok_and(|answer| answer.get_ref().complete)
        }
        "GetTree" => {
            let root_digest = Some(digest);
            let request = GetTreeRequest { root_digest, digest_function, ..Default::default() };
            let read =
                async { client.cas.clone().get_tree(request).await?.get_mut().message().await };
            read.await.is_ok()
        }
        "GetActionResult" => {
            let action_digest = Some(digest);
            let request =
                GetActionResultRequest { action_digest, digest_function, ..Default::default() };
            client.action_cache.clone().get_action_result(request).await.is_ok()
        }
        _ => unreachable!("{lookup}"),
    }
}

/// Stores content, and a result of the action with its digest.
async fn store(client: &Client, function: Function, content: &Bytes) {
    let digest = client.put_by(function, [content.clone()]).await.remove(0);
    let request = UpdateActionResultRequest {
        action_digest: Some(digest),
        action_result: Some(ActionResult { exit_code: 1, ..Default::default() }),
        digest_function: function as i32,
        ..Default::default()
    };
    client.action_cache.clone().update_action_result(request).await.unwrap();
}

#[tokio::test]
async fn neither_digest_function_answers_for_the_other() {
    let node = own_node(&[]).await;
    for [own, other] in FUNCTIONS {
        // A directory that refers to no blob is the same for both.
        let name = format!("{own:?}");
        let link = SymlinkNode { name, target: "nowhere".to_owned(), ..Default::default() };
        let content = Directory { symlinks: vec![link], ..Default::default() }.encode_to_vec();
        let content = Bytes::from(content);
        let by = |function| digest_by(function, &content);
        store(&node, own, &content).await;
        for lookup in LOOKUPS {
            assert!(is_found(&node, lookup, own, &by(own)).await, "{lookup} {own:?}");
            for (function, digest) in [(other, by(other)), (other, by(own)), (own, by(other))] {
                let found = is_found(&node, lookup, function, &digest).await;
                assert!(!found, "{lookup} {function:?} after {own:?}");
            }
        }
        store(&node, other, &content).await;
        for lookup in LOOKUPS {
            for function in [own, other] {
                let found = is_found(&node, lookup, function, &by(function)).await;
                assert!(found, "{lookup} {function:?}");
            }
        }
    }
}

#[tokio::test]
async fn uploads_have_to_match_the_digest_function_in_their_name() {
    let node = own_node(&[]).await;
    let write = async |name: &str, sent: &Bytes| -> Result<i64, Status> {
        node.write(messages(&format!("uploads/u/{name}"), sent, 1 << 20)).await
    };
    for [function, other] in FUNCTIONS {
        // In memory, and in a file of its own.
        for size in [100, 2 << 20] {
            for kind in ["blobs", "compressed-blobs/zstd"] {
                let blob = random_bytes(&format!("{function:?} {kind}"), size);
                let pack = |blob: &Bytes| match kind {
                    "blobs" => blob.clone(),
                    _ => zstd::encode_all(&**blob, 1).unwrap().into(),
                };
                let name = |digest| blob_name(function, &digest).replacen("blobs", kind, 1);
                let wrong = write(&name(digest_by(other, &blob)), &pack(&blob)).await;
                assert_refused(wrong, Code::InvalidArgument, &format!("{function:?} {kind}"));
                let good = digest_by(function, &blob);
                write(&name(good.clone()), &pack(&blob)).await.unwrap();
                assert!(
                    node.read_by(function, &good).await.unwrap() == blob,
                    "{function:?} {kind}"
                );
                let read = node.read_range(&name(good), 0, 0).await.unwrap();
                let read =
                    if kind == "blobs" { read } else { zstd::decode_all(&*read).unwrap().into() };
                assert!(read == blob, "{function:?} {kind}");
            }
        }
    }
}

#[tokio::test]
async fn an_action_and_its_results_have_the_same_digest_function() {
    require_root!();
    let node = own_node(&[]).await;
    let function = Function::Blake3;
    let by_blake3 = |blob: &[u8]| Some(digest_by(function, blob));
    let input =
        FileNode { name: "in".to_owned(), digest: by_blake3(b"input\n"), ..Default::default() };
    let inputs = Directory { files: vec![input], ..Default::default() };
    let script = "cat in; cp in out; mkdir -p tree/below; echo deep > tree/below/file";
    let command = Command {
        arguments: ["/bin/sh", "-ec", script].map(str::to_owned).to_vec(),
        output_paths: ["out", "tree"].map(str::to_owned).to_vec(),
        ..Default::default()
    };
    let action = Action {
        command_digest: by_blake3(&command.encode_to_vec()),
        input_root_digest: by_blake3(&inputs.encode_to_vec()),
        ..Default::default()
    };
    let action_digest = by_blake3(&action.encode_to_vec());
    let digest_function = function as i32;
    let request = ExecuteRequest { action_digest, digest_function, ..Default::default() };
    let blobs = [action.encode_to_vec(), command.encode_to_vec(), inputs.encode_to_vec()];
    node.put_by(function, blobs.map(Bytes::from)).await;
    let status = node.execute_status(request.clone()).await;
    assert_eq!(status.code, Code::FailedPrecondition as i32, "{status:?}");
    let missing = blob_name(function, &digest_by(function, b"input\n"));
    let details = String::from_utf8_lossy(&status.details[0].value).into_owned();
    assert!(details.contains(&missing), "clients learn what to upload: {details}");

    node.put_by(function, [Bytes::from_static(b"input\n")]).await;
    for cached in [false, true] {
        let response = node.execute(request.clone()).await.unwrap();
        assert_eq!(response.cached_result, cached, "{response:?}");
        let result = response.result.unwrap();
        assert_eq!(result.output_files[0].digest, by_blake3(b"input\n"));
        assert_eq!(result.stdout_digest, by_blake3(b"input\n"));
        let tree = result.output_directories[0].tree_digest.clone().unwrap();
        let tree = Tree::decode(node.read_by(function, &tree).await.unwrap()).unwrap();
        let below = &tree.children[0];
        assert_eq!(tree.root.unwrap().directories[0].digest, by_blake3(&below.encode_to_vec()));
        assert_eq!(below.files[0].digest, by_blake3(b"deep\n"));
        assert_eq!(node.read_by(function, &by_blake3(b"deep\n").unwrap()).await.unwrap(), "deep\n");
    }
}
