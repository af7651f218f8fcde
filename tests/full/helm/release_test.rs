//! The pod of `helm test`: its arguments are run against a node without Kubernetes.

use crate::helm::render::{KubernetesApi, RenderedChart, template};
use ringforge_tests::{Node, binary, certificates::Certificates};
use serde_json::json;
use std::{fs, path::Path, process::Command};

/// Where pods mount `tlsSecret`.
const TLS_MOUNT: &str = "/etc/ringforge-tls";
const TLS_VALUES: [&str; 3] = [
    "tlsSecret=node-tls",
    "config.tls.certificate=/etc/ringforge-tls/tls.crt",
    "config.tls.key=/etc/ringforge-tls/tls.key",
];

/// Runs the test pod's command for this node, with `secret` in place of the mounted secret.
fn assert_passes(chart: &RenderedChart, node: &Node, secret: &Path) {
    let pod = chart.find("Pod");
    assert_eq!(pod["metadata"]["annotations"]["helm.sh/hook"], "test");
    let arguments = pod["spec"]["containers"][0]["args"].as_array().unwrap().iter();
    let arguments = arguments.map(|argument| match argument.as_str().unwrap().split_once("://") {
        Some((scheme, _)) => format!("{scheme}://{}", node.address()),
        None => argument.as_str().unwrap().replace(TLS_MOUNT, secret.to_str().unwrap()),
    });
    let output = Command::new(binary()).args(arguments).output().unwrap();
    assert!(output.status.success(), "{pod}: {}", String::from_utf8_lossy(&output.stdout));
}

#[test]
fn the_test_of_a_release_succeeds_for_a_node_without_faults() {
    let parent = tempfile::tempdir().unwrap();
    let node = Node::start_with(&parent.path().join("store"), &[("EXECUTION__ENABLED", "false")]);
    assert_passes(&RenderedChart::of(""), &node, parent.path());
}

#[test]
fn the_test_of_a_release_succeeds_with_every_tls_mode() {
    let parent = tempfile::tempdir().unwrap();
    let certificates = Certificates::new(&parent.path().join("made"));
    let path = |name: &str| parent.path().join(name).to_str().unwrap().to_owned();
    let chain = certificates.text("node.pem") + &certificates.text("ca.pem");
    fs::write(path("tls.crt"), chain).unwrap();
    fs::write(path("tls.key"), certificates.text("node.key")).unwrap();
    let (certificate, key, authority) = (path("tls.crt"), path("tls.key"), path("ca.crt"));
    let start = |mode: &str, client_ca: &str| {
        let settings = [
            ("EXECUTION__ENABLED", "false"),
            ("TLS__CERTIFICATE", &certificate),
            ("TLS__KEY", &key),
            ("TLS__CLIENT_CA", client_ca),
            ("TLS__CLIENT_AUTH", mode),
        ];
        Node::start_with(&parent.path().join("store"), &settings)
    };

    // `kubectl create secret tls` makes a secret without ca.crt.
    let api = KubernetesApi::start(&[json!({"apiVersion": "v1", "kind": "Secret",
        "metadata": {"namespace": "default", "name": "node-tls"},
        "data": {"tls.crt": "", "tls.key": ""}})]);
    assert_passes(&api.render(&TLS_VALUES), &start("none", ""), parent.path());

    fs::write(&authority, certificates.text("ca.pem")).unwrap();
    for (mode, has_client_ca) in [("none", false), ("require", false), ("verify", true)] {
        let mode_value = format!("config.tls.client_auth={mode}");
        let mut set = [&TLS_VALUES[..], &[&mode_value]].concat();
        set.extend(has_client_ca.then_some("config.tls.client_ca=/etc/ringforge-tls/ca.crt"));
        let node = start(mode, if has_client_ca { &authority } else { "" });
        assert_passes(&RenderedChart::from_text(template("", &set).unwrap()), &node, parent.path());
    }
}

#[test]
fn the_test_of_a_release_can_use_another_address() {
    let text = template("", &["test.address=cache.example:443"]).unwrap();
    assert!(text.contains("--node=grpc://cache.example:443\n"), "{text}");
}
