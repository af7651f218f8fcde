//! Tests of the forms that images have in registries: indexes, platforms, and unusual layers.

use crate::executor::image_registry::{
    allow, base_layer, describe, layer_of, publish, publish_image, tagged,
};
use ringforge_tests::{action::Job, connected_node::own_node, registry::Registry, require_root};
use serde_json::{Value, json};
use tonic::Code;

const OWN: &str = if cfg!(target_arch = "x86_64") { "amd64" } else { "arm64" };

fn with_field(mut descriptor: Value, name: &str, value: Value) -> Value {
    descriptor[name] = value;
    descriptor
}

fn for_platform(descriptor: &Value, architecture: &str, variant: &str) -> Value {
    let platform = json!({"os": "linux", "architecture": architecture, "variant": variant});
    with_field(descriptor.clone(), "platform", platform)
}

#[tokio::test]
async fn every_form_of_index_leads_to_the_image_for_this_machine() {
    require_root!();
    let (registry, base) = (Registry::start(), base_layer());
    let node = own_node(&[("SANDBOX__IMAGE_REGISTRIES", &allow(&registry))]).await;
    let image = |name: &str, architecture: &str| {
        let process = json!({"Env": [format!("NAME={name}")], "User": null});
        let config = json!({"os": "linux", "architecture": architecture, "config": process});
        publish_image(&registry, name, &[&base], &config)
    };
    let (right, wrong, foreign) =
        (image("right", OWN), image("wrong", OWN), image("foreign", "s390x"));
    let index =
        |tag: &str, entries: &[Value]| publish(&registry, tag, &json!({"manifests": entries}));
    let attestation = json!({"vnd.docker.reference.type": "attestation-manifest"});
    let attestation = with_field(wrong.clone(), "annotations", attestation);
    let chart = with_field(describe(&registry, b"{}"), "mediaType", json!("application/x.chart"));
    let chart = publish(&registry, "chart", &json!({"config": chart, "layers": []}));
    let only_foreign = index(
        "only-foreign",
        &[for_platform(&foreign, "s390x", ""), for_platform(&foreign, "arm", "v7")],
    );
    let inner =
        index("inner", &[for_platform(&foreign, "s390x", ""), for_platform(&right, OWN, "")]);
    let job = |tag: &str| {
        Job::shell("echo $NAME").platform(&[("container-image", &tagged(&registry, tag))])
    };
    for (tag, entries) in [
        ("nested", vec![only_foreign, inner.clone()]),
        ("nested-with-platform", vec![for_platform(&inner, OWN, "")]),
        ("no-platform", vec![attestation, chart, foreign, right.clone()]),
        ("platform-first", vec![wrong.clone(), for_platform(&right, OWN, "")]),
        ("variants", vec![for_platform(&wrong, OWN, "v9"), for_platform(&right, OWN, "")]),
        ("kernel-name", vec![for_platform(&right, std::env::consts::ARCH, "")]),
    ] {
        index(tag, &entries);
        assert_eq!(node.stdout(&job(tag)).await, "right\n", "{tag}");
    }
    (0..40).fold(right, |inner, _| index("deep", &[inner]));
    for (tag, said) in [
        ("foreign", &*format!("it is built for linux/s390x, and this node runs linux/{OWN}")),
        ("only-foreign", "it is built for linux/arm/v7, linux/s390x, and"),
        ("chart", "it is an artifact of type application/x.chart, not a container image"),
        ("deep", "its index has no image for linux/"),
    ] {
        let status = node.expect_failure(&job(tag)).await;
        assert_eq!(status.code, Code::FailedPrecondition as i32, "{status:?}");
        assert!(status.message.contains(said), "{status:?}");
    }
}

#[tokio::test]
async fn layers_may_have_pipes_devices_hard_links_and_whiteouts_beside_symlinks() {
    require_root!();
    let registry = Registry::start();
    let lower = layer_of(
        "mkdir -p opt/sdk srv/app; echo cc > opt/sdk/cc; ln opt/sdk/cc opt/sdk/gcc
        touch srv/app/old; mkfifo pipe opt/pipe; mknod opt/null c 1 3",
    );
    let upper = layer_of("mkdir -p srv/app; cd srv/app; ln -s /opt/sdk .sdk; touch .wh..wh..opq");
    let upper = zstd::encode_all(&*upper, 1).unwrap();
    publish_image(&registry, "1", &[&base_layer(), &lower, &upper, &[0; 1024]], &json!({}));
    let node = own_node(&[("SANDBOX__IMAGE_REGISTRIES", &allow(&registry))]).await;
    let script = "echo $(ls -AF /opt /srv/app); cat /srv/app/.sdk/gcc; test -p /pipe -a ! -r /pipe";
    let job = Job::shell(script).platform(&[("container-image", &tagged(&registry, "1"))]);
    assert_eq!(node.stdout(&job).await, "/opt: pipe| sdk/ /srv/app: .sdk@\ncc\n");
}

#[tokio::test]
async fn all_names_of_an_image_on_docker_hub_reach_its_mirror_once() {
    require_root!();
    let mirror = Registry::start();
    publish_image(&mirror, "latest", &[&base_layer()], &json!({}));
    let allowed = format!("docker.io=http://{}/hub", mirror.host());
    let node = own_node(&[("SANDBOX__IMAGE_REGISTRIES", &allowed)]).await;
    for name in ["docker.io/debian", "debian", "docker://index.docker.io/library/debian:latest"] {
        node.expect_success(&Job::shell("true").platform(&[("container-image", name)])).await;
    }
    let requests = mirror.take_requests();
    assert!(requests.iter().all(|one| one.path.starts_with("/v2/hub/library/debian/")));
    assert_eq!(
        requests.iter().filter(|one| one.path.contains("/blobs/") && one.to_storage).count(),
        2
    );
}
