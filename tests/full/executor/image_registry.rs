//! Tests of images that a node fetches from a registry. Their layers are made with tar(1), and the
//! registry runs in this process.

use crate::executor::usage::usage_of;
use base64::{Engine, engine::general_purpose::STANDARD};
use proto::rpc;
use ringforge_tests::{
    Node,
    action::Job,
    connected_node::{ConnectedNode, own_node},
    eventually, image,
    registry::Registry,
    require_root,
};
use serde_json::{Value, json};
use std::{
    fs,
    path::Path,
    process::{Command, Stdio},
};
use tempfile::TempDir;
use tonic::Code;

/// The output of tar(1) in a directory.
pub(crate) fn tar(directory: &Path, arguments: &[&str]) -> Vec<u8> {
    let mut tar = Command::new("tar");
    tar.arg("-C").arg(directory).args(["-c", "-f", "-"]).args(arguments);
    let output = tar.stderr(Stdio::inherit()).output().unwrap();
    assert!(output.status.success());
    output.stdout
}

/// A layer with a few programs, and one that changes it: gzip and zstd.
pub(crate) fn layers() -> [Vec<u8>; 2] {
    let directory = TempDir::new().unwrap();
    let [lower, upper] = ["lower", "upper"].map(|name| directory.path().join(name));
    image::create(&lower);
    for (path, content) in [
        (lower.join("etc/image"), "first"),
        (lower.join("etc/gone"), "first"),
        (upper.join("etc/image"), "second"),
        (upper.join("etc/.wh.gone"), ""),
    ] {
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, content).unwrap();
    }
    [tar(&lower, &["-z", "."]), zstd::encode_all(&*tar(&upper, &["."]), 1).unwrap()]
}

pub(crate) fn with_image(name: &str) -> Job {
    Job::shell("cat /etc/image; ls /etc/gone 2>/dev/null || true")
        .platform(&[("container-image", name)])
}

/// The setting that lets actions use this registry without TLS.
pub(crate) fn allow(registry: &Registry) -> String {
    format!("{0}/team=http://{0}", registry.host())
}

/// Adds a blob or a manifest, and returns its descriptor.
pub(crate) fn describe(registry: &Registry, content: &[u8]) -> Value {
    json!({"digest": registry.add(content), "size": content.len()})
}

/// Adds a manifest or an index under a tag, and returns its descriptor.
pub(crate) fn publish(registry: &Registry, tag: &str, manifest: &Value) -> Value {
    let descriptor = describe(registry, manifest.to_string().as_bytes());
    registry.tag(tag, descriptor["digest"].as_str().unwrap());
    descriptor
}

/// Adds an image with a configuration, and returns the descriptor of its manifest.
pub(crate) fn publish_image(
    registry: &Registry,
    tag: &str,
    layers: &[&[u8]],
    config: &Value,
) -> Value {
    let layers: Vec<_> = layers.iter().map(|layer| describe(registry, layer)).collect();
    let config = describe(registry, config.to_string().as_bytes());
    publish(registry, tag, &json!({"schemaVersion": 2, "config": config, "layers": layers}))
}

/// An uncompressed layer with what a shell script creates in an empty directory.
pub(crate) fn layer_of(script: &str) -> Vec<u8> {
    let directory = TempDir::new().unwrap();
    let status = Command::new("sh").args(["-ec", script]).current_dir(&directory).status();
    assert!(status.unwrap().success(), "{script}");
    tar(directory.path(), &["--sort=name", "."])
}

/// A layer with a shell and a few programs.
pub(crate) fn base_layer() -> Vec<u8> {
    let directory = TempDir::new().unwrap();
    image::create(directory.path());
    tar(directory.path(), &["."])
}

/// The name of the image with this tag.
pub(crate) fn tagged(registry: &Registry, tag: &str) -> String {
    format!("{}/team/tools:{tag}", registry.host())
}

#[tokio::test]
async fn actions_run_in_an_image_that_is_fetched_once() {
    require_root!();
    let (registry, directory) = (Registry::start(), TempDir::new().unwrap());
    let digest = registry.add_image("1", &layers());
    let login = STANDARD.encode("me:secret");
    registry.require_login(format!("Basic {login}"));
    let credentials = directory.path().join("config.json");
    let auths = format!(r#"{{"auths": {{"{}": {{"auth": "{login}"}}}}}}"#, registry.host());
    fs::write(&credentials, auths).unwrap();
    let allowed = allow(&registry);
    let settings = [
        ("SANDBOX__IMAGE_REGISTRIES", &*allowed),
        ("SANDBOX__IMAGE_CREDENTIALS", credentials.to_str().unwrap()),
    ];
    let store = directory.path().join("store");
    let node = Node::start_with(&store, &settings);
    let client = node.client().await;
    // The connection breaks twice within a layer.
    registry.cut_layers(2);
    let by_tag = format!("docker://{}/team/tools:1", registry.host());
    let jobs = [(); 4].map(|()| with_image(&by_tag));
    let [first, second, third, fourth] = &jobs;
    let outputs = tokio::join!(
        client.stdout(first),
        client.stdout(second),
        client.stdout(third),
        client.stdout(fourth)
    );
    let second = || "second".to_owned();
    assert_eq!(outputs, (second(), second(), second(), second()));
    let requests = registry.take_requests();
    let count = |part: &str, to_storage| {
        let found = requests.iter().filter(|one| one.path.contains(part));
        found.filter(|one| one.to_storage == to_storage).count()
    };
    // Without a token, and with one.
    assert_eq!((count("/manifests/1", false), count("/token", false)), (2, 1), "{requests:?}");
    // Two layers, and two attempts that went on where the one before had ended.
    assert_eq!(count("/blobs/", true), 4, "{requests:?}");
    let mut to_storage = requests.iter().filter(|request| request.to_storage);
    assert!(to_storage.all(|request| request.authorization.is_empty()));
    // The result says which image the tag was.
    let by_digest = with_image(&format!("{}/team/tools@{digest}", registry.host()));
    for job in [&with_image(&by_tag), &by_digest] {
        assert_eq!(usage_of(&client.run(job).await).image_digest, digest);
    }
    assert!(registry.take_requests().is_empty());
    assert!(node.stop().success());
    drop(registry);
    let node = Node::start_with(&store, &settings);
    let client = node.client().await;
    let again = by_digest.variable("another", "action");
    assert_eq!(client.stdout(&again).await, "second");
}

#[tokio::test]
async fn a_slow_registry_holds_up_no_other_and_an_image_with_two_names_arrives_once() {
    require_root!();
    let ([slow, quick], layers) = ([(); 2].map(|()| Registry::start()), layers());
    slow.add_image("stuck", &layers[..1]);
    slow.hold_layers();
    let image = |registry: &Registry, tag| with_image(&format!("{}/team/a:{tag}", registry.host()));
    let stuck = image(&slow, "stuck");
    let [first, second] = ["1", "2"].map(|tag| {
        quick.add_image(tag, &layers);
        image(&quick, tag)
    });
    let allowed = format!("{},{}", allow(&slow), allow(&quick));
    let node = own_node(&[("SANDBOX__IMAGE_REGISTRIES", &*allowed)]).await;
    node.put(stuck.blobs()).await;
    let others = async {
        let is_stuck = async || slow.take_requests().iter().any(|request| request.to_storage);
        eventually("the node asks for a layer that never comes", is_stuck).await;
        tokio::join!(node.stdout(&first), node.stdout(&second))
    };
    tokio::select! {
        status = node.execute_status(stuck.request()) => panic!("{status:?}"),
        outputs = others => assert_eq!(outputs, ("second".to_owned(), "second".to_owned())),
    }
    let requests = quick.take_requests();
    let layers_sent = requests.iter().filter(|request| request.to_storage).count();
    assert_eq!(layers_sent, layers.len(), "{requests:?}");
}

async fn refusal(node: &ConnectedNode, image: &str) -> rpc::Status {
    node.expect_failure(&with_image(image)).await
}

#[tokio::test]
async fn an_image_that_can_not_be_fetched_is_an_error_of_its_actions() {
    require_root!();
    let (registry, directory) = (Registry::start(), TempDir::new().unwrap());
    let host = registry.host();
    fs::write(directory.path().join("x"), "x").unwrap();
    let hostile = ["-P", "--transform", "s,^,../,", "x"];
    registry.add_image("hostile", &[tar(directory.path(), &hostile)]);
    registry.add_image("large", &layers());
    registry.add_image("later", &[tar(directory.path(), &["x"])]);
    let allowed = allow(&registry);
    let settings = [("SANDBOX__IMAGE_REGISTRIES", &*allowed), ("SANDBOX__IMAGE_BYTES_MAX", "1MiB")];
    let node = own_node(&settings).await;
    for (image, said) in [
        ("team/tools:absent", "127.0.0.1 returned 404 Not Found"),
        ("team/tools:hostile", "../x resolves outside the image"),
        ("team/tools:large", "sandbox.image_bytes_max"),
        ("other/tools:1", &*format!("offered: {host}/team/…")),
    ] {
        let status = refusal(&node, &format!("docker://{host}/{image}")).await;
        assert_eq!(status.code, Code::FailedPrecondition as i32, "{status:?}");
        assert!(status.message.ends_with(said), "{status:?}");
    }
    // Only complete layers stay, for the next attempt.
    let images = node.process.directory().join("store/images");
    let is_layer = |entry: fs::DirEntry| entry.file_name().to_string_lossy().starts_with("layer-");
    let only_layers = async || fs::read_dir(&images).unwrap().flatten().all(is_layer);
    eventually("nothing of the failed images is left", only_layers).await;
    // As often as the node tries.
    registry.fail(4);
    let status = refusal(&node, &format!("{host}/team/tools:later")).await;
    assert_eq!(status.code, Code::Unavailable as i32, "{status:?}");
    assert!(status.message.contains("503 Service Unavailable"), "{status:?}");
    // A node that stops waits for no image.
    registry.fall_silent();
    drop(registry.take_requests());
    let job = with_image(&format!("{host}/team/tools:never"));
    node.put(job.blobs()).await;
    let stop = async {
        let is_asked = async || !registry.take_requests().is_empty();
        eventually("the node asks for the image", is_asked).await;
        node.process.signal("TERM");
    };
    let (status, ()) = tokio::join!(node.execute_status(job.request()), stop);
    assert_eq!(status.code, Code::Unavailable as i32, "{status:?}");
    assert!(status.message.contains("draining"), "{status:?}");
}
