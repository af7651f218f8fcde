//! Tests of instance names: which are served, and that results and quotas are separate.

use proto::{
    bytestream::QueryWriteStatusRequest,
    reapi::{
        ActionResult, BatchReadBlobsRequest, BatchUpdateBlobsRequest, ExecuteRequest,
        FindMissingBlobsRequest, GetActionResultRequest, GetCapabilitiesRequest, GetTreeRequest,
        UpdateActionResultRequest, batch_update_blobs_request,
    },
};
use ringforge_tests::{
    action::Job,
    client::{Client, assert_refused, digest},
    connected_node::own_node,
    eventually, random_bytes, require_root,
};
use std::time::Duration;
use tonic::{Code, Status};

/// Calls every RPC that takes an instance name, and returns the outcomes by RPC.
async fn call_all(client: &Client, instance: &str) -> Vec<(&'static str, Result<(), Status>)> {
    let instance_name = instance.to_owned();
    let empty = Some(digest(b""));
    let prefix = if instance.is_empty() { String::new() } else { format!("{instance}/") };
    let (mut cas, mut actions) = (client.cas.clone(), client.action_cache.clone());
    let find =
        FindMissingBlobsRequest { instance_name: instance_name.clone(), ..Default::default() };
    let update =
        BatchUpdateBlobsRequest { instance_name: instance_name.clone(), ..Default::default() };
    let read = BatchReadBlobsRequest { instance_name: instance_name.clone(), ..Default::default() };
    let tree = GetTreeRequest {
        instance_name: instance_name.clone(),
        root_digest: empty.clone(),
        ..Default::default()
    };
    let put = UpdateActionResultRequest {
        instance_name: instance_name.clone(),
        action_digest: empty.clone(),
        action_result: Some(ActionResult { exit_code: 3, ..Default::default() }),
        ..Default::default()
    };
    let get = GetActionResultRequest {
        instance_name: instance_name.clone(),
        action_digest: empty.clone(),
        ..Default::default()
    };
    let capabilities = GetCapabilitiesRequest { instance_name: instance_name.clone() };
    let resource_name = format!("{prefix}uploads/u/blobs/{}/0", digest(b"").hash);
    let query = QueryWriteStatusRequest { resource_name };
    let name = format!("{prefix}blobs/{}/0", digest(b"").hash);
    vec![
        ("FindMissingBlobs", cas.find_missing_blobs(find).await.map(drop)),
        ("BatchUpdateBlobs", cas.batch_update_blobs(update).await.map(drop)),
        ("BatchReadBlobs", cas.batch_read_blobs(read).await.map(drop)),
        ("GetTree", cas.get_tree(tree).await.map(drop)),
        ("UpdateActionResult", actions.update_action_result(put).await.map(drop)),
        ("GetActionResult", actions.get_action_result(get).await.map(drop)),
        ("GetCapabilities", {
            client.capabilities.clone().get_capabilities(capabilities).await.map(drop)
        }),
        ("Read", client.read_range(&name, 0, 0).await.map(drop)),
        ("QueryWriteStatus", client.byte_stream.clone().query_write_status(query).await.map(drop)),
    ]
}

#[tokio::test]
async fn any_instance_is_served_by_default() {
    let node = own_node(&[]).await;
    for instance in ["", "main", "a/b/c", "remote-execution", "ü"] {
        for (rpc, result) in call_all(&node, instance).await {
            result.unwrap_or_else(|error| panic!("{rpc} of {instance:?}: {error}"));
        }
    }
}

#[tokio::test]
async fn only_configured_instances_are_served() {
    let node = own_node(&[("SERVER__INSTANCES", "main,a/b")]).await;
    for instance in ["main", "a/b"] {
        for (rpc, result) in call_all(&node, instance).await {
            result.unwrap_or_else(|error| panic!("{rpc} of {instance:?}: {error}"));
        }
    }
    for instance in ["", "other", "main/b", "a", "a/b/c"] {
        for (rpc, result) in call_all(&node, instance).await {
            let code = result.expect_err(rpc).code();
            let refused = matches!(code, Code::InvalidArgument | Code::NotFound);
            assert!(refused, "{rpc} of {instance:?}: {code}");
        }
    }
    let job = Job::new(&["true"]);
    let request = ExecuteRequest { instance_name: "other".to_owned(), ..job.request() };
    let code = node.execute(request).await.expect_err("another instance").code();
    assert!(matches!(code, Code::InvalidArgument | Code::NotFound), "{code}");
}

#[tokio::test]
async fn an_instance_does_not_see_the_results_of_another() {
    let node = own_node(&[]).await;
    let action = Some(digest(b"an action of several instances"));
    let names = ["", "main", "main/a", "mai"];
    let get = |instance: &str| {
        let instance_name = instance.to_owned();
        let request = GetActionResultRequest {
            instance_name,
            action_digest: action.clone(),
            ..Default::default()
        };
        let mut client = node.action_cache.clone();
        async move { client.get_action_result(request).await.map(tonic::Response::into_inner) }
    };
    for (n, instance) in names.iter().enumerate() {
        for other in &names[n..] {
            assert_refused(get(other).await, Code::NotFound, other);
        }
        let exit_code = i32::try_from(n).unwrap() + 1;
        let request = UpdateActionResultRequest {
            instance_name: (*instance).to_owned(),
            action_digest: action.clone(),
            action_result: Some(ActionResult { exit_code, ..Default::default() }),
            ..Default::default()
        };
        node.action_cache.clone().update_action_result(request).await.unwrap();
    }
    for (n, instance) in names.iter().enumerate() {
        assert_eq!(get(instance).await.unwrap().exit_code, i32::try_from(n).unwrap() + 1);
    }
}

#[tokio::test]
async fn each_instance_executes_an_action_itself() {
    require_root!();
    let node = own_node(&[]).await;
    let job = Job::shell("cat /proc/sys/kernel/random/uuid");
    node.put(job.blobs()).await;
    let (mut outputs, mut cached) = (Vec::new(), Vec::new());
    for instance in ["one", "two", "one"] {
        let request = ExecuteRequest { instance_name: instance.to_owned(), ..job.request() };
        let response = node.execute(request).await.unwrap();
        let stdout = response.result.unwrap().stdout_digest.unwrap();
        outputs.push(stdout.hash);
        cached.push(response.cached_result);
    }
    assert_ne!(outputs[0], outputs[1]);
    assert_eq!(outputs[0], outputs[2]);
    assert_eq!(cached, [false, false, true]);
}

#[tokio::test]
async fn an_instance_above_its_quota_loses_only_its_own_blobs() {
    let quota = ("STORE__BYTES_MAX_BY_INSTANCE", "=1MiB");
    let node = own_node(&[quota, ("STORE__LEASE", "0s")]).await;
    let blobs: Vec<_> = (0..30).map(|n| random_bytes(&format!("quota {n}"), 100_000)).collect();
    let digests = node.put(blobs.clone()).await;
    let requests = digests.iter().zip(&blobs).take(10).map(|(digest, blob)| {
        let (digest, data) = (Some(digest.clone()), blob.clone());
        batch_update_blobs_request::Request { digest, data, compressor: 0 }
    });
    let (instance_name, requests) = ("main".to_owned(), requests.collect());
    let request = BatchUpdateBlobsRequest { instance_name, requests, ..Default::default() };
    node.cas.clone().batch_update_blobs(request).await.unwrap();
    eventually("some blobs of the instance are evicted", async || {
        // Asking for the blobs makes them recently used, so the store needs time to evict some.
        tokio::time::sleep(Duration::from_secs(1)).await;
        let missing = node.find_missing(digests.clone()).await.unwrap();
        assert!(digests[..10].iter().all(|digest| !missing.contains(digest)));
        !missing.is_empty()
    })
    .await;
}
