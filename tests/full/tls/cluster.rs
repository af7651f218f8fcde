//! Nodes of a cluster that authenticate each other with certificates.

use crate::tls::Fixture;
use ringforge_tests::{
    action::{InputTree, Job},
    client::Client,
    cluster::{
        Cluster, Settings, assert_succeeded, current_worker, start_on_peer, wait_for_workers,
        worker_of, workers_of,
    },
    command, eventually, require_root,
};
use std::{collections::BTreeSet, fs};
use tonic::{Code, Request};

const KEY: &str = "MDEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3ODlhYmNkZWY=";

/// Settings of a node that has the certificate `name` for clients and for other nodes.
fn settings(fixture: &Fixture, name: &str, client_auth: &str) -> Settings {
    let mut settings = fixture.settings(name, client_auth);
    settings.push(("CLUSTER__KEYS".to_owned(), KEY.to_owned()));
    settings.push(("CLUSTER__CA".to_owned(), fixture.certificate_path("ca.pem")));
    settings
}

fn client(fixture: &Fixture, cluster: &Cluster, i: usize) -> Client {
    let tls = fixture.certificates.client_config("ca", Some("client"));
    Client::connect_tls(&cluster.node(i).address(), tls)
}

fn set_of(of: &[&str]) -> BTreeSet<String> {
    of.iter().map(ToString::to_string).collect()
}

fn jobs() -> Vec<Job> {
    (0..9).map(|_| Job::shell("sleep 0.2")).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_forward_actions_only_to_nodes_with_a_trusted_certificate() {
    require_root!();
    let fixture = Fixture::new();
    // The third node takes part in gossip, but its certificate is of another authority.
    let cluster = Cluster::start_each(3, |i| {
        let mut settings =
            self::settings(&fixture, if i == 3 { "other-node" } else { "node" }, "verify");
        if i == 3 {
            // The node itself has to accept its own certificate, or it would not start.
            settings.push(("CLUSTER__CA".to_owned(), fixture.certificate_path("other-ca.pem")));
        }
        settings
    });
    let (one, two) = (client(&fixture, &cluster, 1), client(&fixture, &cluster, 2));
    wait_for_workers(&one, 2).await;
    // The second node gets the inputs from the first and returns the outputs to it.
    let inputs = InputTree::new().file("in", vec![b'x'; 300_000]);
    let job = Job::shell("cat in in > out").inputs(inputs).outputs(&["out"]);
    let (local, forwarded) = start_on_peer(&one, &job).await;
    assert_eq!(current_worker(&forwarded), "n2");
    let response = forwarded.finish().await.unwrap();
    assert_eq!(worker_of(assert_succeeded(&response)), "n2");
    let output = response.result.unwrap().output_files[0].digest.clone().unwrap();
    assert_eq!(one.read(&output).await.unwrap(), vec![b'x'; 600_000]);
    local.release().await;

    let other_client = fixture.certificates.client_config("other-ca", Some("client"));
    let three = Client::connect_tls(&cluster.node(3).address(), other_client);
    eventually("the third node executes its own actions only", async || {
        assert_eq!(workers_of(&three, &jobs()).await, set_of(&["n3"]));
        assert!(!workers_of(&two, &jobs()).await.contains("n3"));
        cluster.node(3).log().contains("a TLS handshake failed")
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_needs_the_certificate_of_a_node_to_call_as_one() {
    let fixture = Fixture::new();
    let cluster = Cluster::start_each(2, |_| settings(&fixture, "node", "request"));
    let client_with = |name| {
        let tls = fixture.certificates.client_config("ca", name);
        Client::connect_tls(&cluster.node(1).address(), tls)
    };
    let job = Job::new(&["true"]);
    client_with(None).put(job.blobs()).await;
    let execute_as = async |client: &Client, name: &str| {
        let mut request = Request::new(job.request());
        let header = format!("v1 {name} 0 -");
        request.metadata_mut().insert("ringforge-peer", header.parse().unwrap());
        client.execution.clone().execute(request).await.err().map(|status| status.code())
    };
    // The first node accepts calls in the name of the second as soon as gossip has told it of the
    // second's host, for which the certificate is valid.
    let node_client = client_with(Some("node"));
    eventually("the first node knows the second", async || {
        let code = execute_as(&node_client, "n2").await;
        assert!(code.is_none_or(|code| code == Code::Unavailable), "{code:?}");
        code.is_none()
    })
    .await;
    assert_eq!(execute_as(&node_client, "n3").await, Some(Code::Unavailable));
    for identity in [None, Some("person"), Some("expired-client"), Some("other-node")] {
        let code = execute_as(&client_with(identity), "n2").await;
        assert_eq!(code, Some(Code::PermissionDenied), "{identity:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn with_a_cluster_secret_nodes_need_server_certificates_only() {
    require_root!();
    let fixture = Fixture::new();
    let cluster = Cluster::start_each(2, |_| {
        let mut settings = self::settings(&fixture, "server", "none");
        settings.push(("CLUSTER__SECRET".to_owned(), "what these nodes know".to_owned()));
        settings
    });
    wait_for_workers(&client(&fixture, &cluster, 1), 2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_use_renewed_certificates_between_each_other() {
    require_root!();
    let fixture = Fixture::new();
    let both = [fixture.certificates.text("ca.pem"), fixture.certificates.text("other-ca.pem")];
    fs::write(fixture.certificate_path("both.pem"), both.concat()).unwrap();
    let cluster = Cluster::start_each(2, |_| {
        let mut settings = self::settings(&fixture, "node", "verify");
        settings.retain(|(key, _)| key != "CLUSTER__CA" && key != "TLS__CLIENT_CA");
        settings.push(("TLS__CLIENT_CA".to_owned(), fixture.certificate_path("both.pem")));
        settings
    });
    let one = client(&fixture, &cluster, 1);
    wait_for_workers(&one, 2).await;
    fixture.certificates.copy_over("other-node", "node");
    eventually("both nodes have read the files again", async || {
        (1..=2).all(|i| cluster.node(i).log().contains("reloaded the certificates"))
    })
    .await;
    // No node trusts the old authority any more: connections from now on need the new certificates.
    let counts =
        || [1, 2].map(|i| cluster.node(i).log().matches("reloaded the certificates").count());
    let before = counts();
    fs::copy(fixture.certificate_path("other-ca.pem"), fixture.certificate_path("both.pem"))
        .unwrap();
    eventually("both nodes have read the files once more", async || {
        counts().iter().zip(before).all(|(now, before)| *now > before)
    })
    .await;
    let other_client = fixture.certificates.client_config("other-ca", Some("other-client"));
    let one = Client::connect_tls(&cluster.node(1).address(), other_client);
    wait_for_workers(&one, 2).await;
}

#[test]
fn a_node_refuses_to_start_with_a_certificate_that_its_peers_would_refuse() {
    let fixture = Fixture::new();
    let store = fixture.directory.path().join("store");
    for (name, client_auth, changed, expected) in [
        ("server", "verify", ("CLUSTER__ENDPOINT", "127.0.0.1:1"), "as a client: "),
        ("other-node", "verify", ("CLUSTER__ENDPOINT", "127.0.0.1:1"), "UnknownIssuer"),
        ("node", "verify", ("CLUSTER__ENDPOINT", "192.0.2.1:1"), "192.0.2.1"),
        ("node", "none", ("CLUSTER__ENDPOINT", "10.77.0.1:1"), "cluster.secret is required"),
        ("node", "verify", ("CLUSTER__KEYS", ""), "cluster.keys or cluster.secret is required"),
    ] {
        let mut settings = self::settings(&fixture, name, client_auth);
        settings.push(("CLUSTER__LISTEN".to_owned(), "127.0.0.1:0".to_owned()));
        settings.push(("CLUSTER__ENDPOINT".to_owned(), "10.77.0.1:1".to_owned()));
        settings.push((changed.0.to_owned(), changed.1.to_owned()));
        let settings: Vec<_> = settings.iter().map(|(key, value)| (&**key, &**value)).collect();
        let output = command(&store, 0, &settings).output().unwrap();
        let stderr = String::from_utf8(output.stderr).unwrap();
        assert_eq!(output.status.code(), Some(1), "{stderr}");
        assert!(stderr.contains(expected), "{expected}: {stderr}");
    }
}
