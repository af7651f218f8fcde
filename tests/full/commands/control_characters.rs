//! A client puts control characters into every text that it can choose. No output of the node or of
//! a command may contain them.

use proto::reapi::{
    ActionResult, GetActionResultRequest, OutputFile, RequestMetadata, ToolDetails,
    UpdateActionResultRequest,
};
use ringforge_tests::{
    Node,
    action::Job,
    client::{Client, add_request_metadata},
    docs::Shell,
    eventually, free_address,
};
use std::fs;
use tonic::Request;

/// Escape, bell, carriage return, delete, CSI, right-to-left override, line separator.
const CONTROLS: &str = "\u{1b}\u{7}\r\u{7f}\u{9b}\u{202e}\u{2028}";

fn assert_clean(what: &str, text: &str) {
    assert!(!text.contains(|letter| CONTROLS.contains(letter)), "{what}: {text:?}");
    assert!(!text.lines().any(|line| line.starts_with("forged")), "{what}: {text:?}");
}

fn with_metadata<T>(message: T, text: &str, job: &Job) -> Request<T> {
    let tool = ToolDetails { tool_name: text.to_owned(), tool_version: text.to_owned() };
    let metadata = RequestMetadata {
        tool_details: Some(tool),
        action_id: job.digest().hash,
        tool_invocation_id: "b1".to_owned(),
        action_mnemonic: text.to_owned(),
        target_id: text.to_owned(),
        ..RequestMetadata::default()
    };
    let mut request = Request::new(message);
    add_request_metadata(&mut request, &metadata);
    request
}

/// Looks up an action, stores its result, and tries to store an invalid one.
async fn send(client: &Client, text: &str, job: &Job) {
    client.put(job.blobs()).await;
    let (instance_name, action_digest) = (text.to_owned(), Some(job.digest()));
    let mut cache = client.action_cache.clone();
    let lookup = GetActionResultRequest {
        instance_name: instance_name.clone(),
        action_digest: action_digest.clone(),
        ..Default::default()
    };
    let miss = cache.get_action_result(with_metadata(lookup, text, job)).await.unwrap_err();
    assert_clean("a miss", miss.message());
    for path in [text.to_owned(), format!("/{text}")] {
        let file = OutputFile { path, digest: Some(job.digest()), ..Default::default() };
        let update = UpdateActionResultRequest {
            instance_name: instance_name.clone(),
            action_digest: action_digest.clone(),
            action_result: Some(ActionResult { output_files: vec![file], ..Default::default() }),
            ..Default::default()
        };
        if let Err(status) = cache.update_action_result(with_metadata(update, text, job)).await {
            assert_clean("a refusal", status.message());
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn no_output_has_control_characters_of_a_client() {
    let text = format!("odd{CONTROLS}\nforged");
    let shell = Shell::default();
    let file = shell.home().join("audit.log").display().to_string();
    for (format, audit) in [("text", "log"), ("journald", "log"), ("json", "log"), ("text", &file)]
    {
        let [metrics, http] = [(); 2].map(|()| free_address());
        let node = Node::temporary(&[
            ("EXECUTION__ENABLED", "false"),
            ("LOG__FORMAT", format),
            ("LOG__LEVEL", "debug"),
            ("AUTH__AUDIT", audit),
            ("METRICS__LISTEN", &metrics),
            ("HTTP__LISTEN", &http),
        ]);
        let client = node.client().await;
        let jobs = ["one", "two"].map(|name| Job::new(&[name, &text]).variable(&text, name));
        for job in &jobs {
            send(&client, &text, job).await;
        }
        let [one, two] =
            jobs.map(|job| format!("{}/{}", job.digest().hash, job.digest().size_bytes));
        let urls =
            ["/", "/builds", "/build/b1", "/metrics", "/debug/actions", &format!("/action/{one}")];
        let urls = urls.map(|path| format!("{metrics}{path}")).join(" ");
        let puts = format!("-X PUT {http}/raw/a%E2%80%AE {http}/raw/a%1B {http}/ac/%E2%80%A8");
        let pages = shell.run(&format!("curl -sSf {urls}; curl -sS -d x {puts}"));
        assert!(pages.contains("odd"), "{pages}");
        assert_clean("pages", &pages.replace("\nforged", ""));
        for (command, arguments) in
            [("build", vec![]), ("build", vec!["b1"]), ("explain", vec![&*one, &two])]
        {
            for json in [&[][..], &["--json"]] {
                let (_, stdout, stderr) = node.run(command, &[&arguments, json].concat());
                assert!(stdout.contains("odd"), "{command}: {stdout}{stderr}");
                assert_clean(command, &(stdout + &stderr));
            }
        }
        let logs = || node.log() + &fs::read_to_string(&file).unwrap_or_default();
        eventually("the last write is audited", async || logs().contains("PUT /raw")).await;
        assert!(logs().contains("odd"), "{}", logs());
        assert_clean(format, &logs());
    }
}
