//! Tests of what a node keeps of images: shared layers, tags while the registry is unavailable, and
//! the images of earlier versions.

use crate::executor::image_registry::{
    allow, base_layer, layer_of, publish_image, tagged, with_image,
};
use futures_util::future::join_all;
use ringforge_tests::{
    Node, action::Job, client::digest, connected_node::own_node, image, registry::Registry,
    require_root,
};
use serde_json::json;
use std::{fs, path::Path, process::Command};
use tempfile::TempDir;
use tonic::Code;

const MIB: u64 = 1 << 20;

/// A layer whose /etc/image has this text.
fn named_layer(name: &str) -> Vec<u8> {
    layer_of(&format!("mkdir etc; printf {name} > etc/image"))
}

fn disk_usage(directory: &Path) -> u64 {
    let output = Command::new("du").args(["-s", "-B1"]).arg(directory).output().unwrap();
    String::from_utf8(output.stdout).unwrap().split('\t').next().unwrap().parse().unwrap()
}

/// How often each layer was downloaded since the last call.
fn downloads<const N: usize>(registry: &Registry, layers: [&[u8]; N]) -> [usize; N] {
    let requests = registry.take_requests();
    layers.map(|layer| {
        let hash = digest(layer).hash;
        requests.iter().filter(|one| one.to_storage && one.path.contains(&hash)).count()
    })
}

/// Starts a node on `store`, runs a job, and stops the node. An error has the status code.
async fn run_after_start(store: &Path, allowed: &str, job: Job) -> Result<String, Code> {
    let node = Node::start_with(store, &[("SANDBOX__IMAGE_REGISTRIES", allowed)]);
    let client = node.client().await;
    let job = job.do_not_cache();
    client.put(job.blobs()).await;
    let outcome = match Code::from(client.execute_status(job.request()).await.code) {
        Code::Ok => Ok(client.stdout(&job).await),
        code => Err(code),
    };
    assert!(node.stop().success());
    outcome
}

#[tokio::test]
async fn concurrent_pulls_share_a_layer_and_eviction_keeps_it_for_the_images_that_use_it() {
    require_root!();
    let (registry, base) = (Registry::start(), base_layer());
    let [sdk, other] = ["sdk", "other"].map(|name| layer_of(&format!("truncate -s 20M {name}")));
    let tags = ["a", "b", "c", "d", "e"];
    for tag in tags {
        // The shared layer lies on different ones, and occurs twice.
        publish_image(&registry, tag, &[&base, &named_layer(tag), &sdk, &sdk], &json!({}));
    }
    publish_image(&registry, "other", &[&base, &named_layer("other"), &other], &json!({}));
    let settings =
        [("SANDBOX__IMAGE_REGISTRIES", &*allow(&registry)), ("SANDBOX__IMAGE_BYTES_MAX", "40MiB")];
    let directory = TempDir::new().unwrap();
    let store = directory.path().join("store");
    let node = Node::start_with(&store, &settings);
    let client = node.client().await;
    let jobs = tags.map(|tag| with_image(&tagged(&registry, tag)));
    assert_eq!(join_all(jobs.iter().map(|job| client.stdout(job))).await, tags);
    assert_eq!(downloads(&registry, [&base, &sdk]), [1, 1]);
    assert!((20 * MIB..30 * MIB).contains(&disk_usage(&store.join("images"))));
    assert!(node.stop().success());
    let node = Node::start_with(&store, &settings);
    let client = node.client().await;
    assert_eq!(client.stdout(&with_image(&tagged(&registry, "other"))).await, "other");
    assert_eq!(downloads(&registry, [&base, &other]), [0, 1]);
    assert!((20 * MIB..30 * MIB).contains(&disk_usage(&store.join("images"))));
}

#[tokio::test]
async fn a_tag_keeps_its_last_image_while_the_registry_is_unavailable() {
    require_root!();
    let (registry, base, directory) = (Registry::start(), base_layer(), TempDir::new().unwrap());
    let (store, allowed) = (directory.path().join("store"), allow(&registry));
    let name = tagged(&registry, "stable");
    let run = async || run_after_start(&store, &allowed, with_image(&name)).await;
    let [first, second] = ["first", "second"].map(|text| Ok(text.to_owned()));
    publish_image(&registry, "stable", &[&base, &named_layer("first")], &json!({}));
    assert_eq!(run().await, first);
    drop(registry.take_requests());
    assert_eq!(run().await, first);
    let methods: Vec<_> = registry.take_requests().into_iter().map(|one| one.method).collect();
    assert_eq!(methods, ["HEAD"]);
    // The tag moves, but pulls are rate-limited as on Docker Hub.
    publish_image(&registry, "stable", &[&base, &named_layer("second")], &json!({}));
    registry.intercept(|one| (one.method == "GET").then(|| ("429 Slow".to_owned(), Vec::new())));
    assert_eq!(run().await, first);
    registry.intercept(|_| None);
    assert_eq!(run().await, second);
    for (status, expected) in
        [("503 Down", &second), ("404 Deleted", &Err(Code::FailedPrecondition))]
    {
        registry.intercept(move |_| Some((status.to_owned(), Vec::new())));
        assert_eq!(&run().await, expected, "{status}");
    }
    registry.fall_silent();
    assert_eq!(run().await, second);
    drop(registry);
    assert_eq!(run().await, second);
}

#[tokio::test]
async fn a_tag_is_resolved_with_get_if_head_does_not_tell_its_digest() {
    require_root!();
    let (registry, base) = (Registry::start(), base_layer());
    let node = own_node(&[("SANDBOX__IMAGE_REGISTRIES", &allow(&registry))]).await;
    for status in ["200", "404", "405", "501"] {
        publish_image(&registry, status, &[&base, &named_layer(status)], &json!({}));
        registry.intercept(move |one| {
            (one.method == "HEAD").then(|| (format!("{status} X"), Vec::new()))
        });
        assert_eq!(node.stdout(&with_image(&tagged(&registry, status))).await, status);
    }
}

#[tokio::test]
async fn an_image_of_an_earlier_version_works_offline_and_then_gets_its_configuration() {
    require_root!();
    let (registry, base, directory) = (Registry::start(), base_layer(), TempDir::new().unwrap());
    let (store, allowed) = (directory.path().join("store"), allow(&registry));
    let manifest = publish_image(&registry, "1", &[&base], &json!({"config": {"Env": ["A=1"]}}));
    let manifest = manifest["digest"].as_str().unwrap();
    assert!(Node::start(&store).stop().success());
    // As b26ff12a stores an image.
    let stored = store.join(format!("images/{}-{}", &manifest["sha256:".len()..], "0".repeat(32)));
    image::create(&stored.join("rootfs"));
    fs::write(stored.join("size"), "5000000").unwrap();
    let name = format!("{}/team/tools@{manifest}", registry.host());
    for (failures, expected) in [(u32::MAX, "A=\n"), (0, "A=1\n"), (u32::MAX, "A=1\n")] {
        registry.fail(failures);
        let job = Job::shell("echo A=$A").platform(&[("container-image", &name)]);
        assert_eq!(run_after_start(&store, &allowed, job).await.unwrap(), expected);
    }
    assert_eq!(downloads(&registry, [&base]), [0]);
}
