//! What b26ff12a stored besides blobs and action results: raw entries, asset records, chunk lists,
//! tombstones and the backlog of upstream writes. All of it is in the instance `main`.

use crate::compatibility::{http_get, text, unpack};
use base64::{Engine, engine::general_purpose::STANDARD};
use prost::Message;
use proto::{
    asset::{FetchBlobRequest, FetchDirectoryRequest, Qualifier, fetch_client::FetchClient},
    reapi::{Digest, Directory, GetActionResultRequest, SplitBlobRequest},
};
use ringforge_tests::{
    Node,
    client::{Client, digest},
    cluster::Cluster,
    eventually, free_address, http,
};
use std::path::Path;
use tonic::Code;

const INSTANCE: &str = "main";
const CACHE_ONLY: (&str, &str) = ("EXECUTION__ENABLED", "false");

/// Starts a node on a stored example. Returns it with a client and its HTTP address.
fn open(archive: &str, store: &Path, settings: &[(&str, &str)]) -> (Node, Client, String) {
    unpack(&format!("b26ff12a/{archive}.tar.gz"), store);
    let http = free_address();
    let node =
        Node::start_with(store, &[&[CACHE_ONLY, ("HTTP__LISTEN", &http)], settings].concat());
    let client = Client::connect_lazy(&node.address());
    (node, client, http)
}

/// The output of the action whose digest is that of `name`; `None` for a miss.
async fn cached_output(client: &Client, name: &str) -> Option<Digest> {
    let request = GetActionResultRequest {
        instance_name: INSTANCE.into(),
        action_digest: Some(digest(name.as_bytes())),
        ..Default::default()
    };
    match client.action_cache.clone().get_action_result(request).await {
        Err(status) if status.code() == Code::NotFound => None,
        response => response.unwrap().into_inner().output_files.remove(0).digest,
    }
}

async fn raw_status(address: &str, key: &str) -> u16 {
    http::request(address, &format!("GET /main/raw/{key}"), &[], b"").await.unwrap().status
}

async fn check_raw_entries(http: &str) {
    assert_eq!(http_get(http, "/main/raw/small"), "a raw entry");
    assert!(http_get(http, "/main/raw/large").as_bytes() == text(300_000, b'r'));
    assert_eq!(http_get(http, "/main/raw/turbo/v8/artifacts/1f?slug=web"), "an artifact");
    assert_eq!(raw_status(http, "deleted").await, 404);
}

/// The node may download nothing, so every hit comes from a record.
async fn check_assets(client: &Client) {
    let mut assets = FetchClient::new(client.channel.clone());
    let sha512 = ring::digest::digest(&ring::digest::SHA512, b"a downloaded file");
    let value = format!("sha512-{}", STANDARD.encode(sha512));
    let checksum = Qualifier { name: "checksum.sri".into(), value };
    for (uri, qualifiers, content) in [
        ("urn:test:blob", vec![], "a pushed file"),
        ("http://127.0.0.1:14999/file", vec![checksum], "a downloaded file"),
    ] {
        let (instance_name, uris) = (INSTANCE.into(), vec![uri.into()]);
        let request = FetchBlobRequest { instance_name, uris, qualifiers, ..Default::default() };
        let response = assets.fetch_blob(request).await.unwrap().into_inner();
        assert_eq!(response.blob_digest, Some(digest(content.as_bytes())), "{response:?}");
    }
    let (instance_name, uris) = (INSTANCE.into(), vec!["urn:test:directory".into()]);
    let request = FetchDirectoryRequest { instance_name, uris, ..Default::default() };
    let root = assets.fetch_directory(request).await.unwrap().into_inner().root_directory_digest;
    let root = Directory::decode(client.read(&root.unwrap()).await.unwrap()).unwrap();
    assert_eq!(root.files[0].digest, Some(digest(b"a pushed file")));
}

/// No chunking function cuts the blob at these places, so the answer comes from the stored list.
async fn check_chunk_list(client: &Client) {
    let chunks = b"abcdef".map(|letter| text(400_000, letter));
    let whole = digest(&chunks.concat());
    let request = SplitBlobRequest { blob_digest: Some(whole.clone()), ..Default::default() };
    let list = client.cas.clone().split_blob(request).await.unwrap().into_inner();
    assert_eq!(list.chunk_digests, chunks.each_ref().map(|chunk| digest(chunk)));
    assert!(client.read(&whole).await.unwrap() == chunks.concat());
}

#[tokio::test]
async fn raw_entries_assets_and_chunk_lists_are_found() {
    for archive in ["records-2", "records-4"] {
        println!("{archive}");
        let place = tempfile::tempdir().unwrap();
        let (_node, client, http) = open(archive, &place.path().join("store"), &[]);
        check_raw_entries(&http).await;
        check_assets(&client).await;
        check_chunk_list(&client).await;
        assert_eq!(cached_output(&client, "deleted").await, None);
    }
}

#[tokio::test]
async fn the_backlog_reaches_the_upstream() {
    let place = tempfile::tempdir().unwrap();
    let http = free_address();
    let upstream =
        Node::start_with(&place.path().join("upstream"), &[CACHE_ONLY, ("HTTP__LISTEN", &http)]);
    let url = format!("grpc://{}", upstream.address());
    let settings = [("BACKING__URL", &*url), ("BACKING__WRITE", "async")];
    let _edge = open("backlog", &place.path().join("store"), &settings);
    let client = Client::connect_lazy(&upstream.address());
    eventually("the queued writes are upstream", async || {
        cached_output(&client, "queued").await == Some(digest(&text(100_000, b'q')))
            && client.read(&digest(b"a queued blob")).await.is_ok()
            && http_get(&http, "/main/raw/queued") == "a queued entry"
    })
    .await;
}

#[tokio::test]
async fn tombstones_and_newer_results_win_over_a_node_that_was_away() {
    let http = [free_address(), free_address()];
    let mut cluster = Cluster::prepare(2, |i| {
        let settings = [CACHE_ONLY, ("HTTP__LISTEN", &http[usize::from(i) - 1])];
        settings.map(|(key, value)| (key.to_owned(), value.to_owned())).into()
    });
    let (old, new) = (Some(digest(b"an old output")), Some(digest(b"a new output")));
    for i in [2, 1] {
        unpack(&format!("b26ff12a/cluster-n{i}.tar.gz"), &cluster.data_directory(i));
        cluster.restart(i);
        if i == 2 {
            let client = cluster.client(2);
            eventually("the example is served", async || {
                cached_output(&client, "deleted").await == old
            })
            .await;
        }
    }
    cluster.wait_until_copied().await;
    for (client, http) in [2, 1].map(|i| (cluster.client(i), &http[i - 1])) {
        eventually("the later changes count", async || {
            cached_output(&client, "deleted").await.is_none()
                && cached_output(&client, "replaced").await == new
                && raw_status(http, "deleted").await == 404
        })
        .await;
        assert_eq!(cached_output(&client, "kept").await, old);
    }
}
