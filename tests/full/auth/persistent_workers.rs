//! Persistent workers keep state between actions, so each serves one caller, and none serves
//! callers who may not write results.

use crate::auth::{Fixture, bearer, caller::Caller, cluster::execute};
use proto::{any, node::ActionUsage, reapi::ExecuteResponse};
use ringforge_tests::{
    Node,
    action::{InputTree, Job},
    cluster::Cluster,
    require_root,
};

fn worker_job(text: &str) -> Job {
    let tool = include_str!("../../support/persistent_worker.py");
    let inputs = InputTree::new().executable("tool", tool).file("args", format!("say {text}\n"));
    Job::new(&["./tool", "@args"]).inputs(inputs).platform(&[("persistentWorkerKey", "key")])
}

/// How many actions the persistent worker had executed before; `None` for an action without one.
fn actions_before(response: &ExecuteResponse) -> Option<u64> {
    let metadata = response.result.as_ref().unwrap().execution_metadata.as_ref().unwrap();
    let usage: ActionUsage = metadata.auxiliary_metadata.iter().find_map(any::of_any).unwrap();
    usage.worker.map(|worker| worker.actions_before)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_persistent_worker_serves_one_caller_who_may_write_results() {
    require_root!();
    let fixture = Fixture::new();
    let grants = "ci * read+write_cas+write_ac+execute, dev * read+write_cas+write_ac+execute, \
                  guest * read+write_cas+execute";
    let settings = [
        ("AUTH__TOKENS", &*fixture.write_tokens(&["ci", "dev", "guest"])),
        ("AUTH__GRANTS", grants),
        ("EXECUTION__PERSISTENT_WORKERS_MAX", "4"),
    ];
    let node = Node::temporary(&settings);
    let farm = Cluster::start_each(2, |i| {
        let role = ("CLUSTER__ROLE", if i == 1 { "storage" } else { "executor" });
        let cluster =
            [role, ("CLUSTER__SECRET", "a secret that nodes share"), ("CLUSTER__POOLS", "default")];
        let all = settings.iter().chain(&cluster);
        all.map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
    });
    for address in [node.address(), farm.node(1).address()] {
        for (name, expected) in
            [("ci", Some(0)), ("dev", Some(0)), ("guest", None), ("ci", Some(1)), ("dev", Some(1))]
        {
            let caller = Caller::connect(&address, Some(&bearer(name))).await;
            let response = execute(&caller, &worker_job(name)).await;
            assert_eq!(actions_before(&response), expected, "{name} at {address}");
        }
    }
}

#[tokio::test]
async fn an_action_with_a_secret_uses_no_persistent_worker() {
    require_root!();
    let fixture = Fixture::new();
    fixture.write_file("KEY", "a value of the secret");
    let node = Node::temporary(&[
        ("EXECUTION__SECRETS", fixture.path("").to_str().unwrap()),
        ("EXECUTION__PERSISTENT_WORKERS_MAX", "4"),
    ]);
    let caller = Caller::connect(&node.address(), None).await;
    for (secrets, expected) in [("", Some(0)), ("KEY", None), ("", Some(1))] {
        let properties = [("env-secrets", secrets), ("persistentWorkerKey", "key")];
        let job = worker_job(&format!("{expected:?}")).platform(&properties);
        assert_eq!(actions_before(&execute(&caller, &job).await), expected, "{secrets}");
    }
}
