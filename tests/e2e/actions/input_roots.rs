//! Tests of input roots: how they appear to an action, which missing blobs are reported, and which
//! invalid ones are refused.

use bytes::Bytes;
use prost::Message;
use proto::{
    reapi::{Action, Digest, ExecuteRequest},
    rpc::{PreconditionFailure, Status},
};
use ringforge_tests::{
    action::{InputTree, Job},
    client::{Client, digest},
    connected_node::own_node,
    random_bytes, require_root,
};
use std::collections::BTreeSet;
use tonic::Code;

/// The subjects of all MISSING violations of a status.
fn missing_blobs(status: &Status) -> BTreeSet<String> {
    assert_eq!(status.code, Code::FailedPrecondition as i32, "{status:?}");
    let mut subjects = BTreeSet::new();
    for any in &status.details {
        if any.type_url.ends_with("google.rpc.PreconditionFailure") {
            for violation in PreconditionFailure::decode(&*any.value).unwrap().violations {
                assert_eq!(violation.r#type, "MISSING");
                assert!(subjects.insert(violation.subject), "each blob has one violation");
            }
        }
    }
    subjects
}

fn subject(digest: &Digest) -> String {
    format!("blobs/{}/{}", digest.hash, digest.size_bytes)
}

/// Uploads all blobs of a job but these, and executes it.
async fn execute_without(client: &Client, job: &Job, absent: &[&Digest]) -> Status {
    let mut blobs = job.blobs();
    blobs.retain(|blob| !absent.contains(&&digest(blob)));
    client.put(blobs).await;
    client.execute_status(job.request()).await
}

#[tokio::test]
async fn the_input_root_is_created_as_described() {
    require_root!();
    let node = own_node(&[]).await;
    let large = random_bytes("large input", 500_000);
    let deep = InputTree::new().file("leaf", "leaf").directory("empty", InputTree::new());
    let inputs = InputTree::new()
        .file("a b", "space")
        .file("empty", Bytes::new())
        .file("large", large.clone())
        .file("ü", "utf8")
        .executable("x", "#!/bin/sh\n")
        .symlink("absolute", "/usr/bin")
        .symlink("dangling", "no/such")
        .symlink("link", "d/d/leaf")
        .directory("d", InputTree::new().directory("d", deep));
    let script = "stat -c '%n %F %a %s' 'a b' empty large ü x d d/d d/d/leaf d/d/empty; \
                  readlink absolute dangling link; cat link 'a b'; sha256sum large; \
                  find . | wc -l";
    let printed = node.stdout(&Job::shell(script).inputs(inputs)).await;
    let expected = format!(
        "a b regular file 644 5\nempty regular empty file 644 0\nlarge regular file 644 500000\n\
         ü regular file 644 4\nx regular file 755 10\nd directory 755 SIZE\n\
         d/d directory 755 SIZE\nd/d/leaf regular file 644 4\nd/d/empty directory 755 SIZE\n\
         /usr/bin\nno/such\nd/d/leaf\nleafspace{}  large\n13\n",
        digest(&large).hash
    );
    let sizes_hidden: Vec<String> = printed
        .lines()
        .map(|line| match line.split_once("directory 755 ") {
            Some((before, _)) => format!("{before}directory 755 SIZE"),
            None => line.to_owned(),
        })
        .collect();
    assert_eq!(sizes_hidden.join("\n") + "\n", expected);
}

#[tokio::test]
async fn the_input_root_may_be_empty() {
    require_root!();
    assert_eq!(own_node(&[]).await.stdout(&Job::shell("find .")).await, ".\n");
}

#[tokio::test]
async fn one_blob_may_be_many_input_files() {
    require_root!();
    let node = own_node(&[]).await;
    let script = "#!/bin/sh\necho ran\n";
    let many = (0..2000).fold(InputTree::new(), |tree, n| tree.file(&format!("f{n:04}"), script));
    let inputs = many.clone().executable("x", script).directory("d", many);
    let job = Job::shell("./x; test ! -x f0000; find . -type f | wc -l").inputs(inputs);
    assert_eq!(node.stdout(&job).await, "ran\n4001\n");
}

#[tokio::test]
async fn one_blob_may_be_more_input_files_than_an_inode_has_links() {
    require_root!();
    let node = own_node(&[]).await;
    // An inode of ext4 has at most 65,000 hard links.
    let text = "one of many";
    let mut inputs = InputTree::new();
    for n in 0..7 {
        let names = (0..10_000).map(|file| format!("{file:04}"));
        let many = names.fold(InputTree::new(), |many, name| many.file(&name, text));
        node.put([many.encoded(), text.into()]).await;
        inputs = inputs.directory(&format!("d{n}"), InputTree { blobs: Vec::new(), ..many });
    }
    let inputs = InputTree { blobs: Vec::new(), ..inputs };
    let job = Job::shell("find . -type f | wc -l; find . -type f ! -size 11c").inputs(inputs);
    assert_eq!(node.stdout(&job).await, "70000\n");
}

#[tokio::test]
async fn every_missing_input_is_reported() {
    require_root!();
    let node = own_node(&[]).await;
    let inner = InputTree::new()
        .file("c", random_bytes("missing c", 100))
        .file("d", random_bytes("missing d", 100));
    let outer = InputTree::new()
        .file("a", random_bytes("missing a", 100))
        .executable("b", random_bytes("missing b", 200_000))
        .file("again", random_bytes("missing a", 100))
        .directory("inner", inner.clone())
        .directory("lost", InputTree::new().file("e", "never asked for"));
    let job = Job::new(&["true"]).inputs(outer.clone());
    let a = digest(&random_bytes("missing a", 100));
    let b = digest(&random_bytes("missing b", 200_000));
    let d = digest(&random_bytes("missing d", 100));
    let lost = InputTree::new().file("e", "never asked for").digest();
    for absent in [vec![&a], vec![&a, &b], vec![&a, &b, &d], vec![&a, &b, &d, &lost]] {
        // Each case has a node of its own, which has none of the blobs yet.
        let fresh = own_node(&[]).await;
        let reported = missing_blobs(&execute_without(&fresh, &job, &absent).await);
        assert_eq!(reported, absent.iter().map(|digest| subject(digest)).collect());
        // After the reported blobs were uploaded, the action runs.
        fresh.put(job.blobs()).await;
        assert_eq!(fresh.execute_status(job.request()).await.code, 0);
    }
    drop(node);
}

#[tokio::test]
async fn a_missing_action_command_or_input_root_is_reported() {
    require_root!();
    let node = own_node(&[]).await;
    let job = || {
        Job::new(&["true", "missing"]).inputs(InputTree::new().file("f", random_bytes("root", 9)))
    };
    let jobs = [job(), job(), job()];
    let action = jobs[0].digest();
    assert_eq!(
        missing_blobs(&node.execute_status(jobs[0].request()).await),
        [subject(&action)].into()
    );
    let command = digest(&jobs[1].encoded_command());
    let reported = missing_blobs(&execute_without(&node, &jobs[1], &[&command]).await);
    assert_eq!(reported, [subject(&command)].into());
    let mut third = jobs[2].clone();
    third.inputs = InputTree::new().file("g", random_bytes("another root", 9));
    let root = third.inputs.digest();
    let reported = missing_blobs(&execute_without(&node, &third, &[&root]).await);
    assert_eq!(reported, [subject(&root)].into());
}

#[tokio::test]
async fn a_missing_command_and_input_root_are_both_reported() {
    require_root!();
    let node = own_node(&[]).await;
    let job = Job::new(&["true", "both missing"])
        .inputs(InputTree::new().file("f", random_bytes("both", 9)));
    let (command, root) = (digest(&job.encoded_command()), job.inputs.digest());
    let reported = missing_blobs(&execute_without(&node, &job, &[&command, &root]).await);
    assert_eq!(reported, [subject(&command), subject(&root)].into());
}

async fn assert_invalid(client: &Client, job: &Job, what: &str) {
    let status = client.expect_failure(job).await;
    assert_eq!(status.code, Code::InvalidArgument as i32, "{what}: {status:?}");
}

#[tokio::test]
async fn invalid_names_in_the_input_root_are_refused() {
    require_root!();
    let node = own_node(&[]).await;
    let long = "x".repeat(256);
    for name in ["", ".", "..", "/", "/etc", "a/b", "../../../../tmp/escaped", "a\0b", &long] {
        let file = InputTree::new().file(name, "x");
        let symlink = InputTree::new().symlink(name, "x");
        let tree = InputTree::new().directory(name, InputTree::new());
        for inputs in [file, symlink, tree] {
            let below = InputTree::new().directory("d", inputs.clone());
            assert_invalid(&node, &Job::new(&["true"]).inputs(inputs), name).await;
            assert_invalid(&node, &Job::new(&["true"]).inputs(below), name).await;
        }
    }
    assert!(!std::path::Path::new("/tmp/escaped").exists());
}

#[tokio::test]
async fn duplicate_names_in_a_directory_are_refused() {
    require_root!();
    let node = own_node(&[]).await;
    let (file, tree) =
        (InputTree::new().file("n", "1"), InputTree::new().directory("n", InputTree::new()));
    for inputs in [
        file.clone().file("n", "2"),
        file.clone().directory("n", InputTree::new()),
        file.symlink("n", "/etc"),
        tree.clone().symlink("n", "/etc"),
        tree.directory("n", InputTree::new().file("x", "x")),
        InputTree::new().symlink("n", "/etc").symlink("n", "/tmp"),
    ] {
        let what = format!("{:?}", inputs.directory);
        assert_invalid(&node, &Job::new(&["true"]).inputs(inputs), &what).await;
    }
}

#[tokio::test]
async fn symlinks_with_an_invalid_target_are_refused() {
    require_root!();
    let node = own_node(&[]).await;
    for target in ["a\0b", &"x/".repeat(3000)] {
        let inputs = InputTree::new().symlink("l", target);
        assert_invalid(&node, &Job::new(&["true"]).inputs(inputs), target).await;
    }
}

/// Bazel sends a symlink to `.` so.
#[tokio::test]
async fn a_symlink_without_a_target_leads_to_its_own_directory() {
    require_root!();
    let node = own_node(&[]).await;
    let below = InputTree::new().file("f", "text").symlink("l", "");
    for inputs in [below.clone(), InputTree::new().directory("d", below)] {
        let job = Job::shell("find . -name l -printf '%l\n'; cat $(find . -name l)/f");
        assert_eq!(node.stdout(&job.inputs(inputs)).await, ".\ntext");
    }
}

#[tokio::test]
async fn invalid_digests_in_a_directory_are_refused() {
    require_root!();
    let node = own_node(&[]).await;
    let bad = Digest { hash: "../../../etc/passwd".to_owned(), size_bytes: 1 };
    let negative = Digest { size_bytes: -1, ..digest(b"negative") };
    for wrong in [None, Some(bad), Some(negative), Some(Digest::default())] {
        let mut file = InputTree::new().file("f", "x");
        file.directory.files[0].digest.clone_from(&wrong);
        assert_invalid(&node, &Job::new(&["true"]).inputs(file), "a file").await;
        let mut tree = InputTree::new().directory("d", InputTree::new());
        tree.directory.directories[0].digest.clone_from(&wrong);
        assert_invalid(&node, &Job::new(&["true"]).inputs(tree), "a directory").await;
    }
}

#[tokio::test]
async fn blobs_that_are_not_the_expected_message_are_refused() {
    require_root!();
    let node = own_node(&[]).await;
    let nonsense = Bytes::from_static(b"\xff\xff neither Action nor Command nor Directory");
    let named = Some(node.put([nonsense]).await.remove(0));
    let execute_code = async |action_digest: Option<Digest>| {
        node.execute_status(ExecuteRequest { action_digest, ..Default::default() }).await.code
    };
    assert_eq!(execute_code(named.clone()).await, Code::InvalidArgument as i32, "an action");
    let command = node.put_message(&Job::new(&["true"]).command).await;
    let root = Some(digest(b""));
    for action in [
        Action {
            command_digest: named.clone(),
            input_root_digest: root.clone(),
            ..Default::default()
        },
        Action {
            command_digest: Some(command.clone()),
            input_root_digest: named,
            ..Default::default()
        },
        Action { command_digest: None, input_root_digest: root, ..Default::default() },
        Action { command_digest: Some(command), input_root_digest: None, ..Default::default() },
    ] {
        let digest = node.put_message(&action).await;
        assert_eq!(execute_code(Some(digest)).await, Code::InvalidArgument as i32, "{action:?}");
    }
}

#[tokio::test]
async fn directories_that_expand_to_too_many_files_are_refused() {
    require_root!();
    let node = own_node(&[]).await;
    let mut tree = InputTree::new().file("f", "flood");
    for _ in 0..40 {
        let once = InputTree { directory: tree.directory.clone(), blobs: Vec::new() };
        tree = InputTree::new().directory("a", once).directory("b", tree);
    }
    let status = node.expect_failure(&Job::new(&["true"]).inputs(tree)).await;
    let code = Code::from_i32(status.code);
    assert!(matches!(code, Code::InvalidArgument | Code::ResourceExhausted), "{status:?}");
    let mut tree = InputTree::new();
    for _ in 0..3000 {
        tree = InputTree::new().directory("d", tree);
    }
    let status = node.expect_failure(&Job::new(&["true"]).inputs(tree)).await;
    let code = Code::from_i32(status.code);
    assert!(matches!(code, Code::InvalidArgument | Code::ResourceExhausted), "{status:?}");
    assert_eq!(node.stdout(&Job::shell("echo alive")).await, "alive\n");
}

#[tokio::test]
async fn inputs_above_the_limits_are_refused() {
    require_root!();
    let settings = [("EXECUTION__INPUT_FILES_MAX", "10"), ("EXECUTION__INPUT_BYTES_MAX", "1MiB")];
    let node = own_node(&settings).await;
    let files = |count: usize, size: usize| {
        (0..count)
            .fold(InputTree::new(), |tree, n| tree.file(&format!("{n}"), random_bytes("n", size)))
    };
    node.expect_success(&Job::new(&["true"]).inputs(files(8, 10))).await;
    for (count, size) in [(11, 10), (5, 300_000)] {
        let status = node.expect_failure(&Job::new(&["true"]).inputs(files(count, size))).await;
        let code = Code::from_i32(status.code);
        let refused = matches!(code, Code::InvalidArgument | Code::ResourceExhausted);
        assert!(refused, "{count} {size}: {status:?}");
    }
}
