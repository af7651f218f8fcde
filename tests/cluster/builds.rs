//! A build whose connections lead to several nodes is one build.

use proto::{
    node::{ExplainBuildRequest, GetBuildRequest, ListBuildsRequest, builds_client::BuildsClient},
    reapi::{GetActionResultRequest, RequestMetadata},
};
use ringforge_tests::{
    client::{add_request_metadata, digest},
    cluster::Cluster,
    eventually,
};
use tonic::{Code, Request};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_node_adds_what_the_others_have_counted() {
    let cluster = Cluster::start(2, &[("EXECUTION__ENABLED", "false")]);
    for (i, targets) in [(1, &["//a:a", "//a:b"][..]), (2, &["//a:b"])] {
        for target in targets {
            let lookup = GetActionResultRequest {
                action_digest: Some(digest(target.as_bytes())),
                ..Default::default()
            };
            let mut request = Request::new(lookup);
            let metadata = RequestMetadata {
                action_id: (*target).to_owned(),
                tool_invocation_id: "one-build".to_owned(),
                target_id: (*target).to_owned(),
                ..Default::default()
            };
            add_request_metadata(&mut request, &metadata);
            let mut cache = cluster.client(i).action_cache;
            let missed = cache.get_action_result(request).await.unwrap_err();
            assert_eq!(missed.code(), Code::NotFound);
        }
    }
    for i in 1..=2 {
        let mut builds = BuildsClient::new(cluster.client(i).channel);
        eventually("the nodes know each other", async || {
            let listed = builds.list_builds(ListBuildsRequest::default()).await.unwrap();
            let listed = listed.into_inner().builds;
            let [build] = &*listed else { return false };
            build.counts.as_ref().is_some_and(|counts| counts.misses == 3)
        })
        .await;
        let request = GetBuildRequest { id: "one".to_owned(), instance_name: None };
        let report = builds.get_build(request).await.unwrap().into_inner();
        let targets = report.targets.iter().map(|target| (&*target.name, target.misses));
        assert!(targets.eq([("//a:b", 2), ("//a:a", 1)]), "{report:?}");
        // Both nodes have looked up the same action of //a:b.
        let request = ExplainBuildRequest { id: "one".to_owned(), ..Default::default() };
        let explanation = builds.explain_build(request).await.unwrap().into_inner();
        let origins = explanation.causes.iter().flat_map(|cause| &cause.origins);
        let mut targets: Vec<&str> = origins.map(|action| &*action.target).collect();
        targets.sort_unstable();
        assert_eq!((explanation.misses, targets), (2, vec!["//a:a", "//a:b"]), "{explanation:?}");
    }
}
