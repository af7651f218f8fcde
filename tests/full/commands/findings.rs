//! `ringforge nonreproducible`, `flaky` and `recall` on one node.

use proto::reapi::{ActionResult, OutputDirectory, OutputSymlink, Tree};
use ringforge_tests::{
    Node,
    action::{InputTree, Job},
    answers::{Answers, WITH_NETWORK},
    client::{Client, build_metadata, digest, result_with_files},
    eventually, image, require_root,
};
use serde_json::{Value, json};

fn json_of(node: &Node, command: &str, arguments: &[&str]) -> Value {
    let (_, text, error) = node.run(command, &[arguments, &["--json"]].concat());
    serde_json::from_str(&text).expect(&error)
}

/// A result with the directory `d`, which has `a/f` and `b/f`.
async fn result_with_tree(
    client: &Client,
    content: &'static str,
    is_reversed: bool,
) -> ActionResult {
    let [a, b] = ["same", content].map(|content| InputTree::new().file("f", content));
    let mut children = vec![a.directory.clone(), b.directory.clone()];
    children.rotate_left(is_reversed.into());
    let root = Some(InputTree::new().directory("a", a).directory("b", b).directory);
    let tree_digest = Some(client.put_message(&Tree { root, children }).await);
    let directory = OutputDirectory { path: "d".to_owned(), tree_digest, ..Default::default() };
    ActionResult { output_directories: vec![directory], ..Default::default() }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_first_output_in_which_two_results_differ_is_reported() {
    let node = Node::temporary(&[("EXECUTION__ENABLED", "false")]);
    let client = node.client().await;
    let files = result_with_files;
    let link = |target: &str| {
        let link = OutputSymlink { path: "l".into(), target: target.into(), ..Default::default() };
        ActionResult { output_symlinks: vec![link], ..Default::default() }
    };
    let mut other_log =
        ActionResult { stdout_digest: Some(digest(b"2 s")), ..files(&[("a", "1")]) };
    other_log.output_files[0].is_executable = true;
    let tree = async |content, is_reversed| result_with_tree(&client, content, is_reversed).await;
    let cases = [
        (
            "Genrule",
            files(&[("a", "1"), ("b", "1"), ("c", "1")]),
            files(&[("c", "2"), ("b", "2"), ("a", "1")]),
            Some("b"),
        ),
        ("Genrule", files(&[("a", "1")]), files(&[("a", "1"), ("b", "1")]), Some("b")),
        ("Genrule", link("x"), link("y"), Some("l")),
        ("Genrule", tree("1", false).await, tree("2", false).await, Some("d/b/f")),
        ("Genrule", tree("1", false).await, tree("1", true).await, None),
        ("Genrule", files(&[("a", "1")]), other_log, None),
        ("Genrule", files(&[("a", "1")]), ActionResult { exit_code: 1, ..files(&[]) }, None),
        ("TestRunner", files(&[("outputs.zip", "1")]), files(&[("outputs.zip", "2")]), None),
        ("", files(&[("t/test.xml", "1")]), files(&[("t/test.xml", "2")]), None),
    ];
    for (number, (mnemonic, first, second, _)) in cases.iter().enumerate() {
        let target = format!("//:{number}");
        for (build, result) in [("one", first), ("two", second)] {
            let from = build_metadata(build, &target, mnemonic);
            client.put_result(&digest(target.as_bytes()), result.clone(), &from).await;
        }
    }
    let node = node.restart(&[]);
    let listed = json_of(&node, "nonreproducible", &[]);
    for (number, (.., expected)) in cases.iter().enumerate() {
        let mut actions = listed["actions"].as_array().unwrap().iter();
        let found = actions.find(|action| action["target"] == format!("//:{number}"));
        assert_eq!(found.and_then(|found| found["output"].as_str()), *expected, "{number}");
    }
    assert_eq!(json_of(&node, "nonreproducible", &["--count=1"])["more"], 3);
    assert_eq!(json_of(&node, "nonreproducible", &["--instance=other"])["actions"], json!([]));
    let (status, text, _) = node.run("nonreproducible", &["--target=//:0"]);
    assert!(status == Some(0) && text.starts_with("//:0 (Genrule): b differs\n"), "{text}");
    let position = |part: &str| text.find(part).expect(&text);
    assert!(position(&digest(b"1").hash) < position(&digest(b"2").hash), "{text}");
    assert!(text.contains("0, see `ringforge explain --build 'two'"), "{text}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rerun_yields_to_other_actions_and_leaves_the_cached_result() {
    require_root!();
    let settings = [WITH_NETWORK, ("EXECUTION__SLOTS", "1"), ("BUILDS__RERUN_PERCENT", "100")];
    let node = Node::temporary(&settings);
    let client = node.client().await;
    let from = build_metadata("one", "//:stamp", "Genrule");
    // The first rerun hangs in the only slot.
    let answers = Answers::start(&["first", "", "second"]);
    let job = answers.job("echo $answer >out").outputs(&["out"]);
    let first = client.run_again(&job, &from).await.result.unwrap();
    eventually("the rerun has started", async || answers.asked() == 2).await;
    client.expect_success(&Job::shell("echo same >out").outputs(&["out"])).await;
    let list = || json_of(&node, "nonreproducible", &[])["actions"].clone();
    eventually("the action was rerun again", async || list() != json!([])).await;
    let [found] = &*list().as_array().unwrap().clone() else { panic!("{}", list()) };
    assert_eq!((&found["target"], &found["is_rerun"]), (&json!("//:stamp"), &json!(true)));
    assert_eq!(found["later"]["content"], format!("{}/7", digest(b"second\n").hash));
    assert_eq!(client.get_result(&job.digest(), &from).await, Some(first));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_action_with_a_secret_is_not_rerun() {
    require_root!();
    let secrets = tempfile::tempdir().unwrap();
    std::fs::write(secrets.path().join("KEY"), "a value of the secret").unwrap();
    let node = Node::temporary(&[
        ("EXECUTION__SECRETS", secrets.path().to_str().unwrap()),
        ("EXECUTION__SLOTS", "1"),
        ("BUILDS__RERUN_PERCENT", "100"),
    ]);
    let client = node.client().await;
    for (target, secrets) in [("//:secret", "KEY"), ("//:plain", "")] {
        let job = Job::shell("date +%N >out").outputs(&["out"]);
        let job = job.platform(&[("env-secrets", secrets)]);
        let response = client.run_again(&job, &build_metadata("one", target, "Genrule")).await;
        assert_eq!(response.result.unwrap().output_files.len(), 1);
    }
    // Reruns keep their order.
    let list = || json_of(&node, "nonreproducible", &[])["actions"].clone();
    eventually("an action was rerun", async || list() != json!([])).await;
    assert_eq!((&list()[0]["target"], list().get(1)), (&json!("//:plain"), None));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failure_says_that_the_same_digest_has_passed() {
    require_root!();
    let node = Node::temporary(&[WITH_NETWORK]);
    let client = node.client().await;
    // Exit codes in order, and the counts in the message of the last run.
    let cases: [(_, &[_], _); 4] = [
        ("TestRunner", &["1", "0", "0", "1"], Some("2 of 4 runs")),
        ("TestRunner", &["1", "1"], None),
        ("TestRunner", &["0", "0"], None),
        // The pass of another action is known from the action cache.
        ("Link", &["0", "3"], Some("1 of 2 runs")),
    ];
    for (number, (mnemonic, exit_codes, expected)) in cases.into_iter().enumerate() {
        let job = Answers::start(exit_codes).job("echo log of $answer; exit $answer");
        let from = build_metadata("one", &format!("//:{number}"), mnemonic);
        let mut messages = Vec::new();
        for _ in exit_codes {
            messages.push(client.run_again(&job, &from).await.message);
        }
        let last = messages.pop().unwrap();
        assert!(messages.iter().all(String::is_empty), "{messages:?}");
        assert!(expected.map_or(last.is_empty(), |counts| last.contains(counts)), "{last}");
    }
    let node = node.restart(&[]);
    let listed = json_of(&node, "flaky", &[]);
    let tests = listed["tests"].as_array().unwrap().iter();
    let counts: Vec<_> =
        tests.map(|one| json!([one["target"], one["failed"], one["passed"]])).collect();
    assert_eq!(counts, [json!(["//:3", 1, 1]), json!(["//:0", 2, 2])]);
    let (_, text, _) = node.run("flaky", &["--logs", "--target=//:0"]);
    for part in ["failed in 2 of 4 runs (50.0 %)", "| log of 1\n", "| log of 0\n"] {
        assert!(text.contains(part), "{text}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn results_are_recalled_by_image_and_by_time() {
    require_root!();
    let root = tempfile::tempdir().unwrap();
    image::create_with_programs(&root.path().join("image"), &["sh"]);
    let images = format!("tools={}/image", root.path().display());
    let node = Node::temporary(&[("SANDBOX__IMAGES", &images)]);
    let client = node.client().await;
    let from = build_metadata("one", "//:a", "");
    let in_image = Job::shell("true").platform(&[("container-image", "docker://tools")]);
    let jobs = [in_image, Job::shell("true")];
    for job in &jobs {
        client.expect_success(job).await;
    }
    for (arguments, status, start, remaining) in [
        (&[][..], 2, "", [true, true]),
        (&["--caller="], 2, "", [true, true]),
        (&["--since=soon"], 2, "", [true, true]),
        (&["--since=1h", "--until=2h"], 1, "", [true, true]),
        (&["--until=2001-01-01T00:00:00Z"], 0, "Deleted 0 of 0", [true, true]),
        (&["--since=1d", "--instance=other"], 0, "Deleted 0 of 0", [true, true]),
        (&["--since=1d", "--dry-run"], 0, "Would delete 2", [true, true]),
        (&["--image=tools"], 0, "Deleted 1 of 1", [false, true]),
        (&["--since=1d"], 0, "Deleted 1 of 1", [false, false]),
    ] {
        let (code, text, error) = node.run("recall", arguments);
        assert!(code == Some(status) && text.starts_with(start), "{arguments:?}: {text}{error}");
        for (job, remains) in jobs.iter().zip(remaining) {
            let found = client.get_result(&job.digest(), &from).await;
            assert_eq!(found.is_some(), remains, "{arguments:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flake_rate_counts_all_runs_of_its_target() {
    let node = Node::temporary(&[("EXECUTION__ENABLED", "false")]);
    let (client, from) = (node.client().await, build_metadata("one", "//:a", "TestRunner"));
    // Commit 0 is flaky, and commit 1 is broken.
    for (commit, exit_code) in [(0, 1), (0, 0), (1, 1), (2, 0), (3, 0)] {
        let result = ActionResult { exit_code, ..Default::default() };
        client.put_result(&digest(&[commit]), result, &from).await;
    }
    client.put_result(&digest(b"report"), result_with_files(&[("a/test.xml", "")]), &from).await;
    let text = node.run("flaky", &[]).1;
    assert!(text.starts_with("//:a (TestRunner): failed in 1 of 5 runs"), "{text}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_recall_keeps_only_what_it_can_prove_clean() {
    require_root!();
    let node = Node::temporary(&[]);
    let client = node.client().await;
    let mut jobs = Vec::new();
    // Each action copies its input, so its own output must not count as the origin of that.
    for (build, directory, input, stays) in [
        ("earlier", "bazel-out", "old", true),
        ("bad", "src", "bad", false),
        ("other", "bazel-out", "signed", false),
        ("third", "src", "new source", true),
        ("third", "bazel-out", "old", true),
        ("user", "bazel-out", "bad", false),
        ("user", "gen", "stamped", false),
    ] {
        let inputs = InputTree::new().directory(directory, InputTree::new().file("in", input));
        let job = Job::shell(&format!("cat */in > out # {build}")).inputs(inputs).outputs(&["out"]);
        let from = build_metadata(build, "//:a", "");
        client.run_again(&job, &from).await;
        jobs.push((job, from, input, stays));
    }
    assert_eq!(node.run("recall", &["--build=bad"]).0, Some(1));
    assert_eq!(node.run("recall", &["--build=bad", "--include-unchecked"]).0, Some(0));
    for (job, from, input, stays) in jobs {
        assert_eq!(client.get_result(&job.digest(), &from).await.is_some(), stays, "{input}");
    }
}
