//! Tests that an action may write anywhere in its execution root, as on the machine of its author,
//! and that nobody else sees it: neither the store, nor the input cache, nor the next action.

use bytes::Bytes;
use proto::reapi::Tree;
use ringforge_tests::{
    action::{InputTree, Job},
    client::{Client, digest},
    connected_node::own_node,
    random_bytes, require_root, rootless, until,
};
use std::{collections::BTreeMap, fs, os::unix::fs::MetadataExt, path::Path};

/// What actions do with their inputs, and what they print then.
const CHANGES: [(&str, &str, &str); 19] = [
    ("a file beside a source", "echo 1 > src/new; cat src/new src/main", "1\nmain\n"),
    ("make in a source directory", "make -s -C src; cat src/built", "main\nbuilt\n"),
    ("sed in place", "sed -i s/main/other/ src/main; cat src/main", "other\n"),
    ("append", "echo more >> src/main; cat src/main", "main\nmore\n"),
    ("append to a copy", "cp src/main o; echo more >> o; cat o src/main", "main\nmore\nmain\n"),
    (
        "overwrite a part",
        "printf M | dd of=src/main conv=notrunc 2> /dev/null; cat src/main",
        "Main\n",
    ),
    (
        "rename a file",
        "mv src/main src/moved; cat src/moved; ls src",
        "main\nMakefile\nmoved\ntool\n",
    ),
    (
        "rename a directory",
        "mv lib new; cat new/f7 new/deep/f7; ls | tr '\\n' ' '",
        "lib 7deep 7empty new src twin ",
    ),
    ("exchange directories", "mv lib l; mv src lib; mv l src; cat lib/main src/f1", "main\nlib 1"),
    (
        "remove directories",
        "rm -rf lib src/* twin; find . | sort | tr '\\n' ' '",
        ". ./empty ./src ",
    ),
    ("replace a directory", "rm -r lib; mkdir lib; touch lib/one; ls lib", "one\n"),
    ("replace a file by a directory", "rm src/main; mkdir src/main; ls -A src/main", ""),
    (
        "one of two equal directories",
        "echo x > lib/deep/f7; rm lib/deep/f8; cat twin/lib/deep/f[78]",
        "deep 7deep 8",
    ),
    (
        "modes",
        "chmod 600 src/main; chmod -R a-w lib; stat -c %a src/main lib lib/f1",
        "600\n555\n444\n",
    ),
    ("fill an empty directory", "mkdir -p empty/a/b; echo 1 > empty/a/b/c; cat empty/a/b/c", "1\n"),
    (
        "an archive over its files",
        "tar -cf /tmp/t lib; echo x > lib/f1; tar -xf /tmp/t; rm /tmp/t; cat lib/f1",
        "lib 1",
    ),
    ("hard links", "ln src/main src/again; echo x > src/again; cat src/main", "x\n"),
    (
        "run an input and change it",
        "src/tool; echo 'echo changed' >> src/tool; src/tool",
        "tool\ntool\nchanged\n",
    ),
    (
        "owner",
        "find . -printf '%U %G\\n' | sort -u; git init -q .; git add -A; git status -s | wc -l",
        "1000 1000\n143\n",
    ),
];

fn files(name: &str, count: usize) -> InputTree {
    let file = |n: usize| (format!("f{n}"), Bytes::from(format!("{name} {n}")));
    (0..count).map(file).fold(InputTree::new(), |tree, (name, text)| tree.file(&name, text))
}

/// Sources, and a library in two places. Its large file gives the root an overlay.
fn inputs() -> InputTree {
    let sources = InputTree::new()
        .file("main", "main\n")
        .file("Makefile", "built: main\n\t(cat main; echo built) > built\n")
        .executable("tool", "#!/bin/sh\necho tool\n");
    let library =
        files("lib", 30).directory("deep", files("deep", 39).file("f39", vec![1; 70_000]));
    InputTree::new()
        .directory("src", sources)
        .directory("lib", library.clone())
        .directory("twin", InputTree::new().directory("lib", library))
        .directory("empty", InputTree::new())
}

/// All that lies below a directory: mode, owner, size, time of the last change, and content.
fn snapshot(directory: &Path) -> BTreeMap<String, String> {
    let mut found = BTreeMap::new();
    let mut pending = vec![directory.to_owned()];
    while let Some(path) = pending.pop() {
        let metadata = fs::symlink_metadata(&path).unwrap();
        let content =
            if metadata.is_file() { digest(&fs::read(&path).unwrap()).hash } else { String::new() };
        let (changed, owner) = ((metadata.mtime(), metadata.mtime_nsec()), metadata.uid());
        let state =
            format!("{:o} {owner} {} {changed:?} {content}", metadata.mode(), metadata.size());
        found.insert(path.display().to_string(), state);
        if metadata.is_dir() {
            pending.extend(fs::read_dir(path).unwrap().map(|entry| entry.unwrap().path()));
        }
    }
    found
}

/// Makes each of [`CHANGES`], and checks that neither the store nor the next action sees it.
async fn check_changes(node: &Client, store: &Path, has_cache: bool) {
    let shared = ["cas", "trees/laid"].map(|name| store.join(name));
    let snapshot = || -> Vec<_> {
        shared.iter().filter(|path| path.exists()).map(|path| snapshot(path)).collect()
    };
    let list =
        Job::shell("find . -type f -exec sha256sum {} + | sort; find . -printf '%p %m\n' | sort");
    let original = node.stdout(&list.clone().inputs(inputs())).await;
    // The second use caches them.
    node.stdout(&list.clone().inputs(inputs()).variable("SECOND", "1")).await;
    let before = snapshot();
    assert_eq!(before.get(1).is_some_and(|trees| trees.len() > 140), has_cache);
    for (what, script, expected) in CHANGES {
        let job = Job::shell(script).inputs(inputs());
        assert_eq!(node.stdout(&job).await, expected, "{what}");
        assert_eq!(snapshot(), before, "{what}");
    }
    // A new salt, so that the action runs again.
    let again = list.inputs(inputs()).variable("AGAIN", "1");
    assert_eq!(node.stdout(&again).await, original);
    for blob in again.blobs() {
        assert!(node.read(&digest(&blob)).await.unwrap() == blob);
    }
}

#[tokio::test]
async fn an_action_may_change_all_its_inputs() {
    require_root!();
    let node = own_node(&[]).await;
    check_changes(&node, &node.process.directory().join("store"), true).await;
}

#[tokio::test]
async fn an_action_may_change_all_its_inputs_without_root() {
    require_root!();
    let (home, program) = rootless::create_home();
    let node = rootless::start(home.path(), &program, &[]);
    check_changes(&node.client().await, &home.path().join("store"), false).await;
}

#[tokio::test]
async fn an_action_may_change_all_its_inputs_where_there_are_no_overlays() {
    require_root!();
    let parent = tempfile::tempdir().unwrap();
    let store = parent.path().join("store");
    let node = rootless::start_without_cap_sys_admin(&store, &[("SANDBOX__USERS", "required")]);
    until("the log says so", || node.log().contains("pooled copies: no overlay"));
    check_changes(&node.client().await, &store, false).await;
}

/// An overlay can link and rename lower entries with paths of up to 250 bytes.
#[tokio::test]
async fn inputs_can_be_linked_and_renamed_at_every_path_length() {
    require_root!();
    let node = own_node(&[]).await;
    let script = "mkdir new; ln f* new/file; perl -e 'rename glob(q(d*)), q(new/d) or die $!'; \
                  ln new/d/f0 new; cat new/file new/f0; stat -f -c %T . | grep -c overlay || true";
    let lengths = (245..=253).map(|length| (length, 20, "xd 01\n"));
    for (length, count, expected) in lengths.chain([(253, 1100, "xd 00\n")]) {
        let inputs = InputTree::new()
            .file(&"f".repeat(length), "x")
            .directory(&"d".repeat(length), files("d", count))
            .file("large", vec![1; 100_000]);
        assert_eq!(node.stdout(&Job::shell(script).inputs(inputs)).await, expected, "{length}");
    }
}

/// Unlike `mv`, Perl does not copy after EXDEV.
#[tokio::test]
async fn a_rename_that_an_overlay_refuses_succeeds_all_the_same() {
    require_root!();
    let (home, program) = rootless::create_home();
    let without_root = rootless::start(home.path(), &program, &[]);
    let (as_root, without_root) =
        (own_node(&[]).await, Client::connect(&without_root.address()).await);
    // With root, overlayfs can record an old path of up to 256 bytes.
    let long = "d".repeat(200);
    let deep = InputTree::new().directory(&long, InputTree::new().directory(&long, inputs()));
    let script = format!(
        "echo once; perl -e 'rename q({long}/{long}/lib), q(new) or die $!'; cat new/deep/f7"
    );
    for node in [&*as_root, &without_root] {
        assert_eq!(node.stdout(&Job::shell(&script).inputs(deep.clone())).await, "once\ndeep 7");
    }
}

/// In the upper layer, such a file has a size but no data.
#[tokio::test]
async fn a_large_input_may_be_an_output_under_another_name_or_mode() {
    require_root!();
    let node = own_node(&[]).await;
    let contents = ["a", "b", "c"].map(|name| (name, random_bytes(name, 1 << 20)));
    let large = contents.iter().fold(inputs(), |tree, (name, data)| tree.file(name, data.clone()));
    for command in ["ln", "mv"] {
        let job =
            Job::shell(&format!("{command} a out/a; chmod +x b; ln c out/c")).inputs(large.clone());
        let result = node.expect_success(&job.outputs(&["out/a", "b", "out/c"])).await;
        assert_eq!(result.output_files.len(), contents.len());
        for (file, (name, data)) in result.output_files.iter().zip(&contents) {
            assert_eq!((&file.digest, file.is_executable), (&Some(digest(data)), *name == "b"));
            assert!(node.read(&digest(data)).await.unwrap() == data, "{name}");
        }
    }
}

#[tokio::test]
async fn outputs_may_be_inputs_changed_or_not() {
    require_root!();
    let node = own_node(&[]).await;
    let large = random_bytes("an input and output", 300_000);
    let inputs = || {
        inputs()
            .directory("large", InputTree::new().file("a", large.clone()).file("b", large.clone()))
    };
    let script = "echo more >> src/main; echo more >> large/b; rm lib/f0; echo new > lib/deep/new";
    let outputs = ["src/main", "src/tool", "large/a", "large/b", "lib", "empty"];
    let result = node.expect_success(&Job::shell(script).inputs(inputs()).outputs(&outputs)).await;
    let changed = [&large[..], b"more\n"].concat();
    let expected = [&b"main\nmore\n"[..], b"#!/bin/sh\necho tool\n", &large[..], &changed[..]];
    assert_eq!(result.output_files.len(), expected.len());
    for (file, expected) in result.output_files.iter().zip(expected) {
        assert_eq!(file.digest, Some(digest(expected)), "{}", file.path);
        assert_eq!(file.is_executable, file.path == "src/tool");
        assert!(node.read(&digest(expected)).await.unwrap() == expected, "{}", file.path);
    }
    let tree = node.read(result.output_directories[0].tree_digest.as_ref().unwrap()).await.unwrap();
    let tree: Tree = prost::Message::decode(tree).unwrap();
    let (root, deep) = (tree.root.unwrap(), &tree.children[0]);
    assert_eq!((root.files.len(), deep.files.len()), (29, 41));
    let list = Job::shell("cat src/main lib/f0; ls lib/deep | wc -l; cmp large/a large/b")
        .inputs(inputs());
    assert_eq!(node.stdout(&list).await, "main\nlib 040\n");
}
