//! Tests of the `ActionUsage` message in results, with actions that use much of one resource.

use proto::{any::of_any, node::ActionUsage, reapi::ExecuteResponse};
use ringforge_tests::{
    action::{InputTree, Job},
    client::digest,
    connected_node::{ConnectedNode, own_node},
    require_root,
};
use std::time::Duration;
use tonic::Code;

/// Decodes the usage in a result.
pub(crate) fn usage_of(response: &ExecuteResponse) -> ActionUsage {
    let result = response.result.as_ref().expect("a result");
    let metadata = &result.execution_metadata.as_ref().expect("metadata").auxiliary_metadata;
    let [any] = &**metadata else { panic!("{metadata:?}") };
    assert_eq!(any.type_url, "type.googleapis.com/ringforge.v1.ActionUsage");
    of_any(any).expect("a message of that type")
}

/// Runs a job and decodes its usage.
async fn run_for_usage(node: &ConnectedNode, job: &Job) -> ActionUsage {
    let response = node.run(job).await;
    assert_eq!(response.status.clone().unwrap_or_default().code, 0, "{response:?}");
    usage_of(&response)
}

#[tokio::test]
async fn cpu_memory_and_writes_are_counted() {
    require_root!();
    let node = own_node(&[]).await;
    let idle = run_for_usage(&node, &Job::new(&["true"])).await;
    let burn = "i=0; while [ $i -lt 300000 ]; do i=$((i+1)); done";
    let burnt = run_for_usage(&node, &Job::shell(burn)).await;
    assert!(burnt.user_microseconds > idle.user_microseconds + 20_000, "{burnt:?} {idle:?}");
    // dd allocates a block of 64 MiB.
    let allocated =
        run_for_usage(&node, &Job::shell("dd if=/dev/zero of=/dev/null bs=64M count=1")).await;
    assert!(allocated.memory_bytes_max > 64 << 20, "{allocated:?}");
    assert!(allocated.minor_faults > idle.minor_faults, "{allocated:?} {idle:?}");
    let write = "dd if=/dev/zero of=o bs=1M count=8 conv=fsync";
    let written = run_for_usage(&node, &Job::shell(write).outputs(&["o"])).await;
    assert!(written.written_bytes >= 8 << 20, "{written:?}");
    let slept = run_for_usage(&node, &Job::shell("for i in 1 2 3 4 5; do sleep 0.01; done")).await;
    assert!(slept.voluntary_switches >= 5, "{slept:?}");
}

#[tokio::test]
async fn inputs_are_counted_by_how_they_were_provided() {
    require_root!();
    let node = own_node(&[]).await;
    let lib = (0..600).fold(InputTree::new(), |lib, n| lib.file(&format!("f{n}"), "lib"));
    let lib = lib.file("large", vec![7; 100_000]);
    let inputs = InputTree::new().file("a", "four").file("empty", "").directory("lib", lib);
    let job = || Job::shell("cat lib/f1").inputs(inputs.clone());
    let cold = run_for_usage(&node, &job()).await.inputs.unwrap();
    assert_eq!((cold.linked_files, cold.linked_bytes), (1, 100_000), "{cold:?}");
    assert_eq!((cold.copied_files, cold.copied_bytes), (602, 4 + 600 * 3), "{cold:?}");
    assert_eq!((cold.trees_bound, cold.trees_reused, cold.trees_laid_out), (1, 0, 1));
    let warm = run_for_usage(&node, &job()).await.inputs.unwrap();
    assert_eq!((warm.linked_files, warm.copied_files, warm.copied_bytes), (0, 2, 4), "{warm:?}");
    assert_eq!((warm.trees_bound, warm.trees_reused, warm.trees_laid_out), (1, 1, 0));
}

/// CPU time is not asserted: that of processes that die with the init of the sandbox is lost.
#[tokio::test]
async fn a_killed_action_reports_its_usage() {
    require_root!();
    let node = own_node(&[]).await;
    let job = Job::shell("while :; do :; done").timeout(Duration::from_secs(1));
    let response = node.run(&job).await;
    assert_eq!(response.status.clone().unwrap().code, Code::DeadlineExceeded as i32);
    assert!(usage_of(&response).memory_bytes_max > 0, "{response:?}");
}

#[tokio::test]
async fn a_cached_result_has_the_usage_of_its_execution() {
    require_root!();
    let node = own_node(&[]).await;
    let job = Job::shell("echo used > o").outputs(&["o"]);
    let first = node.run(&job).await;
    let again = node.execute(job.request()).await.unwrap();
    assert!(again.cached_result);
    assert_eq!(usage_of(&again), usage_of(&first));
    assert_eq!(again.result.unwrap().output_files[0].digest, Some(digest(b"used\n")));
}
