//! Tests of outputs that are invalid, of the wrong kind, too large, or symlinks out of the input
//! root.

use prost::Message;
use proto::reapi::{ActionResult, Tree};
use ringforge_tests::{
    action::{InputTree, Job},
    client::{Client, digest},
    connected_node::own_node,
    eventually, require_root,
};
use tonic::Code;

async fn assert_code(client: &Client, job: &Job, codes: &[Code], what: &str) {
    client.put(job.blobs()).await;
    let status = client.execute_status(job.request()).await;
    assert!(codes.contains(&Code::from_i32(status.code)), "{what}: {status:?}");
}

#[tokio::test]
async fn invalid_output_paths_are_refused() {
    require_root!();
    let node = own_node(&[]).await;
    let long = "x".repeat(300);
    let deep = "d/".repeat(3000) + "f";
    for path in ["/etc/passwd", "..", "../x", "a/../../x", "a/..", "/", "a\0b", &long, &deep] {
        let jobs = [
            Job::new(&["true"]).outputs(&["good", path]),
            Job::new(&["true"]).old_outputs(&[path], &[]),
            Job::new(&["true"]).old_outputs(&[], &[path]),
        ];
        for job in jobs {
            assert_code(&node, &job, &[Code::InvalidArgument], path).await;
        }
    }
    for path in ["", ".", "./"] {
        let job = Job::new(&["true"]).old_outputs(&[path], &[]);
        assert_code(&node, &job, &[Code::InvalidArgument], "a file without a name").await;
    }
}

#[tokio::test]
async fn sockets_pipes_and_devices_are_left_out_of_the_outputs() {
    require_root!();
    let node = own_node(&[]).await;
    let bind = "import socket; socket.socket(socket.AF_UNIX).bind";
    let scripts = [
        ("pipe \"o\"", "mkfifo o".to_owned()),
        ("pipe \"f\"", "mkdir o; mkfifo o/f".to_owned()),
        (
            "socket \"o\"",
            format!(
                "python3 -c '{bind}(\"o\")' || perl -MIO::Socket::UNIX \
                 -e 'IO::Socket::UNIX->new(Local=>\"o\",Listen=>1)'"
            ),
        ),
    ];
    for (named, script) in scripts {
        let job = Job::shell(&format!("{script}; echo > p")).outputs(&["o", "p"]);
        let response = node.run(&job).await;
        assert_eq!(response.status.unwrap_or_default().code, 0, "{script}");
        assert!(response.message.contains(named), "{script}: {}", response.message);
        let result = response.result.unwrap();
        assert_eq!((result.exit_code, &*result.output_files[0].path), (0, "p"), "{script}");
        let stderr = node.read(&result.stderr_digest.unwrap()).await.unwrap();
        assert!(String::from_utf8_lossy(&stderr).contains(named), "{script}: {stderr:?}");
        for directory in result.output_directories {
            let tree = node.read(&directory.tree_digest.unwrap()).await.unwrap();
            assert_eq!(Tree::decode(tree).unwrap().root.unwrap_or_default(), Default::default());
        }
    }
    // An action cannot even create a device.
    let job = Job::shell("mknod o c 1 3").outputs(&["o"]);
    assert_ne!(node.run(&job).await.result.unwrap().exit_code, 0);
}

#[tokio::test]
async fn output_files_and_output_directories_have_to_be_of_their_kind() {
    require_root!();
    let node = own_node(&[]).await;
    for (what, script, files, directories) in [
        ("a directory for a file", "mkdir o", vec!["o"], vec![]),
        ("a file for a directory", "rmdir o; echo > o", vec![], vec!["o"]),
        ("a symlink to a directory", "mkdir d; ln -s d o", vec!["o"], vec![]),
        ("a symlink to a file", "echo > f; rmdir o; ln -s f o", vec![], vec!["o"]),
        (
            "a symlink to a directory behind a parent",
            "mkdir d; ln -s ../d p/o",
            vec!["p/o"],
            vec![],
        ),
        (
            "a symlink to a file behind a parent",
            "echo > f; rmdir p/o; ln -s ../f p/o",
            vec![],
            vec!["p/o"],
        ),
    ] {
        let job = Job::shell(script).old_outputs(&files, &directories);
        assert_code(&node, &job, &[Code::FailedPrecondition], what).await;
    }
}

/// Whether an output of the result contains `text`.
async fn contains(client: &Client, result: &ActionResult, text: &[u8]) -> bool {
    let mut named: Vec<_> =
        result.output_files.iter().filter_map(|file| file.digest.clone()).collect();
    for directory in &result.output_directories {
        let tree = client.read(directory.tree_digest.as_ref().unwrap()).await.unwrap();
        let tree = Tree::decode(tree).unwrap();
        let all = tree.root.into_iter().chain(tree.children).flat_map(|one| one.files);
        named.extend(all.filter_map(|file| file.digest));
    }
    for digest in named {
        let blob = client.read(&digest).await.unwrap();
        if blob.windows(text.len()).any(|window| window == text) {
            return true;
        }
    }
    false
}

#[tokio::test]
async fn symlinks_in_outputs_do_not_reach_files_of_the_host() {
    require_root!();
    let node = own_node(&[]).await;
    let secret = node.process.directory().join("secret");
    std::fs::create_dir(&secret).unwrap();
    std::fs::write(secret.join("file"), "the secret of the host").unwrap();
    let at = secret.display().to_string();
    let up = "../".repeat(20);
    for target in [at.clone(), format!("{up}{at}"), "/proc/self/root".to_owned()] {
        let scripts = [
            (format!("ln -s {target}/file o"), "o"),
            (format!("ln -s {target} o"), "o"),
            (format!("mkdir o; ln -s {target} o/d; ln -s {target}/file o/f"), "o"),
            (format!("ln -s {target} p"), "p/file"),
            (format!("mkdir q; ln -s {target} q/p"), "q/p/file"),
        ];
        for (script, path) in scripts {
            let script = format!("rm -rf o p q; {script}");
            for job in [
                Job::shell(&script).outputs(&[path]),
                Job::shell(&script).old_outputs(&[path], &[]),
                Job::shell(&script).old_outputs(&[], &[path]),
            ] {
                let response = node.run(&job).await;
                let code = Code::from_i32(response.status.unwrap_or_default().code);
                assert!(matches!(code, Code::Ok | Code::FailedPrecondition), "{script}: {code}");
                let result = response.result.unwrap_or_default();
                assert!(!contains(&node, &result, b"the secret").await, "{script}");
            }
        }
    }
    let missing = node.find_missing(vec![digest(b"the secret of the host")]).await.unwrap();
    assert_eq!(missing.len(), 1, "no file of the host became a blob");
}

#[tokio::test]
async fn output_paths_through_symlinks_create_nothing_outside() {
    require_root!();
    let node = own_node(&[]).await;
    let outside = node.process.directory().join("outside");
    std::fs::create_dir(&outside).unwrap();
    let at = outside.display().to_string();
    for target in [at.clone(), format!("{}{at}", "../".repeat(20)), "..".to_owned()] {
        let inputs = InputTree::new().symlink("l", &target);
        let job = Job::new(&["true"]).inputs(inputs).outputs(&["l/made/by/the/node"]);
        node.put(job.blobs()).await;
        node.execute_status(job.request()).await;
        assert_eq!(std::fs::read_dir(&outside).unwrap().count(), 0, "{target}");
    }
    let exec = node.process.directory().join("store/exec");
    // The node removes the directories of actions in the background.
    let left = || std::fs::read_dir(&exec).unwrap().count();
    ringforge_tests::eventually("nothing is left", async || left() == 0).await;
}

#[tokio::test]
async fn an_output_may_lie_behind_a_symlink() {
    require_root!();
    let node = own_node(&[]).await;
    let job = Job::shell("mkdir real; echo text > real/f; rmdir l; ln -s real l").outputs(&["l/f"]);
    let result = node.expect_success(&job).await;
    assert_eq!(result.output_files[0].path, "l/f");
    assert_eq!(result.output_files[0].digest, Some(digest(b"text\n")));
}

#[tokio::test]
async fn output_names_that_are_not_utf8_are_refused() {
    require_root!();
    let node = own_node(&[]).await;
    for script in ["mkdir o; : > \"o/$(printf '\\377')\"", "ln -s \"$(printf '\\377')\" o"] {
        let job = Job::shell(script).outputs(&["o"]);
        assert_code(&node, &job, &[Code::FailedPrecondition, Code::InvalidArgument], script).await;
        // The other outputs are there for people, and an action that fails is told its own reason.
        let job = Job::shell(&format!("{script}; : > p")).outputs(&["o", "p"]);
        let result = node.run(&job).await.result.unwrap();
        assert_eq!(result.output_files[0].path, "p", "{script}");
        let response = node.run(&Job::shell(&format!("{script}; exit 3")).outputs(&["o"])).await;
        assert_eq!(response.status.unwrap_or_default().code, 0, "{script}");
        assert_eq!(response.result.unwrap().exit_code, 3, "{script}");
        assert!(response.message.contains("UTF-8"), "{script}: {}", response.message);
    }
}

/// Otherwise a name could control the terminal that shows the log, or forge a line of it.
#[tokio::test]
async fn control_characters_in_output_names_are_escaped_in_the_log() {
    require_root!();
    let node = own_node(&[("LOG__LEVEL", "debug")]).await;
    let make = r#"mkdir d; mkfifo "d/$(printf 'a\033[2Jb\nforged')"; exit 1"#;
    let response = node.run(&Job::shell(make).outputs(&["d"])).await;
    assert!(response.message.contains("forged"));
    eventually("the name is in the log", async || node.process.log().contains("forged")).await;
    let log = node.process.log();
    assert!(!log.contains('\x1b') && !log.lines().any(|line| line.starts_with("forged")), "{log}");
}

#[tokio::test]
async fn output_names_may_be_any_utf8() {
    require_root!();
    let node = own_node(&[]).await;
    let script = "mkdir o; : > 'o/a b'; : > 'o/\\'; : > \"o/$(printf 'new\\nline')\"; : > o/ü; \
                  : > o/-rf; : > 'o/*'; : > o/...";
    let result = node.expect_success(&Job::shell(script).outputs(&["o"])).await;
    let tree = node.read(result.output_directories[0].tree_digest.as_ref().unwrap()).await.unwrap();
    let root = Tree::decode(tree).unwrap().root.unwrap();
    let names: Vec<&str> = root.files.iter().map(|file| &*file.name).collect();
    assert_eq!(names, ["*", "-rf", "...", "\\", "a b", "new\nline", "ü"]);
}

#[tokio::test]
async fn outputs_above_the_limits_fail_the_action() {
    require_root!();
    let settings = [("EXECUTION__OUTPUT_FILES_MAX", "20"), ("EXECUTION__OUTPUT_BYTES_MAX", "1MiB")];
    let node = own_node(&settings).await;
    let many = "mkdir o; i=0; while [ $i -lt 50 ]; do : > o/$i; i=$((i+1)); done";
    let job = Job::shell(many).outputs(&["o"]);
    let codes = [Code::ResourceExhausted, Code::FailedPrecondition, Code::InvalidArgument];
    assert_code(&node, &job, &codes, "50 files").await;
    // The last script hides a failed write.
    for script in ["head -c 2M /dev/zero >o", "truncate -s 1T o", "head -c 2M /dev/zero >o || :"] {
        assert_code(&node, &Job::shell(script).outputs(&["o"]), &codes, script).await;
    }
    let result = node.run(&Job::shell("truncate -s 100T o")).await.result.unwrap();
    assert_ne!(result.exit_code, 0, "a file larger than any disk cannot be created");
    let script = "head -c 2M /dev/zero >a; fallocate -l 3M b; truncate -s 1T c; stat -c %s a b c";
    let result = node.expect_success(&Job::shell(&format!("set +e; {script}"))).await;
    let sizes = digest(format!("{}\n{}\n{}\n", 2 << 20, 3 << 20, 1_u64 << 40).as_bytes());
    assert_eq!(result.stdout_digest, Some(sizes), "other files are not cut off");
}

#[tokio::test]
async fn long_output_is_truncated() {
    require_root!();
    let node = own_node(&[("EXECUTION__STREAM_BYTES_MAX", "100KB")]).await;
    let result = node.expect_success(&Job::shell("head -c 500000 /dev/zero")).await;
    let stdout = result.stdout_digest.unwrap();
    assert!((100_000..101_000).contains(&stdout.size_bytes), "{stdout:?}");
    assert!(node.read(&stdout).await.unwrap().starts_with(&[0; 100_000]));
}

#[tokio::test]
async fn output_directories_without_permissions_are_collected_and_removed() {
    require_root!();
    let node = own_node(&[]).await;
    for script in [
        "mkdir -p o/a/b; echo > o/a/b/f; chmod 0 o/a/b/f o/a/b o/a; chmod 111 o",
        "mkdir -p o x/y; echo > x/y/z; chmod 0 x/y x",
        "mkdir o; echo > o/f; chmod 0 o/f o .",
        "mkdir o; i=0; while [ $i -lt 400 ]; do mkdir d; cd d; i=$((i+1)); done",
    ] {
        let job = Job::shell(script).outputs(&["o"]);
        let result = node.expect_success(&job).await;
        assert_eq!(result.output_directories.len(), 1, "{script}");
    }
    let exec = node.process.directory().join("store/exec");
    ringforge_tests::eventually("nothing is left", async || {
        std::fs::read_dir(&exec).unwrap().next().is_none()
    })
    .await;
}
