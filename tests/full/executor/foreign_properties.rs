//! Tests that the platform properties of Bazel, BuildBuddy, EngFlow and Buildfarm have their effect
//! on a running action.

use ringforge_tests::{action::Job, connected_node::own_node, require_root};
use tonic::Code;

/// Prints whether the action is in the network namespace of this process.
fn network_job(properties: &[(&str, &str)]) -> Job {
    let own = std::fs::read_link("/proc/self/ns/net").unwrap();
    let script =
        format!("[ $(readlink /proc/self/ns/net) = '{}' ] && echo on || echo off", own.display());
    Job::shell(&script).platform(properties)
}

#[tokio::test]
async fn an_action_gets_the_network_that_it_asks_for_by_any_name() {
    require_root!();
    let declared = ("EXECUTION__PLATFORM", "block-network=*");
    for access in ["SANDBOX__NETWORK", "SANDBOX__NETWORK_ON_REQUEST"] {
        let node = own_node(&[(access, "true"), declared]).await;
        for (property, expected) in [
            (("dockerNetwork", "off"), "off\n"),
            (("dockerNetwork", "standard"), "on\n"),
            (("network", "off"), "off\n"),
            (("block-network", "true"), "off\n"),
            (("block-network", "false"), "on\n"),
        ] {
            assert_eq!(
                node.stdout(&network_job(&[property])).await,
                expected,
                "{access} {property:?}"
            );
        }
    }
    let node = own_node(&[declared]).await;
    assert_eq!(node.stdout(&network_job(&[("block-network", "false")])).await, "off\n");
    let refusal = node.expect_failure(&network_job(&[("dockerNetwork", "standard")])).await;
    assert!(refusal.message.contains("sandbox.network_on_request"), "{refusal:?}");
}

#[tokio::test]
async fn pools_sizes_and_hints_are_accepted_and_the_rest_is_refused() {
    require_root!();
    let settings = [("EXECUTION__PLATFORM", "pool=linux"), ("EXECUTION__MEMORY_BYTES_MAX", "1GiB")];
    let node = own_node(&settings).await;
    let job = |property| {
        Job::new(&["dd", "if=/dev/zero", "of=/dev/null", "bs=96M", "count=1"]).platform(&[property])
    };
    for (property, exit_code) in [
        (("Pool", "linux"), 0),
        (("recycle-runner", "true"), 0),
        (("EstimatedMemory", "32MB"), 0),
        (("resources:memory", "32"), 0),
        (("min-mem", "33554432"), 0),
        (("max-mem", "33554432"), 137),
    ] {
        let response = node.run(&job(property)).await;
        assert_eq!(response.result.map(|result| result.exit_code), Some(exit_code), "{property:?}");
    }
    for (property, reason) in [
        (("Pool", "gpu"), "pool=linux"),
        (("resources:memory", "2048"), "execution.memory_bytes_max"),
        (("workload-isolation-type", "firecracker"), "virtual machine"),
    ] {
        let refusal = node.expect_failure(&job(property)).await;
        assert_eq!(refusal.code, Code::FailedPrecondition as i32, "{refusal:?}");
        assert!(refusal.message.contains(reason), "{refusal:?}");
    }
}
