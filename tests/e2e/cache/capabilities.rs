//! Tests of Capabilities, health checks and reflection.

use proto::reapi::{
    ExecuteRequest, FastCdc2020Params, GetCapabilitiesRequest, RepMaxCdcParams, ServerCapabilities,
    compressor::Value as Compressor, digest_function::Value as Function,
    symlink_absolute_path_strategy::Value as Absolute,
};
use ringforge_tests::{
    client::{Client, digest},
    connected_node::own_node,
};
use tonic::{Code, Request, Streaming, metadata::MetadataValue};
use tonic_health::pb::{
    HealthCheckRequest, HealthCheckResponse, health_check_response::ServingStatus,
    health_client::HealthClient,
};
use tonic_reflection::pb::v1::{
    ServerReflectionRequest, server_reflection_client::ServerReflectionClient,
    server_reflection_request::MessageRequest, server_reflection_response::MessageResponse,
};

async fn get_capabilities(client: &Client, instance: &str) -> ServerCapabilities {
    let request = GetCapabilitiesRequest { instance_name: instance.to_owned() };
    client.capabilities.clone().get_capabilities(request).await.unwrap().into_inner()
}

#[tokio::test]
async fn api_versions_2_0_to_2_13_are_announced() {
    let node = own_node(&[]).await;
    let capabilities = get_capabilities(&node, "").await;
    let low = capabilities.low_api_version.unwrap();
    assert_eq!((low.major, low.minor, low.patch), (2, 0, 0));
    let high = capabilities.high_api_version.unwrap();
    assert_eq!((high.major, high.minor), (2, 13));
    assert!(low.prerelease.is_empty() && high.prerelease.is_empty());
}

#[tokio::test]
async fn all_instances_have_the_same_capabilities() {
    let node = own_node(&[]).await;
    let plain = get_capabilities(&node, "").await;
    for instance in ["main", "a/b/c", "with space", "ü"] {
        assert_eq!(get_capabilities(&node, instance).await, plain, "{instance}");
    }
}

#[tokio::test]
async fn cache_capabilities_match_what_is_implemented() {
    let node = own_node(&[]).await;
    let cache = get_capabilities(&node, "").await.cache_capabilities.unwrap();
    assert_eq!(cache.digest_functions, [Function::Sha256 as i32, Function::Blake3 as i32]);
    assert!(cache.action_cache_update_capabilities.unwrap().update_enabled);
    let batch = cache.max_batch_total_size_bytes;
    assert!((3 << 20..4 << 20).contains(&batch), "{batch} is not a little under 4 MiB");
    assert_ne!(cache.symlink_absolute_path_strategy, Absolute::Unknown as i32);
    assert!(cache.max_cas_blob_size_bytes > 0);
    assert_eq!(cache.supported_compressors, [Compressor::Zstd as i32]);
    assert_eq!(cache.supported_batch_update_compressors, [Compressor::Zstd as i32]);
    assert!(cache.split_blob_support && cache.splice_blob_support);
    let fast_cdc = FastCdc2020Params { avg_chunk_size_bytes: 512 << 10, seed: 0 };
    assert_eq!(cache.fast_cdc_2020_params, Some(fast_cdc));
    let rep_max_cdc =
        RepMaxCdcParams { min_chunk_size_bytes: 256 << 10, horizon_size_bytes: 2 << 20 };
    assert_eq!(cache.rep_max_cdc_params, Some(rep_max_cdc));
}

#[tokio::test]
async fn the_digest_functions_of_the_executor_are_listed() {
    let node = own_node(&[]).await;
    let execution = get_capabilities(&node, "").await.execution_capabilities.unwrap();
    assert!(execution.exec_enabled);
    assert_eq!(execution.digest_function, Function::Sha256 as i32);
    assert_eq!(execution.digest_functions, [Function::Sha256 as i32, Function::Blake3 as i32]);
    let priorities = execution.execution_priority_capabilities.unwrap().priorities;
    assert!(priorities.iter().any(|range| (range.min_priority..=range.max_priority).contains(&0)));
    assert!(priorities.iter().all(|range| range.min_priority <= range.max_priority));
}

#[tokio::test]
async fn a_node_without_execution_says_so() {
    let node = own_node(&[("EXECUTION__ENABLED", "false")]).await;
    let capabilities = get_capabilities(&node, "").await;
    assert!(capabilities.cache_capabilities.is_some());
    assert!(capabilities.execution_capabilities.is_none_or(|execution| !execution.exec_enabled));
    let request = ExecuteRequest { action_digest: Some(digest(b"action")), ..Default::default() };
    let response = node.execution.clone().execute(request).await;
    assert_eq!(response.map(drop).unwrap_err().code(), Code::Unimplemented);
}

#[tokio::test]
async fn configured_limits_are_announced() {
    let settings = [("SERVER__BATCH_BYTES_MAX", "64KiB"), ("STORE__BLOB_BYTES_MAX", "1MiB")];
    let node = own_node(&settings).await;
    let cache = get_capabilities(&node, "").await.cache_capabilities.unwrap();
    assert_eq!(cache.max_batch_total_size_bytes, 64 << 10);
    assert_eq!(cache.max_cas_blob_size_bytes, 1 << 20);
}

#[tokio::test]
async fn request_metadata_may_hold_any_bytes() {
    let node = own_node(&[]).await;
    for value in [&b""[..], b"\xff\xff\xff", b"\x0a\x03abc"] {
        let mut request = Request::new(GetCapabilitiesRequest::default());
        let key = "build.bazel.remote.execution.v2.requestmetadata-bin";
        request.metadata_mut().insert_bin(key, MetadataValue::from_bytes(value));
        node.capabilities.clone().get_capabilities(request).await.unwrap();
    }
}

#[tokio::test]
async fn health_is_reported_for_the_node_only() {
    let node = own_node(&[]).await;
    let mut health = HealthClient::new(node.channel.clone());
    let check = HealthCheckRequest { service: String::new() };
    let response = health.check(check).await.unwrap().into_inner();
    assert_eq!(response.status(), ServingStatus::Serving);
    let other = HealthCheckRequest { service: "no.such.Service".to_owned() };
    assert_eq!(health.check(other).await.unwrap_err().code(), Code::NotFound);
}

async fn next_status(stream: &mut Streaming<HealthCheckResponse>) -> Option<ServingStatus> {
    stream.message().await.unwrap().map(|response| response.status())
}

/// gRPC clients watch the health of their servers where their service config says so.
#[tokio::test]
async fn health_can_be_watched_until_the_node_drains() {
    let node = own_node(&[("EXECUTION__ENABLED", "false")]).await;
    let mut health = HealthClient::new(node.channel.clone());
    let mut streams = Vec::new();
    for (service, expected) in [
        ("", ServingStatus::Serving),
        ("google.bytestream.ByteStream", ServingStatus::Serving),
        ("no.such.Service", ServingStatus::ServiceUnknown),
    ] {
        let watch = HealthCheckRequest { service: service.to_owned() };
        let mut stream = health.watch(watch).await.unwrap().into_inner();
        assert_eq!(next_status(&mut stream).await, Some(expected), "{service}");
        streams.push((service, stream));
    }
    node.process.signal("TERM");
    for (service, mut stream) in streams {
        let known = service != "no.such.Service";
        let expected =
            if known { ServingStatus::NotServing } else { ServingStatus::ServiceUnknown };
        assert_eq!(next_status(&mut stream).await, Some(expected), "{service}");
        assert_eq!(next_status(&mut stream).await, None, "{service}");
    }
}

#[tokio::test]
async fn reflection_lists_every_service() {
    let node = own_node(&[]).await;
    let mut reflection = ServerReflectionClient::new(node.channel.clone());
    let request = |message| {
        let host = String::new();
        tokio_stream::iter([ServerReflectionRequest { host, message_request: Some(message) }])
    };
    let list = request(MessageRequest::ListServices(String::new()));
    let mut responses = reflection.server_reflection_info(list).await.unwrap().into_inner();
    let response = responses.message().await.unwrap().unwrap().message_response.unwrap();
    let MessageResponse::ListServicesResponse(list) = response else { panic!("{response:?}") };
    let names: Vec<String> = list.service.into_iter().map(|service| service.name).collect();
    for service in [
        "build.bazel.remote.execution.v2.Capabilities",
        "build.bazel.remote.execution.v2.ContentAddressableStorage",
        "build.bazel.remote.execution.v2.ActionCache",
        "build.bazel.remote.execution.v2.Execution",
        "google.bytestream.ByteStream",
        "google.longrunning.Operations",
        "grpc.health.v1.Health",
    ] {
        assert!(names.iter().any(|name| name == service), "{service} is not in {names:?}");
        let symbol = request(MessageRequest::FileContainingSymbol(service.to_owned()));
        let mut responses = reflection.server_reflection_info(symbol).await.unwrap().into_inner();
        let response = responses.message().await.unwrap().unwrap().message_response.unwrap();
        assert!(matches!(response, MessageResponse::FileDescriptorResponse(_)), "{response:?}");
    }
}
