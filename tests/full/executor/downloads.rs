//! Downloads behave like Bazel's own: encodings, checksums, redirects and retries. A failure is
//! logged and shown with its build.

use crate::executor::assets::{code, fetch, node_with, qualifiers, sri};
use base64::{Engine, engine::general_purpose::STANDARD};
use bytes::Bytes;
use proto::{
    asset::{
        FetchBlobRequest, PushBlobRequest, fetch_client::FetchClient, push_client::PushClient,
    },
    reapi::RequestMetadata,
};
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, SHA512};
use ringforge_tests::{
    binary,
    client::{add_request_metadata, digest, status_to_proto},
    eventually, free_address,
    origin::{Origin, OriginResponse},
    random_bytes,
};
use serde_json::Value;
use std::{
    fs,
    process::Command,
    sync::{
        Mutex,
        atomic::{AtomicU32, Ordering},
        mpsc,
    },
};
use tonic::{Code, Request};

fn gzip(content: &[u8]) -> Bytes {
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, content).unwrap();
    Command::new("gzip").arg("-nc").arg(file.path()).output().unwrap().stdout.into()
}

fn encoded(mut response: OriginResponse, encoding: &str) -> OriginResponse {
    response.headers.push(("Content-Encoding", encoding.to_owned()));
    response
}

#[tokio::test]
async fn gzip_is_decoded_unless_the_url_or_the_checksum_names_the_gzip_file() {
    let plain = random_bytes("an encoded download", 2 << 20);
    let packed = gzip(&plain);
    let members = [&gzip(&plain[..1000])[..], &gzip(&plain[1000..]), &[0; 10]].concat();
    let (served, bomb) = (packed.clone(), gzip(&vec![0; 5 << 20]));
    let origin = Origin::start(move |request| match request.path.as_str() {
        "/latest" => OriginResponse::redirect("/v1.tgz"),
        "/moved.tar.gz" => OriginResponse::redirect("/object"),
        "/members" => encoded(OriginResponse::new(200, members.clone()), "x-gzip"),
        "/bomb" => encoded(OriginResponse::new(200, bomb.clone()), "gzip"),
        "/cut" => encoded(OriginResponse::new(200, served.slice(..5000)), "gzip"),
        "/brotli" => encoded(OriginResponse::new(200, served.clone()), "br"),
        path => {
            let breaks = path == "/broken" && !request.headers.contains_key("range");
            let sent_max = if breaks { 100_000 } else { usize::MAX };
            let file = OriginResponse::file(request, &served, "\"1\"");
            encoded(OriginResponse { sent_max, ..file }, "gzip")
        }
    });
    let node = node_with(&origin, &[("STORE__BLOB_BYTES_MAX", "4MiB")]).await;
    let other = Bytes::from("other");
    for (at, (path, checksum_of, expected)) in [
        ("/a.json", None, Ok(&plain)),
        ("/a.json", Some(&plain), Ok(&plain)),
        ("/a.json", Some(&other), Err(Code::Aborted)),
        ("/archive", Some(&packed), Ok(&packed)),
        ("/a.tar.gz", None, Ok(&packed)),
        ("/a.tar.gz", Some(&packed), Ok(&packed)),
        ("/latest", None, Ok(&packed)),
        ("/moved.tar.gz", None, Ok(&packed)),
        ("/a.zip", None, Ok(&plain)),
        ("/members", None, Ok(&plain)),
        ("/broken", None, Ok(&plain)),
        ("/brotli", None, Ok(&packed)),
        ("/cut", None, Err(Code::Aborted)),
    ]
    .into_iter()
    .enumerate()
    {
        let (id, checksum) = (at.to_string(), checksum_of.map(|of| sri("sha512", &SHA512, of)));
        let mut with = vec![("bazel.canonical_id", &*id)];
        with.extend(checksum.as_deref().map(|checksum| ("checksum.sri", checksum)));
        let url = format!("http://{}{path}", origin.address());
        let response = fetch(&node, &[&url], &with).await.unwrap();
        let found = response.blob_digest.clone().ok_or(code(&response));
        assert_eq!(found, expected.map(|content| digest(content)), "{at} {path}: {response:?}");
    }
    for (path, is_asked_for) in [("/a.json", true), ("/a.zip", false), ("/v1.tgz", false)] {
        let request = origin.requests_for(path).remove(0);
        assert_eq!(request.headers.contains_key("accept-encoding"), is_asked_for, "{path}");
    }
    assert!(origin.requests_for("/broken")[1].headers.contains_key("range"));
    let bomb = fetch(&node, &[&format!("http://{}/bomb", origin.address())], &[]).await;
    assert!(bomb.unwrap_err().message().contains("store.blob_bytes_max"));
}

#[tokio::test]
async fn sha1_and_blake3_checksums_are_verified() {
    let origin = Origin::start(|_| OriginResponse::new(200, "content"));
    let node = node_with(&origin, &[]).await;
    let url = format!("http://{}/file", origin.address());
    let checksums = |content: &[u8]| {
        let blake3 = format!("blake3-{}", STANDARD.encode(blake3::hash(content).as_bytes()));
        [sri("sha1", &SHA1_FOR_LEGACY_USE_ONLY, content), blake3]
    };
    for (right, wrong) in checksums(b"content").iter().zip(&checksums(b"other")) {
        let response = fetch(&node, &[&url], &[("checksum.sri", right)]).await.unwrap();
        assert_eq!(response.blob_digest, Some(digest(b"content")), "{response:?}");
        let response = fetch(&node, &[&url], &[("checksum.sri", wrong)]).await.unwrap();
        assert_eq!(code(&response), Code::Aborted);
        assert!(response.status.unwrap().message.contains(right), "it names the real hash");
    }
}

#[tokio::test]
async fn headers_follow_redirects_and_credentials_stay_with_their_server() {
    let storage = Origin::start(|request| match request.headers.get("range") {
        Some(_) => OriginResponse::new(206, "part"),
        None => OriginResponse::new(200, "content"),
    });
    let target = format!("http://{}/grüße 1", storage.address());
    let front = Origin::start(move |request| match request.path[1..].parse::<u32>().unwrap() {
        0 => OriginResponse::redirect(&target),
        left => OriginResponse::redirect(format!("/{}", left - 1)),
    });
    let hosts = format!("{},{}", front.address(), storage.address());
    let node = node_with(&front, &[("ASSETS__HOSTS", &hosts)]).await;
    let with = [
        ("http_header:Accept", "application/octet-stream"),
        ("http_header:Cookie", "session"),
        ("http_header_url:0:Private-Token", "token"),
    ];
    let url = format!("http://me:password@{}/20", front.address());
    assert_eq!(code(&fetch(&node, &[&url], &with).await.unwrap()), Code::Ok);
    for (request, is_trusted) in [(&front.requests()[20], true), (&storage.requests()[0], false)] {
        assert_eq!(request.headers["accept"], "application/octet-stream");
        for name in ["cookie", "private-token", "authorization"] {
            assert_eq!(request.headers.contains_key(name), is_trusted, "{name}: {request:?}");
        }
    }
    let part = fetch(&node, &[&url], &[("http_header:Range", "bytes=0-3")]).await.unwrap();
    assert_eq!(part.blob_digest, Some(digest(b"part")));
}

#[tokio::test]
async fn a_server_that_fails_several_times_is_retried() {
    let requests = AtomicU32::new(0);
    let origin = Origin::start(move |_| match requests.fetch_add(1, Ordering::Relaxed) {
        0 => OriginResponse::new(403, ""),
        1 | 2 => OriginResponse::new(522, ""),
        _ => OriginResponse::new(200, "content"),
    });
    let node = node_with(&origin, &[]).await;
    let url = format!("http://{}/file", origin.address());
    assert_eq!(code(&fetch(&node, &[&url], &[]).await.unwrap()), Code::Ok);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failed_download_is_logged_and_shown_with_its_build_without_secrets() {
    let (release, released) = mpsc::channel::<()>();
    let released = Mutex::new(released);
    let origin = Origin::start(move |request| {
        if request.path == "/slow.zip" {
            released.lock().unwrap().recv().unwrap();
        }
        OriginResponse::new(401, "")
    });
    let pages = free_address();
    let node = node_with(&origin, &[("METRICS__LISTEN", &pages)]).await;
    let send = async |path: &str| {
        let mut request = Request::new(FetchBlobRequest {
            uris: vec![format!("http://me:hunter2@{}{path}?key=hunter2", origin.address())],
            qualifiers: qualifiers(&[("http_header:X-Token", "hunter2")]),
            ..Default::default()
        });
        let build = RequestMetadata { tool_invocation_id: "b-1".to_owned(), ..Default::default() };
        add_request_metadata(&mut request, &build);
        FetchClient::new(node.channel.clone()).fetch_blob(request).await.unwrap().into_inner()
    };
    for _ in 0..2 {
        assert_eq!(code(&send("/private.zip").await), Code::PermissionDenied);
    }
    let has_begun = async || !origin.requests_for("/slow.zip").is_empty();
    tokio::select! {
        response = send("/slow.zip") => panic!("{response:?}"),
        () = eventually("the slow download has begun", has_begun) => {}
    }
    let log = || node.process.log();
    eventually("the cancelled call is logged", async || log().contains("stopped waiting")).await;
    release.send(()).unwrap();
    eventually("its outcome is logged", async || log().contains("clients had disconnected")).await;

    let output_of = |command: &mut Command| String::from_utf8(command.output().unwrap().stdout);
    let build = |more: &[&str]| {
        let arguments = ["build", "b-1", "--node", &node.process.address()];
        output_of(Command::new(binary()).args(arguments).args(more)).unwrap()
    };
    let page = format!("http://{pages}/build/b-1");
    let page = output_of(Command::new("curl").args(["-s", "--noproxy", "*", &page])).unwrap();
    for text in [log(), build(&[]), build(&["--json"]), page] {
        for part in ["b-1", "/private.zip", "401 Unauthorized", "/slow.zip"] {
            assert!(text.contains(part), "{part}: {text}");
        }
        assert!(!text.contains("hunter2"), "{text}");
    }
    let report: Value = serde_json::from_str(&build(&["--json"])).unwrap();
    assert_eq!(report["failed_download_count"], 3);
    assert_eq!(report["failed_downloads"][0]["count"], 2);
}

#[tokio::test]
async fn errors_about_large_requests_fit_into_the_headers_that_clients_accept() {
    let origin = Origin::start(|_| OriginResponse::new(200, "content"));
    let node = node_with(&origin, &[]).await;
    let url = format!("http://{}/file", origin.address());
    let names: Vec<String> = (0..900).map(|number| format!("unknown.{number}")).collect();
    let many: Vec<_> = names.iter().map(|name| (name.as_str(), "1")).collect();
    let long = format!("http_header:{}", "ü".repeat(50_000));
    let push = PushBlobRequest {
        uris: vec![url.clone()],
        blob_digest: Some(digest(b"absent")),
        references_blobs: names.iter().map(|name| digest(name.as_bytes())).collect(),
        ..Default::default()
    };
    let pushed = PushClient::new(node.channel.clone()).push_blob(push).await;
    for (status, expected, has_details) in [
        (fetch(&node, &[&url], &many).await.unwrap_err(), Code::InvalidArgument, true),
        (fetch(&node, &[&url], &[(&long, "1")]).await.unwrap_err(), Code::InvalidArgument, false),
        (pushed.unwrap_err(), Code::FailedPrecondition, true),
    ] {
        assert_eq!(status.code(), expected, "{status:?}");
        assert_eq!(!status_to_proto(&status).details.is_empty(), has_details, "{status:?}");
        let mut headers = http::HeaderMap::new();
        status.add_header(&mut headers).unwrap();
        let bytes = headers.iter().map(|(name, value)| name.as_str().len() + value.len() + 32);
        assert!(bytes.sum::<usize>() < 8 << 10, "{status:?}");
    }
}
