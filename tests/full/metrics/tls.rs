//! `metrics.tls`, tried with curl: which clients each mode accepts, and the metric of the
//! certificate's expiry.

use ringforge_tests::{Node, certificates::Certificates, metrics::MetricsPage, until};
use std::process::Command;
use tempfile::TempDir;

/// A node with TLS, and certificates for its clients.
struct TlsFixture {
    directory: TempDir,
    certificates: Certificates,
    node: Node,
    /// The metrics port, as HOST:PORT.
    metrics_address: String,
}

impl TlsFixture {
    fn start(tls: &str) -> Self {
        Self::start_with(tls, &[])
    }

    fn start_with(tls: &str, more_settings: &[(&str, &str)]) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let certificates = Certificates::new(&directory.path().join("certificates"));
        let file = |name: &str| certificates.path(name).to_str().unwrap().to_owned();
        let settings = [
            ("EXECUTION__ENABLED", "false"),
            ("METRICS__LISTEN", "127.0.0.1:0"),
            ("METRICS__TLS", tls),
            ("TLS__CERTIFICATE", &file("server.pem")),
            ("TLS__KEY", &file("server.key")),
            ("TLS__CLIENT_CA", &file("ca.pem")),
            ("TLS__CLIENT_AUTH", "request"),
        ];
        let settings = [&settings, more_settings].concat();
        let node = Node::start_with(&directory.path().join("store"), &settings);
        Self { directory, certificates, metrics_address: node.listener("metrics"), node }
    }

    /// Stdout of curl, or its stderr if it fails; `identity` is the client's certificate.
    fn curl(&self, scheme: &str, path: &str, identity: Option<&str>) -> Result<String, String> {
        let mut command = Command::new("curl");
        command.args(["-sS", "--fail", "--cacert"]).arg(self.certificates.path("ca.pem"));
        if let Some(name) = identity {
            command.arg("--cert").arg(self.certificates.path(&format!("{name}.pem")));
            command.arg("--key").arg(self.certificates.path(&format!("{name}.key")));
        }
        let output =
            command.arg(format!("{scheme}://{}{path}", self.metrics_address)).output().unwrap();
        let [stdout, stderr] =
            [output.stdout, output.stderr].map(|text| String::from_utf8(text).unwrap());
        if output.status.success() { Ok(stdout) } else { Err(stderr) }
    }

    /// The expiry of a certificate, read by openssl.
    fn expiry_of(&self, name: &str) -> f64 {
        let script =
            "date -u -d \"$(openssl x509 -in \"$1\" -noout -enddate | cut -d = -f 2)\" +%s";
        let mut command = Command::new("sh");
        command.args(["-c", script, "sh"]).arg(self.certificates.path(&format!("{name}.pem")));
        let printed = String::from_utf8(command.output().unwrap().stdout).unwrap();
        printed.trim().parse().unwrap()
    }
}

const EXPIRY: &str = "ringforge_certificate_expiry_timestamp_seconds";

#[test]
fn each_mode_of_metrics_tls_accepts_the_right_clients() {
    for (tls, without_certificate, with_certificate, with_untrusted_certificate) in
        [("none", true, true, true), ("server", true, true, true), ("verify", false, true, false)]
    {
        let fixture = TlsFixture::start(tls);
        let scheme = if tls == "none" { "http" } else { "https" };
        for (identity, is_accepted) in [
            (None, without_certificate),
            (Some("client"), with_certificate),
            (Some("other-client"), with_untrusted_certificate),
        ] {
            for path in ["/metrics", "/readyz", "/debug/cores"] {
                let result = fixture.curl(scheme, path, identity);
                assert_eq!(result.is_ok(), is_accepted, "{tls} {identity:?} {path}: {result:?}");
            }
        }
        // The other scheme fails, and the port still serves the right one afterwards.
        let other_scheme = if tls == "none" { "https" } else { "http" };
        assert!(fixture.curl(other_scheme, "/metrics", Some("client")).is_err());
        fixture.curl(scheme, "/healthz", Some("client")).unwrap();
        drop(fixture.directory);
    }
}

#[test]
fn a_client_certificate_is_a_login() {
    let settings = [("METRICS__PAGES", "login"), ("AUTH__GRANTS", "* main read")];
    let fixture = TlsFixture::start_with("verify", &settings);
    let page = fixture.curl("https", "/builds", Some("client")).unwrap();
    assert!(page.contains("cert:"), "{page}");
    let refused = fixture.curl("https", "/debug/cores", Some("client")).unwrap_err();
    assert!(refused.contains("403"), "{refused}");
}

#[test]
fn the_metric_of_the_expiry_follows_a_renewed_certificate() {
    let fixture = TlsFixture::start("server");
    let expiry_metric = |ca: &str| {
        let mut command = Command::new("curl");
        command.args(["-sS", "--fail", "--cacert"]).arg(fixture.certificates.path(ca));
        let output =
            command.arg(format!("https://{}/metrics", fixture.metrics_address)).output().unwrap();
        let text = String::from_utf8(output.stdout).unwrap();
        (!text.is_empty()).then(|| MetricsPage::parse(&text).value(EXPIRY).unwrap())
    };
    assert_eq!(expiry_metric("ca.pem"), Some(fixture.expiry_of("server")));
    fixture.certificates.copy_over("other-server", "server");
    fixture.node.signal("HUP");
    until("the node uses the new certificate", || expiry_metric("other-ca.pem").is_some());
    assert_eq!(expiry_metric("other-ca.pem"), Some(fixture.expiry_of("other-server")));
    assert_eq!(expiry_metric("ca.pem"), None);
}
