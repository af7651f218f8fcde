//! A build whose connections lead to several nodes is one build.

use proto::{
    node::{ExplainBuildRequest, GetBuildRequest, ListBuildsRequest, builds_client::BuildsClient},
    reapi::RequestMetadata,
};
use ringforge_tests::{
    action::Job,
    client::{ExecutionStream, add_request_metadata, digest, get_request},
    cluster::Cluster,
    eventually, require_root,
};
use tonic::{Code, Request};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_node_adds_what_the_others_have_counted() {
    let cluster = Cluster::start(2, &[("EXECUTION__ENABLED", "false")]);
    for (i, targets) in [(1, &["//a:a", "//a:b"][..]), (2, &["//a:b"])] {
        for target in targets {
            let lookup = get_request(digest(target.as_bytes()));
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
        let request =
            GetBuildRequest { id: "one".to_owned(), instance_name: None, ..Default::default() };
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_miss_at_one_node_that_another_executes_counts_once() {
    fn in_build<T>(message: T, job: &Job) -> Request<T> {
        let (action_id, tool_invocation_id) = (job.digest().hash, "balanced".to_owned());
        let mut request = Request::new(message);
        let metadata = RequestMetadata { action_id, tool_invocation_id, ..Default::default() };
        add_request_metadata(&mut request, &metadata);
        request
    }
    require_root!();
    let cluster = Cluster::start(2, &[]);
    let mut clients = [cluster.client(1), cluster.client(2)];
    let jobs = [Job::shell("echo one"), Job::shell("echo two")];
    for (client, job) in clients.iter_mut().zip(&jobs) {
        let lookup = get_request(job.digest());
        let missed = client.action_cache.get_action_result(in_build(lookup, job)).await;
        assert_eq!(missed.unwrap_err().code(), Code::NotFound);
    }
    for (client, job) in clients.iter_mut().rev().zip(&jobs) {
        client.put(job.blobs()).await;
        let started = client.execution.execute(in_build(job.request(), job)).await.unwrap();
        ExecutionStream::new(started.into_inner()).await.unwrap().finish().await.unwrap();
    }
    let mut builds = BuildsClient::new(clients[0].channel.clone());
    eventually("the node reports the actions of both nodes", async || {
        let request = GetBuildRequest {
            id: "balanced".to_owned(),
            instance_name: None,
            ..Default::default()
        };
        let report = builds.get_build(request).await.unwrap().into_inner();
        let request = ExplainBuildRequest { id: "balanced".to_owned(), ..Default::default() };
        let explained = builds.explain_build(request).await.unwrap().into_inner().misses;
        let counted = report.summary.unwrap().counts.unwrap().misses;
        assert!(counted <= 2, "{counted} misses");
        (counted, explained) == (2, 2)
    })
    .await;
}
