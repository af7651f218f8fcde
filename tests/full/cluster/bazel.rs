//! A Bazel build through one node of a network, and clean builds through the others, which are all
//! hits, while each node is killed in turn and comes back without its data. Another build
//! loses a disk.

use crate::{
    cluster::shared_cache::count_own,
    executor::image_registry::{allow, tagged, tar},
};
use proto::reapi::Digest;
use ringforge_tests::{
    Node, TOOLCHAIN_LINKS,
    build_tools::has_bazel,
    client::digest,
    cluster::{Cluster, wait_for_workers},
    eventually,
    ext4_mount::Ext4Mount,
    image,
    network::{Host, Network},
    random_bytes,
    registry::Registry,
    repository_path,
};
use std::{
    fmt::Write as _,
    fs,
    path::Path,
    process::{Command, Output, Stdio},
};
use tempfile::TempDir;

/// How many actions the build has.
const ACTIONS: usize = 40;
/// A Bazel command is killed after this many seconds.
const COMMAND_SECONDS_MAX: &str = "900";

fn bazel(directory: &Path, arguments: &[&str]) -> Command {
    let mut command = Command::new("timeout");
    command.args(["--kill-after=10", COMMAND_SECONDS_MAX, "bazel", "--nohome_rc"]);
    command.arg(format!("--output_user_root={}", directory.join("root").display()));
    command.args(arguments).current_dir(directory.join("workspace")).stdin(Stdio::null());
    command.env_clear().env("PATH", "/usr/bin:/bin").env("HOME", directory);
    command
}

/// Creates a workspace with the settings of tests/e2e/bazel/workspace and a package of many
/// actions, which keep so many nodes busy for some seconds.
fn create_workspace(workspace: &Path, nodes: u8) {
    let checked_in = repository_path("tests/e2e/bazel/workspace");
    fs::create_dir_all(workspace.join("many")).unwrap();
    for name in ["WORKSPACE", ".bazelrc", "BUILD"] {
        fs::copy(checked_in.join(name), workspace.join(name)).unwrap();
    }
    let copied = Command::new("cp").arg("-r").arg(checked_in.join("deps")).arg(workspace).status();
    assert!(copied.unwrap().success());
    let mut rules = String::new();
    for number in 0..ACTIONS {
        let command = format!("sleep 0.{nodes}; cat $< > $@; echo {number} >> $@");
        let (name, out) = (format!("rule-{number}"), format!("out-{number}"));
        writeln!(
            rules,
            "genrule(name = {name:?}, srcs = [\"in\"], outs = [{out:?}], cmd = {command:?})"
        )
        .unwrap();
    }
    fs::write(workspace.join("many/BUILD"), rules).unwrap();
    fs::write(workspace.join("many/in"), "the common input\n").unwrap();
}

/// Asserts that the build succeeded, and got each action from this source, as Bazel calls it:
/// `remote` was executed on a node, `remote cache hit` was not executed.
fn assert_built(directory: &Path, output: &Output, source: &str, node: &Node) {
    let output_text = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{}\n{output_text}\n{}", output.status, node.log());
    let summary = output_text.lines().find_map(|line| Some(line.split_once(" processes: ")?.1));
    let mut counts: Vec<&str> =
        summary.unwrap_or_default().trim_end_matches('.').split(", ").collect();
    counts.sort_unstable();
    assert_eq!(counts, ["1 internal", &format!("{ACTIONS} {source}")], "{output_text}");
    for number in 0..ACTIONS {
        let out = directory.join(format!("workspace/bazel-bin/many/out-{number}"));
        assert_eq!(fs::read_to_string(out).unwrap(), output_of(number));
    }
}

/// What an action of the build writes.
fn output_of(action: usize) -> String {
    format!("the common input\n{action}\n")
}

/// A workspace, and the host on which Bazel and its server run.
struct Bazel<'a> {
    directory: TempDir,
    host: &'a Host,
}

impl Bazel<'_> {
    /// Runs a command that uses no node, and returns whether it succeeded.
    fn run(&self, command: &str) -> bool {
        let run = || bazel(self.directory.path(), &[command]).output().unwrap();
        self.host.enter(run).status.success()
    }

    /// Builds everything through node `i`.
    fn build_through(&self, cluster: &Cluster, i: usize) -> Command {
        let executor = format!("--remote_executor=grpc://{}", cluster.node(i).address());
        let arguments = ["build", "--config=execute", &executor, "//many/..."];
        bazel(self.directory.path(), &arguments)
    }

    /// Builds everything anew through node `i`, and asserts that nothing has to be executed.
    fn assert_hits_through(&self, cluster: &Cluster, i: usize) {
        assert!(self.run("clean"));
        let mut build = self.build_through(cluster, i);
        let output = self.host.enter(|| build.output().unwrap());
        assert_built(self.directory.path(), &output, "remote cache hit", cluster.node(i));
    }
}

impl Drop for Bazel<'_> {
    /// Stops the server before its directory is removed.
    fn drop(&mut self) {
        self.run("shutdown");
    }
}

/// Starts a node that was killed, without its data, and waits until it has its part again.
fn replace(network: &Network, cluster: &mut Cluster, i: usize) {
    cluster.erase(i);
    cluster.restart_on_network(Some(network), i);
    let outputs: Vec<Digest> =
        (0..ACTIONS).map(|action| digest(output_of(action).as_bytes())).collect();
    network.client().run(async || {
        eventually("the node gets its part again", async || {
            count_own(&cluster.client(i), &outputs).await > 0
        })
        .await;
        cluster.wait_until_copied().await;
    });
}

#[test]
fn a_build_survives_the_loss_of_each_node_and_stays_a_hit_at_the_others() {
    if has_bazel() {
        build_and_lose_each_node(3, &[(1, 2), (3, 1)]);
        build_and_lose_each_node(5, &[(1, 2), (3, 4), (4, 5), (5, 1)]);
    }
}

/// Node 2 is lost during the build. Each of `losses` is a node that is lost after it, and the one
/// through which Bazel builds meanwhile.
fn build_and_lose_each_node(nodes: u8, losses: &[(usize, usize)]) {
    let network = Network::new(nodes);
    let share = [("CLUSTER__SHARE", "true"), TOOLCHAIN_LINKS];
    let mut cluster = Cluster::start_on_network_with(&network, nodes, None, &share);
    let bazel = Bazel { directory: tempfile::tempdir().unwrap(), host: network.client() };
    create_workspace(&bazel.directory.path().join("workspace"), nodes);
    network.client().run(async || wait_for_workers(&cluster.client(1), nodes.into()).await);
    let mut build = bazel.build_through(&cluster, 1);
    build.stdout(Stdio::null()).stderr(Stdio::piped());
    let mut build = bazel.host.enter(|| build.spawn().unwrap());
    network.client().run(async || {
        for i in 1..=nodes.into() {
            cluster.wait_until_runs_action(i).await;
        }
    });
    cluster.kill(2);
    assert!(build.try_wait().unwrap().is_none(), "the build still runs when the node is killed");
    let output = build.wait_with_output().unwrap();
    assert_built(bazel.directory.path(), &output, "remote", cluster.node(1));
    replace(&network, &mut cluster, 2);
    for &(lost, other) in losses {
        cluster.kill(lost);
        bazel.assert_hits_through(&cluster, other);
        replace(&network, &mut cluster, lost);
    }
    bazel.assert_hits_through(&cluster, 3);
}

/// A node on a test network has its own mount namespace.
fn replace_disk(disk: &Ext4Mount, node: u32) {
    disk.unmount();
    disk.mount_new_disk();
    let script = r#"device=$(findmnt -n -o SOURCE "$1") &&
        nsenter -t "$2" -m umount -l "$1" && nsenter -t "$2" -m mount "$device" "$1""#;
    let mut shell = std::process::Command::new("sh");
    assert!(
        shell
            .args(["-c", script, "-", &disk.path(), &node.to_string()])
            .status()
            .unwrap()
            .success()
    );
}

#[test]
fn a_build_survives_a_destroyed_disk_and_peers_refill_its_replacement() {
    if !has_bazel() {
        return;
    }
    let network = Network::new(3);
    let disks: Vec<_> = (0..12).map(|_| Ext4Mount::new("256M", "8192")).collect();
    let mut cluster = Cluster::prepare_on_network(&network, 3, None, |i| {
        let own = disks[4 * usize::from(i - 1)..][..4].iter().map(Ext4Mount::path);
        let own = own.collect::<Vec<_>>();
        let settings = [
            ("CLUSTER__SHARE", "true"),
            ("STORE__DISKS", &own[1..].join(",")),
            ("EXECUTION__SLOTS", "4"),
            TOOLCHAIN_LINKS,
        ];
        settings.map(|(key, value)| (key.to_owned(), value.to_owned())).into()
    });
    for i in 1..=3 {
        std::os::unix::fs::symlink(&disks[4 * (i - 1)].directory, cluster.data_directory(i))
            .unwrap();
        cluster.restart_on_network(Some(&network), i);
    }
    let bazel = Bazel { directory: tempfile::tempdir().unwrap(), host: network.client() };
    create_workspace(&bazel.directory.path().join("workspace"), 9);
    let earlier = network.client().run(async || {
        wait_for_workers(&cluster.client(1), 3).await;
        let mut earlier = Vec::new();
        for number in 0..200 {
            earlier
                .extend(cluster.client(1).put([random_bytes(&number.to_string(), 70_000)]).await);
        }
        cluster.wait_until_copied().await;
        earlier
    });
    let mut build = bazel.build_through(&cluster, 1);
    // Otherwise an action that ends just as it is restarted hits its own result.
    build.arg("--noremote_accept_cached");
    build.stdout(Stdio::null()).stderr(Stdio::piped());
    let mut build = bazel.host.enter(|| build.spawn().unwrap());
    network.client().run(async || cluster.wait_until_runs_action(2).await);
    let lost = &disks[5];
    lost.destroy();
    assert!(build.try_wait().unwrap().is_none(), "the build still runs when the disk fails");
    let state = |state: &str| {
        let labels = format!("disk=\"{}\",state=\"{state}\"", lost.path());
        cluster.metric(2, &format!("ringforge_disk_state{{{labels}}} "))
    };
    network
        .client()
        .run(async || eventually("the disk is retired", async || state("failed") == Some(1)).await);
    replace_disk(lost, cluster.node(2).pid());
    let output = build.wait_with_output().unwrap();
    assert_built(bazel.directory.path(), &output, "remote", cluster.node(1));
    network.client().run(async || {
        eventually("the new disk serves", async || state("serving") == Some(1)).await;
        cluster.wait_until_copied().await;
    });
    // Node 2 is the only other replica of much of what this one has.
    cluster.kill(3);
    bazel.assert_hits_through(&cluster, 2);
    network
        .client()
        .run(async || assert_eq!(cluster.client(2).find_missing(earlier).await.unwrap(), []));
}

#[test]
fn a_build_with_events_and_an_image_survives_the_first_disk_beside_a_full_one() {
    if !has_bazel() {
        return;
    }
    let network = Network::new(1);
    let bazel = Bazel { directory: tempfile::tempdir().unwrap(), host: network.client() };
    let directory = bazel.directory.path();
    create_workspace(&directory.join("workspace"), 9);
    image::create_with_programs(&directory.join("image"), &["bash", "cat", "sleep"]);
    let disks = [(); 3].map(|()| Ext4Mount::new("256M", "8192"));
    let first = &disks[0].directory;
    bazel.host.run(async || {
        let registry = Registry::start();
        registry.add_image("1", &[tar(&directory.join("image"), &["."])]);
        let settings = [
            ("STORE__DISKS", &*format!("{},{}", disks[1].path(), disks[2].path())),
            ("SANDBOX__IMAGE_REGISTRIES", &allow(&registry)),
            ("EXECUTION__SLOTS", "4"),
            TOOLCHAIN_LINKS,
            ("EXECUTION__CPUS_MAX", "4"),
        ];
        let node = Node::start_with(first, &settings);
        disks[1].fill();
        let mut build = self::bazel(directory, &["build", "--config=execute", "//many/..."]);
        let services = ["remote_executor", "bes_backend"];
        build.args(services.map(|flag| format!("--{flag}=grpc://{}", node.address())));
        let image = tagged(&registry, "1");
        build.arg(format!("--remote_default_exec_properties=container-image={image}"));
        // Bazel's default. It uploads the lost inputs again.
        build.args(["--remote_retries=5", "--noremote_accept_cached"]);
        let mut build = build.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
        let outputs =
            || fs::read_dir(directory.join("workspace/bazel-bin/many")).map_or(0, Iterator::count);
        eventually("an action has ended", async || outputs() > 0).await;
        disks[0].destroy();
        eventually("the disk is retired", async || node.log().contains("out of service")).await;
        disks[0].unmount();
        assert!(build.try_wait().unwrap().is_none(), "the build still runs");
        eventually("the mount point is refused", async || node.log().contains("mount its disk"))
            .await;
        assert_eq!(fs::read_dir(first).unwrap().count(), 0);
        disks[0].mount_new_disk();
        assert_built(directory, &build.wait_with_output().unwrap(), "remote", &node);
        eventually("the new disk serves", async || node.log().contains("is in service")).await;
        assert!(disks[2].directory.join("invocations").read_dir().unwrap().count() > 0);
    });
}
