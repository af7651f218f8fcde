//! The limits that keep a node within its volume.

use crate::helm::render::{KubernetesApi, RenderedChart, template};
use ringforge_tests::binary;
use serde_json::{Value, json};
use std::{fs, process::Command};

const EXECUTOR: &str = "config.execution.enabled=true";
const REGISTRY: &str = "config.sandbox.image_registries={registry.example}";

/// The configuration of the node, after `ringforge check` has accepted it.
fn checked_configuration(chart: &RenderedChart) -> Value {
    let file = tempfile::NamedTempFile::with_suffix(".yaml").unwrap();
    fs::write(file.path(), chart.configuration()).unwrap();
    let output = Command::new(binary()).args(["check", "--config"]).arg(file.path()).output();
    let output = output.unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    serde_saphyr::from_str(&chart.configuration()).unwrap()
}

fn configuration(set: &[&str]) -> Value {
    checked_configuration(&RenderedChart::from_text(template("", set).unwrap()))
}

#[test]
fn the_store_is_limited_to_a_share_of_every_kind_of_volume() {
    for (set, bytes_max) in [
        (&[][..], json!("18432MiB")),
        (&["storage.size=1.5Ti"], json!("1415577MiB")),
        (&["storage.size=500G"], json!("429153MiB")),
        (&["storage.size=1e10"], json!("8582MiB")),
        (&["storage.size=100Mi"], json!("90MiB")),
        (&["storage.kind=emptyDir"], json!("16384MiB")),
        (&["storage.kind=emptyDir", "storage.size=1000Mi"], json!("800MiB")),
        (&["storage.kind=hostPath", "storage.size=10Gi"], json!("9216MiB")),
        (&["storage.existingClaim=a", "storage.size=10Gi"], json!("9216MiB")),
        (&[EXECUTOR], json!("16384MiB")),
        (&["config.store.bytes_max=1TiB"], json!("1TiB")),
        // Nothing says how large these are.
        (&["storage.kind=hostPath"], json!(0)),
        (&["storage.existingClaim=a"], json!(0)),
    ] {
        assert_eq!(configuration(set)["store"]["bytes_max"], bytes_max, "{set:?}");
    }
}

#[test]
fn images_and_an_action_fit_beside_the_store() {
    for (set, expected) in [
        ("storage.size=20Gi", ["11264MiB", "5120MiB", "4096MiB"]),
        ("storage.size=1000Gi", ["798720MiB", "20480MiB", "204800MiB"]),
        ("config.sandbox.image_bytes_max=10GiB", ["6144MiB", "10GiB", "4096MiB"]),
    ] {
        let config = configuration(&[EXECUTOR, REGISTRY, set]);
        let limits = ["/store/bytes_max", "/sandbox/image_bytes_max", "/sandbox/disk_bytes_max"];
        assert_eq!(limits.map(|key| config.pointer(key).unwrap()), expected, "{set}");
    }
    let error = template("", &[EXECUTOR, REGISTRY, "config.sandbox.image_bytes_max=1TiB"]);
    assert!(error.unwrap_err().contains("raise storage.size"));
}

#[test]
fn further_disks_are_listed_in_the_configuration() {
    let disks =
        ["storage.disks[0].name=b", "storage.disks[1].name=c", "storage.disks[1].drain=true"];
    let expected = json!(["/var/lib/ringforge-b", "/var/lib/ringforge-c=drain"]);
    assert_eq!(configuration(&disks)["store"]["disks"], expected);
    for other in ["storage.kind=hostPath", "storage.kind=emptyDir", "storage.disks[0].path=/b"] {
        let error = template("", &[disks[0], other]).unwrap_err();
        assert!(error.contains("storage.disks requires"), "{other}: {error}");
    }
}

/// A StatefulSet keeps the size with which it was installed, also when its claims are expanded.
#[test]
fn an_installed_claim_counts_with_its_current_size() {
    let claim = |name: &str, size: &str| {
        json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim",
               "metadata": {"namespace": "default", "name": name},
               "spec": {"resources": {"requests": {"storage": size}}}})
    };
    let api = KubernetesApi::start(&[
        claim("data-release-name-ringforge-0", "100Gi"),
        claim("data-release-name-ringforge-1", "50Gi"),
        claim("existing", "10Gi"),
    ]);
    for (set, bytes_max) in [
        ("replicas=1", "92160MiB"),
        ("replicas=2", "46080MiB"),
        ("replicas=3", "18432MiB"),
        ("storage.existingClaim=existing", "9216MiB"),
    ] {
        let config = checked_configuration(&api.render(&[set]));
        assert_eq!(config["store"]["bytes_max"], bytes_max, "{set}");
    }
}
