//! Tests of what an image's configuration gives its actions: variables, a user, a writable home
//! directory and a writable /run.

use crate::executor::{
    image_registry::{allow, base_layer, layer_of, publish_image, tagged, tar},
    usage::usage_of,
};
use proto::reapi::{NodeProperties, NodeProperty};
use ringforge_tests::{
    action::{InputTree, Job},
    client::Client,
    connected_node::own_node,
    image,
    registry::Registry,
    require_root, rootless,
};
use serde_json::json;
use tempfile::TempDir;

const ACCOUNTS: &str = "mkdir etc
    printf 'root:x:0:0::/root:/bin/sh\\nfirst:x:1000:1000::/home/first:/bin/sh\\n' > etc/passwd
    echo ci:x:1234:50::/home/ci:/bin/sh >> etc/passwd
    printf 'staff:x:50:\\naudio:x:29:\\n' > etc/group";

fn in_image(job: Job, image: &str) -> Job {
    job.platform(&[("container-image", image)]).do_not_cache()
}

#[tokio::test]
async fn variables_of_the_image_apply_unless_the_command_sets_them() {
    require_root!();
    let registry = Registry::start();
    let tool = layer_of("mkdir -p sdk/bin; ln -s /usr/bin/env sdk/bin/tool");
    let config = json!({"config": {"Env": ["PATH=/sdk/bin", "A=image", "B=image", "C=image"]}});
    publish_image(&registry, "1", &[&base_layer(), &tool], &config);
    let node = own_node(&[("SANDBOX__IMAGE_REGISTRIES", &allow(&registry))]).await;
    let job = Job::new(&["tool"]).variable("B", "command").variable("C", "");
    let printed = node.stdout(&in_image(job, &tagged(&registry, "1"))).await;
    assert_eq!(printed, "B=command\nC=\nA=image\nHOME=/rf-home-7q2k\nPATH=/sdk/bin\n");
    let own_path = in_image(Job::new(&["tool"]).variable("PATH", "/bin"), &tagged(&registry, "1"));
    assert_eq!(node.run(&own_path).await.result.unwrap().exit_code, 127);
}

#[tokio::test]
async fn a_persistent_worker_has_the_variables_of_its_image() {
    require_root!();
    // It answers each request with a response in the JSON protocol.
    let worker = r#"#!/bin/sh
        while read -r request; do echo "{\"output\": \"$VERSION $HOME\"}"; done"#;
    let (registry, base, accounts) = (Registry::start(), base_layer(), layer_of(ACCOUNTS));
    let settings = [
        ("SANDBOX__IMAGE_REGISTRIES", &*allow(&registry)),
        ("EXECUTION__PERSISTENT_WORKERS_MAX", "2"),
    ];
    let node = own_node(&settings).await;
    for (version, actions_before) in [("1", 0), ("2", 0), ("1", 1)] {
        let config = json!({"config": {"Env": [format!("VERSION={version}")], "User": "ci"}});
        publish_image(&registry, version, &[&base, &accounts], &config);
        let mut inputs = InputTree::new().executable("tool", worker);
        let mark = NodeProperty { name: "bazel_tool_input".to_owned(), value: String::new() };
        inputs.directory.files[0].node_properties =
            Some(NodeProperties { properties: vec![mark], ..Default::default() });
        let job = Job::new(&["./tool", "@args"]).inputs(inputs.file("args", "a\n")).platform(&[
            ("container-image", &tagged(&registry, version)),
            ("persistentWorkerKey", "key"),
            ("persistentWorkerProtocol", "json"),
        ]);
        let response = node.run(&job).await;
        assert_eq!(usage_of(&response).worker.unwrap().actions_before, actions_before);
        let output = node.read(&response.result.unwrap().stderr_digest.unwrap()).await.unwrap();
        assert_eq!(output, format!("{version} /home/ci"));
    }
}

#[tokio::test]
async fn actions_run_as_the_user_of_the_image_with_and_without_root() {
    require_root!();
    let (registry, base, accounts) = (Registry::start(), base_layer(), layer_of(ACCOUNTS));
    let settings = [("SANDBOX__IMAGE_REGISTRIES", &*allow(&registry)), ("EXECUTION__SLOTS", "1")];
    let with_root = own_node(&settings).await;
    let (home, program) = rootless::create_home();
    let without_root = rootless::start(home.path(), &program, &settings);
    let script = "echo $(id -un) $(id -u) $(id -gn) $HOME $(id -u first); touch $HOME/a /run/a";
    for client in [&*with_root, &Client::connect(&without_root.address()).await] {
        for (number, (user, expected)) in [
            ("ci", "ci 1234 staff /home/ci 1000\n"),
            ("", "rf-user-7q2k 1000 rf-user-7q2k /root 1000\n"),
            ("1234:audio", "ci 1234 audio /home/ci 1000\n"),
            ("first", "first 1000 first /home/first 1000\n"),
            ("4321", "rf-user-7q2k 4321 root /rf-home-7q2k 1000\n"),
        ]
        .into_iter()
        .enumerate()
        {
            let tag = number.to_string();
            publish_image(&registry, &tag, &[&base, &accounts], &json!({"config": {"User": user}}));
            let job = in_image(Job::shell(script), &tagged(&registry, &tag));
            assert_eq!(client.stdout(&job).await, expected, "{user}");
        }
    }
}

#[tokio::test]
async fn no_action_sees_what_another_wrote_to_its_home_or_to_run() {
    require_root!();
    let (registry, root) = (Registry::start(), TempDir::new().unwrap());
    image::create_with_programs(root.path(), &["sh", "ls", "cat", "perl"]);
    let home = "mkdir -p home/ci/.cache/deep home/ci/many run/db
        cd home/ci; echo original > .rc; ln -s .rc link; truncate -s 8M sdk
        cd many; seq 3000 | xargs touch";
    let layers = [&*tar(root.path(), &["."]), &layer_of(ACCOUNTS), &layer_of(home)];
    publish_image(&registry, "1", &layers, &json!({"config": {"User": "ci"}}));
    let node = own_node(&[
        ("SANDBOX__IMAGE_REGISTRIES", &allow(&registry)),
        ("SANDBOX__TMP_BYTES_MAX", "1MiB"),
        ("EXECUTION__SLOTS", "1"),
    ])
    .await;
    let run = async |script: &str| {
        let job = Job::shell(&format!("cd; {script}"));
        node.stdout(&in_image(job, &tagged(&registry, "1"))).await
    };
    let show = "ls -Al . .cache/deep /run/db many/3000; cat .rc";
    let original = run(show).await;
    assert!(original.contains(" 8388608 ") && original.ends_with("original\n"), "{original}");
    // A read through a shared mapping makes its page writable without a new modification time.
    let mmap = if cfg!(target_arch = "x86_64") { 9 } else { 222 };
    let read = if cfg!(target_arch = "x86_64") { 0 } else { 63 };
    let mapped = format!(
        r#"perl -e 'open F, "+<.rc"; $at = syscall({mmap}, 0, 9, 3, 1, fileno F, 0);
            unpack "P1", pack "Q", $at; open S, "link"; seek S, 4, 0;
            syscall({read}, fileno S, $at, 4) == 4 or die'"#
    );
    for change in [
        "echo more >> .rc",
        ": > .cache/deep/new",
        ": > /run/db/socket",
        "perl -e 'chmod 0600, \".rc\" or die'",
        "perl -e 'rename \"link\", \"other\" or die'",
        &mapped,
    ] {
        assert_ne!(run(&format!("{change}; {show}")).await, original, "{change}");
        assert_eq!(run(show).await, original, "{change}");
    }
    // What is too large to copy is the image's own file.
    let mounts = run("cat /proc/self/mountinfo").await;
    for path in ["sdk", "many"] {
        assert!(mounts.contains(&format!(" /home/ci/{path} ro,nosuid,nodev")), "{mounts}");
    }
}
