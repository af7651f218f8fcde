//! Tests of a node's listeners: Unix sockets, IPv6, and sockets inherited from a supervisor such as
//! systemd. Also of the notifications that the supervisor gets.

use ringforge_tests::{
    Node, binary,
    certificates::Certificates,
    client::{Client, is_refused_without_tls},
    command, free_port, random_bytes, read_response, repository_path, until,
};
use rustix::io::FdFlags;
use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, recvmsg};
use std::{
    fs,
    io::{IoSliceMut, Read, Write},
    mem::MaybeUninit,
    net::{Ipv6Addr, SocketAddr, TcpStream},
    os::fd::{AsFd, AsRawFd, OwnedFd},
    os::unix::{
        fs::{FileTypeExt, PermissionsExt},
        net::{UnixDatagram, UnixStream},
    },
    path::Path,
    process::Command,
    time::Duration,
};

/// How long the test waits for a notification.
const NOTIFY_TIMEOUT: Duration = Duration::from_secs(60);

/// A node without execution, which needs no root.
const CACHE_ONLY: (&str, &str) = ("EXECUTION__ENABLED", "false");

/// Asserts that a client can write and read a blob.
async fn assert_serves(client: &Client, what: &str) {
    let blob = random_bytes(what, 300_000);
    let digest = client.put([blob.clone()]).await.pop().unwrap();
    assert!(client.read(&digest).await.unwrap() == blob, "{what}");
}

fn as_str(path: &Path) -> &str {
    path.to_str().unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_unix_socket_is_served_like_the_address() {
    let parent = tempfile::tempdir().unwrap();
    let path = parent.path().join("node.sock");
    let settings = [CACHE_ONLY, ("SERVER__UNIX", as_str(&path)), ("SERVER__UNIX_MODE", "0600")];
    let node = Node::start_with(&parent.path().join("store"), &settings);
    let file = fs::symlink_metadata(&path).unwrap();
    assert!(file.file_type().is_socket());
    assert_eq!(file.permissions().mode() & 0o777, 0o600);
    assert_serves(&Client::connect_unix(&path).await, "by path").await;
    assert_serves(&node.client().await, "by address").await;

    // A second node with the same path fails, and the first one still serves it.
    let refused = command(&parent.path().join("other"), free_port(), &settings).output().unwrap();
    assert!(!refused.status.success());
    let response = String::from_utf8_lossy(&refused.stderr).into_owned();
    assert!(response.contains("server.unix") && response.contains("another process"), "{response}");
    assert_serves(&Client::connect_unix(&path).await, "still by path").await;
    assert!(node.stop().success());
    assert!(!path.exists(), "a node that exits removes its socket");

    // The socket of a killed node is replaced. A file that is no socket is kept.
    let node = Node::start_with(&parent.path().join("store"), &settings);
    node.kill();
    assert!(path.exists());
    let node = Node::start_with(&parent.path().join("store"), &settings);
    assert_serves(&Client::connect_unix(&path).await, "after a kill").await;
    assert!(node.stop().success());
    fs::write(&path, "a file of somebody's").unwrap();
    let refused = command(&parent.path().join("store"), free_port(), &settings).output().unwrap();
    assert!(!refused.status.success());
    assert!(String::from_utf8_lossy(&refused.stderr).contains("is not a socket"));
    assert_eq!(fs::read(&path).unwrap(), b"a file of somebody's");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_unix_socket_needs_no_tls() {
    let parent = tempfile::tempdir().unwrap();
    let certificates = Certificates::new(&parent.path().join("certificates"));
    let path = parent.path().join("node.sock");
    let (certificate, key) = (certificates.path("server.pem"), certificates.path("server.key"));
    let settings = [
        CACHE_ONLY,
        ("SERVER__UNIX", as_str(&path)),
        ("TLS__CERTIFICATE", as_str(&certificate)),
        ("TLS__KEY", as_str(&key)),
    ];
    let node = Node::start_with(&parent.path().join("store"), &settings);
    assert_serves(&Client::connect_unix(&path).await, "by path, in the clear").await;
    let secured = Client::connect_tls(&node.address(), certificates.client_config("ca", None));
    assert_serves(&secured, "by address, with TLS").await;
    assert!(is_refused_without_tls(&node.address()));
    assert!(node.stop().success());
}

/// Whether the HTTP cache answers on this connection.
fn is_http(mut stream: impl Read + Write + AsFd) -> bool {
    stream.write_all(b"GET /raw/x HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n").unwrap();
    read_response(&mut stream, "the HTTP cache").unwrap().starts_with(b"HTTP/1.1 404 ")
}

/// Each client is answered in its own protocol, so that it can show the answer.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn clients_on_the_port_of_the_other_protocol_are_told_the_right_one() {
    let http = free_port();
    let http_address = format!("127.0.0.1:{http}");
    let settings = [CACHE_ONLY, ("HTTP__LISTEN", &*http_address)];
    let node = Node::temporary(&settings);
    let upload = format!("PUT /cas/x HTTP/1.1\r\nHost: x\r\nContent-Length: {}\r\n\r\n", 3 << 20);
    for (request, body) in [("GET /ac/x HTTP/1.1\r\nHost: x\r\n\r\n", 0), (&upload, 3 << 20)] {
        let mut stream = TcpStream::connect(node.address()).unwrap();
        stream.write_all(request.as_bytes()).unwrap();
        stream.write_all(&vec![7; body]).unwrap();
        let response = read_response(&mut stream, "the port that serves HTTP").unwrap();
        let response = String::from_utf8(response).unwrap();
        let hint = format!("this port serves gRPC; the HTTP cache is on port {http}");
        assert!(response.starts_with(&format!("HTTP/1.1 400 {hint}\r\n")), "{response}");
        assert!(response.ends_with(&format!("\r\n\r\n{hint}\n")), "{response}");
    }
    let refused = Client::connect_lazy(&http_address).ping().await.unwrap_err();
    let hint = format!("gRPC is on port {}", node.port());
    assert!(refused.contains("this port serves the cache over plain HTTP"), "{refused}");
    assert!(refused.contains(&hint), "{refused}");
    // Clients of the right protocol are served as before.
    assert_serves(&node.client().await, "gRPC").await;
    assert!(is_http(TcpStream::connect(&http_address).unwrap()));
    let log = node.log();
    for line in
        ["a client sent HTTP/1 to the gRPC port", "a client sent gRPC to the HTTP cache port"]
    {
        assert_eq!(log.matches(line).count(), 1, "{log}");
    }
    assert!(node.stop().success());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn every_port_supports_ipv6() {
    let parent = tempfile::tempdir().unwrap();
    let listen = SocketAddr::from((Ipv6Addr::LOCALHOST, free_port()));
    let http = format!("[::1]:{}", free_port());
    let metrics = format!("[::1]:{}", free_port());
    let settings = [CACHE_ONLY, ("HTTP__LISTEN", &*http), ("METRICS__LISTEN", &*metrics)];
    let command = Command::new(binary());
    let node = Node::start_with_command(command, &parent.path().join("store"), listen, &settings);
    assert_serves(&node.client().await, "IPv6").await;
    assert!(is_http(TcpStream::connect(&http).unwrap()));
    assert!(TcpStream::connect(&metrics).is_ok());
    assert!(node.stop().success());
}

/// A command that starts the node with open sockets, as a supervisor does.
fn socket_activation(names: &str, sockets: &[&str]) -> Command {
    let mut command = Command::new("python3");
    command.arg(repository_path("tests/full/listeners/open_sockets.py"));
    command.arg(names).args(sockets).arg("--").arg(binary());
    command
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn inherited_sockets_are_served_by_their_names() {
    let parent = tempfile::tempdir().unwrap();
    let store = parent.path().join("store");
    let path = parent.path().join("handed.sock");
    let [grpc, http, metrics, unused] = [(); 4].map(|()| free_port());
    let sockets = [
        &*format!("127.0.0.1,{http}"),
        &*format!("::1,{grpc}"),
        as_str(&path),
        &*format!("127.0.0.1,{metrics}"),
    ];
    // The address in the settings, which the node must not use.
    let listen = SocketAddr::from(([127, 0, 0, 1], unused));
    let address = SocketAddr::from((Ipv6Addr::LOCALHOST, grpc));
    let command = socket_activation("http:grpc:grpc:metrics", &sockets);
    let node = Node::start_reached_at(command, &store, (listen, address), &[CACHE_ONLY]);
    assert_serves(&node.client().await, "handed over").await;
    assert_serves(&Client::connect_unix(&path).await, "handed over, by path").await;
    assert!(is_http(TcpStream::connect(("127.0.0.1", http)).unwrap()));
    let mut connection = TcpStream::connect(("127.0.0.1", metrics)).unwrap();
    connection.write_all(b"GET /readyz HTTP/1.1\r\nHost: x\r\n\r\n").unwrap();
    let response = read_response(&mut connection, "the readiness probe").unwrap();
    let response = String::from_utf8(response).unwrap();
    assert!(response.ends_with("serving\n"), "{response}");
    assert!(TcpStream::connect(listen).is_err(), "the node opens no other socket");
    assert!(node.stop().success());
    assert!(path.exists(), "the node does not remove an inherited socket");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn an_unnamed_inherited_socket_serves_grpc_and_unknown_names_are_refused() {
    let parent = tempfile::tempdir().unwrap();
    let store = parent.path().join("store");
    for names in ["-", "", "ringforge.socket"] {
        let address = SocketAddr::from(([127, 0, 0, 1], free_port()));
        let command = socket_activation(names, &[&format!("127.0.0.1,{}", address.port())]);
        let listen = SocketAddr::from(([127, 0, 0, 1], free_port()));
        let node = Node::start_reached_at(command, &store, (listen, address), &[CACHE_ONLY]);
        assert_serves(&node.client().await, names).await;
        assert!(node.stop().success());
    }
    let socket = format!("127.0.0.1,{}", free_port());
    let mut refused = socket_activation("web", &[&socket]);
    let refused = refused.args(["serve", "--data", as_str(&store)]).output().unwrap();
    assert!(!refused.status.success());
    let stderr = String::from_utf8_lossy(&refused.stderr);
    assert!(stderr.contains("\"web\"") && stderr.contains("FileDescriptorName"), "{stderr}");
}

#[test]
fn an_inherited_unix_socket_may_serve_http() {
    let parent = tempfile::tempdir().unwrap();
    let path = parent.path().join("http.sock");
    let address = SocketAddr::from(([127, 0, 0, 1], free_port()));
    let command = socket_activation("http", &[as_str(&path)]);
    let node =
        Node::start_with_command(command, &parent.path().join("store"), address, &[CACHE_ONLY]);
    assert!(is_http(UnixStream::connect(&path).unwrap()));
    assert!(node.stop().success());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_client_that_connects_while_the_node_restarts_is_served_afterwards() {
    let parent = tempfile::tempdir().unwrap();
    let (store, path) = (parent.path().join("store"), parent.path().join("notify.sock"));
    let supervisor = UnixDatagram::bind(&path).unwrap();
    supervisor.set_read_timeout(Some(NOTIFY_TIMEOUT)).unwrap();
    let address = SocketAddr::from(([127, 0, 0, 1], free_port()));
    let mut command = Command::new(binary());
    command.env("NOTIFY_SOCKET", &path);
    let node = Node::start_with_command(command, &store, address, &[CACHE_ONLY]);
    // Until it is ready, the node asks for more time.
    let mut notifications = std::iter::repeat_with(|| receive_with_descriptor(&supervisor));
    let ready = notifications.find(|(text, _)| text.starts_with("READY=1\n"));
    assert!(ready.is_some_and(|(_, descriptor)| descriptor.is_none()));
    let (text, kept) = receive_with_descriptor(&supervisor);
    assert_eq!(text, "FDSTORE=1\nFDNAME=kept-grpc\n");
    let kept = kept.expect("the listening socket");
    assert!(node.stop().success());

    // No process serves now. The supervisor has the socket, so that the connection succeeds.
    let client = Client::connect_lazy(&address.to_string());
    let waiting = tokio::spawn(async move { client.ping().await.is_ok() });
    assert!(TcpStream::connect(address).is_ok());
    let mut restarted = Command::new("python3");
    rustix::io::fcntl_setfd(&kept, FdFlags::empty()).unwrap(); // the child inherits it
    let script = "import os, sys\nos.dup2(int(sys.argv[1]), 3)\n\
                  os.environ['LISTEN_PID'] = str(os.getpid())\n\
                  os.execv(sys.argv[2], sys.argv[2:])";
    restarted.args(["-c", script]).arg(kept.as_raw_fd().to_string()).arg(binary());
    restarted.env("LISTEN_FDS", "1").env("LISTEN_FDNAMES", "kept-grpc");
    let node = Node::start_with_command(restarted, &store, address, &[CACHE_ONLY]);
    assert!(waiting.await.unwrap(), "the client that waited is served");
    assert!(node.stop().success());
}

#[test]
fn a_kept_socket_with_another_address_is_closed() {
    let parent = tempfile::tempdir().unwrap();
    let [before, now] = [(); 2].map(|()| SocketAddr::from(([127, 0, 0, 1], free_port())));
    let command = socket_activation("kept-grpc", &[&format!("127.0.0.1,{}", before.port())]);
    let node = Node::start_with_command(command, &parent.path().join("store"), now, &[CACHE_ONLY]);
    assert!(TcpStream::connect(before).is_err(), "the old address is free");
    assert!(TcpStream::connect(now).is_ok());
    assert!(node.stop().success());
}

/// A notification, and the descriptor that came with it.
fn receive_with_descriptor(supervisor: &UnixDatagram) -> (String, Option<OwnedFd>) {
    let mut bytes = [0; 500];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let parts = &mut [IoSliceMut::new(&mut bytes)];
    let received = recvmsg(supervisor, parts, &mut control, RecvFlags::empty()).unwrap();
    let descriptors = control.drain().filter_map(|message| match message {
        RecvAncillaryMessage::ScmRights(descriptors) => Some(descriptors),
        _ => None,
    });
    let descriptor = descriptors.flatten().next();
    (String::from_utf8_lossy(&bytes[..received.bytes]).into_owned(), descriptor)
}

#[test]
fn a_supervisor_is_notified_of_the_state_of_the_node() {
    let parent = tempfile::tempdir().unwrap();
    let path = parent.path().join("notify.sock");
    let supervisor = UnixDatagram::bind(&path).unwrap();
    supervisor.set_read_timeout(Some(NOTIFY_TIMEOUT)).unwrap();
    let receive = || {
        let mut bytes = [0; 500];
        let length = supervisor.recv(&mut bytes).unwrap();
        String::from_utf8_lossy(&bytes[..length]).into_owned()
    };
    let wait_for = |what: &str| until(what, || receive().starts_with(what));
    let mut command = Command::new(binary());
    command.env("NOTIFY_SOCKET", &path).env("WATCHDOG_USEC", "200000");
    let address = SocketAddr::from(([127, 0, 0, 1], free_port()));
    let mut node =
        Node::start_with_command(command, &parent.path().join("store"), address, &[CACHE_ONLY]);
    wait_for("READY=1\n");
    wait_for("WATCHDOG=1");
    wait_for("WATCHDOG=1");
    node.signal("HUP");
    wait_for("RELOADING=1\nMONOTONIC_USEC=");
    wait_for("READY=1");
    node.signal("TERM");
    wait_for("STOPPING=1");
    assert!(node.wait().success());
}
