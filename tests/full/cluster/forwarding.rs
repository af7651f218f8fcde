//! Tests of forwarding: the actions that one node accepts run on all nodes, and their results and
//! outputs come back to it.

use bytes::Bytes;
use prost::Message;
use proto::reapi::{ActionResult, Tree};
use ringforge_tests::{
    action::{InputTree, Job},
    binary,
    client::{Client, digest, get_request},
    cluster::{
        Cluster, OccupiedSlot, assert_succeeded, current_worker, execute_all, start_on_peer,
        wait_for_workers, worker_of, workers_of,
    },
    count_sleep_processes, eventually, require_root,
};
use std::{collections::BTreeSet, fs, process::Command, time::Duration};
use tonic::{Code, Status};

async fn get_result(client: &Client, job: &Job) -> Result<ActionResult, Status> {
    let request = get_request(job.digest());
    Ok(client.action_cache.clone().get_action_result(request).await?.into_inner())
}

fn copy_job(number: u32) -> Job {
    let input = format!("input {number} of a file that was uploaded to the first node only\n");
    let script = "sleep 0.3; cat in/file > out; mkdir -p tree/below; cp in/file tree/below/copy; \
                  cat in/file; cat in/file >&2";
    let inputs = InputTree::new().directory("in", InputTree::new().file("file", input));
    Job::shell(script).inputs(inputs).outputs(&["out", "tree"])
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn actions_sent_to_one_node_run_on_all_and_their_outputs_come_back() {
    require_root!();
    let cluster = Cluster::start(3, &[]);
    let client = cluster.client(1);
    wait_for_workers(&client, 3).await;
    let mut workers = BTreeSet::new();
    eventually("all three nodes run actions", async || {
        let jobs: Vec<Job> = (0..12).map(copy_job).collect();
        for (job, response) in jobs.iter().zip(execute_all(&client, &jobs).await) {
            let response = response.unwrap();
            assert_succeeded(&response);
            workers.insert(worker_of(&response));
            let result = response.result.unwrap();
            let input: &Bytes = &job.inputs.blobs[1];
            check_outputs(&client, &result, input).await;
            let stored = get_result(&client, job).await.unwrap();
            assert_eq!(stored.output_files, result.output_files);
            assert_eq!(stored.output_directories, result.output_directories);
            let again = client.execute(job.request()).await.unwrap();
            assert!(again.cached_result, "the first node stores the result of its peer");
        }
        workers.len() == 3
    })
    .await;
}

async fn check_outputs(client: &Client, result: &ActionResult, input: &Bytes) {
    let out = result.output_files[0].digest.clone().unwrap();
    assert_eq!(out, digest(input));
    for blob in [Some(out), result.stdout_digest.clone(), result.stderr_digest.clone()] {
        assert_eq!(client.read(&blob.unwrap()).await.unwrap(), input);
    }
    let tree = result.output_directories[0].tree_digest.clone().unwrap();
    let tree = Tree::decode(client.read(&tree).await.unwrap()).unwrap();
    let copy = &tree.children[0].files[0];
    assert_eq!((&*copy.name, copy.digest.clone().unwrap()), ("copy", digest(input)));
    assert_eq!(client.read(copy.digest.as_ref().unwrap()).await.unwrap(), input);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_kind_of_outcome_comes_back_from_a_peer() {
    require_root!();
    let cluster = Cluster::start(3, &[]);
    let client = cluster.client(1);
    wait_for_workers(&client, 3).await;
    check_failing_processes(&client).await;
    check_do_not_cache(&cluster).await;
    let seconds = format!("71{}", std::process::id());
    let timed_out = Job::new(&["sleep", &seconds]).timeout(Duration::from_secs(5));
    let (local, forwarded) = start_on_peer(&client, &timed_out).await;
    assert_ne!(current_worker(&forwarded), "n1");
    eventually("the process of the action runs", async || count_sleep_processes(&seconds) == 1)
        .await;
    let status = forwarded.finish().await.unwrap().status.unwrap();
    assert_eq!(status.code, Code::DeadlineExceeded as i32, "{status:?}");
    eventually("the process of the action is gone", async || count_sleep_processes(&seconds) == 0)
        .await;
    check_missing_input(&client).await;
    local.release().await;
}

async fn check_failing_processes(client: &Client) {
    let mut workers = BTreeSet::new();
    eventually("all three nodes run actions that fail", async || {
        let job = || Job::shell("sleep 0.2; echo why >&2; exit 3");
        let jobs: Vec<Job> = (0..9).map(|_| job()).collect();
        for (job, response) in jobs.iter().zip(execute_all(client, &jobs).await) {
            let response = response.unwrap();
            assert_eq!(response.status.clone().unwrap_or_default().code, 0);
            workers.insert(worker_of(&response));
            let result = response.result.unwrap();
            assert_eq!(result.exit_code, 3);
            assert_eq!(client.read(&result.stderr_digest.unwrap()).await.unwrap(), "why\n");
            assert_eq!(get_result(client, job).await.unwrap_err().code(), Code::NotFound);
        }
        workers.len() == 3
    })
    .await;
}

async fn check_do_not_cache(cluster: &Cluster) {
    let job = || Job::shell("sleep 0.2; echo x > out").outputs(&["out"]).do_not_cache();
    let mut workers = BTreeSet::new();
    eventually("all three nodes run actions that are not cached", async || {
        let jobs: Vec<Job> = (0..9).map(|_| job()).collect();
        workers.extend(workers_of(&cluster.client(1), &jobs).await);
        for i in 1..=3 {
            for job in &jobs {
                let stored = get_result(&cluster.client(i), job).await;
                assert_eq!(stored.unwrap_err().code(), Code::NotFound, "n{i}");
            }
        }
        workers.len() == 3
    })
    .await;
}

/// An action whose input no node has fails with FAILED_PRECONDITION.
async fn check_missing_input(client: &Client) {
    let inputs = InputTree::new().file("absent", "no node has this");
    let job = Job::new(&["cat", "absent"]).inputs(inputs);
    client.put([job.encoded(), job.encoded_command(), job.inputs.encoded()]).await;
    let status = client.execute_status(job.request()).await;
    assert_eq!(status.code, Code::FailedPrecondition as i32, "{status:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn inputs_and_outputs_of_any_size_are_forwarded() {
    require_root!();
    let cluster = Cluster::start(2, &[]);
    let client = cluster.client(1);
    wait_for_workers(&client, 2).await;
    let _local = OccupiedSlot::of(&client).await;
    // Empty, small, sent in a batch, and too large for a batch.
    for (number, size) in [0_usize, 1, 70 << 10, 3 << 20, 9 << 20].into_iter().enumerate() {
        let seed = u8::try_from(number).unwrap() + 1;
        let input: Vec<u8> = (0..size).map(|at| seed.wrapping_mul((at % 251) as u8)).collect();
        put_large(&client, &input).await;
        let mut job = Job::shell("cat in in > out; cat in").outputs(&["out"]);
        job.inputs = InputTree::new().file("in", input.clone());
        job.inputs.blobs.clear();
        client.put(job.blobs()).await;
        let response = client.execute(job.request()).await.unwrap();
        assert_eq!(worker_of(&response), "n2");
        let result = assert_succeeded(&response).result.clone().unwrap();
        let out = result.output_files[0].digest.clone().unwrap();
        let twice = [&*input, &*input].concat();
        assert_eq!(out, digest(&twice));
        assert!(client.read(&out).await.unwrap() == twice, "{size}");
    }
    // Its digests are by BLAKE3.
    let directory = tempfile::tempdir().unwrap();
    let mut command = Command::new(binary());
    command.args(["run", "--node", &cluster.node(1).address(), "--digest-function", "blake3"]);
    command.args(["--output", "out", "--download"]).arg(directory.path());
    let ran = command.args(["--", "/bin/sh", "-c", "echo BLAKE3 > out"]).output().unwrap();
    let stderr = String::from_utf8_lossy(&ran.stderr);
    assert!(stderr.contains("exit status 0, ran on n2"), "{stderr}");
    assert_eq!(fs::read_to_string(directory.path().join("out")).unwrap(), "BLAKE3\n");
}

async fn put_large(client: &Client, bytes: &[u8]) {
    if bytes.is_empty() {
        return;
    }
    let named = digest(bytes);
    let name = format!("uploads/u/blobs/{}/{}", named.hash, named.size_bytes);
    let pieces: Vec<&[u8]> = bytes.chunks(1 << 20).collect();
    let messages =
        pieces.iter().enumerate().map(|(number, piece)| proto::bytestream::WriteRequest {
            resource_name: name.clone(),
            write_offset: i64::try_from(number << 20).unwrap(),
            finish_write: number + 1 == pieces.len(),
            data: Bytes::copy_from_slice(piece),
        });
    let committed = client.write(messages.collect()).await.unwrap();
    assert_eq!(committed, named.size_bytes);
}
