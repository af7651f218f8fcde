//! `ringforge store`, on whole and on damaged stores, with and without a node running.

use crate::commands::delete::store_result;
use bytes::Bytes;
use proto::reapi::{Digest, GetActionResultRequest};
use ringforge_tests::{Node, binary, client::digest};
use serde_json::Value;
use std::{
    fs,
    os::unix::fs::PermissionsExt,
    path::Path,
    process::{Command, Output},
};

fn run_store(data: &Path, arguments: &[&str]) -> Output {
    let mut command = Command::new(binary());
    command.arg("store").args(arguments).arg("--data").arg(data);
    command.output().expect("the program runs")
}

/// Stdout of a command that succeeds.
pub(crate) fn stdout_of(data: &Path, arguments: &[&str]) -> String {
    let Output { status, stdout, stderr } = run_store(data, arguments);
    assert!(status.success(), "{}", String::from_utf8_lossy(&stderr));
    String::from_utf8(stdout).unwrap()
}

/// Stderr of a command that fails.
fn stderr_of_failure(data: &Path, arguments: &[&str]) -> String {
    let Output { status, stdout, stderr } = run_store(data, arguments);
    assert!(!status.success(), "{}", String::from_utf8_lossy(&stdout));
    String::from_utf8(stderr).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn stat_verify_and_get_work_on_the_store_of_a_stopped_node_only() {
    let parent = tempfile::tempdir().unwrap();
    let data = parent.path().join("store");
    let error = stderr_of_failure(&data, &["stat"]);
    assert!(error.contains("contains no store"), "stat creates no store: {error}");
    assert!(!data.exists());
    let node = Node::start(&data);
    let client = node.client().await;
    let small = Bytes::from("small".repeat(100));
    let large = Bytes::from("large".repeat(100_000));
    let digests = client.put([small.clone(), large.clone()]).await;
    assert!(stderr_of_failure(&data, &["stat"]).contains("in use by a node"));
    assert!(node.stop().success());

    let stat: Value = serde_json::from_str(&stdout_of(&data, &["stat", "--json"])).unwrap();
    assert_eq!((&stat["blobs"], &stat["files"]), (&Value::from(2), &Value::from(1)));
    assert_eq!(stat["content_bytes"], 500 + 500_000);
    assert!(stdout_of(&data, &["stat"]).starts_with("blobs         2 (488.8 KiB)\n"));
    assert!(
        stdout_of(&data, &["verify"]).contains("2 records and files read (488.8 KiB), 0 damaged")
    );
    for (digest, blob) in digests.iter().zip([&small, &large]) {
        assert!(stdout_of(&data, &["get", &digest.hash]).as_bytes() == blob);
        let file = parent.path().join("copy");
        let digest_text = format!("{}/{}", digest.hash, digest.size_bytes);
        stdout_of(&data, &["get", &digest_text, file.to_str().unwrap()]);
        assert!(fs::read(&file).unwrap() == *blob);
        assert!(
            stderr_of_failure(&data, &["get", &digest_text, file.to_str().unwrap()])
                .contains("exists")
        );
        fs::remove_file(&file).unwrap();
    }
    let unknown = "0".repeat(64);
    for (name, message) in [
        (unknown.as_str(), "is not in the store"),
        (&format!("{}/7", digests[0].hash), "is not in the store"),
        (&format!("{}/x", digests[0].hash), "is not a valid size"),
        ("abc", "abc"),
    ] {
        let error = stderr_of_failure(&data, &["get", name]);
        assert!(error.contains(message), "{name}: {error}");
        assert_eq!(error.trim().lines().count(), 1, "{error}");
    }

    let path = data.join("cas").join(&digests[1].hash[..2]).join(&digests[1].hash);
    fs::set_permissions(&path, fs::Permissions::from_mode(0o644)).unwrap();
    fs::write(&path, "wrong".repeat(100_000)).unwrap();
    let verified = run_store(&data, &["verify"]);
    assert_eq!(verified.status.code(), Some(1));
    let stdout = String::from_utf8(verified.stdout).unwrap();
    assert!(stdout.contains(&format!("damaged {}", digests[1].hash)), "{stdout}");
    assert!(stdout.contains("1 damaged"), "{stdout}");
    assert!(verified.stderr.is_empty(), "no progress bar without a terminal");
    let verified = run_store(&data, &["verify", "--json"]);
    assert_eq!(verified.status.code(), Some(1));
    let report: Value = serde_json::from_slice(&verified.stdout).unwrap();
    assert_eq!((&report["read"], &report["damaged_count"]), (&2.into(), &1.into()), "{report}");
    assert!(report["damaged"][0]["digest"].as_str().unwrap().starts_with(&digests[1].hash));
    let copy = parent.path().join("copy");
    let error = stderr_of_failure(&data, &["get", &digests[1].hash, copy.to_str().unwrap()]);
    assert!(error.contains("damaged") && !copy.exists(), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn put_delete_and_compact_change_the_store_of_a_stopped_node_only() {
    let parent = tempfile::tempdir().unwrap();
    let data = parent.path().join("store");
    let node = Node::start(&data);
    let client = node.client().await;
    let kept = Bytes::from("kept".repeat(10_000));
    let deleted = [Bytes::from("gone".repeat(10)), Bytes::from("gone".repeat(100_000))];
    let [first, second, third] = client
        .put([kept.clone(), deleted[0].clone(), deleted[1].clone()])
        .await
        .try_into()
        .unwrap();
    for (arguments, remedy) in [
        (&["put", "/etc/hostname"][..], "docs/reference/http.md"),
        (&["delete", &first.hash], "clients rely on"),
        (&["compact"], "compacts its own store"),
    ] {
        let error = stderr_of_failure(&data, arguments);
        assert!(error.contains("in use by a node: stop it first"), "{error}");
        assert!(error.contains(remedy) && error.trim().lines().count() == 1, "{error}");
    }
    assert!(node.stop().success());

    let file = parent.path().join("file");
    let added = Bytes::from("put".repeat(1000));
    fs::write(&file, &added).unwrap();
    let added_digest = digest(&added);
    let stdout = stdout_of(&data, &["put", file.to_str().unwrap()]);
    assert_eq!(stdout, format!("{}/{}\n", added_digest.hash, added_digest.size_bytes));
    assert!(stderr_of_failure(&data, &["put", "/nothing/there"]).contains("/nothing/there"));
    for digest in [&second, &third] {
        assert_eq!(stdout_of(&data, &["delete", &digest.hash]), "");
        assert!(
            stderr_of_failure(&data, &["delete", &digest.hash]).contains("is not in the store")
        );
    }
    let stdout = stdout_of(&data, &["compact"]);
    assert_eq!(stdout, "0 segments rewritten as 0, 0 B freed\n", "delete has compacted already");

    let node = Node::start(&data);
    let client = node.client().await;
    let all = vec![first.clone(), second.clone(), third.clone(), added_digest.clone()];
    assert_eq!(client.find_missing(all).await.unwrap(), [second, third]);
    assert!(client.read(&first).await.unwrap() == kept);
    assert!(client.read(&added_digest).await.unwrap() == added);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn delete_says_what_it_means_for_results_and_deletes_them() {
    let parent = tempfile::tempdir().unwrap();
    let data = parent.path().join("store");
    let node = Node::start(&data);
    let client = node.client().await;
    let [action, output, kept] = ["an action", "an output", "another output"].map(Bytes::from);
    let digests = client.put([action.clone(), output.clone(), kept.clone()]).await;
    let [action, output, kept] = &digests[..] else { panic!("three blobs") };
    let other = digest(b"an action that is not stored");
    store_result(&client, "team/a", action, kept).await;
    store_result(&client, "team/a", &other, output).await;
    store_result(&client, "", &digest(b"a third"), output).await;
    assert!(node.stop().success());

    let delete = |arguments: &[&str]| {
        let Output { status, stderr, .. } = run_store(&data, &[&["delete"], arguments].concat());
        (status.success(), String::from_utf8(stderr).unwrap())
    };
    let (deleted, text) = delete(&[&format!("{}/{}", action.hash, action.size_bytes)]);
    assert!(deleted && text.contains("deleted the cached result of this action"), "{text}");
    let (deleted, text) = delete(&[&output.hash]);
    assert!(
        deleted && text.contains("2 results have this output: they are misses until"),
        "{text}"
    );
    assert!(!delete(&[&output.hash]).0, "it is not there any more");

    let node = Node::start(&data);
    let client = node.client().await;
    assert_eq!(
        client.find_missing(digests.clone()).await.unwrap(),
        [action.clone(), output.clone()]
    );
    let is_cached = async |instance: &str, action: &Digest| {
        let request = GetActionResultRequest {
            instance_name: instance.to_owned(),
            action_digest: Some(action.clone()),
            ..Default::default()
        };
        client.action_cache.clone().get_action_result(request).await.is_ok()
    };
    assert!(!is_cached("team/a", action).await);
    assert!(!is_cached("team/a", &other).await);
    client.put([Bytes::from("an output")]).await;
    assert!(is_cached("team/a", &other).await, "its output is there again");
    assert!(node.stop().success());

    let (deleted, text) = delete(&[&output.hash, "--results"]);
    assert!(deleted && text.contains("deleted 2 results with this output"), "{text}");
    let stat: Value = serde_json::from_str(&stdout_of(&data, &["stat", "--json"])).unwrap();
    assert_eq!((&stat["blobs"], &stat["results"]), (&1.into(), &0.into()), "{stat}");
}
