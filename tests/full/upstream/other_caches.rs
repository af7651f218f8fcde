//! Tests with caches of other projects and with a directory as upstream: one node reads what
//! another one writes, synchronously and asynchronously, with actions and during an outage.

use crate::upstream::node::{
    SHORT_PAUSES, TestNode, get_result, put, read, result_of, update_in_time, write_large,
};
use bytes::Bytes;
use ringforge_tests::{
    Node,
    action::{InputTree, Job},
    binary,
    cache_servers::{BUCKET, CacheServer},
    client::digest,
    eventually,
    fake_cache::FakeCache,
    free_address, is_root, random_bytes,
};
use std::process::Command;
use tonic::Code;

/// The settings of a node with this upstream.
type Settings = Vec<(&'static str, String)>;

async fn start_patient(settings: &Settings, more: &[(&str, &str)]) -> TestNode {
    let own = settings.iter().map(|(key, value)| (*key, value.as_str()));
    // These servers are slow on a busy machine.
    let patient = [
        ("BACKING__ABSENT_KEPT", "1ms"),
        ("BACKING__CONNECT_TIMEOUT", "1m"),
        ("BACKING__TIMEOUT", "1m"),
        ("BACKING__IDLE_TIMEOUT", "1m"),
    ];
    TestNode::start_with(&own.chain(patient).chain(more.iter().copied()).collect::<Vec<_>>()).await
}

/// One node writes blobs and results, another one reads them.
async fn test_blobs_and_results(settings: &Settings) {
    let (one, other) = (start_patient(settings, &[]).await, start_patient(settings, &[]).await);
    let sizes = [1, 5000, 300_000, (1 << 20) + 1, 12 << 20];
    let blobs = sizes.map(|size| random_bytes(&format!("by others {size}"), size));
    for blob in &blobs {
        write_large(&one, blob).await.unwrap();
    }
    let absent = digest(b"nobody has it");
    let mut digests: Vec<_> = blobs.iter().map(|blob| digest(blob)).collect();
    digests.push(absent.clone());
    assert_eq!(other.find_missing(digests).await.unwrap(), std::slice::from_ref(&absent));
    for blob in &blobs {
        assert!(read(&other, &digest(blob)).await.unwrap() == *blob, "{}", blob.len());
    }
    assert_eq!(read(&other, &absent).await.unwrap_err().code(), Code::NotFound);
    let action = digest(b"an action of others");
    assert_eq!(get_result(&other, "", &action).await.unwrap_err().code(), Code::NotFound);
    let result = result_of(&digest(&blobs[2]));
    update_in_time(&one, "", &action, result.clone()).await.unwrap();
    assert_eq!(get_result(&other, "", &action).await.unwrap().output_files, result.output_files);
    // An asynchronous write arrives later.
    let later = start_patient(settings, &[("BACKING__WRITE", "async")]).await;
    let blob = random_bytes("by others later", 3 << 20);
    write_large(&later, &blob).await.unwrap();
    eventually("the blob is upstream", async || read(&other, &digest(&blob)).await.is_ok()).await;
}

/// One node gets the inputs, the second one runs the action, and the third one reads its outputs.
async fn test_actions(settings: &Settings) {
    let (one, other) = (start_patient(settings, &[]).await, start_patient(settings, &[]).await);
    let text = random_bytes("an input by others", 2 << 20);
    let inputs = InputTree::new().directory("deep", InputTree::new().file("in", text.clone()));
    let job = Job::shell("cp deep/in out; mkdir d; echo told > d/f; echo said")
        .inputs(inputs)
        .outputs(&["out", "d"]);
    one.put(job.blobs()).await;
    let response = other.execute(job.request()).await.unwrap();
    let result = response.result.expect("it ran");
    assert_eq!(result.exit_code, 0, "{:?}", response.status);
    let third = start_patient(settings, &[("EXECUTION__ENABLED", "false")]).await;
    let action = job.request().action_digest.unwrap();
    let cached = get_result(&third, "", &action).await.unwrap();
    assert_eq!(cached.output_files, result.output_files);
    let out = cached.output_files[0].digest.clone().unwrap();
    assert!(read(&third, &out).await.unwrap() == text);
    assert_eq!(read(&third, &digest(b"told\n")).await.unwrap(), Bytes::from("told\n"));
    assert_eq!(read(&third, &digest(b"said\n")).await.unwrap(), Bytes::from("said\n"));
}

/// Kills the upstream: local blobs are served, other calls fail with UNAVAILABLE.
async fn test_outage(settings: &Settings, server: &mut CacheServer) {
    let node = start_patient(settings, &SHORT_PAUSES).await;
    let local_blob = random_bytes("here before others went", 5000);
    assert_eq!(put(&node, "", &local_blob).await, Code::Ok);
    server.kill();
    assert_eq!(read(&node, &digest(&local_blob)).await.unwrap(), local_blob);
    let absent = digest(b"who knows");
    assert_eq!(read(&node, &absent).await.unwrap_err().code(), Code::Unavailable);
    assert_eq!(put(&node, "", &random_bytes("after others went", 10)).await, Code::Unavailable);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn buildbox_casd_works_as_upstream() {
    let mut casd = CacheServer::start_casd();
    let settings = vec![("BACKING__URL", format!("grpc://{}", casd.address()))];
    test_blobs_and_results(&settings).await;
    if is_root() {
        test_actions(&settings).await;
    }
    test_outage(&settings, &mut casd).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_s3_server_works_as_upstream() {
    let mut s3 = CacheServer::start_s3();
    let settings = s3.s3_settings().to_vec();
    test_blobs_and_results(&settings).await;
    if is_root() {
        test_actions(&settings).await;
    }
    let listed = s3.http_request(&format!("GET /{BUCKET}?list-type=2"));
    assert!(listed.contains("<Key>of/tests/"), "{listed}");
    test_outage(&settings, &mut s3).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_http_cache_works_as_upstream() {
    let listen = free_address();
    let old = TestNode::start_with(&[("HTTP__LISTEN", &listen)]).await;
    let output = random_bytes("in Bazel's layout", 3 << 20);
    write_large(&old, &output).await.unwrap();
    let action = digest(b"in Bazel's layout");
    update_in_time(&old, "", &action, result_of(&digest(&output))).await.unwrap();
    let settings = vec![("BACKING__URL", format!("http://{listen}"))];
    let new = start_patient(&settings, &[]).await;
    assert!(get_result(&new, "", &action).await.is_ok());
    assert!(read(&new, &digest(&output)).await.unwrap() == output);
    // What the new node stores is there for clients of the old one.
    let output = random_bytes("by the new node", 12 << 20);
    write_large(&new, &output).await.unwrap();
    let action = digest(b"by the new node");
    update_in_time(&new, "", &action, result_of(&digest(&output))).await.unwrap();
    assert!(get_result(&old, "", &action).await.is_ok());
    test_blobs_and_results(&settings).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn instances_stay_apart_with_an_upstream_that_ignores_their_names() {
    let upstream = FakeCache::start();
    let old_result = digest(b"by a client of the old cache");
    upstream.put_result(&old_result, result_of(&digest(b"")));
    let address = upstream.address();
    let node = TestNode::with_upstream(address, &[]).await;
    let action = digest(b"by a pull request");
    update_in_time(&node, "pull-requests", &action, result_of(&digest(b""))).await.unwrap();
    let other = TestNode::with_upstream(address, &[]).await;
    for node in [&node, &other] {
        assert!(get_result(node, "pull-requests", &action).await.is_ok());
        for instance in ["releases", ""] {
            let found = get_result(node, instance, &action).await;
            assert_eq!(found.unwrap_err().code(), Code::NotFound, "{instance:?}");
        }
        assert!(get_result(node, "", &old_result).await.is_ok());
    }
    let main = TestNode::with_upstream(address, &[("BACKING__DEFAULT_INSTANCE", "main")]).await;
    assert!(get_result(&main, "main", &old_result).await.is_ok());
    assert_eq!(get_result(&main, "", &old_result).await.unwrap_err().code(), Code::NotFound);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wrong_bucket_is_named_in_the_log() {
    let s3 = CacheServer::start_s3();
    let [_, (options, value)] = s3.s3_settings();
    let node = TestNode::start_with(&[("BACKING__URL", "s3://nowhere/"), (options, &value)]).await;
    eventually("the log has it", async || {
        node.node.as_ref().unwrap().log().contains("there is no such bucket")
    })
    .await;
}

#[tokio::test]
async fn plain_http_needs_no_ca_certificates() {
    let (http, blob) = (free_address(), Bytes::from_static(b"without certificates"));
    let upstream = Node::temporary(&[("HTTP__LISTEN", &http), ("EXECUTION__ENABLED", "false")]);
    upstream.client().await.put([blob.clone()]).await;
    let without_certificates = |_: &_| {
        let mut command = Command::new(binary());
        command.env("SSL_CERT_FILE", "/dev/null").env_remove("SSL_CERT_DIR");
        command
    };
    let url = format!("http://{http}");
    let settings = [
        ("BACKING__URL", &*url),
        ("BACKING__TIMEOUT", "1m"),
        ("ASSETS__HOSTS", &http),
        ("SANDBOX__IMAGE_REGISTRIES", &format!("{http}={url}")),
    ];
    let node = Node::temporary_with_command(without_certificates, &settings);
    assert_eq!(node.client().await.read(&digest(&blob)).await.unwrap(), blob);
    assert_eq!(node.log().matches("install ca-certificates").count(), 1, "{}", node.log());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_directory_works_as_upstream() {
    let upstream_blob = tempfile::tempdir().unwrap();
    let url = format!("file://{}", upstream_blob.path().to_str().unwrap());
    let node = TestNode::start_with(&[("BACKING__URL", &url)]).await;
    let blobs =
        [random_bytes("dir", 10), random_bytes("dir", 100_000), random_bytes("dir", 20 << 20)];
    assert_eq!(put(&node, "", &blobs[0]).await, Code::Ok);
    for blob in &blobs[1..] {
        write_large(&node, blob).await.unwrap();
    }
    let action = digest(b"dir");
    update_in_time(&node, "one", &action, result_of(&digest(&blobs[1]))).await.unwrap();
    let other = TestNode::start_with(&[("BACKING__URL", &url)]).await;
    let absent = digest(b"nowhere");
    let missing =
        other.find_missing(vec![digest(&blobs[0]), digest(&blobs[2]), absent.clone()]).await;
    assert_eq!(missing.unwrap(), std::slice::from_ref(&absent));
    for blob in &blobs {
        assert!(read(&other, &digest(blob)).await.unwrap() == *blob);
    }
    assert!(get_result(&other, "one", &action).await.is_ok());
    assert_eq!(get_result(&other, "", &action).await.unwrap_err().code(), Code::NotFound);
    assert_eq!(read(&other, &absent).await.unwrap_err().code(), Code::NotFound);
    // An asynchronous writer gets there too.
    let later = TestNode::start_with(&[("BACKING__URL", &url), ("BACKING__WRITE", "async")]).await;
    let blob = random_bytes("dir later", 3 << 20);
    write_large(&later, &blob).await.unwrap();
    let third =
        TestNode::start_with(&[("BACKING__URL", &url), ("BACKING__ABSENT_KEPT", "1ms")]).await;
    eventually("it is there", async || read(&third, &digest(&blob)).await.is_ok()).await;
}
