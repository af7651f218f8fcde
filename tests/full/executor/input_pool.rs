//! Tests of pooled copies: an action gets the files of an earlier one, and none of its changes.

use crate::executor::usage::usage_of;
use ringforge_tests::{
    action::{InputTree, Job},
    client::Client,
    connected_node::own_node,
    eventually, is_root, random_bytes, require_root, rootless,
};
use std::path::Path;

/// Prints all that an action could change about its inputs.
const OBSERVE: &str = r#"
    find . -type d -printf '%p %m %U %G %T@\n' -o -printf '%p %y %m %U %G %T@ %n %s %l\n' | sort
    find . -type f -exec cksum {} + | sort
    lsattr -d lib/sub lib/f1
    python3 -Sc 'import os; print([os.listxattr(path) for path in ("lib", "lib/sub", "lib/f1")])'"#;

/// What an action does, and how many files the next one has to copy at most.
const CHANGES: [(&str, u64); 20] = [
    ("cat lib/f1 lib/large huge > /dev/null", 0),
    ("mkdir -p lib/sub/a/b; echo > lib/new; mkfifo lib/sub/pipe; touch lib", 0),
    ("printf x 1<> lib/f1; touch -r lib/f2 lib/f1", 1),
    ("printf x 1<> huge; printf x 1<> lib/large; touch -r lib/f2 huge lib/large", 2),
    ("mkdir n; ln lib/f1 n; printf x 1<> n/f1; touch -r lib/f2 n/f1; rm -r n", 1),
    ("python3 -Sc 'import mmap; m = mmap.mmap(0, 0); m[0] = m[0] + 1' <> lib/f1", 1),
    ("fallocate --punch-hole --length 8192 lib/large", 1),
    ("mv lib/f1 t; mv lib/f2 lib/f1; mv t lib/f2", 2),
    ("mv lib/sub t; mv lib/twin lib/sub; mv t lib/twin", 6),
    ("mv lib/sub t; ln -s /exec/t lib/sub; ln -sfn f2 lib/link", 3),
    ("rm lib/f1 huge; mkdir lib/f1 huge; rm -r lib/sub; mkfifo lib/sub", 5),
    ("chmod 600 lib/f1; chmod 1755 lib/sub", 4),
    ("chattr +d lib/f1 lib/sub", 4),
    (
        "for p in lib/f1 lib/sub; do \
         python3 -Sc 'import os; os.setxattr(3, \"user.a\", b\"\")' 3< $p; done",
        4,
    ),
    ("mv lib/nested t; mkdir lib/nested; echo > lib/nested/f1", 130),
    ("mv lib/nested t; ln -s ../exec lib/nested", 130),
    ("mkdir lib/closed; chmod 0 lib/closed", 137),
    ("cp -rl lib/nested out", 130),
    ("chmod -R a-w .", 268),
    ("rm -r *", 268),
];

fn files(name: &str, count: usize) -> InputTree {
    (0..count).fold(InputTree::new(), |tree, n| tree.file(&format!("f{n}"), format!("{name} {n}")))
}

fn inputs() -> InputTree {
    let library = files("lib", 130)
        .directory("sub", files("sub", 3))
        .directory("twin", files("twin", 3))
        .directory("nested", files("nested", 130))
        .file("large", random_bytes("large", 100_000))
        .symlink("link", "f1");
    InputTree::new().directory("lib", library).file("huge", vec![7; 2 << 20])
}

/// What a successful action prints, and how many files were copied for it.
async fn run(client: &Client, job: &Job) -> (String, u64) {
    let response = client.run(job).await;
    let result = response.result.as_ref().filter(|result| result.exit_code == 0);
    let printed = match &result.unwrap_or_else(|| panic!("{response:?}")).stdout_digest {
        Some(digest) => client.read(digest).await.unwrap().to_vec(),
        None => Vec::new(),
    };
    (String::from_utf8(printed).unwrap(), usage_of(&response).inputs.unwrap().copied_files)
}

async fn check_changes(client: &Client) {
    let observe = || Job::shell(OBSERVE).inputs(inputs());
    let expected = client.stdout(&observe().platform(&[("writable-inputs", "true")])).await;
    for (script, copied_max) in CHANGES {
        client.expect_success(&Job::shell(script).inputs(inputs())).await;
        let (printed, copied) = run(client, &observe()).await;
        assert_eq!(printed, expected, "{script}");
        assert!(copied <= copied_max, "{script}: {copied} files were copied");
    }
}

#[tokio::test]
async fn no_change_reaches_the_next_action() {
    if is_root() {
        let (home, program) = rootless::create_home();
        let node = rootless::start(home.path(), &program, &[("EXECUTION__SLOTS", "2")]);
        check_changes(&node.client().await).await;
    }
}

#[tokio::test]
async fn copies_pass_between_the_users_of_slots() {
    if is_root() {
        let parent = tempfile::tempdir().unwrap();
        let settings = [("EXECUTION__SLOTS", "3"), ("SANDBOX__USERS", "required")];
        let node = rootless::start_without_cap_sys_admin(&parent.path().join("store"), &settings);
        check_changes(&node.client().await).await;
    }
}

#[tokio::test]
async fn an_action_copies_only_what_no_earlier_one_had() {
    require_root!();
    let node = own_node(&[("SANDBOX__NAMESPACES_ON_REQUEST", "true")]).await;
    let below = |name, tree| InputTree::new().directory(name, tree);
    let libraries = |names: &str| {
        names.split(' ').fold(InputTree::new(), |tree, name| {
            tree.directory(name, InputTree::new().file("lib.a", random_bytes(name, 200_000)))
        })
    };
    for (what, inputs, expected) in [
        ("new inputs", inputs(), 268),
        ("another path", below("a", below("b", inputs())), 0),
        ("a nested directory", files("nested", 130), 0),
        ("a similar directory", files("nested", 129).file("new", "new"), 1),
        ("only the same names", files("other", 130), 130),
        (
            "one directory twice",
            below("a", files("other", 130)).directory("b", files("other", 130)),
            130,
        ),
        ("libraries", libraries("a b c"), 3),
        ("other libraries", libraries("c d e"), 2),
        ("some of both", libraries("a d"), 0),
    ] {
        let job = Job::shell("true").inputs(inputs).platform(&[("namespaces", "true")]);
        assert_eq!(run(&node, &job).await.1, expected, "{what}");
    }
}

#[tokio::test]
async fn an_input_that_became_an_output_is_not_pooled() {
    require_root!();
    let (home, program) = rootless::create_home();
    let node = rootless::start(home.path(), &program, &[]);
    let client = node.client().await;
    let observe = || Job::shell(OBSERVE).inputs(inputs());
    let expected = client.stdout(&observe()).await;
    client.expect_success(&Job::shell("true").inputs(inputs()).outputs(&["huge", "lib"])).await;
    assert_eq!(run(&client, &observe()).await, (expected, 2));
}

fn count_entries(directory: &Path) -> usize {
    directory.read_dir().unwrap().count()
}

#[tokio::test]
async fn the_pool_keeps_the_newest_copies_within_its_limit() {
    require_root!();
    let (home, program) = rootless::create_home();
    let node =
        rootless::start(home.path(), &program, &[("EXECUTION__TREE_CACHE_ENTRIES_MAX", "300")]);
    let client = node.client().await;
    for (name, expected) in [("a", 130), ("b", 130), ("a", 0), ("c", 130), ("a", 0), ("b", 130)] {
        let job = Job::shell("echo > new").inputs(files(name, 130));
        assert_eq!(run(&client, &job).await.1, expected, "{name}");
    }
    let counts =
        || ["store/trees/pool", "store/exec"].map(|path| count_entries(&home.path().join(path)));
    eventually("all but two copies are removed", async || counts() == [2, 0]).await;
}
