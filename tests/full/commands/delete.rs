//! `ringforge delete`, with and without the permission that it needs.

use bytes::Bytes;
use proto::reapi::{ActionResult, Digest, OutputFile};
use ringforge_tests::{
    Node,
    client::{Client, digest},
};
use std::fs;

/// Stores a result of an action with one output.
pub(crate) async fn store_result(
    client: &Client,
    instance: &str,
    action: &Digest,
    output: &Digest,
) {
    let file = OutputFile {
        path: "out".to_owned(),
        digest: Some(output.clone()),
        ..OutputFile::default()
    };
    let result = ActionResult { output_files: vec![file], ..Default::default() };
    client.update_result(instance, action, result).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn delete_removes_the_result_of_an_action_or_all_with_an_output() {
    let node = Node::temporary(&[]);
    let client = node.client().await;
    let output = client.put([Bytes::from_static(b"a bad output")]).await.remove(0);
    let actions = [digest(b"one"), digest(b"two"), digest(b"three")];
    for action in &actions {
        store_result(&client, "main", action, &output).await;
    }
    let text = |digest: &Digest| format!("{}/{}", digest.hash, digest.size_bytes);
    let none = format!("{} has no such result", node.address());
    for (arguments, status, printed) in [
        (&[&*text(&actions[0])][..], 1, &*none),
        (&[&text(&actions[0]), "--instance", "main"], 0, "1 deleted\n"),
        (&[&text(&actions[0]), "--instance", "main"], 1, &none),
        (&["--output", &output.hash], 0, "2 deleted\n"),
        (&["--output", &text(&output)], 1, &none),
        (&["abc"], 1, "digest hash has 3 characters"),
        (&[], 2, "required"),
        (&[&output.hash, "--output", &output.hash], 2, "cannot be used with"),
    ] {
        let (code, stdout, stderr) = node.run("delete", arguments);
        assert_eq!(code, Some(status), "{arguments:?}: {stderr}");
        let shown = if status == 0 { &stdout } else { &stderr };
        assert!(shown.contains(printed), "{arguments:?}: {shown}");
    }
}

#[test]
fn who_may_not_delete_learns_which_permission_is_missing() {
    let files = tempfile::tempdir().unwrap();
    let token = "a token of the team main";
    let path = |name: &str| files.path().join(name).to_str().unwrap().to_owned();
    fs::write(path("tokens"), format!("lead {}\n", digest(token.as_bytes()).hash)).unwrap();
    fs::write(path("token"), token).unwrap();
    let node =
        Node::temporary(&[("AUTH__TOKENS", &path("tokens")), ("AUTH__GRANTS", "lead main all")]);
    let (hash, token_file) = (digest(b"x").hash, path("token"));
    for (arguments, expected) in [
        (&["--instance", "other"][..], "lead does not have admin in instance \"other\""),
        (&["--instance", "main"], "has no such result"),
        (&["--instance", "main", "--output"], "does not have admin in instance \"*\""),
    ] {
        let arguments = [&["--token-file", &*token_file], arguments, &[&*hash]].concat();
        let (code, _, stderr) = node.run("delete", &arguments);
        assert!(code == Some(1) && stderr.contains(expected), "{arguments:?}: {stderr}");
    }
}
