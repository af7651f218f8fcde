//! Builds with the same ID and the same targets in two instances have separate records.

use crate::auth::{Fixture, bearer};
use proto::{
    node::{ExplainBuildRequest, GetBuildRequest, builds_client::BuildsClient},
    reapi::{FindMissingBlobsRequest, GetActionResultRequest, RequestMetadata},
};
use ringforge_tests::{
    Node,
    client::{add_request_metadata, digest},
};
use tonic::{Code, Request};

fn authorized<T>(message: T, caller: &str) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("authorization", bearer(caller).parse().unwrap());
    request
}

fn in_build<T>(message: T, caller: &str, id: &str, target: &str) -> Request<T> {
    let metadata = RequestMetadata {
        action_id: "action".to_owned(),
        tool_invocation_id: id.to_owned(),
        target_id: target.to_owned(),
        ..RequestMetadata::default()
    };
    let mut request = authorized(message, caller);
    add_request_metadata(&mut request, &metadata);
    request
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_caller_neither_reads_nor_changes_the_builds_of_another_instance() {
    let fixture = Fixture::new();
    let tokens = fixture.write_tokens(&["red", "blue", "guest", "ci"]);
    let grants = "red red read, blue blue read, guest '' read, ci * read";
    let settings =
        [("AUTH__TOKENS", &*tokens), ("AUTH__GRANTS", grants), ("EXECUTION__ENABLED", "false")];
    let node = Node::temporary(&settings);
    let mut client = node.client().await;
    for (caller, instance, target, expected) in [
        ("blue", "blue", "//blue:a", Code::NotFound),
        ("red", "red", "//red:a", Code::NotFound),
        // The headers of these two calls are equal.
        ("ci", "red", "//both:a", Code::NotFound),
        ("ci", "blue", "//both:a", Code::NotFound),
        ("blue", "red", "//blue:a", Code::PermissionDenied),
        ("unknown", "red", "//unknown:a", Code::Unauthenticated),
    ] {
        let lookup = GetActionResultRequest {
            instance_name: instance.to_owned(),
            action_digest: Some(digest(target.as_bytes())),
            ..GetActionResultRequest::default()
        };
        let response =
            client.action_cache.get_action_result(in_build(lookup, caller, "job", target));
        assert_eq!(response.await.unwrap_err().code(), expected, "{caller} in {instance}");
    }
    let blobs = FindMissingBlobsRequest { instance_name: "red".to_owned(), ..Default::default() };
    client.cas.find_missing_blobs(in_build(blobs, "red", "blobs", "//red:b")).await.unwrap();

    let mut builds = BuildsClient::new(client.channel);
    for (caller, id, instance, expected) in [
        ("red", "job", None, Some((&["//both:a", "//red:a"][..], 0))),
        ("blue", "job", None, Some((&["//blue:a", "//both:a"], 1))),
        ("ci", "job", Some("blue"), Some((&["//blue:a", "//both:a"], 1))),
        ("blue", "job", Some("red"), None),
        ("guest", "job", None, None),
        ("red", "blobs", None, Some((&["//red:b"], 0))),
        ("guest", "blobs", None, None),
    ] {
        let (id, instance_name) = (id.to_owned(), instance.map(str::to_owned));
        let named = GetBuildRequest { id: id.clone(), ..Default::default() };
        let request = GetBuildRequest { instance_name: instance_name.clone(), ..named };
        let report = builds.get_build(authorized(request, caller)).await;
        let request = ExplainBuildRequest { id: id.clone(), instance_name, target: String::new() };
        let explanation = builds.explain_build(authorized(request, caller)).await;
        let Some((targets, refused)) = expected else {
            let codes = [report.unwrap_err().code(), explanation.unwrap_err().code()];
            assert_eq!(codes, [Code::NotFound; 2], "{caller} and {id}");
            continue;
        };
        let (report, explanation) =
            (report.unwrap().into_inner(), explanation.unwrap().into_inner());
        let mut names: Vec<&str> = report.targets.iter().map(|target| &*target.name).collect();
        names.sort_unstable();
        let summary = report.summary.clone().unwrap();
        assert_eq!((&*names, summary.refused), (targets, refused), "{caller}: {report:?}");
        assert_eq!(explanation.misses, summary.counts.unwrap().misses, "{explanation:?}");
        let mut origins = explanation.causes.iter().flat_map(|cause| &cause.origins);
        assert!(origins.all(|action| targets.contains(&&*action.target)), "{explanation:?}");
    }
    assert!(node.stop().success());
}
