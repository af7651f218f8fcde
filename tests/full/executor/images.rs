//! Tests of the platform property `container-image`: which root file system an action gets, and how
//! an unknown image is refused.

use proto::reapi::{Platform, platform::Property};
use ringforge_tests::{
    action::Job,
    connected_node::{ConnectedNode, own_node},
    image, require_root,
};
use std::{fs, path::Path};
use tempfile::TempDir;
use tonic::Code;

/// Creates an image that has its name in /etc/image.
fn create_image(root: &Path, name: &str) {
    image::create(root);
    fs::write(root.join("etc/image"), name).unwrap();
}

/// A node with two images: a root file system and an OCI bundle.
async fn node(directory: &TempDir) -> ConnectedNode {
    let path = |name: &str| directory.path().join(name);
    create_image(&path("plain"), "plain");
    create_image(&path("bundle/rootfs"), "bundle");
    let config = r#"{"process": {"env": ["TOOL=7"], "user": {"uid": 1234, "gid": 55}}}"#;
    fs::write(path("bundle/config.json"), config).unwrap();
    let images = format!(
        "plain={}, registry.example/tools:1@sha256:abc={}, the/nodes:own=toolchain",
        path("plain").display(),
        path("bundle").display()
    );
    own_node(&[("SANDBOX__IMAGES", &images)]).await
}

fn with_image(mut job: Job, image: &str) -> Job {
    let property = Property { name: "container-image".to_owned(), value: image.to_owned() };
    job.action.platform = Some(Platform { properties: vec![property] });
    job
}

#[tokio::test]
async fn an_action_runs_in_the_requested_image() {
    require_root!();
    let directory = TempDir::new().unwrap();
    let node = node(&directory).await;
    for (name, root) in [
        ("plain", "plain"),
        ("docker://plain", "plain"),
        ("docker://registry.example/tools:1@sha256:abc", "bundle"),
        ("plain", "plain"),
    ] {
        let job =
            with_image(Job::shell("cat /etc/image; ls /usr/bin > out").outputs(&["out"]), name);
        assert_eq!(node.stdout(&job).await, root, "{name}");
    }
    let process = Job::shell("echo $TOOL $(id -u) $(id -g) $HOME; touch /run/lock");
    for (name, expected) in [
        ("plain", "1000 1000 /rf-home-7q2k\n"),
        ("registry.example/tools:1@sha256:abc", "7 1234 55 /rf-home-7q2k\n"),
    ] {
        assert_eq!(node.stdout(&with_image(process.clone(), name)).await, expected);
    }
    // Without an image, or with one that the settings map to `toolchain`, an action has the node's
    // own programs.
    let own = Job::shell("ls /etc/image 2>/dev/null || perl -e 'print 1'");
    assert_eq!(node.stdout(&own).await, "1");
    assert_eq!(node.stdout(&with_image(own, "docker://the/nodes:own")).await, "1");
}

#[tokio::test]
async fn a_refusal_of_an_unknown_image_lists_the_known_ones() {
    require_root!();
    let directory = TempDir::new().unwrap();
    let node = node(&directory).await;
    for name in ["docker://registry.example/tools:1", "other"] {
        let status = node.expect_failure(&with_image(Job::new(&["true"]), name)).await;
        assert_eq!(status.code, Code::FailedPrecondition as i32, "{status:?}");
        let offered = "offered: plain, registry.example/tools:1@sha256:abc";
        assert!(status.message.contains(offered), "{status:?}");
    }
    // For other servers, an empty name means that the action has no image.
    let response = node.run(&with_image(Job::new(&["true"]), "")).await;
    assert_eq!(response.result.unwrap().exit_code, 0);
}
