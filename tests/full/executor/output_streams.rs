//! Tests of `stdout_stream_name` and `stderr_stream_name`: clients read the output of an action
//! while it runs. The actions pause until the test lets them go on.

use proto::{
    bytestream::{ReadRequest, ReadResponse},
    reapi::execution_stage::Value as Stage,
};
use ringforge_tests::{
    TIME_LIMIT,
    action::Job,
    client::{ExecutionStream, assert_refused, operation_metadata},
    connected_node::{ConnectedNode, own_node},
    eventually,
    pause_point::{NETWORK, PausePoint},
    require_root,
};
use tonic::{Code, Status, Streaming};

async fn begin(node: &ConnectedNode, job: &Job) -> ExecutionStream {
    node.put(job.blobs()).await;
    let mut running = node.start(job.request()).await.unwrap();
    running.wait_for_stage(Stage::Executing).await;
    running
}

fn stream_names(running: &ExecutionStream) -> [String; 2] {
    let metadata = operation_metadata(&running.operation);
    [metadata.stdout_stream_name, metadata.stderr_stream_name]
}

async fn open(node: &ConnectedNode, name: &str) -> Result<Streaming<ReadResponse>, Status> {
    let request = ReadRequest { resource_name: name.to_owned(), ..Default::default() };
    Ok(node.byte_stream.clone().read(request).await?.into_inner())
}

/// Reads until the text ends with `end`, and returns it.
async fn read_until(stream: &mut Streaming<ReadResponse>, end: &str) -> String {
    let mut read = String::new();
    while !read.ends_with(end) {
        let piece = stream.message().await.unwrap().expect("the output goes on");
        read.push_str(std::str::from_utf8(&piece.data).unwrap());
    }
    read
}

/// Reads the rest of the stream.
async fn read_to_end(mut stream: Streaming<ReadResponse>) -> Result<String, Status> {
    let mut read = Vec::new();
    while let Some(piece) = stream.message().await? {
        read.extend_from_slice(&piece.data);
    }
    Ok(String::from_utf8(read).unwrap())
}

#[tokio::test]
async fn output_can_be_read_while_the_action_runs() {
    require_root!();
    let node = own_node(&[NETWORK]).await;
    let pause = PausePoint::new();
    let job = pause.job("begun\n", "ended\n");
    let running = begin(&node, &job).await;
    let [stdout, stderr] = stream_names(&running);
    assert!(!stdout.is_empty() && !stderr.is_empty() && stdout != stderr);
    let mut reading = open(&node, &stdout).await.unwrap();
    assert_eq!(read_until(&mut reading, "begun\n").await, "begun\n");
    // While the action pauses, other readers get the output so far.
    assert_eq!(node.read_range(&stdout, 1, 3).await.unwrap(), "egu");
    let mut late = open(&node, &stdout).await.unwrap();
    assert_eq!(read_until(&mut late, "begun\n").await, "begun\n");
    let stderr_reader = open(&node, &stderr).await.unwrap();
    pause.resume();
    assert_eq!(read_to_end(reading).await.unwrap(), "ended\n");
    assert_eq!(read_to_end(late).await.unwrap(), "ended\n");
    assert_eq!(read_to_end(stderr_reader).await.unwrap(), "to stderr\n");
    let result = running.finish().await.unwrap().result.unwrap();
    let stored = node.read(result.stdout_digest.as_ref().unwrap()).await.unwrap();
    assert_eq!(stored, "begun\nended\n");
    // The names stay valid as long as the operation is remembered.
    assert_eq!(node.read_range(&stdout, 0, 0).await.unwrap(), "begun\nended\n");
    assert_eq!(node.read_range(&stdout, 6, 3).await.unwrap(), "end");
    assert_eq!(node.read_range(&stderr, 0, 0).await.unwrap(), "to stderr\n");
}

#[tokio::test]
async fn all_clients_of_an_action_read_the_same_output() {
    require_root!();
    let node = own_node(&[NETWORK]).await;
    let pause = PausePoint::new();
    let job = pause.job("begun\n", "");
    let (first, second) = (begin(&node, &job).await, begin(&node, &job).await);
    assert_ne!(first.operation.name, second.operation.name);
    for running in [&first, &second] {
        let mut reading = open(&node, &stream_names(running)[0]).await.unwrap();
        assert_eq!(read_until(&mut reading, "begun\n").await, "begun\n");
    }
    pause.resume();
    assert_eq!(first.finish().await.unwrap(), second.finish().await.unwrap());
}

#[tokio::test]
async fn only_a_running_action_has_output_streams() {
    require_root!();
    let node = own_node(&[NETWORK, ("EXECUTION__SLOTS", "1")]).await;
    let pause = PausePoint::new();
    let first = begin(&node, &pause.job("begun\n", "")).await;
    let job = Job::shell("echo later");
    node.put(job.blobs()).await;
    let waiting = node.start(job.request()).await.unwrap();
    assert_eq!(stream_names(&waiting), ["", ""]);
    let name = format!("operations/{}/stdout", waiting.operation.name);
    assert_refused(node.read_range(&name, 0, 0).await, Code::NotFound, "the action is queued");
    pause.resume();
    first.finish().await.unwrap();
    waiting.finish().await.unwrap();
    assert_eq!(node.read_range(&name, 0, 0).await.unwrap(), "later\n");
}

#[tokio::test]
async fn output_streams_need_their_exact_resource_name() {
    require_root!();
    let node = own_node(&[NETWORK]).await;
    let pause = PausePoint::new();
    let job = pause.job("begun\n", "");
    node.put(job.blobs()).await;
    let request = proto::reapi::ExecuteRequest { instance_name: "a/b".to_owned(), ..job.request() };
    let mut running = node.start(request).await.unwrap();
    running.wait_for_stage(Stage::Executing).await;
    let [stdout, _] = stream_names(&running);
    let operation = running.operation.name.clone();
    assert_eq!(stdout, format!("a/b/operations/{operation}/stdout"));
    let mut reading = open(&node, &stdout).await.unwrap();
    assert_eq!(read_until(&mut reading, "begun\n").await, "begun\n");
    for (name, code) in [
        (format!("operations/{operation}/stdout"), Code::NotFound),
        (format!("c/operations/{operation}/stdout"), Code::NotFound),
        (format!("a/b/operations/{operation}x/stdout"), Code::NotFound),
        ("a/b/operations/nobody/stdout".to_owned(), Code::NotFound),
        (format!("a/b/operations/{operation}/stdin"), Code::InvalidArgument),
        (format!("a/b/operations/{operation}"), Code::InvalidArgument),
    ] {
        assert_refused(node.read_range(&name, 0, 0).await, code, &name);
    }
    for (offset, limit) in [(-1, 0), (0, -1)] {
        let read = node.read_range(&stdout, offset, limit).await;
        assert_refused(read, Code::OutOfRange, &format!("{offset} {limit}"));
    }
    pause.resume();
    running.finish().await.unwrap();
}

#[tokio::test]
async fn output_streams_expire_with_their_operation() {
    require_root!();
    let node = own_node(&[NETWORK, ("EXECUTION__OPERATIONS_KEPT", "1s")]).await;
    let pause = PausePoint::new();
    let running = begin(&node, &pause.job("begun\n", "")).await;
    let [stdout, _] = stream_names(&running);
    pause.resume();
    running.finish().await.unwrap();
    eventually("the operation is forgotten", async || match node.read_range(&stdout, 0, 0).await {
        Ok(read) => {
            assert_eq!(read, "begun\n");
            false
        }
        Err(status) => {
            assert_eq!(status.code(), Code::NotFound, "{status:?}");
            true
        }
    })
    .await;
}

#[tokio::test]
async fn the_number_of_readers_of_output_streams_is_limited() {
    require_root!();
    let node = own_node(&[NETWORK]).await;
    let pause = PausePoint::new();
    let running = begin(&node, &pause.job("begun\n", "")).await;
    let [stdout, _] = stream_names(&running);
    let mut readers = Vec::new();
    let refused = loop {
        assert!(readers.len() < 1000, "the number of readers is not limited");
        let mut reading = open(&node, &stdout).await.unwrap();
        match reading.message().await {
            Ok(_) => readers.push(reading),
            Err(status) => break status,
        }
    };
    assert_eq!(refused.code(), Code::ResourceExhausted, "{refused:?}");
    assert!(readers.len() >= 8, "{}", readers.len());
    drop(readers);
    eventually("a new reader is accepted", async || node.read_range(&stdout, 0, 5).await.is_ok())
        .await;
    pause.resume();
    running.finish().await.unwrap();
}

#[tokio::test]
async fn truncated_output_is_the_same_during_and_after_the_action() {
    require_root!();
    let node = own_node(&[NETWORK, ("EXECUTION__STREAM_BYTES_MAX", "1KiB")]).await;
    let pause = PausePoint::new();
    let running = begin(&node, &pause.job("begun\n", &"x".repeat(3000))).await;
    let [stdout, _] = stream_names(&running);
    let reading = open(&node, &stdout).await.unwrap();
    pause.resume();
    let live = read_to_end(reading).await.unwrap();
    let note = "[truncated: 3006 bytes were written, 1024 are kept (execution.stream_bytes_max)]\n";
    assert!(live.ends_with(note), "{live}");
    running.finish().await.unwrap();
    assert_eq!(node.read_range(&stdout, 0, 0).await.unwrap(), live);
}

#[tokio::test]
async fn a_timed_out_action_keeps_both_output_streams() {
    require_root!();
    let node = own_node(&[]).await;
    let timeout = TIME_LIMIT;
    let job = Job::shell("echo out; echo err >&2; sleep 1000 & sleep 1000").timeout(timeout);
    let running = begin(&node, &job).await;
    let reading = open(&node, &stream_names(&running)[0]).await.unwrap();
    // The stream ends when the timeout kills the action.
    assert_eq!(read_to_end(reading).await.unwrap(), "out\n");
    let response = running.finish().await.unwrap();
    assert_eq!(response.status.unwrap().code, Code::DeadlineExceeded as i32);
    let result = response.result.unwrap();
    for (stored, expect) in [(result.stdout_digest, "out\n"), (result.stderr_digest, "err\n")] {
        assert_eq!(node.read(stored.as_ref().unwrap()).await.unwrap(), expect);
    }
}
