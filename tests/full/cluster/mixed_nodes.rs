//! Tests of clusters whose nodes differ: without execution, with a full disk, paused, slow, or with
//! other platforms. Also of actions with large inputs and outputs, and of reconnecting clients.

use crate::cluster::{node_failures::ActionLoad, shared_cache::count_found_by};
use proto::{
    node::{ViewRequest, cluster_client::ClusterClient},
    reapi::{Platform, execution_stage::Value as Stage, platform::Property},
};
use ringforge_tests::{
    action::{InputTree, Job},
    client::digest,
    cluster::{
        Cluster, OccupiedSlot, Settings, assert_succeeded, current_worker, execute_all,
        expect_workers, start_on_peer, wait_for_workers, worker_of, workers_of,
    },
    eventually, image,
    pause_point::PausePoint,
    require_root,
};
use std::{collections::BTreeSet, time::Duration};

fn setting(key: &str, value: &str) -> Settings {
    vec![(key.to_owned(), value.to_owned())]
}

fn job() -> Job {
    Job::shell("sleep 0.2; echo x > out").outputs(&["out"])
}

fn jobs(count: usize) -> Vec<Job> {
    (0..count).map(|_| job()).collect()
}

fn set(of: &[&str]) -> BTreeSet<String> {
    of.iter().map(ToString::to_string).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_without_execution_gets_no_actions_but_owns_shared_blobs() {
    require_root!();
    let cluster = Cluster::start_each(3, |i| {
        let mut settings = setting("CLUSTER__SHARE", "true");
        if i == 3 {
            settings.extend(setting("EXECUTION__ENABLED", "false"));
        }
        settings
    });
    let client = cluster.client(1);
    wait_for_workers(&client, 2).await;
    expect_workers(&client, &["n1", "n2"], job).await;
    let cache = cluster.client(3);
    expect_workers(&cache, &["n1", "n2"], job).await;
    eventually("n3 owns one of the blobs", async || {
        let text = format!("{:?} in a cache", std::time::Instant::now());
        let blob = cache.put([text.into()]).await;
        client.find_missing(blob).await.unwrap().is_empty()
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_action_with_an_image_goes_only_to_nodes_that_have_it() {
    require_root!();
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path().join("image");
    image::create(&root);
    // The third node would find the results of the others.
    let apart = setting("CLUSTER__SHARE", "false");
    let image = setting("SANDBOX__IMAGES", &format!("tools={}", root.display()));
    let cluster = Cluster::start_each(3, |i| match i {
        3 => apart.clone(),
        _ => [&apart[..], &image].concat(),
    });
    let client = cluster.client(1);
    wait_for_workers(&client, 3).await;
    // The image has no `sleep`.
    let count = "i=0; while [ $i -lt 100000 ]; do i=$((i+1)); done; echo x > out";
    let job = || Job::shell(count).outputs(&["out"]);
    let job = || with_property(job(), "container-image", "docker://tools");
    expect_workers(&client, &["n1", "n2"], job).await;
    expect_workers(&cluster.client(3), &["n1", "n2"], job).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_keeps_its_cache_apart_gets_inputs_that_others_have() {
    require_root!();
    let cluster = Cluster::start_each(3, |i| match i {
        1 => setting("CLUSTER__COPIES", "1"),
        2 => [setting("CLUSTER__COPIES", "1"), setting("EXECUTION__ENABLED", "false")].concat(),
        _ => setting("CLUSTER__SHARE", "false"),
    });
    let (client, cache) = (cluster.client(1), cluster.client(2));
    wait_for_workers(&client, 2).await;
    // The second node is the only replica of some of these.
    let texts = (0..20).map(|number| (format!("f{number}"), format!("the input {number}")));
    let inputs = texts.fold(InputTree::new(), |tree, (name, text)| tree.file(&name, text));
    let job = Job::shell("cat f* > out").inputs(inputs).outputs(&["out"]);
    let blobs = cache.put(job.blobs()).await;
    eventually("the first node finds the inputs", async || {
        client.find_missing(blobs.clone()).await.unwrap().is_empty()
    })
    .await;
    // It does not know the replicas, so that the first node asks them for it.
    assert_eq!(count_found_by(&client, &blobs, "n3").await, blobs.len());
    assert!(count_found_by(&client, &blobs, "n2").await < blobs.len());
    let local = OccupiedSlot::of(&client).await;
    let response = client.execute(job.request()).await.unwrap();
    assert_eq!(worker_of(assert_succeeded(&response)), "n3");
    local.release().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn inputs_come_from_the_zone_of_the_node_that_runs_the_action() {
    require_root!();
    let cluster = Cluster::start_each(3, |i| match i {
        1 => setting("CLUSTER__ZONE", "east"),
        2 => [setting("CLUSTER__ZONE", "west"), setting("EXECUTION__ENABLED", "false")].concat(),
        _ => setting("CLUSTER__ZONE", "west"),
    });
    let client = cluster.client(1);
    wait_for_workers(&client, 2).await;
    cluster.wait_until_copied().await;
    let texts = (0..20).map(|number| (format!("f{number}"), format!("an input {number}")));
    let inputs = texts.fold(InputTree::new(), |tree, (name, text)| tree.file(&name, text));
    let job = Job::shell("cat f* > out").inputs(inputs).outputs(&["out"]);
    client.put(job.blobs()).await;
    cluster.wait_until_copied().await;
    // It reads what the second node has from there, and not from the node that sends the action.
    let fetched = "ringforge_tier_fetched_blobs_total{tier=\"home\"} ";
    let before = cluster.metric(3, fetched);
    let local = OccupiedSlot::of(&client).await;
    let response = client.execute(job.request()).await.unwrap();
    assert_eq!(worker_of(assert_succeeded(&response)), "n3");
    assert!(cluster.metric(3, fetched) > before, "{before:?}");
    local.release().await;
}

fn with_property(mut job: Job, name: &str, value: &str) -> Job {
    let property = Property { name: name.to_owned(), value: value.to_owned() };
    job.action.platform = Some(Platform { properties: vec![property] });
    job
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_action_runs_only_in_the_requested_pool() {
    require_root!();
    let pool = |i| if i == 3 { "pool=large" } else { "pool=small" };
    // The third node would find the results of the others.
    let apart = setting("CLUSTER__SHARE", "false");
    let cluster =
        Cluster::start_each(3, |i| [&apart[..], &setting("EXECUTION__PLATFORM", pool(i))].concat());
    let client = cluster.client(1);
    // Actions without a pool run on all nodes.
    wait_for_workers(&client, 3).await;
    let job = || with_property(job(), "pool", "small");
    expect_workers(&client, &["n1", "n2"], job).await;
    expect_workers(&cluster.client(3), &["n1", "n2"], job).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_with_a_full_disk_gets_no_actions() {
    require_root!();
    // No disk has so much free space, so the store accepts nothing.
    let cluster = Cluster::start_each(3, |i| {
        let mut settings = setting("CLUSTER__SHARE", "true");
        if i == 3 {
            settings.extend(setting("STORE__FREE_BYTES_MIN", "1000TiB"));
        }
        settings
    });
    let client = cluster.client(1);
    // It runs actions without outputs like the others.
    wait_for_workers(&client, 3).await;
    let workers = workers_of(&client, &jobs(12)).await;
    assert!(workers.is_subset(&set(&["n1", "n2"])), "{workers:?}");
    // After a failed write it reports no slots, so that the others forward nothing to it.
    eventually("n3 reports no slots", async || {
        workers_of(&client, &jobs(12)).await;
        let mut view = ClusterClient::new(client.channel.clone());
        let view = view.view(ViewRequest {}).await.unwrap().into_inner();
        let full = view.members.into_iter().find(|member| member.node_id == "n3");
        full.and_then(|member| member.state).is_some_and(|state| state.slots == 0)
    })
    .await;
    // The actions of its own clients run elsewhere, and it passes on the outputs.
    let client = cluster.client(3);
    for response in execute_all(&client, &jobs(6)).await {
        let response = response.unwrap();
        assert_ne!(worker_of(assert_succeeded(&response)), "n3");
        let out = response.result.unwrap().output_files[0].digest.clone().unwrap();
        assert_eq!(client.read(&out).await.unwrap(), "x\n");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_paused_node_is_replaced_until_it_resumes() {
    require_root!();
    let cluster = Cluster::start(3, &[]);
    let client = cluster.client(1);
    wait_for_workers(&client, 3).await;
    let load = ActionLoad::start_at(&client);
    cluster.wait_until_runs_action(2).await;
    cluster.node(2).signal("STOP");
    load.stop().await;
    cluster.node(2).signal("CONT");
    cluster.wait_for_all_workers().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slow_node_does_not_delay_the_others() {
    require_root!();
    let cluster = Cluster::start(3, &[]);
    let client = cluster.client(1);
    wait_for_workers(&client, 3).await;
    // It runs a tenth of the time, which is enough not to be taken for dead.
    let slow = async {
        loop {
            cluster.node(2).signal("STOP");
            tokio::time::sleep(Duration::from_millis(90)).await;
            cluster.node(2).signal("CONT");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    let work = async {
        let mut slots = Vec::new();
        for _ in 0..3 {
            slots.push(OccupiedSlot::of(&client).await);
        }
        let on_slow_node = slots.iter().position(|slot| current_worker(&slot.action) == "n2");
        let on_slow_node = slots.remove(on_slow_node.unwrap());
        for slot in slots {
            slot.release().await;
        }
        // The slow node never finishes its action, so a job that waited for it would never end.
        let workers = workers_of(&client, &jobs(12)).await;
        assert!(workers.is_subset(&set(&["n1", "n3"])), "{workers:?}");
        on_slow_node.release().await;
        for response in execute_all(&client, &jobs(12)).await {
            assert_succeeded(&response.unwrap());
        }
    };
    tokio::select! {
        () = work => {}
        () = slow => unreachable!("the loop does not end"),
    }
    cluster.node(2).signal("CONT");
    cluster.wait_for_all_workers().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_action_runs_again_if_its_peer_dies_before_its_outputs_are_fetched() {
    require_root!();
    let mut cluster = Cluster::start(2, &[]);
    let client = cluster.client(1);
    wait_for_workers(&client, 2).await;
    let script = "for n in 1 2 3 4 5 6; do head -c 20000000 /dev/zero | tr '\\0' $n > out$n; done";
    let outs = ["out1", "out2", "out3", "out4", "out5", "out6"];
    let job = Job::shell(script).outputs(&outs);
    let (local, forwarded) = start_on_peer(&client, &job).await;
    assert_eq!(current_worker(&forwarded), "n2");
    // The outputs are fetched after the process has exited.
    eventually("the process of the action has exited", async || !cluster.runs_action(2)).await;
    cluster.kill(2);
    local.release().await;
    let response = forwarded.finish().await.unwrap();
    let result = assert_succeeded(&response).result.clone().unwrap();
    assert_eq!(result.output_files.len(), outs.len());
    for file in result.output_files {
        let blob = client.read(file.digest.as_ref().unwrap()).await.unwrap();
        assert_eq!(blob.len(), 20_000_000);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_nodes_can_accept_and_forward_actions_at_once() {
    require_root!();
    let cluster = Cluster::start(3, &[]);
    cluster.wait_for_all_workers().await;
    let clients = [1, 2, 3].map(|i| cluster.client(i));
    let work = || (0..30).map(|_| Job::shell("echo x > out").outputs(&["out"])).collect();
    let works: [Vec<Job>; 3] = [work(), work(), work()];
    let executions = clients.iter().zip(&works).map(|(client, jobs)| execute_all(client, jobs));
    for response in futures_util::future::join_all(executions).await.into_iter().flatten() {
        assert_succeeded(&response.unwrap());
    }
    // The same actions at all nodes at once.
    let same: Vec<Job> = jobs(6);
    let executions = clients.iter().map(|client| execute_all(client, &same));
    for response in futures_util::future::join_all(executions).await.into_iter().flatten() {
        assert_succeeded(&response.unwrap());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forwarded_actions_keep_their_instance() {
    require_root!();
    let cluster = Cluster::start(2, &[("SERVER__INSTANCES", "one,two/parts")]);
    let client = cluster.client(1);
    let job = |seconds: &str| {
        let inputs = InputTree::new().file("in", format!("{seconds} of an instance"));
        Job::new(&["/bin/sh", "-ec", &format!("sleep {seconds}; cp in out")])
            .inputs(inputs)
            .outputs(&["out"])
    };
    for instance in ["one", "two/parts"] {
        eventually("both nodes run actions of this instance", async || {
            let jobs: Vec<Job> = ["0.3", "0.2", "0.1"].map(job).into();
            let sent = jobs.iter().map(async |job| {
                put(&client, instance, job).await;
                let mut request = job.request();
                request.instance_name = instance.to_owned();
                client.execute(request).await.unwrap()
            });
            let responses = futures_util::future::join_all(sent).await;
            let workers: BTreeSet<String> =
                responses.iter().map(|response| worker_of(assert_succeeded(response))).collect();
            workers.len() == 2
        })
        .await;
    }
}

async fn put(client: &ringforge_tests::client::Client, instance: &str, job: &Job) {
    use proto::reapi::{BatchUpdateBlobsRequest, batch_update_blobs_request::Request};
    let requests = job.blobs().into_iter().map(|data| Request {
        digest: Some(digest(&data)),
        data,
        compressor: 0,
    });
    let request = BatchUpdateBlobsRequest {
        instance_name: instance.to_owned(),
        requests: requests.collect(),
        ..Default::default()
    };
    client.cas.clone().batch_update_blobs(request).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wide_trees_and_many_outputs_are_forwarded() {
    require_root!();
    let cluster = Cluster::start(2, &[]);
    let client = cluster.client(1);
    wait_for_workers(&client, 2).await;
    let mut inputs = InputTree::new();
    for directory in 10..30 {
        let mut below = InputTree::new().directory("empty", InputTree::new()).symlink("up", "../");
        for file in 10..60 {
            below = below.file(&format!("f{file}"), format!("{directory} {file}"));
        }
        inputs = inputs.directory(&format!("d{directory}"), below);
    }
    let job = Job::shell("cp -a . /tmp/copy; mv /tmp/copy copy; cp d10/f10 one; ln -s one link")
        .inputs(inputs)
        .outputs(&["copy", "one", "link"]);
    let (local, forwarded) = start_on_peer(&client, &job).await;
    assert_eq!(current_worker(&forwarded), "n2");
    let response = forwarded.finish().await.unwrap();
    let result = assert_succeeded(&response).result.clone().unwrap();
    local.release().await;
    assert_eq!(result.output_symlinks.len(), 1);
    let tree = result.output_directories[0].tree_digest.clone().unwrap();
    let tree = client.read(&tree).await.unwrap();
    let tree = <proto::reapi::Tree as prost::Message>::decode(tree).unwrap();
    let files = tree.children.iter().flat_map(|directory| &directory.files);
    let digests: Vec<_> = files.map(|file| file.digest.clone().unwrap()).collect();
    assert_eq!(digests.len(), 1000);
    assert_eq!(client.find_missing(digests).await.unwrap(), []);
    let again = client.execute(job.request()).await.unwrap();
    assert!(again.cached_result);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_can_reconnect_to_a_forwarded_action() {
    require_root!();
    let cluster = Cluster::start(2, &[("SANDBOX__NETWORK", "true")]);
    let client = cluster.client(1);
    wait_for_workers(&client, 2).await;
    let pause_point = PausePoint::new();
    let job = pause_point.shell("echo x > out").outputs(&["out"]);
    let (local, forwarded) = start_on_peer(&client, &job).await;
    let name = forwarded.operation.name.clone();
    drop(forwarded);
    // The same action joins the running one.
    let mut joined = client.start(job.request()).await.unwrap();
    joined.wait_for_stage(Stage::Executing).await;
    assert_eq!(current_worker(&joined), "n2");
    let request = proto::reapi::WaitExecutionRequest { name };
    let stream = client.execution.clone().wait_execution(request).await.unwrap().into_inner();
    let waited = ringforge_tests::client::ExecutionStream::new(stream).await.unwrap();
    pause_point.resume();
    let (joined, waited) = (joined.finish().await.unwrap(), waited.finish().await.unwrap());
    assert_eq!(worker_of(assert_succeeded(&joined)), "n2");
    assert_eq!(waited.result, joined.result);
    local.release().await;
}
