//! A node with several disks on loop devices, which fail, hang, are drained and are replaced.

mod actions;

use crate::restart::{blob, output_of, set_output};
use bytes::Bytes;
use futures_util::{FutureExt, StreamExt, stream};
use proto::{
    bytestream::{QueryWriteStatusRequest, WriteRequest},
    reapi::Digest,
};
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
async fn a_destroyed_disk_costs_only_its_share_and_is_replaced_while_the_node_runs() {
    require_root!();
    let machine = Machine::new(3);
    let (node, client) = machine.start(&machine.all_paths());
    let blobs = fill(&client, "first").await;
    put_results(&client, "old").await;
    run_actions(&client, "first").await;
    machine.disks[1].destroy();
    machine.wait_for_states(&["serving", "serving", "failed", "serving"]).await;
    assert!((30..=70).contains(&count_missing(&client, &blobs).await));
    assert!((60..=90).contains(&count_hits(&client, "old").await));
    assert_eq!(machine.get("/readyz").await.status, 200);
    let failed =
        format!("ringforge_disk_state{{disk=\"{}\",state=\"failed\"}} 1", machine.disks[1].path());
    assert!(String::from_utf8(machine.get("/metrics").await.body).unwrap().contains(&failed));
    put_results(&client, "new").await;
    run_actions(&client, "second").await;

    machine.disks[1].unmount();
    eventually("the empty mount point is refused", async || node.log().contains("mount its disk"))
        .await;
    assert_eq!(fs::read_dir(&machine.disks[1].directory).unwrap().count(), 0);
    machine.disks[1].mount_new_disk();
    machine.wait_for_states(&["serving"; 4]).await;
    let blobs = fill(&client, "third").await;
    run_actions(&client, "third").await;
    assert!(node.stop().success());
    let (_node, client) = machine.start(&machine.all_paths());
    assert_eq!(
        (count_missing(&client, &blobs).await, count_hits(&client, "new").await),
        (0, RESULTS)
    );
}

#[tokio::test]
async fn results_are_accepted_between_the_failure_of_a_disk_and_its_retirement() {
    require_root!();
    let mut machine = Machine::new(3);
    let (node, client) = machine.start(&machine.all_paths());
    put_results(&client, "old").await;
    // That time is short, so the writes must not pause.
    let disk = machine.disks.remove(1);
    let destruction = std::thread::spawn(move || {
        disk.destroy();
        disk
    });
    eventually("the disk is retired", async || {
        for number in 0..RESULTS {
            set_output(&client, &action(number), &digest(b"")).await.unwrap();
        }
        node.log().contains("the disk is out of service")
    })
    .await;
    machine.disks.push(destruction.join().unwrap());
}

#[tokio::test]
async fn a_disk_that_returns_brings_its_blobs_and_no_replaced_result() {
    require_root!();
    let machine = Machine::new(2);
    let (node, client) = machine.start(&machine.all_paths());
    let blobs = fill(&client, "first").await;
    put_results(&client, "old").await;
    assert!(node.stop().success());
    machine.disks.iter().for_each(Ext4Mount::unmount);
    let mut start = command(&machine.data(), free_port(), &[]);
    let refused = start.arg("--config").arg(machine.file()).output().unwrap();
    assert!(String::from_utf8_lossy(&refused.stderr).contains("fewer than half"), "{refused:?}");
    machine.disks[0].mount();
    let (is_healthy, report) = machine.run(&["doctor"]);
    assert!(!is_healthy && report.contains("mount its disk"), "{report}");
    let (has_compacted, report) = machine.run(&["store", "compact"]);
    assert!(!has_compacted && report.contains("needs all disks"), "{report}");

    let (node, client) = machine.start(&machine.all_paths());
    assert!(count_missing(&client, &blobs).await > 0);
    put_results(&client, "new").await;
    machine.disks[1].mount();
    machine.wait_for_states(&["serving"; 3]).await;
    assert_eq!(
        (count_missing(&client, &blobs).await, count_hits(&client, "new").await),
        (0, RESULTS)
    );
    assert!(node.stop().success());
    let (is_read, report) = machine.run(&["store", "stat", "--json"]);
    let stat: Value = serde_json::from_str(&report).unwrap();
    assert!(is_read && stat["results"] == RESULTS && stat["disks"][2]["blobs"] != 0, "{report}");
    assert!(machine.run(&["store", "verify"]).0 && machine.run(&["store", "compact"]).0);
    let (_node, client) = machine.start(&machine.all_paths());
    assert_eq!(
        (count_missing(&client, &blobs).await, count_hits(&client, "new").await),
        (0, RESULTS)
    );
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
async fn writes_wait_while_all_disks_pause() {
    require_root!();
    let machine = Machine::new(2);
    let settings = [
        ("STORE__DISKS", &*machine.disks[1].path()),
        ("METRICS__LISTEN", &machine.metrics),
        ("CPUS__SHARDS", "1"),
        ("LIMITS__IN_FLIGHT_MAX", "4"),
    ];
    let node = Node::start_with(&machine.disks[0].directory, &settings);
    let client = node.client().await;
    machine.disks.iter().for_each(|disk| disk.set_frozen(true));
    let address = node.address();
    let writes = tokio::spawn(async move {
        let client = Client::connect(&address).await;
        let writes = (0..100).map(|number| client.put([blob(&number.to_string(), 1000)]));
        futures_util::future::join_all(writes).await.concat()
    });
    eventually("most writes are queued", async || {
        let metrics = String::from_utf8(machine.get("/metrics").await.body).unwrap();
        let mut lines = metrics.lines();
        let queued = lines.find_map(|line| line.strip_prefix("ringforge_core_inbox{core=\"0\"} "));
        writes.is_finished() || queued.is_some_and(|queued| queued.parse::<u32>().unwrap() > 50)
    })
    .await;
    machine.disks.iter().for_each(|disk| disk.set_frozen(false));
    assert_eq!(count_missing(&client, &writes.await.unwrap()).await, 0);
}

#[tokio::test]
async fn results_outlast_a_pause_of_most_disks() {
    require_root!();
    let machine = Machine::new(3);
    let (_node, client) = machine.start(&machine.all_paths());
    put_results(&client, "new").await;
    machine.disks.iter().for_each(|disk| disk.set_frozen(true));
    machine.wait_for_states(&["serving", "stalled", "stalled", "stalled"]).await;
    machine.disks.iter().for_each(|disk| disk.set_frozen(false));
    machine.wait_for_states(&["serving"; 4]).await;
    assert_eq!(count_hits(&client, "new").await, RESULTS);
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
async fn open_uploads_outlast_a_disk_that_fills_up() {
    require_root!();
    let machine = Machine::new(1);
    let (_node, client) = machine.start(&machine.all_paths());
    let mut uploads = Vec::new();
    // A record, a file in the page cache and direct I/O, each before and after the first bytes.
    for number in 0..48 {
        let content = blob(&format!("open {number}"), [60_000, 400_000, 2_200_000][number % 3]);
        let name = format!("uploads/u/blobs/{}/{}", digest(&content).hash, content.len());
        let sent = [0, 20_000][number / 24];
        let [first, rest] = [0..sent, sent..content.len()].map(|range| WriteRequest {
            resource_name: name.clone(),
            write_offset: range.start as i64,
            finish_write: range.end == content.len(),
            data: content.slice(range),
        });
        let (resume, resumed) = tokio::sync::oneshot::channel::<()>();
        let messages = stream::iter([first]).chain(resumed.map(|_| rest).into_stream());
        let mut bytes = client.byte_stream.clone();
        let written = tokio::spawn(async move { bytes.write(messages).await });
        let query = QueryWriteStatusRequest { resource_name: name };
        let is_open =
            async || client.byte_stream.clone().query_write_status(query.clone()).await.is_ok();
        eventually("the upload is open", is_open).await;
        uploads.push((content, resume, written));
    }
    machine.disks[0].fill();
    for (content, resume, written) in uploads {
        drop(resume);
        written.await.unwrap().unwrap();
        assert!(client.read(&digest(&content)).await.unwrap() == content);
    }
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
async fn a_hung_disk_leaves_service_and_returns() {
    require_root!();
    let machine = Machine::new(2);
    let (_node, client) = machine.start(&machine.all_paths());
    let mut blobs = fill(&client, "first").await;
    machine.disks[0].set_frozen(true);
    // One of these writes hangs in a kernel worker. Some of the next segments share its queue.
    for number in 0..100 {
        blobs.extend(client.put([blob(&format!("small {number}"), 10_000)]).await);
    }
    machine.wait_for_states(&["serving", "failed", "serving"]).await;
    for batch in 0..50 {
        client.put((0..50).map(|number| blob(&format!("{batch} {number}"), 60_000))).await;
    }
    blobs.extend(fill(&client, "second").await);
    put_results(&client, "new").await;
    run_actions(&client, "second").await;
    assert_eq!(machine.get("/readyz").await.status, 200);
    machine.disks[0].set_frozen(false);
    machine.wait_for_states(&["serving"; 3]).await;
    assert_eq!(
        (count_missing(&client, &blobs).await, count_hits(&client, "new").await),
        (0, RESULTS)
    );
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
