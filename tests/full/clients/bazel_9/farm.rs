//! A build with two pools through one address. HAProxy sends each call to the next of three nodes
//! that execute nothing, while executors are added and killed.

use super::{BAZEL, proxies::Proxy, write_offline_workspace};
use crate::clients::Fixture;
use ringforge_tests::{
    cache_servers::find_installed_program,
    cluster::{Cluster, Settings},
    require_root, skip, until,
};
use std::{fs, path::Path, thread};

/// The roles of the nodes behind the load balancer.
const ENTRY_NODES: [&str; 3] = ["storage", "storage", "frontend"];
/// The pool of each further node, and whether its actions can finish. The others hang, so that they
/// are certain to be running when their node is killed.
const EXECUTORS: [(&str, bool); 4] =
    [("compile", false), ("compile", true), ("link", false), ("link", true)];
const BINARIES: usize = 8;

/// Each executor's sandbox sees only its own directory below MACHINES.
const BUILD: &str = r#"
load(":rules.bzl", "shell")
START = "[ -e MACHINES/*/finishes ] || sleep 1000; "
[shell(
    name = "object%d" % number,
    src = "source",
    command = START + "(cat MACHINES/*/pool $2; echo %d) >$1" % number,
    exec_properties = {"pool": "compile"},
) for number in range(BINARIES)]
[shell(
    name = "binary%d" % number,
    src = ":object%d" % number,
    command = START + "cat MACHINES/*/pool $2 >$1",
    exec_properties = {"Pool": "link"},
) for number in range(BINARIES)]
"#;

fn settings(machines: &Path, node: u8) -> Settings {
    let mut settings = vec![("CLUSTER__POOLS", "compile,link".to_owned())];
    if let Some(role) = ENTRY_NODES.get(usize::from(node) - 1) {
        settings.push(("CLUSTER__ROLE", (*role).to_owned()));
    } else {
        let (pool, finishes) = EXECUTORS[usize::from(node) - 1 - ENTRY_NODES.len()];
        let machine = machines.join(node.to_string());
        fs::create_dir(&machine).unwrap();
        fs::write(machine.join("pool"), format!("{pool}\n")).unwrap();
        if finishes {
            fs::write(machine.join("finishes"), "").unwrap();
        }
        settings.extend([
            ("CLUSTER__ROLE", "executor".to_owned()),
            ("EXECUTION__PLATFORM", format!("pool={pool}")),
            ("EXECUTION__POOL_ONLY", "true".to_owned()),
            ("SANDBOX__TOOLCHAIN", format!("/usr,/bin,/lib,/lib64,{}", machine.display())),
        ]);
    }
    settings.into_iter().map(|(key, value)| (key.to_owned(), value)).collect()
}

/// Both pools start without nodes, and `link` loses its only node during the build.
fn change_executors(cluster: &mut Cluster) {
    let wait_for_queue = |cluster: &Cluster, pool: &str| {
        let queued = format!("ringforge_pool_queued{{pool=\"{pool}\"}} ");
        until(&format!("actions wait for {pool}"), || cluster.metric(1, &queued) > Some(0));
    };
    wait_for_queue(cluster, "compile");
    cluster.restart(4);
    until("n4 runs an action", || cluster.runs_action(4));
    cluster.restart(5);
    wait_for_queue(cluster, "link");
    cluster.kill(4);
    cluster.restart(6);
    until("n6 runs an action", || cluster.runs_action(6));
    cluster.kill(6);
    cluster.restart(7);
}

/// Asserts where Bazel got the results, and in which pool each action ran.
fn assert_built(fixture: &Fixture, output: &str, runner: &str) {
    assert!(output.contains(&format!(" {} {runner}", 2 * BINARIES)), "{output}");
    assert!(!output.contains("WARNING: Remote"), "{output}");
    for number in 0..BINARIES {
        let binary = fs::read_to_string(fixture.path(&format!("bazel-bin/binary{number}.out")));
        assert_eq!(binary.unwrap(), format!("link\ncompile\nsource\n{number}\n"));
    }
}

#[test]
fn a_build_with_two_pools_passes_a_load_balancer_while_executors_come_and_go() {
    if find_installed_program(BAZEL.0, BAZEL.1).is_none() {
        return skip("run scripts/install bazel-9");
    }
    require_root!();
    let fixture = Fixture::with_settings(&[("EXECUTION__ENABLED", "false")]);
    // The sandbox replaces /tmp.
    let machines = tempfile::tempdir_in("/opt").unwrap();
    write_offline_workspace(|name, text| fixture.write(name, text));
    let build = BUILD.replace("MACHINES", machines.path().to_str().unwrap());
    fixture.write("BUILD", &build.replace("BINARIES", &BINARIES.to_string()));
    fixture.write("MODULE.bazel", "");
    fixture.write("source", "source\n");
    let nodes = (ENTRY_NODES.len() + EXECUTORS.len()) as u8;
    let mut cluster = Cluster::prepare(nodes, |node| settings(machines.path(), node));
    (1..=ENTRY_NODES.len()).for_each(|node| cluster.restart(node));
    tokio::runtime::Runtime::new().unwrap().block_on(cluster.wait_until_copied());
    let proxy = Proxy::haproxy_before(&fixture, &cluster.addresses());
    let build = format!("bazel build //:all --jobs=16 --remote_executor=grpc://{}", proxy.address);

    let (output, mut cluster) = thread::scope(|scope| {
        let bazel = scope.spawn(|| fixture.run(BAZEL, &build));
        // If this thread panics, it drops the cluster, which ends the build.
        let mut cluster = cluster;
        change_executors(&mut cluster);
        (bazel.join().unwrap(), cluster)
    });
    assert!(!output.contains("cache hit"), "{output}");
    assert_built(&fixture, &output, "remote");
    for node in 1..=ENTRY_NODES.len() {
        let operations = cluster.metric(node, "ringforge_operations_kept ");
        assert!(operations > Some(0), "n{node} served no Execute");
    }

    cluster.kill(5);
    cluster.kill(7);
    let output = fixture.run(BAZEL, &format!("bazel clean; {build}"));
    assert_built(&fixture, &output, "remote cache hit");
}
