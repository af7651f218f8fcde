//! Callers authenticated by a client certificate.

use crate::auth::{Fixture, bearer, caller::Caller};
use ringforge_tests::{Node, certificates::Certificates};

fn start_with_tls(certificates: &Certificates, more_settings: &[(&str, &str)]) -> Node {
    let path = |name: &str| certificates.path(name).to_str().unwrap().to_owned();
    let [certificate, key, ca] = ["server.pem", "server.key", "ca.pem"].map(path);
    let mut settings =
        vec![("TLS__CERTIFICATE", &*certificate), ("TLS__KEY", &*key), ("TLS__CLIENT_CA", &*ca)];
    settings.extend(more_settings);
    Node::temporary(&settings)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_certificate_names_its_caller_unless_a_token_comes_with_the_call() {
    let fixture = Fixture::new();
    let certificates = Certificates::new(&fixture.path("certificates"));
    let tokens = fixture.write_tokens(&["ci"]);
    let grants = "cert:person.example main read, localhost main write_cas, token:ci other read";
    let settings =
        [("TLS__CLIENT_AUTH", "request"), ("AUTH__TOKENS", &tokens), ("AUTH__GRANTS", grants)];
    let node = start_with_tls(&certificates, &settings);
    let connect_with = |authority: &str, name: Option<&str>| {
        Caller::connect_with_tls(&node.address(), certificates.client_config(authority, name))
    };
    let person = connect_with("ca", Some("person"));
    assert_eq!(person.capabilities_status("main").await, "ok");
    let other = person.capabilities_status("other").await;
    assert!(other.starts_with("PermissionDenied: cert:person.example does not have"), "{other}");
    // A grant may name any host of the certificate, not only the first.
    assert_eq!(connect_with("ca", Some("client")).capabilities_status("main").await, "ok");
    for anonymous in [connect_with("ca", None), connect_with("ca", Some("other-client"))] {
        assert!(anonymous.capabilities_status("main").await.starts_with("Unauthenticated"));
    }
    let ci = bearer("ci");
    for caller in [person, connect_with("ca", None)] {
        let with_token = caller.with_authorization(Some(&ci));
        assert_eq!(with_token.capabilities_status("other").await, "ok");
        assert!(
            with_token.capabilities_status("main").await.starts_with("PermissionDenied: token:ci")
        );
        let wrong =
            caller.with_authorization(Some("Bearer wrong")).capabilities_status("main").await;
        assert!(
            wrong.starts_with("Unauthenticated"),
            "the certificate does not make up for a wrong token: {wrong}"
        );
    }
    assert!(node.stop().success());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_grants_a_verified_certificate_allows_everything() {
    let fixture = Fixture::new();
    let certificates = Certificates::new(&fixture.path("certificates"));
    let node = start_with_tls(&certificates, &[("TLS__CLIENT_AUTH", "verify")]);
    let person =
        Caller::connect_with_tls(&node.address(), certificates.client_config("ca", Some("person")));
    let capabilities = person.capabilities("any").await.unwrap();
    assert!(capabilities.execution_capabilities.unwrap().exec_enabled);
    assert!(node.log().contains("callers need credentials"), "{}", node.log());
    assert!(node.stop().success());
}
