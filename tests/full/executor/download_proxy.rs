//! Downloads through the HTTP proxy that the node's environment names. All servers are on loopback.

use crate::executor::assets::{code, fetch};
use base64::{Engine, engine::general_purpose::STANDARD};
use ringforge_tests::{
    binary,
    certificates::Certificates,
    client::digest,
    connected_node::{ConnectedNode, own_node_with_command},
    free_address, free_port,
    origin::{Origin, OriginResponse},
    until,
};
use std::{
    fs,
    io::{self, BufRead, BufReader, Write},
    net::{Shutdown, TcpListener, TcpStream},
    process::{Child, Command, Stdio},
    thread,
};
use tonic::Code;

/// `me` and `p@ss/word`, as they are written in a URL.
const LOGIN: &str = "me:p%40ss%2Fword";

fn authorization() -> String {
    format!("Basic {}", STANDARD.encode("me:p@ss/word"))
}

async fn start_with_environment(hosts: &str, variables: &[(&str, &str)]) -> ConnectedNode {
    let mut command = Command::new(binary());
    command.envs(variables.iter().copied());
    let settings = [("ASSETS__HOSTS", hosts), ("EXECUTION__ENABLED", "false")];
    own_node_with_command(|_| command, &settings).await
}

#[tokio::test]
async fn http_goes_through_the_proxy_unless_the_host_is_exempt_or_not_allowed() {
    let direct = Origin::start(|_| OriginResponse::new(200, "direct"));
    let [behind, forbidden] = [free_port(), free_port()].map(|port| format!("127.0.0.1:{port}"));
    let (to_direct, to_forbidden) = (direct.address(), forbidden.clone());
    let proxy = Origin::start(move |request| match request.path.rsplit('/').next().unwrap() {
        _ if request.headers.get("proxy-authorization") != Some(&authorization()) => {
            OriginResponse::new(407, "")
        }
        "to-direct" => OriginResponse::redirect(format!("http://{to_direct}/file")),
        "to-forbidden" => OriginResponse::redirect(format!("http://{to_forbidden}/file")),
        "absent" => OriginResponse::new(404, ""),
        _ => OriginResponse::new(200, "proxied"),
    });
    let hosts = format!("*,{behind},{}", direct.address());
    let proxy_url = format!("http://{LOGIN}@{}", proxy.address());
    let variables = [
        ("HTTP_PROXY", &*proxy_url),
        ("https_proxy", &proxy_url.replace("http", "socks5")),
        ("no_proxy", &format!("other.example, {}", direct.address())),
    ];
    let node = start_with_environment(&hosts, &variables).await;
    for (url, expected) in [
        (format!("http://{behind}/file"), Ok("proxied")),
        (format!("http://{}/file", direct.address()), Ok("direct")),
        (format!("http://{behind}/to-direct"), Ok("direct")),
        (format!("http://{behind}/absent"), Err("(HTTP_PROXY)")),
        (format!("http://{behind}/to-forbidden"), Err("assets.hosts")),
        (format!("http://{forbidden}/file"), Err("assets.hosts")),
        (format!("http://{}/file", behind.replace("127.0.0.1", "localhost")), Err("private")),
        (format!("https://{behind}/file"), Err("https_proxy in the node's environment")),
    ] {
        let response = fetch(&node, &[&url], &[]).await.unwrap();
        let message = response.status.unwrap_or_default().message;
        assert_eq!(
            response.blob_digest,
            expected.ok().map(|text| digest(text.as_bytes())),
            "{url}"
        );
        assert!(message.contains(expected.err().unwrap_or_default()), "{url}: {message}");
        assert!(!message.contains("word@"), "{message}");
    }
    let requests = proxy.requests();
    assert!(requests.iter().all(|one| one.path.starts_with(&format!("http://{behind}/"))));
    assert!(direct.requests().iter().all(|one| !one.headers.contains_key("proxy-authorization")));
    assert!(!node.process.log().contains("word@"), "{}", node.process.log());
}

/// Serves one CONNECT request. It connects only to `server`.
fn tunnel(client: &TcpStream, server: &str) -> io::Result<()> {
    let lines = BufReader::new(client).lines().map_while(Result::ok);
    let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
    let (mut from_client, mut to_client) = (client, client);
    if !head.iter().any(|line| line.ends_with(&authorization())) {
        return to_client.write_all(b"HTTP/1.1 407 Proxy Authentication Required\r\n\r\n");
    }
    if !head[0].starts_with(&format!("CONNECT {server} ")) {
        return to_client.write_all(b"HTTP/1.1 403 Forbidden\r\n\r\n");
    }
    let server = TcpStream::connect(server)?;
    to_client.write_all(b"HTTP/1.1 200 Connection established\r\n\r\n")?;
    thread::scope(|scope| {
        scope.spawn(|| {
            let _ = io::copy(&mut from_client, &mut &server);
            server.shutdown(Shutdown::Write)
        });
        io::copy(&mut &server, &mut to_client)?;
        client.shutdown(Shutdown::Both)
    })
}

/// OpenSSL's web server for the files of a directory, killed when dropped.
struct TlsServer(Child);

impl Drop for TlsServer {
    fn drop(&mut self) {
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

#[tokio::test]
async fn https_goes_through_a_tunnel_of_the_proxy() {
    let directory = tempfile::tempdir().unwrap();
    let certificates = Certificates::new(directory.path());
    fs::write(directory.path().join("file"), "tunneled").unwrap();
    let server = free_address();
    let mut openssl = Command::new("openssl");
    openssl.args(["s_server", "-WWW", "-quiet", "-cert", "server.pem", "-key", "server.key"]);
    openssl.args(["-accept", &server]).current_dir(&directory).stderr(Stdio::null());
    let _openssl = TlsServer(openssl.spawn().unwrap());
    until("the server listens", || TcpStream::connect(&server).is_ok());
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let (proxy, target) = (listener.local_addr().unwrap(), server.clone());
    thread::spawn(move || {
        listener.incoming().flatten().for_each(|one| drop(tunnel(&one, &target)))
    });

    let authority = certificates.path("ca.pem");
    let blocked = free_address();
    for (login, host, expected, message) in [
        (LOGIN, &server, Code::Ok, ""),
        ("me:wrong", &server, Code::PermissionDenied, "407"),
        (LOGIN, &blocked, Code::Unavailable, "did not open a tunnel"),
    ] {
        let proxy = format!("{login}@{proxy}");
        let variables = [("https_proxy", &*proxy), ("SSL_CERT_FILE", authority.to_str().unwrap())];
        let node = start_with_environment(host, &variables).await;
        let response = fetch(&node, &[&format!("https://{host}/file")], &[]).await.unwrap();
        assert_eq!(code(&response), expected, "{response:?}");
        assert_eq!(response.blob_digest, message.is_empty().then(|| digest(b"tunneled")));
        assert!(response.status.unwrap_or_default().message.contains(message), "{message}");
    }
}
