//! `ringforge build` and `ringforge explain --target`, with builds of a client that describes its
//! calls as Bazel does.

use proto::reapi::{
    ActionResult, Digest, GetCapabilitiesRequest, RequestMetadata, ToolDetails,
    UpdateActionResultRequest,
};
use ringforge_tests::{
    Node,
    action::{InputTree, Job},
    binary,
    client::{Client, add_request_metadata, digest, get_request, update_request},
    status_and_output,
};
use serde_json::{Value, json};
use std::process::Command;
use tonic::{Code, Request};

const CACHE_ONLY: (&str, &str) = ("EXECUTION__ENABLED", "false");

/// The calls of one build.
struct Build<'a> {
    client: &'a Client,
    id: &'a str,
}

impl Build<'_> {
    fn request<T>(&self, message: T, target: &str, action: &Digest) -> Request<T> {
        let metadata = RequestMetadata {
            tool_details: Some(ToolDetails {
                tool_name: "bazel".to_owned(),
                tool_version: "4.2.3".to_owned(),
            }),
            action_id: action.hash.clone(),
            tool_invocation_id: self.id.to_owned(),
            action_mnemonic: "CppCompile".to_owned(),
            target_id: target.to_owned(),
            ..RequestMetadata::default()
        };
        let mut request = Request::new(message);
        add_request_metadata(&mut request, &metadata);
        request
    }

    /// Looks an action up and, if it is not there, uploads it and its result. Returns whether it
    /// was there.
    async fn run(&self, target: &str, job: &Job) -> bool {
        let action = job.digest();
        let lookup = get_request(action.clone());
        let mut cache = self.client.action_cache.clone();
        match cache.get_action_result(self.request(lookup, target, &action)).await {
            Ok(_) => return true,
            Err(status) => assert_eq!(status.code(), Code::NotFound, "{status:?}"),
        }
        self.client.put(job.blobs()).await;
        let update = update_request(
            action.clone(),
            ActionResult { stdout_raw: "x".into(), ..Default::default() },
        );
        cache.update_action_result(self.request(update, target, &action)).await.unwrap();
        false
    }
}

fn compile(flag: &str, source: &str, output: &str) -> Job {
    let inputs = InputTree::new().file("a.c", source.to_owned());
    let mut job = Job::new(&["cc", flag, "-c", "a.c"]).inputs(inputs).outputs(&[output]);
    job.action.salt.clear();
    job
}

fn json_of((status, stdout, stderr): (Option<i32>, String, String), expected: i32) -> Value {
    assert_eq!(status, Some(expected), "{stderr}");
    serde_json::from_str(&stdout).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_build_is_listed_with_its_hits_and_its_misses_are_explained() {
    let node = Node::temporary(&[CACHE_ONLY]);
    let client = node.client().await;
    assert!(node.run("build", &[]).1.contains("no builds yet"));
    let first = Build { client: &client, id: "11111111-aaaa" };
    let (one, two) = (compile("-O2", "one", "one.o"), compile("-O2", "one", "two.o"));
    assert!(!first.run("//a:one", &one).await && !first.run("//a:two", &two).await);
    let second = Build { client: &client, id: "22222222-bbbb" };
    assert!(second.run("//a:two", &two).await);
    for job in [compile("-O3", "one", "one.o"), compile("-O3", "other", "three.o")] {
        assert!(!second.run("//a:one", &job).await);
    }
    let invalid = second.request(UpdateActionResultRequest::default(), "//a:two", &two.digest());
    let refused = client.action_cache.clone().update_action_result(invalid).await.unwrap_err();

    let listed = json_of(node.run("builds", &["--json"]), 0);
    let counts = |build: &Value| ["id", "hits", "misses", "refused"].map(|key| build[key].clone());
    let expected = [
        [json!("22222222-bbbb"), json!(1), json!(2), json!(1)],
        [json!("11111111-aaaa"), json!(0), json!(2), json!(0)],
    ];
    let builds = listed["builds"].as_array().unwrap();
    assert_eq!(builds.iter().map(counts).collect::<Vec<_>>(), expected, "{listed}");
    assert_eq!(builds[0]["tool"], "bazel 4.2.3");
    let report = json_of(node.run("build", &["2222", "--json"]), 0);
    let rows = |key: &str| -> Vec<Value> {
        let rows = report[key].as_array().unwrap().iter();
        rows.map(|row| json!([row["name"], row["hits"], row["misses"]])).collect()
    };
    assert_eq!(rows("kinds"), [json!(["CppCompile", 1, 2])]);
    assert_eq!(rows("targets"), [json!(["//a:one", 0, 2]), json!(["//a:two", 1, 0])]);
    assert_eq!(report["refused_calls"][0]["message"], refused.message());
    let (status, text, _) = node.run("build", &["2222"]);
    assert!(status == Some(0) && text.contains("explain --target '//a:one'"), "{text}");
    assert_eq!(node.run("build", &["3"]).0, Some(1));

    let (status, text, stderr) = node.run("explain", &["--target", "//a:one"]);
    assert_eq!(status, Some(1), "{stderr}");
    for part in ["2 actions of //a:one missed", "argument 1\n  then  \"-O2\"\n  now   \"-O3\""] {
        assert!(text.contains(part), "{part}: {text}");
    }
    // Nothing before had the output of the other action.
    assert!(text.contains("three.o\nno earlier build"), "{text}");
    let hits = node.run("explain", &["--target", "//a:two", "--build", "22"]);
    assert!(hits.0 == Some(0) && hits.1.contains("No action of //a:two missed"), "{hits:?}");
    assert_eq!(node.run("explain", &["--target", "//a:three"]).0, Some(2));

    let node = node.restart(&[CACHE_ONLY]);
    assert_eq!(json_of(node.run("builds", &["--json"]), 0), listed);
    assert_eq!(json_of(node.run("build", &["2222", "--json"]), 0), report);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_builds_with_hostile_names_are_all_kept() {
    let node = Node::temporary(&[CACHE_ONLY]);
    let client = node.client().await;
    let nothing = digest(b"");
    let hostile = "\u{1b}[2J<script>".repeat(100);
    for number in 0..550 {
        let id = format!("{number}-{hostile}");
        let build = Build { client: &client, id: &id };
        let request = build.request(GetCapabilitiesRequest::default(), &hostile, &nothing);
        client.capabilities.clone().get_capabilities(request).await.unwrap();
    }
    let listed = json_of(node.run("builds", &["--json", "--count", "0"]), 0);
    let builds = listed["builds"].as_array().unwrap();
    assert_eq!(builds.len(), 550);
    let output =
        Command::new(binary()).args(["build", "549", "--node", &node.address()]).output().unwrap();
    let (status, text, stderr) = status_and_output(&output);
    assert!(status == Some(0) && !text.contains('\u{1b}'), "{text}{stderr}");
}
