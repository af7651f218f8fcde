//! The commands `cluster`, `explain` and `check` with the settings and flags of TLS.

use crate::tls::Fixture;
use ringforge_tests::binary;
use std::process::Command;

#[test]
fn ringforge_cluster_needs_the_certificates_that_the_node_asks_for() {
    let fixture = Fixture::new();
    let node = fixture.start_with_tls("server", "verify", &[]);
    let url = format!("grpcs://{}", node.address());
    let [ca, cert, key, other] = ["ca.pem", "client.pem", "client.key", "other-ca.pem"]
        .map(|name| fixture.certificate_path(name));
    let identity = ["--cert", &cert, "--key", &key];
    for (arguments, expected) in [
        (&[&["--address", &url, "--ca", &ca][..], &identity].concat()[..], Ok("NODE")),
        (&["--address", &url, "--ca", &ca], Err("CertificateRequired")),
        (&[&["--address", &url, "--ca", &other][..], &identity].concat(), Err("UnknownIssuer")),
        (&["--address", &node.address()], Err("can't query")),
        (&["--address", &node.address(), "--ca", &ca], Err("does not use TLS")),
        (&["--address", &url, "--cert", &cert], Err("--key")),
        (&["--address", &url, "--ca", "absent.pem"], Err("can't read absent.pem")),
    ] {
        let output = Command::new(binary()).arg("cluster").args(arguments).output().unwrap();
        let stderr = String::from_utf8_lossy(&output.stderr);
        let stdout = String::from_utf8_lossy(&output.stdout);
        match expected {
            Ok(expected) => assert!(stdout.starts_with(expected), "{arguments:?}: {stderr}"),
            Err(expected) => assert!(stderr.contains(expected), "{arguments:?}: {stderr}"),
        }
        assert_eq!(output.status.success(), expected.is_ok(), "{arguments:?}: {stderr}");
    }
}

#[test]
fn ringforge_explain_needs_the_certificates_that_the_node_asks_for() {
    let fixture = Fixture::new();
    let node = fixture.start_with_tls("server", "verify", &[]);
    let url = format!("grpcs://{}", node.address());
    let [ca, cert, key, other] = ["ca.pem", "client.pem", "client.key", "other-ca.pem"]
        .map(|name| fixture.certificate_path(name));
    let identity = ["--cert", &cert, "--key", &key];
    let absent = format!("{}/1", "0".repeat(64));
    for (arguments, expected) in [
        (&[&["--ca", &ca][..], &identity].concat()[..], "does not have the action"),
        (&["--ca", &ca], "CertificateRequired"),
        (&[&["--ca", &other][..], &identity].concat(), "UnknownIssuer"),
    ] {
        let mut explain = Command::new(binary());
        explain.args(["explain", "--node", &url, &absent, &absent]).args(arguments);
        let output = explain.output().unwrap();
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(2), "{arguments:?}: {stderr}");
        assert!(
            stderr.contains(expected) && stderr.lines().count() == 1,
            "{arguments:?}: {stderr}"
        );
    }
}

#[test]
fn ringforge_check_reports_invalid_tls_settings() {
    let fixture = Fixture::new();
    let cluster_keys = ["CLUSTER__LISTEN", "CLUSTER__SECRET"].map(str::to_owned);
    let with_cluster = |host: &str| {
        let settings = ["127.0.0.1:7946", "a secret of the nodes"].map(str::to_owned);
        let endpoint = ("CLUSTER__ENDPOINT".to_owned(), format!("{host}:8980"));
        let mut all_settings: Vec<_> = cluster_keys.clone().into_iter().zip(settings).collect();
        all_settings.extend(fixture.settings("node", "verify"));
        all_settings.push(endpoint);
        all_settings
    };
    let with_upstream = |file: &str| {
        let url = ("BACKING__URL".to_owned(), "grpcs://127.0.0.1:1".to_owned());
        vec![url, ("BACKING__CA".to_owned(), fixture.certificate_path(file))]
    };
    for (settings, expected) in [
        (Vec::new(), Ok("serving  grpc://127.0.0.1:8980\n")),
        (fixture.settings("server", "verify"), Ok("need a certificate signed by tls.client_ca")),
        (with_cluster("127.0.0.1"), Ok("peers reach this node as 127.0.0.1:8980")),
        (with_upstream("ca.pem"), Ok("backing  grpcs://127.0.0.1:1\n")),
        (fixture.settings("expired", "none"), Err("expired.pem: the certificate expired at 2020")),
        (fixture.settings("server", "perhaps"), Err("none, request, require, verify")),
        (with_cluster("192.0.2.1"), Err("peers, which reach this node as \"192.0.2.1\"")),
        (with_upstream("ca.key"), Err("can't read ")),
    ] {
        let settings = settings.iter().map(|(key, value)| (format!("RINGFORGE__{key}"), value));
        let output = Command::new(binary()).arg("check").envs(settings).output().unwrap();
        let stderr = String::from_utf8_lossy(&output.stderr);
        let stdout = String::from_utf8_lossy(&output.stdout);
        match expected {
            Ok(expected) => assert!(stdout.contains(expected), "{expected}: {stdout}{stderr}"),
            Err(expected) => assert!(stderr.contains(expected), "{expected}: {stderr}"),
        }
        assert_eq!(output.status.success(), expected.is_ok(), "{stdout}{stderr}");
    }
}
