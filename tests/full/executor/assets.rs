//! Remote Asset API: downloads from a server of the test, and content that clients push.

use base64::{Engine, engine::general_purpose::STANDARD};
use bytes::Bytes;
use futures_util::future::join_all;
use prost::Message;
use proto::{
    asset::{
        FetchBlobRequest, FetchBlobResponse, FetchDirectoryRequest, FetchDirectoryResponse,
        PushBlobRequest, PushDirectoryRequest, Qualifier, fetch_client::FetchClient,
        push_client::PushClient,
    },
    reapi::{Directory, FileNode},
    rpc,
};
use ringforge_tests::{
    Node,
    client::{Client, assert_refused, digest, status_to_proto},
    connected_node::{ConnectedNode, own_node},
    dns::DnsServer,
    eventually, free_address,
    metrics::{MetricsPage, scrape},
    network::Network,
    origin::{Origin, OriginRequest, OriginResponse},
    random_bytes, require_root,
};
use std::{
    net::{IpAddr, SocketAddr},
    sync::{Mutex, mpsc},
    time::{Duration, SystemTime},
};
use tonic::{Code, Status};

const TAG: &str = "\"1\"";

pub(crate) fn qualifiers(all: &[(&str, &str)]) -> Vec<Qualifier> {
    let owned = |(name, value): &(&str, &str)| Qualifier {
        name: (*name).to_owned(),
        value: (*value).to_owned(),
    };
    all.iter().map(owned).collect()
}

pub(crate) fn sri(
    name: &str,
    algorithm: &'static ring::digest::Algorithm,
    content: &[u8],
) -> String {
    format!("{name}-{}", STANDARD.encode(ring::digest::digest(algorithm, content)))
}

fn sha512(content: &[u8]) -> String {
    sri("sha512", &ring::digest::SHA512, content)
}

async fn send(client: &Client, request: FetchBlobRequest) -> Result<FetchBlobResponse, Status> {
    let mut assets = FetchClient::new(client.channel.clone());
    Ok(assets.fetch_blob(request).await?.into_inner())
}

pub(crate) async fn fetch(
    client: &Client,
    uris: &[&str],
    with: &[(&str, &str)],
) -> Result<FetchBlobResponse, Status> {
    let uris = uris.iter().map(|uri| (*uri).to_owned()).collect();
    send(client, FetchBlobRequest { uris, qualifiers: qualifiers(with), ..Default::default() })
        .await
}

pub(crate) fn code(response: &FetchBlobResponse) -> Code {
    Code::from(response.status.clone().unwrap_or_default().code)
}

/// A node that downloads from this server only.
pub(crate) async fn node_with(origin: &Origin, settings: &[(&str, &str)]) -> ConnectedNode {
    let address = origin.address();
    let own_settings = [("ASSETS__HOSTS", &*address), ("EXECUTION__ENABLED", "false")];
    own_node(&[&own_settings, settings].concat()).await
}

/// Answers as servers do. Paths below /secret need a header.
fn answer(request: &OriginRequest, file: &Bytes) -> OriginResponse {
    let is_known = request.headers.get("authorization").is_some_and(|value| value == "Bearer me");
    match request.path.as_str() {
        "/secret" if !is_known => OriginResponse::new(401, "who are you?"),
        "/file" | "/secret" => OriginResponse::file(request, file, TAG),
        "/moved" => OriginResponse::redirect("file"),
        "/away" => OriginResponse::redirect("http://localhost/file"),
        "/elsewhere" => OriginResponse::redirect("ftp://localhost/file"),
        "/circle" => OriginResponse::redirect("/circle"),
        "/busy" => OriginResponse::new(503, ""),
        "/unable" => OriginResponse::new(501, ""),
        _ => OriginResponse::new(404, ""),
    }
}

#[tokio::test]
async fn downloads_follow_their_qualifiers() {
    let file = random_bytes("a download", 700_000);
    let served = file.clone();
    let origin = Origin::start(move |request| answer(request, &served));
    let node = node_with(&origin, &[]).await;
    let wrong = sha512(b"other content");
    let right = [
        sri("sha256", &ring::digest::SHA256, &file),
        sri("sha384", &ring::digest::SHA384, &file),
        sha512(&file),
    ];
    let by_url = format!(r#"{{"http://{}":{{"Authorization":"Bearer me"}}}}"#, origin.address());
    let me = "Bearer me";
    for (at, (path, with, expected)) in [
        ("/file", vec![], Code::Ok),
        ("/file", vec![("checksum.sri", &*right[2])], Code::Ok),
        ("/file", vec![("checksum.sri", &*right[1])], Code::Ok),
        ("/file", vec![("checksum.sri", &*right[0]), ("bazel.canonical_id", "1")], Code::Ok),
        ("/file", vec![("checksum.sri", &*wrong)], Code::Aborted),
        ("/moved", vec![], Code::Ok),
        ("/away", vec![], Code::PermissionDenied),
        ("/elsewhere", vec![], Code::Aborted),
        ("/circle", vec![], Code::Aborted),
        ("/absent", vec![], Code::NotFound),
        ("/unable", vec![], Code::Unavailable),
        ("/secret", vec![], Code::PermissionDenied),
        ("/secret", vec![("http_header:Authorization", me)], Code::Ok),
        ("/secret", vec![("http_header_url:0:Authorization", me)], Code::Ok),
        ("/secret", vec![("http_header_url:1:Authorization", me)], Code::PermissionDenied),
        ("/secret", vec![("bazel.auth_headers", &*by_url)], Code::Ok),
    ]
    .into_iter()
    .enumerate()
    {
        let asked = origin.requests_for(path).len();
        // The node remembers each URL.
        let url = format!("http://{}{path}?user=secret&{at}", origin.address());
        let response = fetch(&node, &[&url], &with).await.unwrap();
        assert_eq!(code(&response), expected, "{path} {with:?}: {response:?}");
        assert_eq!(response.uri, url);
        assert!(origin.requests_for(path).len() > asked, "{path} {with:?} was not asked for");
        let is_file = expected == Code::Ok;
        assert_eq!(response.blob_digest, is_file.then(|| digest(&file)), "{path} {with:?}");
        let message = response.status.unwrap_or_default().message;
        assert!(!message.contains("secret&") && !message.contains(me), "{message}");
    }
    assert_eq!(node.read(&digest(&file)).await.unwrap(), file);
    // By its hash alone a blob is found without a download.
    let asked = origin.requests().len();
    let url = format!("http://{}/busy", origin.address());
    let found = fetch(&node, &[&url], &[("checksum.sri", &*right[0])]).await.unwrap();
    assert_eq!((found.blob_digest, origin.requests().len()), (Some(digest(&file)), asked));

    let refused = fetch(&node, &[&url], &[("vcs.branch", "main")]).await.unwrap_err();
    assert_eq!(refused.code(), Code::InvalidArgument);
    let details = status_to_proto(&refused).details;
    let details = rpc::BadRequest::decode(&*details[0].value).unwrap().field_violations;
    assert_eq!(details[0].field, "qualifiers.name");
    assert_eq!(details[0].description, "\"vcs.branch\" not supported");
    assert!(!node.process.log().contains(me));
}

/// The value of a series.
fn metric(address: &str, name: &str) -> u64 {
    MetricsPage::parse(&scrape(address)).value(name.trim()).unwrap_or_default() as u64
}

#[tokio::test]
async fn clients_share_a_download_that_uses_mirrors_and_survives_broken_connections() {
    let file = random_bytes("a shared download", 3_000_000);
    let served = file.clone();
    let (release, released) = mpsc::channel::<()>();
    let released = Mutex::new(released);
    let origin = Origin::start(move |request| match request.path.as_str() {
        "/broken" if !request.headers.contains_key("range") => {
            // Until all clients wait.
            released.lock().unwrap().recv().unwrap();
            let sent_max = served.len() / 2;
            OriginResponse { sent_max, ..OriginResponse::file(request, &served, TAG) }
        }
        "/broken" => OriginResponse::file(request, &served, TAG),
        _ => OriginResponse::new(503, ""),
    });
    let metrics = free_address();
    let node = node_with(&origin, &[("METRICS__LISTEN", &metrics)]).await;
    let url = |path: &str| format!("http://{}{path}", origin.address());
    let uris = [url("/busy"), url("/broken")];
    let uris = [&*uris[0], &*uris[1]];
    let checksum = sha512(&file);
    let with = [("checksum.sri", &*checksum)];
    let clients = join_all((0..5).map(|_| fetch(&node, &uris, &with)));
    let all_wait = async {
        let joined = "ringforge_downloads_joined_total";
        eventually("all clients wait", async || metric(&metrics, joined) == 4).await;
        release.send(()).unwrap();
    };
    for response in tokio::join!(clients, all_wait).0 {
        let response = response.unwrap();
        assert_eq!((code(&response), response.uri.as_str()), (Code::Ok, uris[1]));
        assert_eq!(response.blob_digest, Some(digest(&file)));
    }
    assert_eq!(node.read(&digest(&file)).await.unwrap(), file);
    assert_eq!(origin.requests_for("/busy").len(), 1);
    let requests = origin.requests_for("/broken");
    let [whole, rest] = &requests[..] else { panic!("not two: {requests:?}") };
    assert_eq!(whole.headers.get("range"), None);
    assert!(rest.headers["range"].starts_with("bytes="), "{rest:?}");
    assert_eq!(rest.headers["if-range"], TAG);
    assert_eq!(metric(&metrics, "ringforge_downloads_total{result=\"ok\"}"), 1);
    assert_eq!(metric(&metrics, "ringforge_downloads_resumed_total"), 1);
}

#[tokio::test]
async fn a_mirror_with_too_large_a_file_does_not_end_the_download() {
    let origin = Origin::start(|request| match request.path.as_str() {
        "/large" => OriginResponse::new(200, vec![0_u8; 2 << 20]),
        _ => OriginResponse::new(200, "content"),
    });
    let node = node_with(&origin, &[("STORE__BLOB_BYTES_MAX", "1MiB")]).await;
    let [large, small] =
        ["large", "small"].map(|path| format!("http://{}/{path}", origin.address()));
    let response = fetch(&node, &[&large, &small], &[]).await.unwrap();
    assert_eq!((code(&response), response.uri), (Code::Ok, small));
    let refused = fetch(&node, &[&large], &[]).await;
    assert_refused(refused, Code::InvalidArgument, "a file that is too large");
}

#[tokio::test]
async fn a_download_that_nobody_waits_for_does_not_start() {
    let (release, released) = mpsc::channel::<()>();
    let released = Mutex::new(released);
    let origin = Origin::start(move |request| {
        if request.path == "/first" {
            released.lock().unwrap().recv().unwrap();
        }
        OriginResponse::new(200, "content")
    });
    let node = node_with(&origin, &[("ASSETS__DOWNLOADS_MAX", "1")]).await;
    let url = |path: &str| format!("http://{}{path}", origin.address());
    let first = url("/first");
    let others = async {
        let is_asked = async || origin.requests_for("/first").len() == 1;
        eventually("the first download runs", is_asked).await;
        let timeout = Some(Duration::from_millis(1).try_into().unwrap());
        let uris = vec![url("/left")];
        let left = FetchBlobRequest { uris, timeout, ..Default::default() };
        assert_eq!(code(&send(&node, left).await.unwrap()), Code::DeadlineExceeded);
        release.send(()).unwrap();
        assert_eq!(code(&fetch(&node, &[&url("/last")], &[]).await.unwrap()), Code::Ok);
    };
    let first = [&*first];
    let (first, ()) = tokio::join!(fetch(&node, &first, &[]), others);
    assert_eq!(code(&first.unwrap()), Code::Ok);
    assert!(origin.requests_for("/left").is_empty());
}

#[tokio::test]
async fn what_is_known_survives_a_restart_and_the_end_of_its_server() {
    let file = random_bytes("a remembered download", 10_000);
    let served = file.clone();
    let origin = Origin::start(move |request| OriginResponse::file(request, &served, TAG));
    let url = format!("http://{}/file", origin.address());
    let parent = tempfile::tempdir().unwrap();
    let address = origin.address();
    let settings = [("ASSETS__HOSTS", &*address), ("EXECUTION__ENABLED", "false")];
    let start = || Node::start_with(&parent.path().join("store"), &settings);
    let node = start();
    let client = node.client().await;
    let checksum = sha512(&file);
    let with = [("checksum.sri", &*checksum), ("bazel.canonical_id", "a")];
    for with in [&with[..], &[]] {
        assert_eq!(code(&fetch(&client, &[&url], with).await.unwrap()), Code::Ok);
    }
    let directory = push(&client).await;
    node.stop();
    drop(origin);

    let node = start();
    let client = node.client().await;
    let response = fetch(&client, &[&url], &with).await.unwrap();
    assert_eq!(response.blob_digest, Some(digest(&file)));
    let other_id = [("checksum.sri", &*checksum), ("bazel.canonical_id", "b")];
    let response = fetch(&client, &[&url], &other_id).await.unwrap();
    assert_eq!(code(&response), Code::Unavailable, "the server is gone: {response:?}");
    // Without a checksum the client says how old the content may be.
    for (age, expected) in [(0, Code::Unavailable), (3600, Code::Ok)] {
        let oldest = SystemTime::now() - Duration::from_secs(age);
        let request = FetchBlobRequest {
            uris: vec![url.clone()],
            oldest_content_accepted: Some(oldest.into()),
            ..Default::default()
        };
        assert_eq!(code(&send(&client, request).await.unwrap()), expected, "{age}");
    }
    let found = fetch_directory(&client, "urn:b", &[]).await.unwrap();
    assert_eq!(found.root_directory_digest, Some(digest(&directory)));
}

pub(crate) async fn fetch_directory(
    client: &Client,
    uri: &str,
    with: &[(&str, &str)],
) -> Result<FetchDirectoryResponse, Status> {
    let request = FetchDirectoryRequest {
        uris: vec![uri.to_owned()],
        qualifiers: qualifiers(with),
        ..Default::default()
    };
    let mut assets = FetchClient::new(client.channel.clone());
    Ok(assets.fetch_directory(request).await?.into_inner())
}

/// Pushes blobs and directories as BuildStream does, and looks them up. Returns the directory that
/// is known as `urn:b`.
async fn push(client: &Client) -> Bytes {
    let blob = random_bytes("pushed", 1000);
    let file = FileNode { name: "a".to_owned(), digest: Some(digest(&blob)), ..Default::default() };
    let directory = Directory { files: vec![file], ..Directory::default() }.encode_to_vec();
    let directory = Bytes::from(directory);
    let mut assets = PushClient::new(client.channel.clone());
    let push = PushBlobRequest {
        uris: vec!["urn:a".to_owned(), "urn:a2".to_owned()],
        blob_digest: Some(digest(&blob)),
        references_directories: vec![digest(&directory)],
        ..Default::default()
    };
    assert_refused(assets.push_blob(push.clone()).await, Code::FailedPrecondition, "no blob yet");
    client.put([blob.clone(), directory.clone()]).await;
    assets.push_blob(push.clone()).await.unwrap();
    let no_uri = PushBlobRequest { uris: Vec::new(), ..push.clone() };
    assert_refused(assets.push_blob(no_uri).await, Code::InvalidArgument, "no URI");
    assert_refused(fetch(client, &[], &[]).await, Code::InvalidArgument, "an empty request");
    for (uri, with, expected) in [
        ("urn:a", vec![], Some(digest(&blob))),
        ("urn:a2", vec![], Some(digest(&blob))),
        ("urn:a2", vec![("vcs.branch", "main")], None),
        ("urn:b", vec![], None),
    ] {
        let response = fetch(client, &[uri], &with).await.unwrap();
        assert_eq!(code(&response) == Code::Ok, expected.is_some(), "{uri} {with:?}");
        assert_eq!(response.blob_digest, expected, "{uri} {with:?}");
    }
    // A later push replaces the earlier one, here by nothing.
    let expire_at = Some((SystemTime::now() - Duration::from_secs(1)).into());
    assets.push_blob(PushBlobRequest { expire_at, ..push }).await.unwrap();
    assert_eq!(code(&fetch(client, &["urn:a"], &[]).await.unwrap()), Code::NotFound);

    let commit = [("vcs.commit", "1234")];
    for with in [&commit[..], &[]] {
        let push = PushDirectoryRequest {
            uris: vec!["urn:b".to_owned()],
            qualifiers: qualifiers(with),
            root_directory_digest: Some(digest(&directory)),
            ..Default::default()
        };
        assets.push_directory(push).await.unwrap();
        let found = fetch_directory(client, "urn:b", with).await.unwrap();
        assert_eq!(found.root_directory_digest, Some(digest(&directory)));
    }
    let absent = fetch_directory(client, "urn:c", &commit).await.unwrap();
    assert_eq!(absent.status.unwrap().code, Code::NotFound as i32);
    let archive = [("resource_type", "application/zip")];
    let refused = fetch_directory(client, "http://localhost/x", &archive).await;
    assert_refused(refused, Code::InvalidArgument, "an archive as a directory");
    directory
}

/// Names, redirects and addresses lead to a private address, all of them of this test.
#[test]
fn only_named_hosts_are_reached_at_private_addresses() {
    require_root!();
    let network = Network::new(1);
    let server = IpAddr::from(network.client().v4());
    let dns = network.client().enter(|| DnsServer::start_on(SocketAddr::from((server, 53))));
    let names = ["named.test", "friend.test", "other.test"];
    names.iter().for_each(|name| dns.set(name, &[server]));
    network.host(1).set_dns_server(server);
    let to = |host: &str| OriginResponse::redirect(format!("http://{host}/file"));
    let answer = move |request: &OriginRequest| match request.path.as_str() {
        "/to-friend" => to("friend.test"),
        "/to-other" => to("other.test"),
        "/to-address" => to(&request.headers["x"]),
        _ => OriginResponse::new(200, "content"),
    };
    let origin = network.client().enter(|| Origin::start_on((server, 80).into(), answer));
    let parent = tempfile::tempdir().unwrap();
    let settings =
        [("ASSETS__HOSTS", "*,named.test,friend.test:80"), ("EXECUTION__ENABLED", "false")];
    let node = Node::start_on_host(network.host(1), &parent.path().join("store"), &settings);
    let (node_address, address) = (node.address(), server.to_string());
    network.client().run(async || {
        let client = Client::connect(&node_address).await;
        for (host, path, expected) in [
            ("named.test", "/file", Code::Ok),
            ("named.test", "/to-friend", Code::Ok),
            ("named.test", "/to-other", Code::PermissionDenied),
            ("named.test", "/to-address", Code::PermissionDenied),
            ("friend.test:81", "/file", Code::PermissionDenied),
            ("other.test", "/file", Code::PermissionDenied),
            (address.as_str(), "/file", Code::PermissionDenied),
        ] {
            let url = format!("http://{host}{path}");
            let headers = [("http_header:authorization", "secret"), ("http_header:x", &*address)];
            let response = fetch(&client, &[&url], &headers).await.unwrap();
            assert_eq!(code(&response), expected, "{url}: {response:?}");
        }
    });
    let requests = origin.requests();
    let hosts: Vec<_> = requests.iter().map(|request| &*request.headers["host"]).collect();
    let named = "named.test";
    assert_eq!(hosts, [named, named, "friend.test", named, named]);
    for request in &requests {
        let is_told = request.headers.contains_key("authorization");
        assert_eq!(is_told, request.headers["host"] == named, "{request:?}");
    }
}
