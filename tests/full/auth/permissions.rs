//! The permission that each method of each service needs, tried with every permission.

use crate::auth::{Fixture, bearer, connect};
use bytes::Bytes;
use prost::Message;
use prost_types::FileDescriptorSet;
use proto::bes::PublishBuildToolEventStreamRequest;
use proto::{
    node::{FindActionsRequest, GetBuildRequest, ListBuildsRequest, builds_client::BuildsClient},
    reapi::{GetActionResultRequest, RequestMetadata, action_cache_client::ActionCacheClient},
};
use ringforge_tests::{
    Node,
    client::{add_request_metadata, digest},
};
use std::collections::BTreeSet;
use tonic::{Code, Request, transport::Channel};

const PERMISSIONS: [&str; 5] = ["read", "write_cas", "write_ac", "execute", "admin"];

/// The permission that a method needs. `…InInstance` has to be granted for the instance of the
/// request, `…Anywhere` for any instance.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Requirement {
    Nothing,
    /// Any of the permissions.
    AnyInInstance,
    AnyAnywhere,
    /// Only nodes of the cluster may call it.
    NodesOnly,
    /// A named permission, which none of these callers has.
    WorkersOnly,
    /// This permission.
    InInstance(&'static str),
    Anywhere(&'static str),
    /// One of the two, in any instance.
    ReadOrAdmin,
}

use Requirement::{
    AnyAnywhere, AnyInInstance, Anywhere, InInstance, NodesOnly, Nothing, ReadOrAdmin, WorkersOnly,
};

const METHODS: &[(&str, Requirement)] = &[
    ("/build.bazel.remote.asset.v1.Fetch/FetchBlob", InInstance("read")),
    ("/build.bazel.remote.asset.v1.Fetch/FetchDirectory", InInstance("read")),
    ("/build.bazel.remote.asset.v1.Push/PushBlob", InInstance("write_ac")),
    ("/build.bazel.remote.asset.v1.Push/PushDirectory", InInstance("write_ac")),
    ("/build.bazel.remote.execution.v2.ActionCache/GetActionResult", InInstance("read")),
    ("/build.bazel.remote.execution.v2.ActionCache/UpdateActionResult", InInstance("write_ac")),
    ("/build.bazel.remote.execution.v2.Capabilities/GetCapabilities", AnyInInstance),
    (
        "/build.bazel.remote.execution.v2.ContentAddressableStorage/BatchReadBlobs",
        InInstance("read"),
    ),
    (
        "/build.bazel.remote.execution.v2.ContentAddressableStorage/BatchUpdateBlobs",
        InInstance("write_cas"),
    ),
    (
        "/build.bazel.remote.execution.v2.ContentAddressableStorage/FindMissingBlobs",
        InInstance("read"),
    ),
    (
        "/build.bazel.remote.execution.v2.ContentAddressableStorage/GetChunkMapping",
        InInstance("read"),
    ),
    ("/build.bazel.remote.execution.v2.ContentAddressableStorage/GetTree", InInstance("read")),
    (
        "/build.bazel.remote.execution.v2.ContentAddressableStorage/RegisterChunkMapping",
        InInstance("write_cas"),
    ),
    (
        "/build.bazel.remote.execution.v2.ContentAddressableStorage/SpliceBlob",
        InInstance("write_cas"),
    ),
    ("/build.bazel.remote.execution.v2.ContentAddressableStorage/SplitBlob", InInstance("read")),
    ("/build.bazel.remote.execution.v2.Execution/Execute", InInstance("execute")),
    ("/build.bazel.remote.execution.v2.Execution/WaitExecution", Anywhere("execute")),
    ("/google.bytestream.ByteStream/QueryWriteStatus", InInstance("write_cas")),
    ("/google.bytestream.ByteStream/Read", InInstance("read")),
    ("/google.bytestream.ByteStream/Write", InInstance("write_cas")),
    ("/google.devtools.build.v1.PublishBuildEvent/PublishBuildToolEventStream", AnyInInstance),
    ("/google.devtools.build.v1.PublishBuildEvent/PublishLifecycleEvent", AnyAnywhere),
    ("/google.longrunning.Operations/CancelOperation", Anywhere("execute")),
    ("/google.longrunning.Operations/DeleteOperation", Anywhere("execute")),
    ("/google.longrunning.Operations/GetOperation", Anywhere("execute")),
    ("/google.longrunning.Operations/ListOperations", Anywhere("admin")),
    ("/google.longrunning.Operations/WaitOperation", Anywhere("execute")),
    ("/grpc.health.v1.Health/Check", Nothing),
    ("/grpc.health.v1.Health/Watch", Nothing),
    ("/grpc.reflection.v1.ServerReflection/ServerReflectionInfo", AnyAnywhere),
    ("/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo", AnyAnywhere),
    ("/ringforge.v1.Builds/ExplainBuild", ReadOrAdmin),
    ("/ringforge.v1.Builds/FindActions", ReadOrAdmin),
    ("/ringforge.v1.Builds/GetBuild", ReadOrAdmin),
    ("/ringforge.v1.Builds/GetBuildRecord", NodesOnly),
    ("/ringforge.v1.Builds/GetPlacedView", NodesOnly),
    ("/ringforge.v1.Builds/ListBuilds", ReadOrAdmin),
    ("/ringforge.v1.Builds/PutBuildRecord", NodesOnly),
    ("/ringforge.v1.Cluster/Check", Anywhere("admin")),
    ("/ringforge.v1.Cluster/Decommission", Anywhere("admin")),
    ("/ringforge.v1.Cluster/Drain", Anywhere("admin")),
    ("/ringforge.v1.Cluster/Join", Nothing),
    ("/ringforge.v1.Cluster/RenewCertificate", Nothing),
    ("/ringforge.v1.Cluster/ShareState", Nothing),
    ("/ringforge.v1.Cluster/View", Anywhere("admin")),
    ("/ringforge.v1.Invocations/AppendEvents", NodesOnly),
    ("/ringforge.v1.Invocations/GetHistory", ReadOrAdmin),
    ("/ringforge.v1.Invocations/GetInvocation", ReadOrAdmin),
    ("/ringforge.v1.Invocations/GetTrends", ReadOrAdmin),
    ("/ringforge.v1.Invocations/ListInvocations", ReadOrAdmin),
    ("/ringforge.v1.Invocations/ListOutputs", ReadOrAdmin),
    ("/ringforge.v1.Invocations/ReadConsole", ReadOrAdmin),
    ("/ringforge.v1.Invocations/ReadEvents", NodesOnly),
    ("/ringforge.v1.Invocations/ReadKeptFile", ReadOrAdmin),
    ("/ringforge.v1.NodeCache/AssignSource", NodesOnly),
    ("/ringforge.v1.NodeCache/CopyLeases", NodesOnly),
    ("/ringforge.v1.NodeCache/FindBlobByHash", NodesOnly),
    ("/ringforge.v1.NodeCache/FindBlobs", NodesOnly),
    ("/ringforge.v1.NodeCache/GetResult", NodesOnly),
    ("/ringforge.v1.NodeCache/GetResults", NodesOnly),
    ("/ringforge.v1.NodeCache/PutResults", NodesOnly),
    ("/ringforge.v1.NodeCache/ShareDeletions", NodesOnly),
    ("/ringforge.v1.Queue/Attach", NodesOnly),
    ("/ringforge.v1.Queue/CancelOnWorker", NodesOnly),
    ("/ringforge.v1.Queue/RunOnWorker", NodesOnly),
    ("/ringforge.v1.Queue/SyncWorker", NodesOnly),
    ("/buildbarn.remoteworker.OperationQueue/Synchronize", WorkersOnly),
    ("/ringforge.v1.Results/Delete", InInstance("admin")),
    ("/ringforge.v1.UnusedInputs/GetInputSamples", ReadOrAdmin),
    ("/ringforge.v1.UnusedInputs/GetUnusedInputs", ReadOrAdmin),
    ("/ringforge.v1.UnusedInputs/ListSampledTargets", ReadOrAdmin),
    ("/ringforge.v1.Results/FindConsumers", NodesOnly),
    ("/ringforge.v1.Results/ListFlakyTests", ReadOrAdmin),
    ("/ringforge.v1.Results/ListNonReproducible", ReadOrAdmin),
    ("/ringforge.v1.Results/ListRuns", NodesOnly),
    ("/ringforge.v1.Results/ListStoredResults", NodesOnly),
    ("/ringforge.v1.Results/Recall", InInstance("admin")),
];

/// A message with this text in its first field, which is the instance or the name in all messages
/// that have one.
fn first_field(text: &str) -> Bytes {
    let mut message = vec![0x0a, u8::try_from(text.len()).unwrap()];
    message.extend_from_slice(text.as_bytes());
    message.into()
}

/// A message that names an instance and is invalid otherwise.
fn message(path: &str, instance: &str) -> Bytes {
    let empty = digest(b"x");
    let blob = format!("blobs/{}/{}", empty.hash, empty.size_bytes);
    match path.rsplit('/').next().unwrap() {
        "Read" => first_field(&format!("{instance}/{blob}")),
        "Write" | "QueryWriteStatus" => first_field(&format!("{instance}/uploads/u/{blob}")),
        "ListOperations" | "View" | "Check" | "Watch" | "PutResults" => Bytes::new(),
        "PublishBuildToolEventStream" => {
            let project_id = instance.to_owned();
            let request = PublishBuildToolEventStreamRequest { project_id, ..Default::default() };
            request.encode_to_vec().into()
        }
        _ if path.starts_with("/ringforge.v1.Invocations/") => Bytes::new(),
        "Synchronize" | "CancelOnWorker" | "RunOnWorker" => Bytes::new(),
        "ListRuns" | "ListStoredResults" | "ShareDeletions" => Bytes::new(),
        // list_services
        "ServerReflectionInfo" => Bytes::from_static(&[0x3a, 0]),
        _ => first_field(instance),
    }
}

/// The paths of all methods of these services, by their descriptors.
fn methods_of(services: &[&str]) -> BTreeSet<String> {
    let sets = [
        proto::FILE_DESCRIPTOR_SET,
        tonic_health::pb::FILE_DESCRIPTOR_SET,
        tonic_reflection::pb::v1::FILE_DESCRIPTOR_SET,
        tonic_reflection::pb::v1alpha::FILE_DESCRIPTOR_SET,
    ];
    let files = sets.iter().flat_map(|set| FileDescriptorSet::decode(*set).unwrap().file);
    let mut paths = BTreeSet::new();
    for file in files {
        for service in &file.service {
            let name = format!("{}.{}", file.package(), service.name());
            if services.contains(&&*name) {
                paths.extend(service.method.iter().map(|m| format!("/{name}/{}", m.name())));
            }
        }
    }
    paths
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_method_is_allowed_by_its_own_permission_only() {
    let services: BTreeSet<&str> =
        METHODS.iter().map(|(path, _)| path[1..].split_once('/').unwrap().0).collect();
    let services: Vec<&str> = services.into_iter().collect();
    let listed: BTreeSet<String> = METHODS.iter().map(|(path, _)| (*path).to_owned()).collect();
    assert_eq!(listed, methods_of(&services));

    let fixture = Fixture::new();
    let tokens = fixture.write_tokens(&PERMISSIONS);
    let grants: Vec<String> = PERMISSIONS
        .iter()
        .map(|permission| format!("token:{permission} main {permission}"))
        .collect();
    let node = Node::temporary(&[("AUTH__TOKENS", &tokens), ("AUTH__GRANTS", &grants.join(","))]);
    let anonymous = connect(&node, None).await;
    for &(path, requirement) in METHODS {
        let code = status_code(&anonymous, path, "main").await;
        let needs_credentials = requirement != Nothing;
        assert_eq!(
            code == Code::Unauthenticated,
            needs_credentials,
            "without credentials at {path}: {code:?}"
        );
        for permission in PERMISSIONS {
            let caller = anonymous.with_authorization(Some(&bearer(permission)));
            for (instance, is_granted) in [("main", true), ("other", false)] {
                let is_allowed = match requirement {
                    Nothing | AnyAnywhere => true,
                    NodesOnly | WorkersOnly => false,
                    AnyInInstance => is_granted,
                    InInstance(needed) => is_granted && needed == permission,
                    Anywhere(needed) => needed == permission,
                    ReadOrAdmin => ["read", "admin"].contains(&permission),
                };
                let code = status_code(&caller, path, instance).await;
                let is_denied = code == Code::PermissionDenied;
                assert_eq!(
                    is_denied, !is_allowed,
                    "{permission} at {path} in {instance}: {code:?}"
                );
                assert_ne!(code, Code::Unauthenticated, "{permission} at {path}");
            }
        }
    }
    // Only an authenticated caller learns that a method does not exist.
    let unknown_method = "/build.bazel.remote.execution.v2.ActionCache/Forget";
    assert_eq!(status_code(&anonymous, unknown_method, "main").await, Code::Unauthenticated);
    let authenticated = anonymous.with_authorization(Some(&bearer("read")));
    assert_eq!(status_code(&authenticated, unknown_method, "main").await, Code::Unimplemented);
    assert!(node.stop().success());
}

async fn status_code(
    caller: &crate::auth::caller::Caller,
    path: &'static str,
    instance: &str,
) -> Code {
    match caller.call(path, message(path, instance)).await {
        Ok(_) => Code::Ok,
        Err(status) => status.code(),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn capabilities_depend_on_the_grants_of_the_caller() {
    let fixture = Fixture::new();
    let tokens = fixture.write_tokens(&["reader", "ci", "nobody"]);
    let grants = "reader * read, ci main read+write+execute, ci other read, anonymous open read";
    let node = Node::temporary(&[("AUTH__TOKENS", &tokens), ("AUTH__GRANTS", grants)]);
    let anonymous = connect(&node, None).await;
    for (name, instance, expected) in [
        (Some("reader"), "main", Some((false, false))),
        (Some("ci"), "main", Some((true, true))),
        (Some("ci"), "other", Some((false, false))),
        (Some("nobody"), "open", Some((false, false))),
        (Some("nobody"), "main", None),
        (None, "open", Some((false, false))),
        (None, "main", None),
    ] {
        let caller = anonymous.with_authorization(name.map(bearer).as_deref());
        let capabilities = caller.capabilities(instance).await;
        let enabled = capabilities.as_ref().ok().map(|capabilities| {
            let cache = capabilities.cache_capabilities.as_ref().unwrap();
            let execution = capabilities.execution_capabilities.as_ref().unwrap();
            let update = cache.action_cache_update_capabilities.unwrap();
            (update.update_enabled, execution.exec_enabled)
        });
        assert_eq!(enabled, expected, "{name:?} in {instance}: {capabilities:?}");
    }
    let denied = anonymous
        .with_authorization(Some(&bearer("nobody")))
        .capabilities("main")
        .await
        .unwrap_err();
    assert_eq!(denied.code(), Code::PermissionDenied);
    let message = "token:nobody does not have any permission in instance \"main\"";
    assert!(denied.message().starts_with(message), "{denied}");
}

fn authorized<T>(message: T, caller: &str) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("authorization", bearer(caller).parse().unwrap());
    request
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn readers_see_the_builds_of_their_instances_and_administrators_all() {
    let fixture = Fixture::new();
    let tokens = fixture.write_tokens(&["ci", "alice", "operator"]);
    let grants = "ci * read, alice main read, operator none admin";
    let settings =
        [("AUTH__TOKENS", &*tokens), ("AUTH__GRANTS", grants), ("EXECUTION__ENABLED", "false")];
    let node = Node::temporary(&settings);
    let channel = Channel::from_shared(format!("http://{}", node.address())).unwrap();
    let channel = channel.connect().await.unwrap();
    for instance in ["main", "other"] {
        let action = digest(instance.as_bytes());
        let metadata = RequestMetadata {
            action_id: action.hash.clone(),
            tool_invocation_id: format!("build-in-{instance}"),
            target_id: "//a:b".to_owned(),
            ..RequestMetadata::default()
        };
        let lookup = GetActionResultRequest {
            instance_name: instance.to_owned(),
            action_digest: Some(action),
            ..GetActionResultRequest::default()
        };
        let mut lookup = authorized(lookup, "ci");
        add_request_metadata(&mut lookup, &metadata);
        let answer = ActionCacheClient::new(channel.clone()).get_action_result(lookup).await;
        assert_eq!(answer.unwrap_err().code(), Code::NotFound);
    }
    let mut builds = BuildsClient::new(channel);
    for (caller, seen) in
        [("alice", &["build-in-main"][..]), ("operator", &["build-in-main", "build-in-other"])]
    {
        let request = authorized(ListBuildsRequest { count: 2, ..Default::default() }, caller);
        let listed = builds.list_builds(request).await.unwrap().into_inner().builds;
        let listed: BTreeSet<&str> = listed.iter().map(|build| &*build.id).collect();
        assert_eq!(listed, seen.iter().copied().collect(), "{caller}");
        let request = authorized(FindActionsRequest { target: "//a:b".to_owned() }, caller);
        let actions = builds.find_actions(request).await.unwrap().into_inner().actions;
        assert_eq!(actions.len(), seen.len(), "{caller}: {actions:?}");
        for id in ["build-in-main", "build-in-other"] {
            let request = authorized(
                GetBuildRequest { id: id.to_owned(), instance_name: None, ..Default::default() },
                caller,
            );
            let code = builds.get_build(request).await.err().map(|status| status.code());
            let expected = (!seen.contains(&id)).then_some(Code::NotFound);
            assert_eq!(code, expected, "{caller} and {id}");
        }
    }
    assert!(node.stop().success());
}
