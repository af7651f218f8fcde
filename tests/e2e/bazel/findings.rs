//! Non-reproducible actions, flaky tests and recalls in builds of Bazel: nothing is reported for a
//! clean workspace, and a planted cause is.

use crate::bazel::{HIT, REMOTE, cache_of, execute_on, runs::Bazel};
use ringforge_tests::{
    Node, TOOLCHAIN_LINKS,
    answers::{Answers, WITH_NETWORK},
    binary,
    build_tools::has_bazel,
};
use serde_json::{Value, json};
use std::{fs, os::unix::fs::PermissionsExt, process::Command};
use tempfile::TempDir;

/// `first`, `second` and `third` are a chain. So are `stamp` and `stamped`, which are planted.
const BUILD: &str = r#"
genrule(name = "first", outs = ["first.txt"], cmd = "echo first >$@")
genrule(name = "second", srcs = [":first"], outs = ["second.txt"], cmd = "(cat $<; echo 2) >$@")
genrule(name = "third", srcs = [":second"], outs = ["third.txt"], cmd = "(cat $<; echo 3) >$@")
genrule(name = "noted", srcs = [":first", "notes.txt"], outs = ["noted.n"], cmd = "wc $(SRCS) >$@")
genrule(name = "apart", outs = ["apart.txt"], cmd = "echo apart >$@")
sh_test(name = "steady", srcs = ["steady.sh"], data = [":apart"])
genrule(name = "stamp", outs = ["stamp.txt"], cmd = "cat /proc/sys/kernel/random/uuid >$@")
genrule(name = "stamped", srcs = [":stamp"], outs = ["stamped.txt"], cmd = "(cat $<; echo) >$@")
sh_test(name = "flaky", srcs = ["flaky.sh"])
sh_test(name = "seeded", srcs = ["seeded.sh"])
"#;
const CLEAN: [&str; 2] = ["//found:third", "//found:steady"];
const AGAIN: &str = "--noremote_accept_cached";

struct Scene<'a> {
    bazel: &'a Bazel,
    node: Node,
}

impl Scene<'_> {
    fn text(&self, arguments: &[&str]) -> String {
        let mut command = Command::new(binary());
        let output = command.args(arguments).args(["--node", &self.node.address()]).output();
        String::from_utf8(output.unwrap().stdout).unwrap()
    }

    fn json(&self, arguments: &[&str]) -> Value {
        serde_json::from_str(&self.text(&[arguments, &["--json"]].concat())).unwrap()
    }

    /// Builds from scratch with remote execution. Returns the ID of the build.
    fn build(&self, number: u8, arguments: &[&str]) -> String {
        let (id, node) = (format!("00000000-0000-4000-8000-{number:012}"), execute_on(&self.node));
        let command = ["build", "--config=execute", &node.flag, &format!("--invocation_id={id}")];
        self.bazel.clean();
        self.bazel.succeed(&[&command, arguments].concat());
        id
    }

    /// Runs tests that may fail. Returns what Bazel prints.
    fn test(&self, arguments: &[&str]) -> String {
        // Bazel's default. Without it, Bazel's wrapper of a test can lose the end of the log.
        let split = "--experimental_split_xml_generation";
        let command = ["test", "--config=execute", &execute_on(&self.node).flag, split];
        let output = self.bazel.run(&[&command, arguments].concat());
        String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()
    }
}

#[test]
#[ignore = "full tier: slow"]
fn planted_causes_are_reported_and_a_clean_workspace_is_not() {
    if !has_bazel() {
        return;
    }
    let store = TempDir::new().unwrap();
    let bazel = Bazel::new();
    let package = bazel.workspace().join("found");
    fs::create_dir(&package).unwrap();
    fs::write(package.join("BUILD"), BUILD).unwrap();
    let flaky =
        Answers::start(&["1", "0", "1"]).script + "; echo attempt with $answer; exit $answer";
    // The log of the steady test differs in each run.
    let steady = "cat /proc/sys/kernel/random/uuid";
    for (name, script) in
        [("steady", steady), ("flaky", &flaky), ("seeded", "[ $TEST_RANDOM_SEED = 1 ]")]
    {
        let path = package.join(format!("{name}.sh"));
        fs::write(&path, format!("#!/bin/bash\n{script}\n")).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
    }
    let node = Node::start_with(store.path(), &[WITH_NETWORK, TOOLCHAIN_LINKS]);
    let scene = Scene { bazel: &bazel, node };
    test_recall(&scene);
    test_clean_workspace(&scene);
    test_non_reproducible_action(&scene);
    test_flaky_test(&scene);
    test_recall_of_local_builds(&scene);
    fs::remove_dir_all(package).unwrap();
}

fn test_recall(scene: &Scene<'_>) {
    let suspect = scene.build(1, &["//found:first"]);
    let consumer = scene.build(2, &["//found:third"]);
    scene.build(3, &["//found:apart"]);
    let nothing = scene.json(&["recall", "--caller=token:nobody"]);
    assert_eq!(["results", "consumers"].map(|key| &nothing[key]), [&json!([]); 2]);
    assert_eq!(
        nothing["gaps"],
        json!(["no result has the caller token:nobody; check its spelling"])
    );
    let text = scene.text(&["recall", "--build", &suspect[..suspect.len() - 1], "--dry-run"]);
    assert!(text.contains("did you mean") && text.contains(&suspect), "{text}");
    let done = scene.json(&["recall", "--build", &suspect]);
    assert_eq!(["selected", "dependent", "deleted"].map(|key| &done[key]), [1, 2, 3], "{done}");
    assert_eq!(done["consumers"].as_array().unwrap().len(), 1, "{done}");
    assert_eq!((&done["consumers"][0]["id"], &done["gaps"]), (&json!(consumer), &json!([])));
    scene.bazel.clean();
    // The chain and the test run. `apart` is still cached.
    scene.bazel.test("recalled", &execute_on(&scene.node), &CLEAN).expect(&[(REMOTE, 4), (HIT, 1)]);
}

fn test_clean_workspace(scene: &Scene<'_>) {
    scene.bazel.clean();
    let again = [CLEAN[0], CLEAN[1], AGAIN];
    scene.bazel.test("clean, again", &execute_on(&scene.node), &again).expect(&[(REMOTE, 5)]);
    // Each of these runs has its own seed, and so its own digest.
    let output = scene.test(&["//found:seeded", "--runs_per_test=2"]);
    assert!(output.contains("FAILED in 1 out of 2"), "{output}");
    assert_eq!(scene.json(&["nonreproducible"])["actions"], json!([]));
    assert_eq!(scene.json(&["flaky"])["tests"], json!([]));
}

fn test_non_reproducible_action(scene: &Scene<'_>) {
    scene.build(4, &["//found:stamped"]);
    let later = scene.build(5, &["//found:stamp", AGAIN]);
    let victim = scene.build(6, &["//found:stamped"]);
    let listed = scene.json(&["nonreproducible"]);
    let [found] = &listed["actions"].as_array().unwrap()[..] else { panic!("{listed}") };
    assert_eq!(found["target"], "//found:stamp");
    assert!(found["output"].as_str().unwrap().ends_with("/found/stamp.txt"), "{found}");
    assert_eq!(found["later"]["writer"]["build"], later);
    let misses = json!([{"build": later, "count": 0}, {"build": victim, "count": 1}]);
    assert_eq!(found["misses"], misses, "{}", scene.text(&["explain", "--build", &victim]));

    // Results that Bazel uploads are compared too.
    let cache = cache_of(&scene.node).flag;
    for _ in 0..2 {
        scene.bazel.clean();
        let local = ["build", "--config=cache", &cache, "--remote_instance_name=local", AGAIN];
        scene.bazel.succeed(&[&local[..], &["//found:stamp", "//found:third"]].concat());
    }
    let listed = scene.json(&["nonreproducible", "--instance=local"]);
    let [found] = &listed["actions"].as_array().unwrap()[..] else { panic!("{listed}") };
    assert_eq!(found["later"]["writer"]["kind"], "UPLOADED");
    assert_eq!(found["target"], "//found:stamp");
}

/// A build that only uses the cache uploads no inputs, so its results can't be traced.
fn test_recall_of_local_builds(scene: &Scene<'_>) {
    let (cache, id) = (cache_of(&scene.node).flag, "00000000-0000-4000-8000-000000000007");
    let local = ["build", "--config=cache", &cache, "--remote_instance_name=laptop"];
    fs::write(scene.bazel.workspace().join("found/notes.txt"), "never uploaded").unwrap();
    scene.bazel.clean();
    let invocation = format!("--invocation_id={id}");
    scene.bazel.succeed(&[&local[..], &["//found:first", &invocation]].concat());
    scene.bazel.succeed(&[&local[..], &["//found:noted"]].concat());
    let recall = ["recall", "--instance=laptop", "--build", id];
    let text = scene.text(&recall);
    assert!(text.starts_with("Deleted 1 of 1") && text.contains("Not checked: 1 later"), "{text}");
    // The advised repetition starts from the result that is already deleted.
    let done = scene.json(&[&recall[..], &["--include-unchecked"]].concat());
    assert_eq!(["selected", "unchecked", "deleted"].map(|key| &done[key]), [0, 1, 1], "{done}");
    assert_eq!(scene.json(&recall)["gaps"], json!([]));
}

fn test_flaky_test(scene: &Scene<'_>) {
    // Attempts have the same digest.
    let output = scene.test(&["//found:flaky", "--flaky_test_attempts=2"]);
    assert!(output.contains("FLAKY"), "{output}");
    scene.bazel.clean();
    let output = scene.test(&["//found:flaky", AGAIN]);
    assert!(output.contains("flaky: this action failed in 2 of 3 runs"), "{output}");
    let text = scene.text(&["flaky", "--logs"]);
    assert!(text.starts_with("//found:flaky (TestRunner): failed in 2 of 3 runs"), "{text}");
    assert!(text.contains("| attempt with 1") && text.contains("| attempt with 0"), "{text}");
}
