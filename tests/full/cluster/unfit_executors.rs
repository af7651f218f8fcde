//! An executor that lacks what an action needs does not fail it.

use ringforge_tests::{
    action::{InputTree, Job},
    cluster::{Cluster, wait_for_workers, workers_of},
    require_root,
};
use tonic::Code;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn actions_run_where_their_secret_is() {
    require_root!();
    let secrets = ["n1", "n2"].map(|node| {
        let directory = tempfile::tempdir().unwrap();
        std::fs::write(directory.path().join(node), "a secret value").unwrap();
        directory
    });
    let cluster = Cluster::start_each(2, |i| {
        let directory = secrets[usize::from(i) - 1].path().display().to_string();
        vec![("EXECUTION__SECRETS".to_owned(), directory)]
    });
    let client = cluster.client(1);
    wait_for_workers(&client, 2).await;
    let job = |secret| Job::shell("sleep 0.1").platform(&[("env-secrets", secret)]);
    for node in ["n1", "n2"] {
        let jobs: Vec<Job> = (0..6).map(|_| job(node)).collect();
        assert_eq!(Vec::from_iter(workers_of(&client, &jobs).await), [node]);
    }
    let status = client.run(&job("ABSENT")).await.status.unwrap();
    assert_eq!(status.code, Code::FailedPrecondition as i32);
    for node in ["n1", "n2"] {
        assert!(status.message.contains(&format!("{node} has no secret ABSENT")), "{status:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_engine_that_does_not_start_is_tried_on_each_executor() {
    require_root!();
    let cluster = Cluster::start(2, &[("SANDBOX__CONTAINERS_ON_REQUEST", "true")]);
    let client = cluster.client(1);
    wait_for_workers(&client, 2).await;
    let engine = InputTree::new().executable("dockerd", "#!/bin/sh\necho broken; exit 1");
    let job = Job::shell("true").inputs(engine).variable("PATH", "/exec:/usr/bin");
    let status = client.run(&job.platform(&[("init-dockerd", "true")])).await.status.unwrap();
    for node in ["n1", "n2"] {
        let cause = format!("{node} can't start dockerd: broken");
        assert!(status.message.contains(&cause), "{status:?}");
    }
}
