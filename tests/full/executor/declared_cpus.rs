//! Tests of the CPUs that an action declares: it sees that many, and others stay off them.

use ringforge_tests::{
    action::Job,
    connected_node::{ConnectedNode, own_node},
    pause_point::{NETWORK, PausePoint},
    require_root,
};
use rustix::thread::{CpuSet, sched_getaffinity};

/// A node with two CPUs for actions; `None` on a machine with fewer.
async fn node_with_two_cpus() -> Option<ConnectedNode> {
    let allowed = sched_getaffinity(None).unwrap();
    let mut cpus = (0..CpuSet::MAX_CPU).filter(|cpu| allowed.is_set(*cpu));
    let list = format!("{},{}", cpus.next()?, cpus.next()?);
    Some(own_node(&[("CPUS__ACTIONS", &list), ("EXECUTION__SLOTS", "4"), NETWORK]).await)
}

#[tokio::test]
async fn an_action_sees_as_many_cpus_as_it_declares() {
    require_root!();
    let Some(node) = node_with_two_cpus().await else { return };
    for (properties, expected) in [
        (&[("cpus", "1")][..], "1\n"),
        (&[("cpus", "0.5")], "1\n"),
        (&[("cpus", "1.5")], "2\n"),
        (&[("resources:cpu", "1")], "1\n"),
        // It runs in the sandbox of the previous action.
        (&[], "2\n"),
        (&[("max-cores", "64"), ("min-cores", "1")], "2\n"),
    ] {
        let job = Job::new(&["nproc"]).platform(properties);
        assert_eq!(node.stdout(&job).await, expected, "{properties:?}");
    }
}

#[tokio::test]
async fn concurrent_actions_get_different_cpus() {
    require_root!();
    let Some(node) = node_with_two_cpus().await else { return };
    let (script, one_cpu) = ("grep Cpus_allowed_list /proc/self/status", [("reserved-cpus", "1")]);
    let pause = PausePoint::new();
    let first = pause.shell(script).platform(&one_cpu);
    node.put(first.blobs()).await;
    let running = node.start(first.request()).await.unwrap();
    let paused = pause.wait();
    let other = Job::shell(script).platform(&one_cpu).do_not_cache();
    let others = [node.stdout(&other).await, node.stdout(&other).await];
    drop(paused);
    let stdout = running.finish().await.unwrap().result.unwrap().stdout_digest.unwrap();
    let first = node.read(&stdout).await.unwrap();
    assert!(others.iter().all(|cpus| *cpus != first), "{first:?} {others:?}");
}

#[tokio::test]
async fn no_action_starts_on_cpus_that_another_has_declared() {
    require_root!();
    let Some(node) = node_with_two_cpus().await else { return };
    let pause = PausePoint::new();
    let jobs = [pause.shell("true").platform(&[("resources:cpu", "2")]), Job::new(&["true"])];
    node.put(jobs.iter().flat_map(Job::blobs)).await;
    let declared = node.start(jobs[0].request()).await.unwrap();
    let paused = pause.wait();
    let undeclared = node.start(jobs[1].request()).await.unwrap();
    assert!(!undeclared.operation.done);
    drop(paused);
    let mut times = Vec::new();
    for execution in [declared, undeclared] {
        let metadata =
            execution.finish().await.unwrap().result.unwrap().execution_metadata.unwrap();
        let both = [metadata.execution_start_timestamp, metadata.execution_completed_timestamp];
        times.extend(both.map(|time| time.map(|time| (time.seconds, time.nanos))));
    }
    assert!(times.is_sorted(), "{times:?}");
}
