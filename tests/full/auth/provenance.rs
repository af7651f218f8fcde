//! The writer of a result: the node records it, and only administrators see it.

use crate::auth::{Fixture, bearer, caller::Caller, cluster::execute, connect};
use bytes::Bytes;
use prost::Message;
use proto::{
    node::{
        ListFindingsRequest, ListFlakyTestsResponse, ListNonReproducibleResponse, RecallRequest,
        RecallResponse, ResultWriter, StoredResult,
    },
    reapi::{ActionResult, GetActionResultRequest, UpdateActionResultRequest},
};
use ringforge_tests::{
    Node,
    action::Job,
    client::{digest, result_with_files},
    cluster::{Cluster, worker_of},
    eventually, require_root,
};
use std::fs;
use tonic::Code;

const UPDATE: &str = "/build.bazel.remote.execution.v2.ActionCache/UpdateActionResult";
const GET: &str = "/build.bazel.remote.execution.v2.ActionCache/GetActionResult";
const RECALL: &str = "/ringforge.v1.Results/Recall";
const NON_REPRODUCIBLE: &str = "/ringforge.v1.Results/ListNonReproducible";
const FLAKY: &str = "/ringforge.v1.Results/ListFlakyTests";

async fn call<R: Message + Default>(
    caller: &Caller,
    path: &'static str,
    request: &impl Message,
) -> R {
    R::decode(caller.call(path, request.encode_to_vec().into()).await.unwrap()).unwrap()
}

/// Uploads a result that claims to be from another writer.
async fn upload(caller: &Caller, action: &[u8], result: &ActionResult) {
    let writer = Some(ResultWriter { caller: "token:other".to_owned(), ..Default::default() });
    let claim = StoredResult { writer, ..Default::default() };
    let mut message = UpdateActionResultRequest {
        instance_name: "main".to_owned(),
        action_digest: Some(digest(action)),
        ..Default::default()
    }
    .encode_to_vec();
    let result = [result.encode_to_vec(), claim.encode_to_vec()].concat();
    prost::encoding::bytes::encode(3, &result, &mut message);
    caller.call(UPDATE, message.into()).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writers_are_authenticated_and_findings_stay_in_their_instance() {
    let fixture = Fixture::new();
    let (names, audit) = (["ci", "other", "admin"], fixture.path("audit.log"));
    let node = Node::temporary(&[
        ("AUTH__TOKENS", &fixture.write_tokens(&names)),
        ("AUTH__GRANTS", "ci main write+read, other other read+admin, admin main admin"),
        ("AUTH__AUDIT", audit.to_str().unwrap()),
    ]);
    let anonymous = connect(&node, None).await;
    let [ci, other, admin] = names.map(|name| anonymous.with_authorization(Some(&bearer(name))));
    let result = result_with_files(&[("b", "")]);
    upload(&ci, b"action", &result_with_files(&[("a", "")])).await;
    upload(&ci, b"action", &result).await;
    let lookup = GetActionResultRequest {
        instance_name: "main".to_owned(),
        action_digest: Some(digest(b"action")),
        ..Default::default()
    };
    // The second hit is served without decoding the record.
    for _ in 0..2 {
        let hit = ci.call(GET, lookup.encode_to_vec().into()).await.unwrap();
        assert_eq!(hit, Bytes::from(result.encode_to_vec()));
    }
    for exit_code in [0, 1] {
        upload(&ci, b"test", &ActionResult { exit_code, ..Default::default() }).await;
    }
    let all = ListFindingsRequest::default();
    for (reader, expected) in [(&admin, &["token:ci"][..]), (&ci, &[""]), (&other, &[])] {
        let list: ListNonReproducibleResponse = call(reader, NON_REPRODUCIBLE, &all).await;
        let writers = list.actions.into_iter().map(|one| one.later.unwrap().writer.unwrap().caller);
        assert_eq!(writers.collect::<Vec<_>>(), expected);
        let list: ListFlakyTestsResponse = call(reader, FLAKY, &all).await;
        let writers =
            list.tests.into_iter().map(|one| one.last_failure.unwrap().writer.unwrap().caller);
        assert_eq!(writers.collect::<Vec<_>>(), expected);
    }
    let recall = |instance: Option<&str>, caller: &str| RecallRequest {
        instance_name: instance.map(str::to_owned),
        caller: caller.to_owned(),
        ..Default::default()
    };
    assert_eq!(admin.status_code(RECALL, &recall(None, "token:ci")).await, Code::PermissionDenied);
    for (by, instance, writer, deleted) in [
        (&other, "other", "token:ci", 0),
        (&admin, "main", "token:other", 0),
        (&admin, "main", "token:ci", 2),
    ] {
        let done: RecallResponse = call(by, RECALL, &recall(Some(instance), writer)).await;
        let unknown = format!("no result has the caller {writer}; check its spelling");
        let gaps = Vec::from_iter((deleted == 0).then_some(unknown));
        assert_eq!((done.deleted, done.gaps), (deleted, gaps), "{instance} {writer}");
    }
    assert_eq!(ci.status_code(GET, &lookup).await, Code::NotFound);
    eventually("the recalls are in the audit log", async || {
        let log = fs::read_to_string(&audit).unwrap();
        let recalls = log.lines().filter(|line| line.contains("\"Recall\""));
        recalls.count() == 4 && log.contains("ok: 2 deleted, 0 gaps; caller=token:ci")
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_forwarded_action_is_recorded_for_its_client_and_its_executor() {
    require_root!();
    let fixture = Fixture::new();
    let tokens = fixture.write_tokens(&["ci"]);
    let cluster = Cluster::start_each(2, |node| {
        let settings = [
            ("AUTH__TOKENS", &*tokens),
            ("AUTH__GRANTS", "ci * read+write_cas+execute+admin"),
            ("CLUSTER__SECRET", "a secret that nodes share"),
            ("EXECUTION__ENABLED", if node == 2 { "true" } else { "false" }),
        ];
        settings.map(|(key, value)| (key.to_owned(), value.to_owned())).to_vec()
    });
    let ci = Caller::connect(&cluster.node(1).address(), Some(&bearer("ci"))).await;
    eventually("the first node knows the executor", async || {
        ci.capabilities("")
            .await
            .unwrap()
            .execution_capabilities
            .is_some_and(|one| one.exec_enabled)
    })
    .await;
    cluster.wait_until_copied().await;
    assert_eq!(worker_of(&execute(&ci, &Job::shell("true")).await), "n2");
    let request = RecallRequest {
        caller: "token:ci".to_owned(),
        node: "n2".to_owned(),
        ..Default::default()
    };
    let done: RecallResponse = call(&ci, RECALL, &request).await;
    assert_eq!((done.deleted, done.gaps), (1, Vec::new()));
}
