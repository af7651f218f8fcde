//! The audit log of written results and of calls by admins, and the counter of refused calls.

use crate::auth::{Fixture, bearer, connect};
use prost::Message;
use proto::{
    bytestream::WriteRequest,
    node::{DeleteResultsRequest, ViewRequest},
    reapi::{ActionResult, UpdateActionResultRequest},
};
use ringforge_tests::{Node, client::digest, eventually, free_address, metrics::scrape};
use serde_json::Value;
use std::{fs, os::unix::fs::PermissionsExt};
use tonic::Code;

const UPDATE: &str = "/build.bazel.remote.execution.v2.ActionCache/UpdateActionResult";
const BATCH_UPDATE: &str =
    "/build.bazel.remote.execution.v2.ContentAddressableStorage/BatchUpdateBlobs";
const SPLICE: &str = "/build.bazel.remote.execution.v2.ContentAddressableStorage/SpliceBlob";
const VIEW: &str = "/ringforge.v1.Cluster/View";

fn update_request() -> UpdateActionResultRequest {
    UpdateActionResultRequest {
        instance_name: "main".to_owned(),
        action_digest: Some(digest(b"an action")),
        action_result: Some(ActionResult::default()),
        ..Default::default()
    }
}

fn parse_entries(text: &str) -> Vec<[String; 5]> {
    let text_of = |line: &Value, key: &str| line[key].as_str().unwrap_or_default().to_owned();
    let entries = text.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
    entries
        .map(|line| {
            assert!(text_of(&line, "from").starts_with("127.0.0.1:"), "{line}");
            assert!(text_of(&line, "time").starts_with("20"), "{line}");
            ["who", "method", "instance", "digest", "outcome"].map(|key| text_of(&line, key))
        })
        .collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_audit_log_has_granted_and_denied_calls() {
    let fixture = Fixture::new();
    let tokens = fixture.write_tokens(&["ci", "reader", "root"]);
    let audit = fixture.path("audit.log");
    let node = Node::temporary(&[
        ("AUTH__TOKENS", &tokens),
        (
            "AUTH__GRANTS",
            "ci main write+read, reader main read+write_ac, ci other write_ac, \
                          reader other read, root * admin",
        ),
        ("AUTH__AUDIT", audit.to_str().unwrap()),
    ]);
    let ci = connect(&node, Some(&bearer("ci"))).await;
    assert_eq!(ci.status_code(UPDATE, &update_request()).await, Code::Ok);
    let update_in_other =
        UpdateActionResultRequest { instance_name: "other".to_owned(), ..update_request() };
    let reader = ci.with_authorization(Some(&bearer("reader")));
    assert_eq!(reader.status_code(UPDATE, &update_in_other).await, Code::PermissionDenied);
    let root = ci.with_authorization(Some(&bearer("root")));
    assert_eq!(root.status_code(VIEW, &ViewRequest::default()).await, Code::Ok);
    assert_eq!(ci.status_code(VIEW, &ViewRequest::default()).await, Code::PermissionDenied);
    let read_log = || fs::read_to_string(&audit).unwrap_or_default();
    eventually("the audit log has four entries", async || read_log().lines().count() == 4).await;
    let action = digest(b"an action");
    let action = format!("{}/{}", action.hash, action.size_bytes);
    let denied_text = |caller: &str, permission: &str| {
        format!("token:{caller} does not have {permission} (auth.grants)")
    };
    let [first, second, third, fourth]: [[String; 5]; 4] =
        parse_entries(&read_log()).try_into().unwrap();
    assert_eq!(first, ["token:ci", "UpdateActionResult", "main", &*action, "ok"]);
    let denied_message = denied_text("reader", "write_ac in instance \"other\"");
    let denied_message = format!("PermissionDenied: {denied_message}");
    assert_eq!(second, ["token:reader", "UpdateActionResult", "other", &*action, &*denied_message]);
    assert_eq!(third, ["token:root", "View", "", "", "ok"]);
    assert_eq!(fourth, ["token:ci", "View", "", "", &*denied_text("ci", "admin")]);
    let mode = fs::metadata(&audit).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o600);
    assert!(!read_log().contains("0123456789abcdef"));
    // After SIGHUP the node writes to a new file in place of the one that was moved away.
    fs::rename(&audit, fixture.path("audit.1")).unwrap();
    node.signal("HUP");
    eventually("the node has created the audit log again", async || {
        assert_eq!(ci.status_code(UPDATE, &update_request()).await, Code::Ok);
        !read_log().is_empty()
    })
    .await;
    assert!(node.stop().success());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_refused_write_has_one_line_in_the_audit_log() {
    let fixture = Fixture::new();
    let tokens = fixture.write_tokens(&["reader", "elsewhere"]);
    let audit = fixture.path("audit.log");
    let node = Node::temporary(&[
        ("AUTH__TOKENS", &tokens),
        ("AUTH__GRANTS", "reader * read, elsewhere other all"),
        ("AUTH__AUDIT", audit.to_str().unwrap()),
    ]);
    let blob = digest(b"x");
    let resource_name =
        format!("uploads/{}/blobs/{}/1", "d8a1a6a5-6d5c-4bd0-a6d5-1d2f0c9b7e11", blob.hash);
    let write = WriteRequest { resource_name, ..Default::default() }.encode_to_vec();
    let delete = DeleteResultsRequest { action_digest: Some(blob), ..Default::default() };
    let calls = [
        ("UpdateActionResult", UPDATE, update_request().encode_to_vec()),
        ("PushBlob", "/build.bazel.remote.asset.v1.Push/PushBlob", Vec::new()),
        ("PushDirectory", "/build.bazel.remote.asset.v1.Push/PushDirectory", Vec::new()),
        ("DeleteResult", "/ringforge.v1.Results/Delete", delete.encode_to_vec()),
        ("PutResults", "/ringforge.v1.NodeCache/PutResults", Vec::new()),
        ("Write", "/google.bytestream.ByteStream/Write", write),
        ("BatchUpdateBlobs", BATCH_UPDATE, Vec::new()),
        ("SpliceBlob", SPLICE, Vec::new()),
    ];
    let anonymous = connect(&node, None).await;
    let mut expected = Vec::new();
    for (who, authorization) in [
        ("token:reader", Some(bearer("reader"))),
        ("token:elsewhere", Some(bearer("elsewhere"))),
        ("unknown", Some(bearer("stranger"))),
        ("anonymous", None),
    ] {
        let caller = anonymous.with_authorization(authorization.as_deref());
        for (method, path, message) in &calls {
            let code = caller.call(path, message.clone().into()).await.unwrap_err().code();
            assert!(matches!(code, Code::PermissionDenied | Code::Unauthenticated), "{path}");
            expected.push([who, method].map(str::to_owned));
        }
        // Refused reads are not recorded.
        caller.capabilities_status("main").await;
    }
    let read_log = || fs::read_to_string(&audit).unwrap_or_default();
    eventually("all are recorded", async || read_log().matches('\n').count() >= expected.len())
        .await;
    let entries = parse_entries(&read_log());
    assert!(entries.iter().all(|[.., outcome]| outcome != "ok"), "{entries:?}");
    assert!(entries[0][2] == "main" && !entries[0][3].is_empty(), "{entries:?}");
    let found: Vec<_> = entries.into_iter().map(|[who, method, ..]| [who, method]).collect();
    assert_eq!(found, expected);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn refusals_are_counted_by_reason() {
    let fixture = Fixture::new();
    let tokens = fixture.write_tokens(&["ci"]);
    let metrics = free_address();
    let node = Node::temporary(&[
        ("AUTH__TOKENS", &tokens),
        ("AUTH__GRANTS", "ci main read, anonymous open read"),
        ("AUTH__AUDIT", "log"),
        ("METRICS__LISTEN", &metrics),
    ]);
    let anonymous = connect(&node, None).await;
    let ci = anonymous.with_authorization(Some(&bearer("ci")));
    assert_eq!(anonymous.status_code(UPDATE, &update_request()).await, Code::Unauthenticated);
    assert!(anonymous.capabilities_status("main").await.starts_with("Unauthenticated"));
    let wrong =
        anonymous.with_authorization(Some("Bearer wrong")).capabilities_status("main").await;
    assert!(wrong.starts_with("Unauthenticated"), "{wrong}");
    assert!(ci.capabilities_status("other").await.starts_with("PermissionDenied"));
    assert_eq!(ci.status_code(VIEW, &ViewRequest::default()).await, Code::PermissionDenied);
    let page = scrape(&metrics);
    for (reason, count) in
        [("no_credentials", 2), ("bad_credentials", 1), ("not_allowed", 2), ("over_limit", 0)]
    {
        let line = format!("ringforge_denied_total{{reason=\"{reason}\"}} {count}\n");
        assert!(page.contains(&line), "{line}{page}");
    }
    assert!(node.log().contains("method=\"View\""), "{}", node.log());
    assert!(node.stop().success());
}
