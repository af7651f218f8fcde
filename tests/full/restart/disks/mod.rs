//! A node with several disks on loop devices, which are added, drained, missing or restored.

mod actions;
mod failures;

use crate::restart::{blob, output_of, set_output};
use bytes::Bytes;
use proto::reapi::Digest;
use ringforge_tests::{
    Node,
    action::{InputTree, Job},
    binary,
    client::{Client, digest},
    cluster::try_execute,
    command, eventually,
    ext4_mount::Ext4Mount,
    free_address, free_port, http, random_bytes, require_root,
};
use serde_json::Value;
use std::{
    fs,
    io::{BufRead, BufReader},
    os::unix::fs::{MetadataExt, PermissionsExt},
    path::PathBuf,
    process::{Command, Stdio},
};
use tempfile::TempDir;

const RESULTS: usize = 100;

/// The first disk is a plain directory, which also has the node's log beside it.
struct Machine {
    directory: TempDir,
    disks: Vec<Ext4Mount>,
    metrics: String,
}

impl Machine {
    fn new(further_disks: usize) -> Self {
        let disks = (0..further_disks).map(|_| Ext4Mount::new("256M", "8192")).collect();
        Self { directory: tempfile::tempdir().unwrap(), disks, metrics: free_address() }
    }

    fn data(&self) -> PathBuf {
        self.directory.path().join("data")
    }

    fn file(&self) -> PathBuf {
        self.directory.path().join("node.yaml")
    }

    fn all_paths(&self) -> Vec<String> {
        self.disks.iter().map(Ext4Mount::path).collect()
    }

    fn configure(&self, disks: &[String]) {
        let text = format!(
            "store: {{disks: {disks:?}, bytes_max: 128MiB, segment_bytes: 1MiB, \
             free_bytes_min: 0}}\n\
             server: {{stall_timeout: 5s}}\nexecution: {{slots: 4}}\nmetrics: {{listen: '{}'}}\n",
            self.metrics
        );
        fs::write(self.file(), text).unwrap();
    }

    fn start(&self, disks: &[String]) -> (Node, Client) {
        self.configure(disks);
        fs::create_dir_all(self.data()).unwrap();
        fs::write(self.data().join(".ismount"), "").unwrap();
        let node = Node::start_with_config(&self.data(), &self.file());
        let client = Client::connect_lazy(&node.address());
        (node, client)
    }

    fn reload(&self, node: &Node, disks: &[String]) {
        self.configure(disks);
        node.signal("HUP");
    }

    async fn get(&self, path: &str) -> http::Response {
        http::request(&self.metrics, &format!("GET {path}"), &[], b"").await.unwrap()
    }

    async fn wait_for_states(&self, states: &[&str]) {
        eventually(&format!("the disks are {states:?}"), async || {
            let json: Value = serde_json::from_slice(&self.get("/debug/cores").await.body).unwrap();
            let disks = json["store"]["disks"].as_array().unwrap().iter();
            disks.map(|disk| disk["state"].as_str().unwrap()).eq(states.iter().copied())
        })
        .await;
    }

    /// Runs a command of the program with the node's settings.
    fn run(&self, arguments: &[&str]) -> (bool, String) {
        let mut command = Command::new(binary());
        let output = command
            .args(arguments)
            .arg("--config")
            .arg(self.file())
            .arg("--data")
            .arg(self.data())
            .output()
            .unwrap();
        (
            output.status.success(),
            String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned(),
        )
    }
}

/// Stores 200 small and large blobs.
async fn fill(client: &Client, name: &str) -> Vec<Digest> {
    let mut digests = Vec::new();
    for number in 0..100 {
        let sizes = [20_000, 100_000].into_iter();
        digests.extend(client.put(sizes.map(|size| blob(&format!("{name} {number}"), size))).await);
    }
    digests
}

fn action(number: usize) -> Digest {
    digest(format!("action {number}").as_bytes())
}

/// Gives all actions the same output.
async fn put_results(client: &Client, output: &'static str) -> Digest {
    let output = client.put([Bytes::from(output)]).await.remove(0);
    for number in 0..RESULTS {
        set_output(client, &action(number), &output).await.unwrap();
    }
    output
}

/// The number of hits, all of which have to name this output.
async fn count_hits(client: &Client, output: &'static str) -> usize {
    client.put(["old", "new"].map(Bytes::from)).await;
    let mut hits = 0;
    for number in 0..RESULTS {
        match output_of(client, &action(number)).await {
            Ok(found) => assert_eq!(found, digest(output.as_bytes()), "action {number}"),
            Err(status) if status.code() == tonic::Code::NotFound => continue,
            Err(status) => panic!("{status:?}"),
        }
        hits += 1;
    }
    hits
}

/// The number of missing blobs. All others have to be readable.
async fn count_missing(client: &Client, digests: &[Digest]) -> usize {
    let missing = client.find_missing(digests.to_vec()).await.unwrap();
    for wanted in digests.iter().filter(|wanted| !missing.contains(wanted)) {
        assert_eq!(digest(&client.read(wanted).await.unwrap()), *wanted);
    }
    missing.len()
}

/// Runs actions on all workers. Each reads large inputs, which are on all disks.
async fn run_actions(client: &Client, name: &str) -> Vec<Digest> {
    let inputs: Vec<Bytes> =
        (0..16).map(|at| random_bytes(&format!("{name} {at}"), 200_000)).collect();
    let mut tree = InputTree::new();
    for (at, input) in inputs.iter().enumerate() {
        client.put([input.clone()]).await;
        tree = tree.file(&format!("in-{at:02}"), input.clone());
    }
    let run = async |number: usize| {
        let job =
            Job::shell(&format!("(cat in-*; echo {number}) > out; sleep 0.2")).inputs(tree.clone());
        let output = client
            .expect_success(&job.outputs(&["out"]))
            .await
            .output_files
            .remove(0)
            .digest
            .unwrap();
        assert_eq!(output, digest(&[inputs.concat(), format!("{number}\n").into_bytes()].concat()));
        output
    };
    futures_util::future::join_all((0..4).map(run)).await
}

#[tokio::test]
async fn disks_are_added_and_drained_without_losing_anything() {
    require_root!();
    let machine = Machine::new(2);
    let (paths, (node, client)) = (machine.all_paths(), machine.start(&[]));
    let mut blobs = fill(&client, "first").await;
    put_results(&client, "new").await;
    machine.reload(&node, &paths);
    machine.wait_for_states(&["serving"; 3]).await;
    blobs.extend(fill(&client, "second").await);
    blobs.extend(run_actions(&client, "second").await);
    // The first disk is drained by its setting, and the third by its removal.
    let drained = [format!("{}=drain", machine.data().display()), paths[0].clone()];
    machine.reload(&node, &drained);
    blobs.extend(run_actions(&client, "third").await);
    machine.wait_for_states(&["drained", "serving"]).await;
    machine.disks[1].destroy();
    assert_eq!(
        (count_missing(&client, &blobs).await, count_hits(&client, "new").await),
        (0, RESULTS)
    );
    run_actions(&client, "fourth").await;
    node.kill();
    let (_node, client) = machine.start(&drained);
    assert_eq!(
        (count_missing(&client, &blobs).await, count_hits(&client, "new").await),
        (0, RESULTS)
    );
}

#[tokio::test]
async fn a_snapshot_of_a_disk_brings_back_no_replaced_result() {
    require_root!();
    let machine = Machine::new(2);
    let (disk, snapshot) = (machine.disks[0].path(), machine.directory.path().join("snapshot"));
    let copy = |script: &str| {
        let status = Command::new("sh").args(["-ec", script, &disk]).arg(&snapshot).status();
        assert!(status.unwrap().success());
    };
    for (output, script) in [("old", "cp -a $0 $1"), ("new", "rm -r $0/*; cp -a $1/. $0")] {
        let (node, client) = machine.start(&machine.all_paths());
        put_results(&client, output).await;
        assert!(node.stop().success());
        copy(script);
    }
    for _ in 0..2 {
        let (_node, client) = machine.start(&machine.all_paths());
        assert!((50..=85).contains(&count_hits(&client, "new").await));
    }
}

#[tokio::test]
async fn a_label_from_just_before_a_stop_marks_its_disk_as_a_snapshot() {
    require_root!();
    let machine = Machine::new(2);
    let (node, client) = machine.start(&machine.all_paths());
    put_results(&client, "old").await;
    let label = machine.disks[0].directory.join("DISK");
    let snapshot = fs::read(&label).unwrap();
    assert!(node.stop().success());
    fs::write(&label, snapshot).unwrap();
    let (node, _) = machine.start(&machine.all_paths());
    assert!(node.log().contains("it is an older copy"), "{}", node.log());
}

#[tokio::test]
async fn a_start_with_one_disk_of_each_of_two_stores_is_refused_and_loses_nothing() {
    require_root!();
    let machines = [Machine::new(1), Machine::new(1), Machine::new(0)];
    for machine in &machines {
        let (node, client) = machine.start(&machine.all_paths());
        put_results(&client, "new").await;
        assert!(node.stop().success());
    }
    // Otherwise a start would find the disks that are missing from its list.
    let hidden = machines[0].data().with_extension("hidden");
    fs::rename(machines[0].data(), &hidden).unwrap();
    machines[1].disks[0].unmount();
    for machine in &machines[1..] {
        let settings = [("STORE__DISKS", &*machines[0].disks[0].path())];
        let refused = command(&machine.data(), free_port(), &settings).output().unwrap();
        assert!(
            String::from_utf8_lossy(&refused.stderr).contains("different stores"),
            "{refused:?}"
        );
    }
    fs::rename(hidden, machines[0].data()).unwrap();
    machines[1].disks[0].mount();
    for machine in &machines {
        let (_node, client) = machine.start(&machine.all_paths());
        assert_eq!(count_hits(&client, "new").await, RESULTS);
    }
}

#[tokio::test]
async fn a_late_mount_and_a_forgotten_disk_cost_nothing() {
    require_root!();
    let (first, second) = (Ext4Mount::new("64M", "4096"), Ext4Mount::new("64M", "4096"));
    let settings = [
        ("STORE__DISKS", &*second.path()),
        ("STORE__BYTES_MAX", "12MiB"),
        ("STORE__SEGMENT_BYTES", "1MiB"),
        ("SERVER__STALL_TIMEOUT", "60s"),
    ];
    let node = Node::start_with(&first.directory, &settings);
    let blobs = fill(&node.client().await, "first").await;
    put_results(&node.client().await, "new").await;
    assert!(node.stop().success());
    second.unmount();
    let port = free_port();
    let mut late = command(&first.directory, port, &settings);
    let mut late = late.stderr(Stdio::piped()).spawn().unwrap();
    let mut log = BufReader::new(late.stderr.take().unwrap()).lines().map_while(Result::ok);
    assert!(log.any(|line| line.contains("waiting for disks")));
    second.mount();
    let client = Client::connect_lazy(&format!("127.0.0.1:{port}"));
    let has_started = async || client.find_missing(blobs.clone()).await.is_ok();
    eventually("the node has started", has_started).await;
    late.kill().and_then(|()| late.wait()).unwrap();
    let node = Node::start_with(&first.directory, &settings[1..]);
    assert!(node.log().contains("list it again"), "{}", node.log());
    let client = node.client().await;
    assert_eq!(count_missing(&client, &blobs).await, 0);
    assert_eq!(count_hits(&client, "new").await, RESULTS);
}

#[test]
fn check_refuses_one_disk_under_two_paths() {
    let machine = Machine::new(0);
    let alias = machine.directory.path().join("alias");
    fs::create_dir(machine.data()).unwrap();
    std::os::unix::fs::symlink(machine.data(), &alias).unwrap();
    machine.configure(&[alias.display().to_string()]);
    let (is_valid, report) = machine.run(&["check"]);
    assert!(!is_valid && report.contains("are the same disk"), "{report}");
}
