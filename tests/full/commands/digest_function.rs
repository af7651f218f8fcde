//! The commands with digests by BLAKE3, which they write as blake3/HASH/SIZE.

use crate::commands::store::stdout_of;
use proto::reapi::{Digest, digest_function::Value as Function};
use ringforge_tests::{Node, client::digest_by, random_bytes, require_root};
use std::fs;

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn commands_take_the_digests_by_blake3_that_they_print() {
    require_root!();
    let node = Node::temporary(&[]);
    let large = random_bytes("BLAKE3", 2 << 20);
    fs::create_dir(node.directory().join("in")).unwrap();
    fs::write(node.directory().join("in/large"), &large).unwrap();
    let run = |function: &str, text: &str| {
        let script = format!("mkdir d; cp large d; echo {text} > f; cat f");
        let arguments = ["--digest-function", function, "--input", "in", "--output", "d"];
        let rest = ["--output", "f", "--download", "out", "--", "/bin/sh", "-c", &script];
        let (status, stdout, stderr) = node.run("run", &[&arguments[..], &rest].concat());
        assert_eq!((status, stdout), (Some(0), format!("{text}\n")), "{stderr}");
        let out = node.directory().join("out");
        assert!(fs::read(out.join("d/large")).unwrap() == large);
        assert_eq!(fs::read_to_string(out.join("f")).unwrap(), format!("{text}\n"));
        let first = stderr.lines().next().unwrap();
        first.strip_prefix("ringforge: action ").unwrap().to_owned()
    };
    let (one, other) = (run("blake3", "one"), run("blake3", "other"));
    let by_sha256 = run("sha256", "one");
    assert!(one.starts_with("blake3/") && !by_sha256.contains("blake3"), "{one} {by_sha256}");
    for (command, arguments, status, printed) in [
        ("run", &["--action", &one][..], 0, "one\n"),
        ("trace", &[&one], 0, &one),
        ("explain", &[&one, &other], 1, "echo other"),
        ("explain", &[&one, &by_sha256], 1, "digest_function"),
        ("delete", &[&one], 0, "1 deleted\n"),
        ("delete", &[&one], 1, ""),
    ] {
        let (code, stdout, stderr) = node.run(command, arguments);
        assert_eq!(code, Some(status), "{command} {arguments:?}: {stderr}");
        assert!(stdout.contains(printed), "{command} {arguments:?}: {stdout}");
    }

    let directory = node.into_directory();
    let (data, file) = (directory.path().join("store"), directory.path().join("file"));
    assert!(stdout_of(&data, &["verify"]).contains(" 0 damaged"));
    fs::write(&file, "by hand").unwrap();
    let put = stdout_of(&data, &["put", "--digest-function", "blake3", file.to_str().unwrap()]);
    let by_hand = digest_by(Function::Blake3, b"by hand");
    assert_eq!(put, format!("blake3/{}/7\n", by_hand.hash));
    assert_eq!(stdout_of(&data, &["get", put.trim_end()]), "by hand");
    assert_eq!(stdout_of(&data, &["delete", &other]), "");

    let node = Node::start(&data);
    let client = node.client().await;
    let (hash, size) = other["blake3/".len()..].split_once('/').unwrap();
    let deleted = Digest { hash: hash.to_owned(), size_bytes: size.parse().unwrap() };
    let asked = vec![by_hand, digest_by(Function::Blake3, &large), deleted.clone()];
    let missing = client.find_missing_by(Function::Blake3, asked).await.unwrap();
    assert_eq!(missing, [deleted]);
}
