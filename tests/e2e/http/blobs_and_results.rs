//! Blobs, action results and raw entries over HTTP, and blobs and results that one protocol writes
//! and the other reads.

use crate::http::{Fixture, ac_path, action_result, cas_path, encoded_result};
use prost::Message;
use proto::reapi::{
    ActionResult, Digest, GetActionResultRequest, OutputFile, UpdateActionResultRequest,
    digest_function::Value as Function,
};
use ringforge_tests::{
    client::{Client, digest, digest_by},
    random_bytes,
};
use tonic::Code;

async fn result_over_grpc(
    client: &Client,
    instance: &str,
    action: &Digest,
) -> Result<ActionResult, Code> {
    let request = GetActionResultRequest {
        instance_name: instance.to_owned(),
        action_digest: Some(action.clone()),
        ..Default::default()
    };
    let got = client.action_cache.clone().get_action_result(request).await;
    got.map(tonic::Response::into_inner).map_err(|status| status.code())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn http_and_grpc_read_what_the_other_has_written() {
    let fixture = Fixture::start(&[("CPUS__SHARDS", "3")]);
    let client = fixture.node.client().await;
    for size in [0, 1, 1000, 65_536, 65_537, 262_144, 262_145, 3_000_000] {
        let (by_http_blob, by_grpc_blob) =
            (random_bytes(&format!("h{size}"), size), random_bytes(&format!("g{size}"), size));
        assert_eq!(fixture.put(&cas_path(&by_http_blob), &by_http_blob).status, 200, "{size}");
        assert!(client.find_missing(vec![digest(&by_http_blob)]).await.unwrap().is_empty());
        assert_eq!(client.read(&digest(&by_http_blob)).await.unwrap(), by_http_blob, "{size}");
        client.put([by_grpc_blob.clone()]).await;
        let response = fixture.get(&cas_path(&by_grpc_blob));
        assert_eq!((response.status, response.body.len()), (200, size));
        assert!(response.body == by_grpc_blob, "{size}");
        // Over HTTP too, although the blob is stored already.
        assert_eq!(fixture.put(&cas_path(&by_grpc_blob), &by_grpc_blob).status, 200, "{size}");
    }
    let output = random_bytes("output", 2000);
    client.put([output.clone()]).await;
    for instance in ["", "main", "team/a b"] {
        let prefix =
            if instance.is_empty() { "" } else { &format!("/{instance}").replace(' ', "%20") };
        // A path has the hash of the action only, while gRPC needs its size too. The action itself
        // is not stored.
        let by_grpc = digest(format!("{instance} by gRPC").as_bytes());
        let request = UpdateActionResultRequest {
            instance_name: instance.to_owned(),
            action_digest: Some(by_grpc.clone()),
            action_result: Some(action_result(&output)),
            ..Default::default()
        };
        client.action_cache.clone().update_action_result(request).await.unwrap();
        let response = fixture.get(&format!("{prefix}/ac/{}", by_grpc.hash));
        assert_eq!((response.status, response.body), (200, encoded_result(&output)), "{instance}");

        let by_http = digest(format!("{instance} by HTTP").as_bytes());
        let path = format!("{prefix}/ac/{}", by_http.hash);
        assert_eq!(fixture.put(&path, &encoded_result(&output)).status, 200);
        assert_eq!(result_over_grpc(&client, instance, &by_http).await, Ok(action_result(&output)));
        assert_eq!(result_over_grpc(&client, "another", &by_http).await, Err(Code::NotFound));
    }
    assert!(fixture.node.stop().success());
}

#[test]
fn results_can_be_written_and_read_as_json() {
    let fixture = Fixture::start(&[]);
    let output = random_bytes("json", 300);
    assert_eq!(fixture.put(&cas_path(&output), &output).status, 200);
    let json = serde_json::json!({"outputFiles": [{
        "path": "out",
        "digest": {"hash": digest(&output).hash, "sizeBytes": "300"},
    }]});
    let put = |body: &str| {
        let (path, length) = (ac_path("json"), body.len());
        let head = format!(
            "PUT {path} HTTP/1.1\r\nContent-Type: application/json\r\nContent-Length: {length}"
        );
        fixture.request(&head, body.as_bytes())
    };
    assert_eq!(put("{\"outputFiles\": 3}").status, 400);
    assert_eq!(put(&json.to_string()).status, 200);
    assert_eq!(fixture.get(&ac_path("json")).body, encoded_result(&output));
    let head = format!("GET {} HTTP/1.1\r\nAccept: application/json", ac_path("json"));
    let response = fixture.request(&head, b"");
    assert_eq!(response.header("content-type"), Some("application/json"));
    assert_eq!(serde_json::from_slice::<serde_json::Value>(&response.body).unwrap(), json);
    assert!(fixture.node.stop().success());
}

#[test]
fn a_header_names_the_digest_function() {
    let fixture = Fixture::start(&[]);
    let request = |method: &str, path: &str, function: &str, body: &[u8]| {
        let length = body.len();
        let header = format!("X-Digest-Function: {function}\r\nContent-Length: {length}");
        fixture.request(&format!("{method} {path} HTTP/1.1\r\n{header}"), body)
    };
    let (small, large) = (random_bytes("BLAKE3", 1000), random_bytes("BLAKE3", 1 << 20));
    let digests = [&small, &large].map(|blob| digest_by(Function::Blake3, blob));
    let files = digests.each_ref().map(|digest| OutputFile {
        path: digest.hash.clone(),
        digest: Some(digest.clone()),
        ..Default::default()
    });
    let result = ActionResult { output_files: files.to_vec(), ..Default::default() };
    let result = result.encode_to_vec();
    for (kind, named, body) in [
        ("cas", &digests[0], &small[..]),
        ("cas", &digests[1], &large[..]),
        ("ac", &digests[0], &result[..]),
    ] {
        let path = format!("/{kind}/{}", named.hash);
        if kind == "cas" {
            let refused = fixture.put(&path, body);
            assert_eq!(refused.status, 400, "it is no SHA-256");
            assert!(refused.body.ends_with(b"X-Digest-Function: blake3\n"), "{path}");
        }
        assert_eq!(request("PUT", &path, "blake3", body).status, 200, "{path}");
        assert_eq!(fixture.get(&path).status, 404, "{path}");
        assert!(request("GET", &path, "BLAKE3", b"").body == body, "{path}");
        assert_eq!(request("GET", &path, "md5", b"").status, 400, "{path}");
    }
    assert!(fixture.node.stop().success());
}

#[test]
fn several_slashes_in_a_row_count_as_one() {
    let fixture = Fixture::start(&[]);
    let blob = random_bytes("slashes", 1000);
    assert_eq!(fixture.put(&format!("/{}", cas_path(&blob)), &blob).status, 200);
    assert_eq!(fixture.get(&cas_path(&blob).replace('/', "//")).body, blob);
    assert_eq!(fixture.put("//team//raw//a///b", b"an entry").status, 200);
    assert_eq!(fixture.get("/team/raw/a/b").body, b"an entry");
    assert_eq!(fixture.get("/raw/sccache//.sccache_check").status, 404);
    assert!(fixture.node.stop().success());
}

#[test]
fn a_result_is_found_only_while_its_outputs_are_stored() {
    let fixture = Fixture::start(&[]);
    let output = random_bytes("comes later", 5000);
    assert_eq!(fixture.put(&ac_path("early"), &encoded_result(&output)).status, 200);
    assert_eq!(fixture.get(&ac_path("early")).status, 404);
    assert_eq!(fixture.request(&format!("HEAD {} HTTP/1.1", ac_path("early")), b"").status, 404);
    assert_eq!(fixture.put(&cas_path(&output), &output).status, 200);
    assert_eq!(fixture.get(&ac_path("early")).status, 200);
    assert!(fixture.node.stop().success());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn raw_entries_and_results_are_separate() {
    let fixture = Fixture::start(&[]);
    let client = fixture.node.client().await;
    let action = digest(b"the same name");
    let raw = format!("/raw/ac/{}", action.hash);
    for body in [
        &b""[..],
        b"anything",
        &random_bytes("raw", 300_000),
        &random_bytes("raw, large", 2_000_000),
    ] {
        assert_eq!(fixture.put(&raw, body).status, 200, "{} bytes", body.len());
        let response = fixture.get(&raw);
        assert!(response.status == 200 && response.body == body, "{} bytes", body.len());
    }
    // A valid result below /raw is not found as a result.
    let output = random_bytes("an output", 100);
    client.put([output.clone()]).await;
    assert_eq!(fixture.put(&raw, &encoded_result(&output)).status, 200);
    assert_eq!(fixture.get(&format!("/ac/{}", action.hash)).status, 404);
    assert_eq!(result_over_grpc(&client, "", &action).await, Err(Code::NotFound));
    assert_eq!(fixture.get(&format!("/main{raw}")).status, 404);
    // Nor is a result found below /raw.
    let action = digest(b"another name");
    assert_eq!(fixture.put(&format!("/ac/{}", action.hash), &encoded_result(&output)).status, 200);
    assert_eq!(fixture.get(&format!("/raw/ac/{}", action.hash)).status, 404);
    assert_eq!(ActionResult::decode(&*fixture.get(&raw).body).unwrap(), action_result(&output));
    assert!(fixture.node.stop().success());
}

#[test]
fn a_chunked_upload_is_stored_whole_or_not_at_all() {
    let fixture = Fixture::start(&[("STORE__BLOB_BYTES_MAX", "4MiB")]);
    let put_chunked = |path: &str, body: &[u8]| {
        let mut encoded = Vec::new();
        for piece in body.chunks(100_000) {
            encoded.extend_from_slice(format!("{:x}\r\n", piece.len()).as_bytes());
            encoded.extend_from_slice(piece);
            encoded.extend_from_slice(b"\r\n");
        }
        encoded.extend_from_slice(b"0\r\n\r\n");
        fixture
            .request(&format!("PUT {path} HTTP/1.1\r\nTransfer-Encoding: chunked"), &encoded)
            .status
    };
    for size in [0, 10, 100_000, 1_000_000] {
        let (right, wrong) =
            (random_bytes(&format!("r{size}"), size), random_bytes("wrong", size + 1));
        assert_eq!(put_chunked(&cas_path(&right), &wrong), 400, "{size}");
        if size > 0 {
            assert_eq!(fixture.get(&cas_path(&right)).status, 404, "{size}");
            assert_eq!(fixture.get(&cas_path(&wrong)).status, 404, "{size}");
        }
        assert_eq!(put_chunked(&cas_path(&right), &right), 200, "{size}");
        assert!(fixture.get(&cas_path(&right)).body == right, "{size}");
        assert_eq!(put_chunked("/raw/chunked", &right), 200);
        assert!(fixture.get("/raw/chunked").body == right);
    }
    let too_large = vec![1; (4 << 20) + 1];
    assert_eq!(put_chunked("/raw/large", &too_large), 413);
    assert_eq!(put_chunked(&cas_path(&too_large), &too_large), 413);
    assert_eq!(put_chunked(&ac_path("chunked"), &encoded_result(&random_bytes("r10", 10))), 200);
    assert_eq!(fixture.get(&ac_path("chunked")).status, 200);
    assert!(fixture.node.stop().success());
}

#[test]
fn entries_survive_a_restart() {
    let parent = tempfile::tempdir().unwrap();
    let settings = [("HTTP__LISTEN", "127.0.0.1:0"), ("EXECUTION__ENABLED", "false")];
    let store = parent.path().join("store");
    let large = random_bytes("restart", 1_000_000);
    let node = ringforge_tests::Node::start_with(&store, &settings);
    let mut connection = crate::http::Connection::to(&node.listener("http"));
    let head = format!("PUT /raw/large HTTP/1.1\r\nContent-Length: {}", large.len());
    assert_eq!(connection.request(&head, &large).status, 200);
    node.kill();
    std::fs::remove_file(store.with_extension("log")).unwrap();
    let node = ringforge_tests::Node::start_with(&store, &settings);
    let mut connection = crate::http::Connection::to(&node.listener("http"));
    let response = connection.request("GET /raw/large HTTP/1.1", b"");
    assert!(response.status == 200 && response.body == large);
    drop(connection);
    assert!(node.stop().success());
}
