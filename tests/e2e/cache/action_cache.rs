//! Tests of the ActionCache: a result is returned only while all blobs in it are present.

use bytes::Bytes;
use prost::Message;
use proto::reapi::{
    ActionResult, Digest, Directory, ExecutedActionMetadata, FileNode, GetActionResultRequest,
    OutputDirectory, OutputFile, OutputSymlink, Tree, UpdateActionResultRequest,
};
use ringforge_tests::{
    action::{InputTree, Job},
    client::{Client, assert_refused, digest, get_request, update_request},
    connected_node::own_node,
    random_bytes, raw_codec,
};
use tonic::{Code, Status};

async fn put(
    client: &Client,
    action: &Digest,
    result: ActionResult,
) -> Result<ActionResult, Status> {
    let request = update_request(action.clone(), result);
    Ok(client.action_cache.clone().update_action_result(request).await?.into_inner())
}

async fn get(client: &Client, action: &Digest) -> Result<ActionResult, Status> {
    let request = get_request(action.clone());
    Ok(client.action_cache.clone().get_action_result(request).await?.into_inner())
}

fn file(path: &str, blob: &[u8]) -> OutputFile {
    OutputFile { path: path.to_owned(), digest: Some(digest(blob)), ..Default::default() }
}

fn output_directory(path: &str, tree: &Tree) -> OutputDirectory {
    let tree_digest = Some(digest(&tree.encode_to_vec()));
    OutputDirectory { path: path.to_owned(), tree_digest, ..Default::default() }
}

#[tokio::test]
async fn a_stored_result_is_returned_unchanged() {
    let node = own_node(&[]).await;
    let blobs =
        [random_bytes("output", 100), random_bytes("stdout", 10), random_bytes("stderr", 10)];
    node.put(blobs.clone()).await;
    let action = digest(b"comes back");
    let link =
        OutputSymlink { path: "l".to_owned(), target: "../t".to_owned(), ..Default::default() };
    let worker = "some worker".to_owned();
    let result = ActionResult {
        output_files: vec![OutputFile { is_executable: true, ..file("a/b", &blobs[0]) }],
        output_symlinks: vec![link],
        exit_code: 0,
        stdout_digest: Some(digest(&blobs[1])),
        stderr_digest: Some(digest(&blobs[2])),
        execution_metadata: Some(ExecutedActionMetadata { worker, ..Default::default() }),
        ..Default::default()
    };
    assert_eq!(put(&node, &action, result.clone()).await.unwrap(), result);
    assert_eq!(get(&node, &action).await.unwrap(), result);
    // Replaced by another one, by the same one, and by the first one again.
    let other = ActionResult { exit_code: 9, ..result.clone() };
    for stored in [&other, &other, &result] {
        put(&node, &action, stored.clone()).await.unwrap();
        assert_eq!(get(&node, &action).await.unwrap(), *stored);
    }
}

/// The node returns a result in the bytes in which it was stored. What it notes beside them stays
/// there.
#[tokio::test]
async fn a_result_is_sent_without_the_notes_of_the_node() {
    let node = own_node(&[]).await;
    for length in [0, 10, 50_000] {
        let action = digest(format!("in {length} bytes").as_bytes());
        let stdout_raw = random_bytes("printed", length);
        let result = ActionResult { stdout_raw, exit_code: 3, ..Default::default() };
        put(&node, &action, result.clone()).await.unwrap();
        let request = GetActionResultRequest {
            action_digest: Some(action),
            inline_stdout: true,
            inline_stderr: true,
            ..Default::default()
        };
        // The first request checks the result, and later ones rely on that.
        for _ in 0..3 {
            let method = "/build.bazel.remote.execution.v2.ActionCache/GetActionResult";
            let response = raw_codec::call(&node.channel, method, &request.encode_to_vec()).await;
            assert_eq!(response.unwrap(), result.encode_to_vec(), "{length}");
        }
    }
}

#[tokio::test]
async fn an_action_without_a_result_is_not_found() {
    let node = own_node(&[]).await;
    assert_refused(get(&node, &digest(b"no result")).await, Code::NotFound, "no result");
}

/// Clients of the HTTP cache know only the hash of an action.
#[tokio::test]
async fn results_are_found_by_the_hash_of_the_action_alone() {
    let node = own_node(&[]).await;
    let action = digest(b"another size");
    put(&node, &action, ActionResult { exit_code: 3, ..Default::default() }).await.unwrap();
    let size_unknown = Digest { size_bytes: -1, ..action };
    assert_eq!(get(&node, &size_unknown).await.unwrap().exit_code, 3);
}

#[tokio::test]
async fn an_empty_result_is_a_hit() {
    let node = own_node(&[]).await;
    let action = digest(b"empty result");
    put(&node, &action, ActionResult::default()).await.unwrap();
    assert_eq!(get(&node, &action).await.unwrap().exit_code, 0);
}

/// Results that refer to `blob` in every possible way, each with the other blobs that it needs.
fn results_with(blob: &Bytes) -> Vec<(&'static str, Vec<Bytes>, ActionResult)> {
    let name = digest(blob);
    let node = FileNode { name: "f".to_owned(), digest: Some(name.clone()), ..Default::default() };
    let directory = Directory { files: vec![node], ..Default::default() };
    let root = Tree { root: Some(directory.clone()), children: Vec::new() };
    let above = InputTree::new()
        .directory("below", InputTree { directory: directory.clone(), blobs: Vec::new() });
    let child = Tree { root: Some(above.directory), children: vec![directory] };
    let encoded = |tree: &Tree| Bytes::from(tree.encode_to_vec());
    let empty = ActionResult::default();
    let in_tree = |tree: &Tree| ActionResult {
        output_directories: vec![output_directory("d", tree)],
        ..Default::default()
    };
    vec![
        ("a file", vec![], ActionResult { output_files: vec![file("f", blob)], ..empty.clone() }),
        ("stdout", vec![], ActionResult { stdout_digest: Some(name.clone()), ..empty.clone() }),
        ("stderr", vec![], ActionResult { stderr_digest: Some(name), ..empty }),
        ("a file in the root of a tree", vec![encoded(&root)], in_tree(&root)),
        ("a file deep in a tree", vec![encoded(&child)], in_tree(&child)),
    ]
}

#[tokio::test]
async fn a_result_is_a_hit_only_if_all_its_blobs_are_present() {
    let node = own_node(&[]).await;
    for (n, _) in results_with(&Bytes::new()).iter().enumerate() {
        let blob = random_bytes(&format!("completes {n}"), 1000 + n * 40_000);
        let (what, others, result) = results_with(&blob).remove(n);
        let action = digest(format!("complete {n}").as_bytes());
        node.put(others).await;
        // The node may refuse an incomplete result, or store it without returning it.
        match put(&node, &action, result.clone()).await {
            Ok(_) => {}
            Err(refused) => {
                assert_eq!(refused.code(), Code::FailedPrecondition, "{what}");
                continue;
            }
        }
        assert_refused(get(&node, &action).await, Code::NotFound, what);
        node.put([blob]).await;
        assert_eq!(get(&node, &action).await.unwrap(), result, "{what}: all blobs are present");
        assert_eq!(get(&node, &action).await.unwrap(), result, "{what}: the second call");
    }
}

/// The format `DIRECTORY_ONLY`, in which each directory is a blob.
#[tokio::test]
async fn an_output_directory_may_be_named_by_its_root_alone() {
    let node = own_node(&[]).await;
    let blob = random_bytes("below a root", 2000);
    let below = InputTree::new().directory("e", InputTree::new().file("f", blob.clone()));
    let root = InputTree::new().directory("d", below);
    let directories = [root.encoded(), root.blobs[0].clone(), root.blobs[1].clone()];
    let output = OutputDirectory {
        path: "o".to_owned(),
        root_directory_digest: Some(root.digest()),
        ..Default::default()
    };
    let result = ActionResult { output_directories: vec![output], ..Default::default() };
    let action = digest(b"a root alone");
    for next in directories.into_iter().chain([blob]) {
        put(&node, &action, result.clone()).await.unwrap();
        assert_refused(get(&node, &action).await, Code::NotFound, "a blob is missing");
        node.put([next]).await;
    }
    assert_eq!(get(&node, &action).await.unwrap(), result);
}

/// recc uploads the results of commands that write beside their working directory.
#[tokio::test]
async fn an_output_may_lie_beside_the_working_directory_of_a_known_action() {
    let node = own_node(&[]).await;
    let blob = random_bytes("beside", 10);
    node.put([blob.clone()]).await;
    let at = |path| ActionResult { output_files: vec![file(path, &blob)], ..Default::default() };
    let job = Job::new(&["cc"]).working_directory("w").outputs(&["../b/o"]);
    assert_refused(put(&node, &job.digest(), at("../b/o")).await, Code::InvalidArgument, "unknown");
    node.put(job.blobs()).await;
    put(&node, &job.digest(), at("../b/o")).await.unwrap();
    assert_eq!(get(&node, &job.digest()).await.unwrap(), at("../b/o"));
    let above = put(&node, &job.digest(), at("../../b/o")).await;
    assert_refused(above, Code::InvalidArgument, "above the root");
}

#[tokio::test]
async fn a_result_is_no_hit_after_the_file_of_a_blob_is_lost() {
    let node = own_node(&[]).await;
    let blob = random_bytes("lost", 300_000);
    node.put([blob.clone()]).await;
    let action = digest(b"lost");
    let result = ActionResult { output_files: vec![file("f", &blob)], ..Default::default() };
    put(&node, &action, result).await.unwrap();
    assert!(get(&node, &action).await.is_ok());
    let Digest { hash, .. } = digest(&blob);
    let mut removed = 0;
    let prefixes = std::fs::read_dir(node.process.directory().join("store/cas")).unwrap();
    for entry in prefixes.flat_map(|prefix| std::fs::read_dir(prefix.unwrap().path()).unwrap()) {
        let path = entry.unwrap().path();
        if path.to_string_lossy().contains(&hash[2..]) {
            std::fs::remove_file(path).unwrap();
            removed += 1;
        }
    }
    assert!(removed > 0, "the blob has no file");
    assert_refused(node.read(&digest(&blob)).await, Code::NotFound, "a blob without its file");
    assert_eq!(node.find_missing(vec![digest(&blob)]).await.unwrap().len(), 1);
    assert_refused(get(&node, &action).await, Code::NotFound, "a result without its output");
    node.put([blob.clone()]).await;
    assert!(get(&node, &action).await.is_ok(), "the output was uploaded again");
    assert!(node.read(&digest(&blob)).await.unwrap() == blob);
}

#[tokio::test]
async fn a_result_with_a_missing_or_invalid_tree_is_no_hit() {
    let node = own_node(&[]).await;
    let tree = Tree { root: Some(Directory::default()), children: Vec::new() };
    let absent = Tree { children: vec![Directory::default(); 2], ..tree.clone() };
    let invalid = Bytes::from_static(b"\xff\xff not a Tree");
    node.put([invalid.clone()]).await;
    let mut directory = output_directory("d", &absent);
    let with =
        |directory| ActionResult { output_directories: vec![directory], ..Default::default() };
    let action = digest(b"tree absent");
    if put(&node, &action, with(directory.clone())).await.is_ok() {
        assert_refused(get(&node, &action).await, Code::NotFound, "a result without its tree");
        node.put([Bytes::from(absent.encode_to_vec())]).await;
        assert!(get(&node, &action).await.is_ok());
    }
    directory.tree_digest = Some(digest(&invalid));
    let action = digest(b"tree invalid");
    if put(&node, &action, with(directory)).await.is_ok() {
        assert_refused(get(&node, &action).await, Code::NotFound, "a result with an invalid tree");
    }
}

#[tokio::test]
async fn an_invalid_result_is_refused() {
    let node = own_node(&[]).await;
    let blob = random_bytes("never a hit", 10);
    node.put([blob.clone()]).await;
    let bad = Digest { hash: "../x".to_owned(), size_bytes: 1 };
    let no_digest = OutputFile { digest: None, ..file("f", &blob) };
    let bad_digest = OutputFile { digest: Some(bad.clone()), ..file("f", &blob) };
    let empty = ActionResult::default();
    let files = |files| ActionResult { output_files: files, ..Default::default() };
    let directory = OutputDirectory { path: "d".to_owned(), ..Default::default() };
    for (what, result) in [
        ("a file without a digest", files(vec![no_digest])),
        ("a file with a bad digest", files(vec![bad_digest])),
        ("an absolute path", files(vec![file("/etc/passwd", &blob)])),
        ("a file without a path", files(vec![file("", &blob)])),
        ("NUL in a path", files(vec![file("a\0b", &blob)])),
        ("a path outside the root", files(vec![file("../../etc/passwd", &blob)])),
        ("a path that leaves the root later", files(vec![file("a/../../b", &blob)])),
        ("a bad stdout", ActionResult { stdout_digest: Some(bad.clone()), ..empty.clone() }),
        ("a bad stderr", ActionResult { stderr_digest: Some(bad), ..empty.clone() }),
        ("no tree", ActionResult { output_directories: vec![directory], ..empty }),
    ] {
        let response = put(&node, &digest(what.as_bytes()), result).await;
        assert_refused(response, Code::InvalidArgument, what);
        assert_refused(get(&node, &digest(what.as_bytes())).await, Code::NotFound, what);
    }
    let action_digest = Some(digest(b"nothing to store"));
    let request = UpdateActionResultRequest { action_digest, ..Default::default() };
    let response = node.action_cache.clone().update_action_result(request).await;
    assert_refused(response, Code::InvalidArgument, "no result");
}

#[tokio::test]
async fn only_requested_outputs_are_inlined() {
    let node = own_node(&[]).await;
    let (out, err) = (random_bytes("inline out", 50), random_bytes("inline err", 60));
    let (one, two) = (random_bytes("inline one", 70), random_bytes("inline two", 80));
    node.put([out.clone(), err.clone(), one.clone(), two.clone()]).await;
    let action = digest(b"inlined");
    let result = ActionResult {
        output_files: vec![file("one", &one), file("d/two", &two)],
        stdout_digest: Some(digest(&out)),
        stderr_digest: Some(digest(&err)),
        ..Default::default()
    };
    put(&node, &action, result.clone()).await.unwrap();
    assert_eq!(get(&node, &action).await.unwrap(), result);
    let get_inlined = |inline_stdout, inline_stderr, files: &[&str]| {
        let request = GetActionResultRequest {
            action_digest: Some(action.clone()),
            inline_stdout,
            inline_stderr,
            inline_output_files: files.iter().map(ToString::to_string).collect(),
            ..Default::default()
        };
        let mut client = node.action_cache.clone();
        async move { client.get_action_result(request).await.unwrap().into_inner() }
    };
    let all = get_inlined(true, true, &["one", "d/two"]).await;
    assert_eq!((&all.stdout_raw, &all.stderr_raw), (&out, &err));
    assert_eq!(all.stdout_digest, result.stdout_digest);
    assert_eq!(all.output_files[0].contents, one);
    assert_eq!(all.output_files[1].contents, two);
    let some = get_inlined(false, true, &["two", "/one", "d/", "one", "absent"]).await;
    assert_eq!((some.stdout_raw.len(), &some.stderr_raw), (0, &err));
    assert_eq!(some.output_files[0].contents, one);
    assert_eq!(some.output_files[1].contents, "", "only exact paths are inlined");
}

#[tokio::test]
async fn inlined_outputs_never_exceed_the_message_limit() {
    let node = own_node(&[]).await;
    let large = random_bytes("large output", 6 << 20);
    let name = crate::cache::byte_stream_write::write_name("u", &digest(&large));
    node.write(crate::cache::byte_stream_write::messages(&name, &large, 1 << 20)).await.unwrap();
    let many: Vec<Bytes> = (0..6).map(|n| random_bytes(&format!("many {n}"), 1 << 20)).collect();
    for blob in &many {
        node.put([blob.clone()]).await;
    }
    let mut output_files = vec![file("large", &large)];
    output_files.extend(many.iter().enumerate().map(|(n, blob)| file(&format!("m{n}"), blob)));
    let inline_output_files = output_files.iter().map(|file| file.path.clone()).collect();
    let action = digest(b"large");
    let stdout_digest = Some(digest(&large));
    let result = ActionResult { output_files, stdout_digest, ..Default::default() };
    put(&node, &action, result).await.unwrap();
    let request = GetActionResultRequest {
        action_digest: Some(action),
        inline_stdout: true,
        inline_output_files,
        ..Default::default()
    };
    let mut client = node.action_cache.clone().max_decoding_message_size(4 << 20);
    let response = client.get_action_result(request).await.unwrap().into_inner();
    assert_eq!(response.output_files.len(), 7);
    let inlined = response.output_files.iter().filter(|file| !file.contents.is_empty());
    for file in inlined {
        assert_eq!(
            digest(&file.contents),
            *file.digest.as_ref().unwrap(),
            "inlined contents are complete"
        );
    }
    assert!(response.stdout_raw.is_empty());
}
