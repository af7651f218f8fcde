//! A request above a limit is refused with the name of the setting, and without much memory.

use bytes::Bytes;
use prost::Message;
use proto::reapi::{
    ActionResult, BatchReadBlobsRequest, Digest, Directory, GetTreeRequest, OutputDirectory,
    OutputFile, Tree, UpdateActionResultRequest,
};
use ringforge_tests::{
    action::{InputTree, Job},
    client::{assert_refused, digest, get_request},
    connected_node::own_node,
    random_bytes,
    raw_codec::call,
    require_root,
};
use std::{fs, time::Duration};
use tonic::{Code, Status};

const REAPI: &str = "/build.bazel.remote.execution.v2";

fn assert_names<T: std::fmt::Debug>(refused: Result<T, Status>, setting: &str) {
    let status = refused.expect_err(setting);
    assert!(status.message().contains(setting), "{setting}: {status:?}");
}

fn of_size(size_bytes: i64) -> Digest {
    Digest { size_bytes, ..digest(b"never uploaded") }
}

/// A chain of so many directories.
fn nested(depth: usize) -> InputTree {
    (1..depth)
        .fold(InputTree::new().file("f", "x"), |tree, _| InputTree::new().directory("d", tree))
}

fn with_tree(tree: Option<Digest>, root: Option<Digest>) -> ActionResult {
    let directory = OutputDirectory {
        path: "d".to_owned(),
        tree_digest: tree,
        root_directory_digest: root,
        ..Default::default()
    };
    ActionResult { output_directories: vec![directory], ..Default::default() }
}

#[tokio::test]
async fn limits_of_requests_name_their_settings() {
    let node = own_node(&[
        ("SERVER__MESSAGE_BYTES_MAX", "128KiB"),
        ("SERVER__BATCH_BYTES_MAX", "64KiB"),
        ("SERVER__FIND_MISSING_DIGESTS_MAX", "10"),
        ("LIMITS__TREE_BYTES_MAX", "1MiB"),
        ("LIMITS__TREE_DIRECTORIES_MAX", "3"),
    ])
    .await;
    for method in [
        "ContentAddressableStorage/FindMissingBlobs",
        "ContentAddressableStorage/SpliceBlob",
        "ActionCache/UpdateActionResult",
        "Execution/Execute",
    ] {
        let refused = call(&node.channel, &format!("{REAPI}.{method}"), &[0; 200_000]).await;
        assert_names(refused, "server.message_bytes_max");
    }
    assert_names(node.find_missing(vec![of_size(1); 11]).await, "server.find_missing_digests_max");
    for (digests, setting) in [
        (vec![of_size(1); 11], "server.find_missing_digests_max"),
        (vec![of_size(70_000)], "server.batch_bytes_max"),
    ] {
        let request = BatchReadBlobsRequest { digests, ..Default::default() };
        assert_names(node.cas.clone().batch_read_blobs(request).await, setting);
    }
    let deep = nested(5);
    node.put(deep.blobs.iter().cloned().chain([deep.encoded()])).await;
    for (root, setting) in [
        (deep.digest(), "limits.tree_directories_max"),
        (of_size(2 << 20), "limits.tree_bytes_max"),
    ] {
        let request = GetTreeRequest { root_digest: Some(root), ..Default::default() };
        assert_names(node.cas.clone().get_tree(request).await.map(drop), setting);
    }
}

#[tokio::test]
async fn a_result_that_can_never_be_a_hit_is_refused_and_replaces_nothing() {
    let node = own_node(&[
        ("STORE__BLOB_BYTES_MAX", "4MiB"),
        ("LIMITS__TREE_BYTES_MAX", "1MiB"),
        ("LIMITS__TREE_DIRECTORIES_MAX", "3"),
    ])
    .await;
    let action = digest(b"an action");
    let earlier = ActionResult { exit_code: 7, ..Default::default() };
    node.update_result("", &action, earlier.clone()).await.unwrap();
    let wide = Tree { root: None, children: vec![Directory::default(); 4] };
    let (wide, deep) = (node.put_message(&wide).await, nested(7));
    node.put(deep.blobs.iter().cloned().chain([deep.encoded()])).await;
    let malformed = node.put([Bytes::from_static(b"\xff no tree")]).await.pop();
    let file =
        OutputFile { path: "f".into(), digest: Some(of_size(5 << 20)), ..Default::default() };
    for (result, cause) in [
        (with_tree(Some(of_size(2 << 20)), None), "limits.tree_bytes_max"),
        (with_tree(Some(wide), None), "limits.tree_directories_max"),
        (with_tree(None, Some(deep.digest())), "limits.tree_directories_max"),
        (with_tree(malformed, None), "not a valid description"),
        (ActionResult { output_files: vec![file], ..Default::default() }, "store.blob_bytes_max"),
    ] {
        let refused = node.update_result("", &action, result).await;
        assert_refused(refused.clone(), Code::InvalidArgument, cause);
        assert_names(refused, cause);
    }
    let found =
        node.action_cache.clone().get_action_result(get_request(action.clone())).await.unwrap();
    assert_eq!(found.into_inner(), earlier);
    let incomplete = with_tree(Some(of_size(100)), None);
    node.update_result("", &action, incomplete).await.expect("the tree may still come");
}

#[tokio::test]
async fn limits_of_actions_name_their_settings() {
    require_root!();
    let node = own_node(&[
        ("EXECUTION__INPUT_FILES_MAX", "20"),
        ("EXECUTION__INPUT_BYTES_MAX", "1MiB"),
        ("EXECUTION__OUTPUT_FILES_MAX", "2"),
        ("LIMITS__TREE_DIRECTORIES_MAX", "3"),
    ])
    .await;
    let many = (0..21).fold(InputTree::new(), |tree, n| tree.file(&format!("{n:02}"), "x"));
    let large = InputTree::new().file("f", random_bytes("a large input", 2 << 20));
    let job = || Job::shell("mkdir -p d; touch d/a d/b d/c");
    for (job, setting) in [
        (job().timeout(Duration::from_secs(100 * 3600)), "execution.timeout_max"),
        (job().inputs(many), "execution.input_files_max"),
        (job().inputs(large), "execution.input_bytes_max"),
        (job().inputs(nested(5)), "limits.tree_directories_max"),
        (job().outputs(&["a", "b", "c"]), "execution.output_files_max"),
        (job().outputs(&["d"]), "execution.output_files_max"),
    ] {
        node.put(job.blobs()).await;
        let status = node.execute_status(job.request()).await;
        assert!(status.message.contains(setting), "{setting}: {status:?}");
    }
    let deep = Job::shell("mkdir -p d/1/2/3/4/5").outputs(&["d"]);
    let node = own_node(&[("LIMITS__TREE_DIRECTORIES_MAX", "3")]).await;
    let response = node.run(&deep).await;
    assert_eq!(response.result.unwrap().output_directories.len(), 1);
    assert!(response.message.contains("not cached"), "{}", response.message);
    assert!(response.message.contains("limits.tree_directories_max"), "{}", response.message);
}

/// Each message has 3 MB of empty elements, which decoded would take hundreds of megabytes.
#[tokio::test]
async fn messages_of_empty_elements_are_refused_before_they_are_decoded() {
    let node = own_node(&[]).await;
    let peak_memory = || {
        let status = fs::read_to_string(format!("/proc/{}/status", node.process.pid()));
        let status = status.unwrap();
        let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap();
        line.trim().trim_end_matches(" kB").parse::<u64>().unwrap() << 10
    };
    let before = peak_memory();
    let empty_elements = b"\x12\x00".repeat(1_500_000);
    let action_digest = Some(digest(b"an action"));
    let mut update =
        UpdateActionResultRequest { action_digest, ..Default::default() }.encode_to_vec();
    prost::encoding::bytes::encode(3, &empty_elements, &mut update);
    for (method, message) in [
        ("ActionCache/UpdateActionResult", update),
        ("ContentAddressableStorage/SpliceBlob", b"\x1a\x00".repeat(2_000_000)),
        ("ActionCache/GetActionResult", b"\x2a\x00".repeat(3_000_000)),
    ] {
        assert_names(call(&node.channel, &format!("{REAPI}.{method}"), &message).await, "elements");
    }
    let tree = node.put([empty_elements.into()]).await.pop();
    let refused = node.update_result("", &digest(b"an action"), with_tree(tree, None)).await;
    assert_names(refused, "not a valid description");
    let growth = peak_memory() - before;
    assert!(growth < 100 << 20, "{} MiB", growth >> 20);
}
