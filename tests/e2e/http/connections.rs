//! HTTP connections: keep-alive, `Expect: 100-continue`, HTTP/1.1 and HTTP/2, TLS, drain, and
//! clients that stall or send nonsense.

use crate::http::{Connection, Fixture, cas_path};
use ringforge_tests::{Node, certificates::Certificates, random_bytes};
use std::{fs, io::Write, process::Command};

#[test]
fn a_connection_serves_several_requests() {
    let fixture = Fixture::start(&[]);
    let blob = random_bytes("kept", 400_000);
    let mut connection = Connection::to(&fixture.http_address);
    let head = format!("PUT {} HTTP/1.1\r\nContent-Length: {}", cas_path(&blob), blob.len());
    for _ in 0..3 {
        assert_eq!(connection.request(&head, &blob).status, 200);
        assert!(connection.request(&format!("GET {} HTTP/1.1", cas_path(&blob)), b"").body == blob);
        assert_eq!(
            connection.request(&format!("HEAD {} HTTP/1.1", cas_path(&blob)), b"").status,
            200
        );
        assert_eq!(connection.request("GET /raw/absent HTTP/1.1", b"").status, 404);
    }
    assert_eq!(connection.request("GET /raw/x HTTP/1.1\r\nConnection: close", b"").status, 404);
    assert!(connection.is_closed_by_node());
    assert!(fixture.node.stop().success());
}

#[test]
fn a_client_with_expect_100_continue_gets_the_answer_before_it_sends() {
    let fixture = Fixture::start(&[("STORE__BLOB_BYTES_MAX", "1MiB")]);
    let blob = random_bytes("expected", 300_000);
    let mut connection = Connection::to(&fixture.http_address);
    let head = |path: &str, length: usize| {
        format!(
            "PUT {path} HTTP/1.1\r\nHost: node\r\nExpect: 100-continue\r\n\
             Content-Length: {length}\r\n\r\n"
        )
    };
    connection.send(head(&cas_path(&blob), blob.len()).as_bytes());
    assert_eq!(connection.receive(false).status, 100);
    connection.send(&blob);
    assert_eq!(connection.receive(true).status, 200);
    for (path, length, status) in
        [("/raw/large", 2 << 20, 413), ("/cas/abc", 3, 400), ("/nowhere", 3, 404)]
    {
        let mut connection = Connection::to(&fixture.http_address);
        connection.send(head(path, length).as_bytes());
        assert_eq!(connection.receive(true).status, status, "{path}");
    }
    assert!(fixture.node.stop().success());
}

#[test]
fn an_unfinished_upload_leaves_nothing_and_nonsense_does_no_harm() {
    let fixture =
        Fixture::start(&[("LIMITS__UPLOAD_IDLE", "1s"), ("SERVER__HEADER_BYTES_MAX", "4KiB")]);
    for size in [1000, 400_000] {
        let blob = random_bytes(&format!("broken {size}"), size);
        for path in [cas_path(&blob), "/raw/broken".to_owned()] {
            let head = format!("PUT {path} HTTP/1.1\r\nHost: x\r\nContent-Length: {size}\r\n\r\n");
            let mut aborted = Connection::to(&fixture.http_address);
            aborted.send(head.as_bytes());
            aborted.send(&blob[..size / 2]);
            drop(aborted);
            let mut stalled = Connection::to(&fixture.http_address);
            stalled.send(head.as_bytes());
            stalled.send(&blob[..size / 2]);
            assert_eq!(stalled.receive(true).status, 408, "{path}");
            assert!(stalled.is_closed_by_node());
            assert_eq!(fixture.get(&path).status, 404, "{path}");
        }
        // This upload too may stall for a second, on a busy machine.
        ringforge_tests::until("the blob can be uploaded again", || {
            fixture.put(&cas_path(&blob), &blob).status == 200
        });
    }
    let long_header = format!("GET /raw/x HTTP/1.1\r\nA: {}", "a".repeat(5000));
    assert_eq!(fixture.request(&long_header, b"").status, 431);
    let long_path = format!("GET /raw/{} HTTP/1.1", "a".repeat(1 << 20));
    let status = fixture.request(&long_path, b"").status;
    assert!([0, 414, 431].contains(&status), "{status}");
    for nonsense in ["\0\0\0", "GET\r\n\r\n", "GET / HTTP/3.0\r\n\r\n", "\r\n\r\n\r\n\0"] {
        let mut connection = Connection::to(&fixture.http_address);
        connection.send(nonsense.as_bytes());
        assert!(connection.is_closed_by_node(), "{nonsense:?}");
    }
    assert_eq!(fixture.get("/raw/x").status, 404, "the node still serves");
    assert!(fixture.node.stop().success());
}

#[test]
fn connections_beyond_the_limit_are_closed() {
    let fixture = Fixture::start(&[("SERVER__CONNECTIONS_MAX", "3")]);
    let mut connections: Vec<_> = (0..3).map(|_| Connection::to(&fixture.http_address)).collect();
    connections
        .retain_mut(|connection| connection.request("GET /raw/x HTTP/1.1", b"").status == 404);
    assert!(
        connections.len() >= 2,
        "the test's own first connection to the gRPC port may still count"
    );
    ringforge_tests::until("the node closes one more connection", || {
        let mut extra_connection = Connection::to(&fixture.http_address);
        extra_connection.send(b"GET /raw/x HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n");
        let mut response = Vec::new();
        let read = std::io::Read::read_to_end(&mut extra_connection.stream, &mut response);
        if response.is_empty() {
            return true;
        }
        connections.push(Connection::to(&fixture.http_address));
        read.is_err()
    });
    drop(connections);
    assert!(fixture.node.stop().success());
}

#[test]
fn a_draining_node_finishes_uploads_and_closes_idle_connections() {
    let mut fixture = Fixture::start(&[("LIMITS__UPLOAD_IDLE", "60s")]);
    let blob = random_bytes("drained", 400_000);
    let mut idle = Connection::to(&fixture.http_address);
    assert_eq!(idle.request("GET /raw/x HTTP/1.1", b"").status, 404);
    let mut busy = Connection::to(&fixture.http_address);
    let length = blob.len();
    busy.send(format!("PUT {} HTTP/1.1\r\nHost: x\r\n", cas_path(&blob)).as_bytes());
    busy.send(format!("Expect: 100-continue\r\nContent-Length: {length}\r\n\r\n").as_bytes());
    assert_eq!(busy.receive(false).status, 100);
    busy.send(&blob[..length / 2]);
    fixture.node.signal("TERM");
    assert!(idle.is_closed_by_node(), "an idle connection is closed");
    busy.send(&blob[length / 2..]);
    assert_eq!(busy.receive(true).status, 200);
    drop(busy);
    assert!(fixture.node.wait().success());
}

/// Runs curl, with INPUT in `arguments` replaced by a file that has `input`. Returns
/// `HTTP_VERSION STATUS` and the body.
fn curl(arguments: &[&str], input: &[u8]) -> (String, Vec<u8>) {
    let mut input_file = tempfile::NamedTempFile::new().unwrap();
    input_file.write_all(input).unwrap();
    let output_file = tempfile::NamedTempFile::new().unwrap();
    let path = input_file.path().to_str().unwrap().to_owned();
    let arguments: Vec<_> = arguments.iter().map(|one| one.replace("INPUT", &path)).collect();
    let output = Command::new("curl")
        .args(["-sS", "--max-time", "60", "-w", "%{http_version} %{http_code}", "-o"])
        .arg(output_file.path())
        .args(&arguments)
        .output()
        .expect("curl can be run");
    assert!(output.status.success(), "{arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
    (String::from_utf8(output.stdout).unwrap(), fs::read(output_file.path()).unwrap())
}

#[test]
#[ignore = "full tier: needs curl"]
fn an_upload_that_is_refused_early_gets_the_reason() {
    let fixture = Fixture::start(&[("STORE__BLOB_BYTES_MAX", "1MiB")]);
    let (small, large) = (random_bytes("refused", 100_000), random_bytes("refused", 20 << 20));
    for flags in [&["--http1.1"][..], &["--http1.1", "-HExpect:"], &["--http2-prior-knowledge"]] {
        // Whether a client sees a connection break is a matter of chance.
        for (path, body, status, count) in [
            ("/cas/xyz", &small, "400", 20),
            ("/nowhere", &small, "404", 5),
            ("/raw/x", &large, "413", 5),
        ] {
            let url = format!("http://{}{path}", fixture.http_address);
            let arguments = [flags, &["-T", "INPUT", &url]].concat();
            for _ in 0..count {
                let (answer, reason) = curl(&arguments, body);
                assert!(answer.ends_with(status), "{flags:?} {path}: {answer}");
                assert!(reason.ends_with(b"\n"), "{flags:?} {path}: {reason:?}");
            }
        }
    }
    assert!(fixture.node.stop().success());
}

#[test]
#[ignore = "full tier: needs curl"]
fn http_1_1_and_http_2_work_without_tls() {
    let fixture = Fixture::start(&[]);
    for (version, flag) in [("1.1", "--http1.1"), ("2", "--http2-prior-knowledge")] {
        for size in [10, 3_000_000] {
            let blob = random_bytes(&format!("{version} {size}"), size);
            let url = format!("http://{}{}", fixture.http_address, cas_path(&blob));
            let (status, _) = curl(&[flag, "-T", "INPUT", &url], &blob);
            assert_eq!(status, format!("{version} 200"));
            let (status, body) = curl(&[flag, &url], b"");
            assert!(status == format!("{version} 200") && body == blob, "{status}");
            let (status, body) = curl(&[flag, "-r", "3-5", &url], b"");
            assert_eq!((status, &body[..]), (format!("{version} 206"), &blob[3..6]));
            let (status, _) = curl(&[flag, "-I", &url], b"");
            assert_eq!(status, format!("{version} 200"));
            let absent = format!("http://{}{}", fixture.http_address, cas_path(b"absent"));
            assert_eq!(curl(&[flag, &absent], b"").0, format!("{version} 404"));
        }
    }
    assert!(fixture.node.stop().success());
}

#[test]
#[ignore = "full tier: needs curl"]
fn http_1_1_and_http_2_work_with_tls_and_client_certificates() {
    let directory = tempfile::tempdir().unwrap();
    let certificates = Certificates::new(&directory.path().join("certificates"));
    let file = |name: &str| certificates.path(name).to_str().unwrap().to_owned();
    let settings = [
        ("TLS__CERTIFICATE", file("server.pem")),
        ("TLS__KEY", file("server.key")),
        ("TLS__CLIENT_AUTH", "verify".to_owned()),
        ("TLS__CLIENT_CA", file("ca.pem")),
        ("HTTP__LISTEN", "127.0.0.1:0".to_owned()),
        ("EXECUTION__ENABLED", "false".to_owned()),
    ];
    let settings: Vec<_> = settings.iter().map(|(key, value)| (*key, value.as_str())).collect();
    let node = Node::start_with(&directory.path().join("store"), &settings);
    let address = node.listener("http");
    let blob = random_bytes("by TLS", 500_000);
    let url = format!("https://{address}{}", cas_path(&blob));
    let (ca, cert, key) = (file("ca.pem"), file("client.pem"), file("client.key"));
    let certificate_flags = ["--cacert", &ca, "--cert", &cert, "--key", &key];
    for (version, flags) in
        [("2", &["--http2"][..]), ("1.1", &["--http1.1"]), ("1.1", &["--http1.1", "--no-alpn"])]
    {
        let flags = [&certificate_flags, flags].concat();
        let (status, _) = curl(&[&flags[..], &["-T", "INPUT", &url]].concat(), &blob);
        assert_eq!(status, format!("{version} 200"));
        let (status, body) = curl(&[&flags[..], &[&url]].concat(), b"");
        assert!(status == format!("{version} 200") && body == blob, "{status}");
    }
    let without_certificate =
        Command::new("curl").args(["-sS", "--cacert", &ca, &url]).output().unwrap();
    assert!(!without_certificate.status.success(), "a client without a certificate is refused");
    let without_tls =
        Command::new("curl").args(["-sS", &format!("http://{address}/")]).output().unwrap();
    assert!(!without_tls.status.success());
    assert!(node.stop().success());
}
