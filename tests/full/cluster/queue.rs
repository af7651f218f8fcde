//! Tests of the cluster's queue: pools behind one address, one order, one run of each action, the
//! loss of the queue's owner, executors that stall or can't fetch an image, and draining.

use crate::{cluster::shared_cache::settings, executor::image_registry::layers};
use proto::reapi::{ExecuteRequest, ExecutionPolicy, execution_stage::Value as Stage};
use ringforge_tests::{
    action::Job,
    binary,
    client::{Client, ExecutionStream},
    cluster::{
        Cluster, OccupiedSlot, assert_succeeded, current_worker, execute_with_retries,
        wait_for_workers, worker_of,
    },
    eventually, free_address,
    network::Network,
    pause_point::{NETWORK, PausePoint},
    proxy::{Fault, FaultProxy},
    registry::Registry,
    require_root, until,
};
use serde_json::Value;
use std::{
    process::Command,
    time::{Duration, SystemTime},
};
use tonic::Code;

const FRONTEND: (&str, &str) = ("CLUSTER__ROLE", "frontend");

fn prepare(nodes: &[&[(&str, &str)]]) -> Cluster {
    Cluster::prepare(u8::try_from(nodes.len()).unwrap(), |i| {
        let settings = nodes[usize::from(i) - 1].iter().chain([&NETWORK]);
        settings.map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
    })
}

/// Starts the nodes in order, so that the first owns the queue.
async fn start(nodes: &[&[(&str, &str)]]) -> Cluster {
    let mut cluster = prepare(nodes);
    (1..=nodes.len()).for_each(|i| cluster.restart(i));
    for i in 1..=nodes.len() {
        eventually("all nodes report to the first", async || {
            let view = view(&cluster, i);
            let knows_all = view["members"].as_array().unwrap().len() == nodes.len();
            knows_all && view["queue"]["owner"] == "n1" && view["queue"]["settled"] == true
        })
        .await;
    }
    cluster
}

/// Runs a command against a node. Returns whether it succeeded, and all that it printed.
fn command(cluster: &Cluster, i: usize, arguments: &[&str]) -> (bool, String) {
    let mut command = Command::new(binary());
    let output = command.args(arguments).args(["--node", &cluster.node(i).address()]).output();
    let output = output.unwrap();
    (output.status.success(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}

fn view(cluster: &Cluster, i: usize) -> Value {
    serde_json::from_str(&command(cluster, i, &["cluster", "--json"]).1).unwrap()
}

async fn wait_for_pool(cluster: &Cluster, i: usize, metric: &str, pool: &str, value: usize) {
    let name = format!("ringforge_pool_{metric}{{pool=\"{pool}\"}} ");
    eventually(&format!("{name} is {value}"), async || cluster.metric(i, &name) == Some(value))
        .await;
}

async fn submit(client: &Client, job: &Job, priority: i32) -> ExecutionStream {
    client.put(job.blobs()).await;
    let execution_policy = Some(ExecutionPolicy { priority });
    client.start(ExecuteRequest { execution_policy, ..job.request() }).await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pool_scales_from_zero_behind_a_node_that_runs_nothing() {
    require_root!();
    let gpu = [
        ("CLUSTER__ROLE", "executor"),
        ("EXECUTION__PLATFORM", "pool=gpu"),
        ("EXECUTION__POOL_ONLY", "true"),
    ];
    let storage = [("CLUSTER__ROLE", "storage"), ("CLUSTER__POOLS", "gpu")];
    let mut cluster = prepare(&[&storage, &gpu]);
    cluster.restart(1);
    let client = cluster.client(1);
    let waiting = submit(&client, &Job::shell("true").platform(&[("Pool", "gpu")]), 0).await;
    wait_for_pool(&cluster, 1, "demand", "gpu", 1).await;
    let (_, table) = command(&cluster, 1, &["cluster"]);
    assert!(table.contains("1 queued in gpu with Pool=gpu"), "{table}");
    assert!(table.contains("no node that can run it is available"), "{table}");
    cluster.restart(2);
    assert_eq!(worker_of(assert_succeeded(&waiting.finish().await.unwrap())), "n2");
    wait_for_pool(&cluster, 2, "slots", "gpu", 1).await;
    for (properties, code, text) in [
        (&[][..], Code::FailedPrecondition, "execution.pool_only"),
        (&[("pool", "mac")], Code::FailedPrecondition, "pool=gpu"),
        (&[("pool", "gpu"), ("memory", "900TiB")], Code::FailedPrecondition, "the limit is"),
        (&[("pool", "gpu"), ("memory", "lots")], Code::InvalidArgument, "not a size"),
        (&[("pool", "gpu"), ("writable-inputs", "x")], Code::InvalidArgument, "neither true"),
    ] {
        let refused = client.expect_failure(&Job::shell("true").platform(properties)).await;
        assert_eq!(refused.code, code as i32, "{refused:?}");
        assert!(refused.message.contains(text), "{refused:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_free_slot_takes_the_most_urgent_action_of_any_node() {
    require_root!();
    let cluster = start(&[&[FRONTEND], &[], &[FRONTEND]]).await;
    let occupied = OccupiedSlot::of(&cluster.client(2)).await;
    let (pause_point, mut executions) = (PausePoint::new(), Vec::new());
    for (node, priority) in [(2, 3), (1, 2), (3, 1)] {
        executions.push(submit(&cluster.client(node), &pause_point.shell("true"), priority).await);
    }
    wait_for_pool(&cluster, 1, "queued", "default", 3).await;
    occupied.release().await;
    while let Some(mut execution) = executions.pop() {
        // With one slot, another action that started first would pause for ever.
        execution.wait_for_stage(Stage::Executing).await;
        pause_point.resume();
        assert_succeeded(&execution.finish().await.unwrap());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_action_runs_once_for_all_nodes_and_outlives_the_queues_owner() {
    require_root!();
    let patient = ("EXECUTION__ABANDON_AFTER", "1h");
    let mut cluster = start(&[&[FRONTEND], &[patient], &[patient]]).await;
    let pause_point = PausePoint::new();
    let job = pause_point.shell("cat /proc/sys/kernel/random/uuid > out").outputs(&["out"]);
    let mut first = submit(&cluster.client(1), &job, 0).await;
    first.wait_for_stage(Stage::Executing).await;
    let executor = current_worker(&first);
    let other = if executor == "n2" { 3 } else { 2 };
    cluster.kill(1);
    eventually("the next node has taken over, and knows the run", async || {
        let queue = view(&cluster, other)["queue"].take();
        queue["owner"] == "n2" && queue["pools"][0]["running"] == 1
    })
    .await;
    let mut retries = Vec::new();
    for node in [2, 3] {
        let mut retry = submit(&cluster.client(node), &job, 0).await;
        retry.wait_for_stage(Stage::Executing).await;
        assert_eq!(current_worker(&retry), executor, "although n{other} is idle");
        retries.push(retry);
    }
    pause_point.resume();
    let mut outputs = Vec::new();
    for retry in retries {
        outputs.push(
            assert_succeeded(&retry.finish().await.unwrap()).result.clone().unwrap().output_files,
        );
    }
    assert_eq!(outputs[0], outputs[1]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn actions_start_while_the_queues_owner_is_frozen() {
    require_root!();
    let cluster = start(&[&[FRONTEND], &[FRONTEND], &[]]).await;
    cluster.node(1).signal("STOP");
    let response = cluster.client(2).run(&Job::shell("true")).await;
    cluster.node(1).signal("CONT");
    assert_eq!(worker_of(assert_succeeded(&response)), "n3");
    eventually("n1 owns the queue again", async || view(&cluster, 3)["queue"]["owner"] == "n1")
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slow_owner_gives_up_the_queue_and_doctor_names_it() {
    let endpoint = free_address();
    let fast = [FRONTEND, ("CLUSTER__POOLS", "default")];
    let slow = [&fast[..], &[("CLUSTER__ENDPOINT", &endpoint)]].concat();
    let mut cluster = prepare(&[&slow, &fast, &fast]);
    cluster.restart(1);
    let target = cluster.node(1).address().parse().unwrap();
    let proxy = FaultProxy::start_on(endpoint.parse().unwrap(), target);
    (2..=3).for_each(|i| cluster.restart(i));
    let wait_for_owner = async |owner: &str| {
        let has_owner = |i| view(&cluster, i)["queue"]["owner"] == owner;
        eventually(&format!("{owner} owns the queue"), async || (1..=3).all(has_owner)).await;
    };
    wait_for_owner("n1").await;
    proxy.set(Fault::Delay { latency: Duration::from_millis(400) });
    wait_for_owner("n2").await;
    let (_, findings) = command(&cluster, 2, &["doctor"]);
    assert!(findings.contains("n1 takes ") && !findings.contains("n3 takes "), "{findings}");
    proxy.set(Fault::None);
    wait_for_owner("n1").await;
}

#[test]
fn an_executor_that_has_never_reached_the_queues_owner_gets_actions() {
    require_root!();
    let network = Network::new(3);
    let role = |i| if i == 3 { "executor" } else { "storage" };
    let settings = |i| settings(&[("CLUSTER__ROLE", role(i)), ("CLUSTER__POOLS", "default")]);
    let mut cluster = Cluster::prepare_on_network(&network, 3, None, settings);
    network.cut_pair(1, 3);
    (1..=3).for_each(|i| cluster.restart_on_network(Some(&network), i));
    let response = network.client().run(async || {
        execute_with_retries(|| vec![cluster.node(2).address()], &Job::shell("true")).await
    });
    assert_eq!(worker_of(assert_succeeded(&response)), "n3");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_run_that_survives_a_stall_is_joined_and_its_wait_counts_from_the_call() {
    require_root!();
    let executor = [("EXECUTION__ABANDON_AFTER", "1h"), ("CLUSTER__RESOLVE_EVERY", "1s")];
    let cluster = start(&[&[FRONTEND], &executor]).await;
    let (client, pause_point) = (cluster.client(1), PausePoint::new());
    let occupied = OccupiedSlot::of(&client).await;
    let execution = submit(&client, &pause_point.shell("true"), 0).await;
    let submitted = SystemTime::now();
    wait_for_pool(&cluster, 1, "queued", "default", 1).await;
    let waited = submitted.elapsed().unwrap();
    occupied.release().await;
    // A second run would pause for ever.
    let paused = pause_point.wait();
    wait_for_pool(&cluster, 1, "queued", "default", 0).await;
    cluster.node(2).signal("STOP");
    wait_for_pool(&cluster, 1, "queued", "default", 1).await;
    cluster.node(2).signal("CONT");
    wait_for_pool(&cluster, 1, "queued", "default", 0).await;
    drop(paused);
    let response = execution.finish().await.unwrap();
    let times = assert_succeeded(&response).result.clone().unwrap().execution_metadata.unwrap();
    let [queued, started] = [times.queued_timestamp, times.worker_start_timestamp]
        .map(|time| SystemTime::try_from(time.unwrap()).unwrap());
    assert!(queued + waited <= started, "{waited:?}: {times:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_executor_that_waits_for_an_image_runs_other_actions_and_its_error_names_it() {
    require_root!();
    let registry = Registry::start();
    registry.add_image("1", &[b"never sent".to_vec()]);
    registry.hold_layers();
    let allowed = format!("{0}/team=http://{0}", registry.host());
    let cluster = start(&[&[FRONTEND], &[("SANDBOX__IMAGE_REGISTRIES", &allowed)]]).await;
    let client = cluster.client(1);
    let with_image = |tag| {
        let image = format!("docker://{}/team/image:{tag}", registry.host());
        Job::shell("true").platform(&[("container-image", &image)])
    };
    let refused = client.expect_failure(&with_image("absent")).await;
    assert!(refused.message.starts_with("n2: the image"), "{refused:?}");
    let _pulling = submit(&client, &with_image("1"), 0).await;
    assert_eq!(worker_of(assert_succeeded(&client.run(&Job::shell("true")).await)), "n2");
    let (_, table) = command(&cluster, 1, &["cluster"]);
    assert!(table.contains("n2 has not accepted such an action yet"), "{table}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_executor_pulls_the_recent_images_before_an_action_asks() {
    require_root!();
    let registry = Registry::start();
    registry.add_image("1", &layers());
    let allowed = format!("{0}/team=http://{0}", registry.host());
    let executor = [("SANDBOX__IMAGE_REGISTRIES", &*allowed)];
    let mut cluster = prepare(&[&[FRONTEND], &executor, &executor]);
    (1..=2).for_each(|i| cluster.restart(i));
    wait_for_workers(&cluster.client(1), 1).await;
    let image = format!("docker://{}/team/image:1", registry.host());
    let job = || Job::shell("true").platform(&[("container-image", &image)]);
    cluster.client(1).expect_success(&job()).await;
    cluster.restart(3);
    until("it has pulled the image", || cluster.node(3).log().contains("fetched an image"));
    cluster.stop(2);
    registry.fall_silent();
    assert_eq!(worker_of(assert_succeeded(&cluster.client(1).run(&job()).await)), "n3");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_drained_node_finishes_its_action_and_starts_none_until_it_is_resumed() {
    require_root!();
    let cluster = start(&[&[FRONTEND], &[]]).await;
    let (client, pause_point) = (cluster.client(1), PausePoint::new());
    let running = submit(&client, &pause_point.shell("true"), 0).await;
    let paused = pause_point.wait();
    let drained = |running| (true, format!("n2 is drained; running actions: {running}\n"));
    assert_eq!(command(&cluster, 1, &["drain", "n2"]), drained(1));
    let waiting = submit(&client, &Job::shell("true"), 0).await;
    drop(paused);
    assert_eq!(command(&cluster, 2, &["drain", "--wait"]), drained(0));
    assert_succeeded(&running.finish().await.unwrap());
    for (metric, value) in [("running", 0), ("slots", 0), ("queued", 1)] {
        wait_for_pool(&cluster, 1, metric, "default", value).await;
    }
    for (node, text) in [("n9", "has no node \"n9\""), ("n1", "does not execute actions")] {
        let (succeeded, printed) = command(&cluster, 2, &["drain", node]);
        assert!(!succeeded && printed.contains(text), "{printed}");
    }
    assert_eq!(
        command(&cluster, 1, &["drain", "n2", "--resume"]),
        (true, "n2 takes actions\n".into())
    );
    assert_succeeded(&waiting.finish().await.unwrap());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_without_executors_is_only_a_cache() {
    let cluster = Cluster::start(2, &[("EXECUTION__ENABLED", "false")]);
    for i in 1..=2 {
        eventually("Execute is not implemented", async || {
            let status = cluster.client(i).expect_failure(&Job::shell("true")).await;
            status.code == Code::Unimplemented as i32
        })
        .await;
    }
}
