//! Tests of SIGTERM and SIGINT: the node finishes running actions, starts no other, serves the
//! cache meanwhile, and exits at once after a second signal.

use crate::restart::eventually;
use bytes::Bytes;
use proto::reapi::execution_stage::Value as Stage;
use ringforge_tests::{
    Node,
    action::Job,
    client::{Client, ExecutionStream, operation_metadata},
    count_sleep_processes,
    pause_point::{NETWORK, PausePoint},
    require_root,
};
use std::{io::Write, net::TcpStream};
use tempfile::TempDir;
use tonic::Code;

/// A node with one slot, and a client of it.
struct Fixture {
    parent: TempDir,
    node: Node,
    client: Client,
}

/// Starts a node and calls it once, because it handles signals only after its first call.
async fn start(settings: &[(&str, &str)]) -> Fixture {
    let parent = tempfile::tempdir().unwrap();
    let settings = [&[("EXECUTION__SLOTS", "1")], settings].concat();
    let node = Node::start_with(&parent.path().join("store"), &settings);
    let client = node.client().await;
    client.find_missing(Vec::new()).await.unwrap();
    Fixture { parent, node, client }
}

async fn begin(client: &Client, job: &Job) -> ExecutionStream {
    client.put(job.blobs()).await;
    client.start(job.request()).await.unwrap()
}

/// Waits until the node starts no more actions.
async fn wait_for_drain(node: &Node) {
    eventually("the node drains", || node.log().contains("draining executions")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn an_idle_node_exits_with_0_after_either_signal() {
    for signal in ["TERM", "INT"] {
        // The client stays connected without a call.
        let Fixture { parent, mut node, client } = start(&[]).await;
        node.signal(signal);
        let status = node.wait();
        assert_eq!(status.code(), Some(0), "{signal} {status}\n{}", node.log());
        drop((client, parent));
    }
}

#[test]
fn an_unused_cache_exits_with_0() {
    let settings = [("EXECUTION__ENABLED", "false")];
    let mut node = Node::temporary(&settings);
    node.signal("TERM");
    let status = node.wait();
    assert_eq!(status.code(), Some(0), "{status}\n{}", node.log());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn an_idle_connection_does_not_prevent_a_clean_exit() {
    for sent in [&b""[..], b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0"] {
        let Fixture { parent, mut node, client } = start(&[("SERVER__GRACE", "3s")]).await;
        // This client does not react when the node closes the connection.
        let mut idle = TcpStream::connect(("127.0.0.1", node.port())).unwrap();
        idle.write_all(sent).unwrap();
        node.signal("TERM");
        let status = node.wait();
        assert_eq!(status.code(), Some(0), "{sent:?} {status}\n{}", node.log());
        drop((client, parent, idle));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_draining_node_finishes_running_actions_and_refuses_queued_ones() {
    require_root!();
    let Fixture { parent, mut node, client } = start(&[NETWORK]).await;
    let pause = PausePoint::new();
    let job = pause.shell("echo finished > o").outputs(&["o"]);
    let mut running = begin(&client, &job).await;
    running.wait_for_stage(Stage::Executing).await;
    let waiting = begin(&client, &Job::new(&["true"])).await;
    assert_eq!(operation_metadata(&waiting.operation).stage, Stage::Queued as i32);
    node.signal("TERM");
    wait_for_drain(&node).await;
    pause.resume();
    let waiting = tokio::spawn(waiting.finish());
    let response = running.finish().await.unwrap();
    assert_eq!(response.status.unwrap_or_default().code, 0);
    assert_eq!(response.result.unwrap().output_files.len(), 1);
    // The call of the action that was not started lasts as long as the drain, and then ends with a
    // status that every client takes as a reason to try again.
    let status = waiting.await.unwrap().unwrap_err();
    assert_eq!(status.code(), Code::Unavailable, "{status:?}");
    let status = node.wait();
    assert_eq!(status.code(), Some(0), "{status}\n{}", node.log());
    // The result of the action that finished during the drain was stored.
    let node = Node::start(&parent.path().join("store"));
    let client = node.client().await;
    assert!(client.execute(job.request()).await.unwrap().cached_result);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_draining_node_serves_the_cache_and_starts_no_action() {
    require_root!();
    let Fixture { parent, mut node, client } = start(&[NETWORK]).await;
    let cached = Job::shell("echo cached");
    assert_eq!(client.stdout(&cached).await, "cached\n");
    let pause = PausePoint::new();
    let mut running = begin(&client, &pause.shell("true")).await;
    running.wait_for_stage(Stage::Executing).await;
    node.signal("TERM");
    wait_for_drain(&node).await;
    let late = node.client().await;
    let digest = late.put([Bytes::from_static(b"late")]).await.pop().unwrap();
    assert_eq!(late.read(&digest).await.unwrap(), "late");
    assert!(late.execute(cached.request()).await.unwrap().cached_result);
    let new = Job::new(&["true"]);
    late.put(new.blobs()).await;
    let mut refused = std::pin::pin!(late.execute(new.request()));
    // A later call on the same connection is answered, so the node has this one too.
    tokio::select! {
        biased;
        ended = &mut refused => panic!("the call lasts as long as the drain: {ended:?}"),
        found = late.find_missing(Vec::new()) => assert!(found.is_ok()),
    }
    pause.resume();
    assert_eq!(running.finish().await.unwrap().status.unwrap_or_default().code, 0);
    let refused = refused.await.unwrap_err();
    assert_eq!(refused.code(), Code::Unavailable, "{refused:?}");
    assert_eq!(node.wait().code(), Some(0), "{}", node.log());
    drop(parent);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn actions_are_killed_after_the_grace_period() {
    require_root!();
    let seconds = format!("62{}", std::process::id());
    let Fixture { parent, mut node, client } = start(&[("SERVER__GRACE", "1s")]).await;
    let script = format!("(setsid sleep {seconds} &) ; sleep {seconds}");
    let mut running = begin(&client, &Job::shell(&script)).await;
    running.wait_for_stage(Stage::Executing).await;
    eventually("the processes of the action run", || count_sleep_processes(&seconds) == 2).await;
    node.signal("TERM");
    let status = node.wait();
    assert!(!status.success(), "the exit status shows that actions were killed: {status}");
    eventually("the processes of the action are gone", || count_sleep_processes(&seconds) == 0)
        .await;
    drop(running);
    // The store still works.
    let node = Node::start(&parent.path().join("store"));
    let client = node.client().await;
    assert_eq!(client.stdout(&Job::shell("echo again")).await, "again\n");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_second_signal_ends_the_node_at_once() {
    require_root!();
    for (n, [first, second]) in
        [["TERM", "TERM"], ["INT", "INT"], ["TERM", "INT"]].into_iter().enumerate()
    {
        let seconds = format!("63{n}{}", std::process::id());
        let Fixture { parent, mut node, client } = start(&[("SERVER__GRACE", "1h")]).await;
        let mut running = begin(&client, &Job::shell(&format!("sleep {seconds}"))).await;
        running.wait_for_stage(Stage::Executing).await;
        eventually("the process of the action runs", || count_sleep_processes(&seconds) == 1).await;
        node.signal(first);
        eventually("the node drains", || node.log().contains("draining")).await;
        node.signal(second);
        let status = node.wait();
        assert!(!status.success(), "{first} {second}: {status}");
        eventually("the process of the action is gone", || count_sleep_processes(&seconds) == 0)
            .await;
        drop((running, parent));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn an_open_call_delays_the_exit_no_longer_than_the_grace_period() {
    let Fixture { parent, mut node, client } = start(&[("SERVER__GRACE", "1s")]).await;
    let (sender, receiver) = tokio::sync::mpsc::channel(1);
    let digest = ringforge_tests::client::digest(b"never finished");
    let resource_name = format!("uploads/u/blobs/{}/{}", digest.hash, digest.size_bytes);
    let message = proto::bytestream::WriteRequest { resource_name, ..Default::default() };
    sender.send(message).await.unwrap();
    let mut byte_stream = client.byte_stream.clone();
    let stream = tokio_stream::wrappers::ReceiverStream::new(receiver);
    let writing = tokio::spawn(async move { byte_stream.write(stream).await });
    // The channel has capacity again once the call has started. The node has seen that call when it
    // responds to a later one on the same connection.
    drop(sender.reserve().await.unwrap());
    client.find_missing(Vec::new()).await.unwrap();
    node.signal("TERM");
    node.wait();
    assert!(writing.await.unwrap().is_err());
    drop((sender, parent));
}
