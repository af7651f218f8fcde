//! Bazel builds with its default retries through a load balancer, while one of three nodes is
//! killed, paused, slowed or cut off. It downloads only the last output, and reuses outputs of
//! earlier builds. `RINGFORGE_FAULT_BUILDS=FIRST-LAST` selects others; see `scripts/soak bazel`.

use super::{BAZEL, proxies::Proxy, write_offline_workspace};
use crate::{clients::Fixture, cluster::shared_cache::settings};
use ringforge_tests::{
    cache_servers::{find_installed_program, installed_program},
    cluster::Cluster,
    network::Network,
    require_root, skip, until,
};
use std::{fs, process::Command, thread, time::Duration};

const NODES: usize = 3;
const CHAINS: usize = 6;
const LINKS: usize = 4;

/// Each chain of actions starts from its own source, and passes its first line on.
const BUILD: &str = r#"
load(":join.bzl", "join")
load(":rules.bzl", "shell")
[shell(
    name = "%d-%d" % (chain, link),
    src = ":%d-%d" % (chain, link - 1) if link else "source%d" % chain,
    command = "sleep 0.5; (head -n 1 $2; seq %d) >$1" % (30000 * link),
) for chain in range(CHAINS) for link in range(LINKS)]
join(name = "all-chains", srcs = [":%d-%d" % (chain, LINKS - 1) for chain in range(CHAINS)])
"#;
const JOIN: &str = r#"
def _join(ctx):
    out = ctx.actions.declare_file("joined")
    ctx.actions.run_shell(
        inputs = ctx.files.srcs,
        outputs = [out],
        arguments = [out.path] + [file.path for file in ctx.files.srcs],
        command = 'out=$1; shift; for file; do head -n 1 $file; tail -n 1 $file; done >$out',
    )
    return DefaultInfo(files = depset([out]))

join = rule(_join, attrs = {"srcs": attr.label_list()})
"#;

#[derive(Clone, Copy, Debug)]
enum Fault {
    Kill,
    CutOff,
    /// Until the other nodes have noticed. Bazel would wait for its calls forever.
    Pause,
    /// The node runs for a tenth of each second.
    Slow,
}

/// One balancer for each call, and one for each connection.
fn start_balancers(fixture: &Fixture, cluster: &Cluster) -> [Proxy; 2] {
    let mut config = fixture.snippet("reference/proxies.md", "A cluster behind HAProxy", "haproxy");
    for node in 1..=NODES {
        config = config.replace(&format!("10.0.0.{node}:8980"), &cluster.node(node).address());
    }
    let for_connections = config.replace("mode http", "mode tcp").replace(" proto h2", "");
    [("calls", config), ("connections", for_connections)].map(|(name, config)| {
        let mut command = Command::new(installed_program("haproxy", "haproxy"));
        command.args(["-db", "-q", "-f"]);
        Proxy::start(name, fixture, command, &config)
    })
}

/// The Execute calls of clients and peers that each node has received.
fn executions(cluster: &Cluster) -> Vec<usize> {
    let count = |node| cluster.metric(node, "ringforge_operations_kept ").unwrap_or(0);
    (1..=NODES).map(count).collect()
}

/// Injects a fault, and repairs it when the build has ended.
fn inject(
    fault: Fault,
    victim: usize,
    (network, cluster): (&Network, &mut Cluster),
    is_done: impl Fn() -> bool,
) {
    let others = || (1..=NODES).filter(|node| *node != victim);
    match fault {
        Fault::Kill => {
            cluster.kill(victim);
            until("the build ends", is_done);
            cluster.restart_on_network(Some(network), victim);
        }
        Fault::CutOff => {
            others().for_each(|node| network.cut_pair(victim as u8, node as u8));
            until("the build ends", is_done);
            others().for_each(|node| network.heal_pair(victim as u8, node as u8));
        }
        Fault::Pause => {
            cluster.node(victim).signal("STOP");
            let peers = |node| cluster.metric(node, "ringforge_cluster_nodes{state=\"serving\"} ");
            until("the others notice", || others().all(|node| peers(node) < Some(NODES - 1)));
            cluster.node(victim).signal("CONT");
        }
        Fault::Slow => until("the build ends", || {
            cluster.node(victim).signal("STOP");
            thread::sleep(Duration::from_millis(900));
            cluster.node(victim).signal("CONT");
            thread::sleep(Duration::from_millis(100));
            is_done()
        }),
    }
}

/// An error in a build that succeeds is a lost output, after which Bazel has started again.
fn print_summary(output: &str) {
    let is_shown = |line: &&str| ["Elapsed", "ERROR"].iter().any(|word| line.contains(word));
    output.lines().filter(is_shown).for_each(|line| println!("{line}"));
}

fn run_builds(network: &Network, builds: impl Iterator<Item = usize>) {
    let fixture = Fixture::with_settings(&[("EXECUTION__ENABLED", "false")]);
    write_offline_workspace(|name, text| fixture.write(name, text));
    let build = BUILD.replace("CHAINS", &CHAINS.to_string()).replace("LINKS", &LINKS.to_string());
    for (name, text) in [("BUILD", &*build), ("join.bzl", JOIN), ("MODULE.bazel", "")] {
        fixture.write(name, text);
    }
    let own = |_| {
        settings(&[
            ("EXECUTION__SLOTS", "3"),
            ("EXECUTION__CPUS_MAX", "3"),
            ("CLUSTER__TIMEOUT_SCALE", "1"),
        ])
    };
    let mut cluster = Cluster::prepare_on_network(network, NODES as u8, None, own);
    (1..=NODES).for_each(|node| cluster.restart_on_network(Some(network), node));
    let (balancers, runtime) =
        (start_balancers(&fixture, &cluster), tokio::runtime::Runtime::new().unwrap());
    let mut sources = [const { String::new() }; CHAINS];
    for number in builds {
        runtime.block_on(cluster.wait_until_copied());
        for (chain, source) in sources.iter_mut().enumerate() {
            if source.is_empty() || (chain + number) % 3 > 0 {
                *source = format!("chain {chain} of build {number}");
                fixture.write(&format!("source{chain}"), &format!("{source}\n"));
            }
        }
        let fault = [Fault::Kill, Fault::CutOff, Fault::Pause, Fault::Slow][number / 2 % 4];
        let command = format!(
            "bazel build //:all-chains --jobs=8 --remote_download_minimal \
             --remote_download_regex=.*joined --remote_executor=grpc://{}",
            balancers[number % 2].address
        );
        let before = executions(&cluster);
        let output = thread::scope(|scope| {
            let bazel = scope.spawn(|| fixture.run(BAZEL, &command));
            let mut started = Vec::new();
            until("actions run", || {
                started = executions(&cluster)
                    .iter()
                    .zip(&before)
                    .map(|(now, old)| now.saturating_sub(*old))
                    .collect();
                started.iter().sum::<usize>() >= 4 + number / 8 % 9 || bazel.is_finished()
            });
            // Mostly the node that the build is connected to.
            let busiest = (0..NODES).max_by_key(|node| started[*node]).unwrap();
            let victim = 1 + (busiest + usize::from(number / 8 % 4 == 3)) % NODES;
            println!("build {number}: {fault:?} n{victim}");
            assert!(!bazel.is_finished(), "{:?}", bazel.join());
            inject(fault, victim, (network, &mut cluster), || bazel.is_finished());
            bazel.join().unwrap()
        });
        print_summary(&output);
        let expected = sources.iter().map(|source| format!("{source}\n{}\n", 30000 * (LINKS - 1)));
        let joined = fs::read_to_string(fixture.path("bazel-bin/joined")).unwrap();
        assert_eq!(joined, expected.collect::<String>(), "{output}");
    }
}

#[test]
fn builds_succeed_while_a_node_fails() {
    if find_installed_program(BAZEL.0, BAZEL.1).is_none() {
        return skip("run scripts/install bazel-9");
    }
    require_root!();
    let text = std::env::var("RINGFORGE_FAULT_BUILDS").unwrap_or_else(|_| "1-2".to_owned());
    let (first, last) = text.split_once('-').expect("RINGFORGE_FAULT_BUILDS is FIRST-LAST");
    let network = Network::new(NODES as u8);
    network.client().enter(|| run_builds(&network, first.parse().unwrap()..=last.parse().unwrap()));
}
