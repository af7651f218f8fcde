//! Tests of SIGKILL: no acknowledged write is lost, and no corrupt or partial blob is read.

use crate::restart::{blob, eventually, output_of, set_output};
use bytes::Bytes;
use proto::{
    bytestream::{QueryWriteStatusRequest, WriteRequest},
    reapi::{Digest, execution_stage::Value as Stage},
};
use ringforge_tests::{
    Node,
    action::{InputTree, Job},
    binary,
    client::digest,
    count_sleep_processes, free_port,
    pause_point::{NETWORK, PausePoint},
    proxy::{Fault, FaultProxy},
    require_root,
};
use std::{
    fs::{self, File},
    net::SocketAddr,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    sync::{Arc, Mutex},
};
use tonic::Code;

/// How often a test kills its node.
const KILLS: usize = 5;

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn acknowledged_writes_survive_kills() {
    let parent = tempfile::tempdir().unwrap();
    let store = parent.path().join("store");
    let mut stored: Vec<(Digest, Bytes)> = Vec::new();
    let mut actions: Vec<(Digest, Digest)> = Vec::new();
    for round in 0..=KILLS {
        let node = Node::start(&store);
        let client = node.client().await;
        for (digest, blob) in &stored {
            assert!(client.read(digest).await.unwrap() == *blob, "{round}");
        }
        for (action, output) in &actions {
            assert_eq!(output_of(&client, action).await.unwrap(), *output, "{round}");
        }
        let sizes = [1, 100, 5000, 65_536, 65_537, 300_000];
        let blobs = sizes.map(|size| blob(&format!("round {round} {size}"), size));
        let digests = client.put(blobs.clone()).await;
        // One of the two results replaces that of the round before.
        for (action, output) in [(b"same".to_vec(), 0), (format!("{round}").into_bytes(), 5)] {
            let action = digest(&action);
            set_output(&client, &action, &digests[output]).await.unwrap();
            actions.retain(|(known, _)| *known != action);
            actions.push((action, digests[output].clone()));
        }
        stored.extend(digests.into_iter().zip(blobs));
        node.kill();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_kill_during_writes_leaves_no_partial_blob() {
    let parent = tempfile::tempdir().unwrap();
    let store = parent.path().join("store");
    for round in 0..KILLS {
        let node = Node::start(&store);
        let client = node.client().await;
        let acknowledged = Arc::new(Mutex::new(Vec::new()));
        let writers: Vec<_> = (0..4)
            .map(|writer| {
                let (client, acknowledged) = (client.clone(), acknowledged.clone());
                tokio::spawn(async move {
                    for n in 0..10_000 {
                        let size = [500, 70_000, 20, 400_000][n % 4];
                        let blob = blob(&format!("{round} {writer} {n}"), size);
                        let digest = digest(&blob);
                        let name = format!("uploads/u/blobs/{}/{}", digest.hash, digest.size_bytes);
                        let message = WriteRequest {
                            resource_name: name,
                            write_offset: 0,
                            finish_write: true,
                            data: blob.clone(),
                        };
                        if client.write(vec![message]).await.is_err() {
                            return;
                        }
                        acknowledged.lock().unwrap().push((digest, blob));
                    }
                })
            })
            .collect();
        let enough = 20 + 13 * round;
        eventually("enough is written", || acknowledged.lock().unwrap().len() >= enough).await;
        node.kill();
        for writer in writers {
            writer.await.unwrap();
        }
        let node = Node::start(&store);
        let client = node.client().await;
        let acknowledged = std::mem::take(&mut *acknowledged.lock().unwrap());
        for (digest, blob) in acknowledged {
            assert!(client.read(&digest).await.unwrap() == blob, "{round}");
        }
        node.kill();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn an_unfinished_upload_is_lost_and_can_start_again() {
    let parent = tempfile::tempdir().unwrap();
    let store = parent.path().join("store");
    let node = Node::start(&store);
    let client = node.client().await;
    let blob = blob("unfinished", 200_000);
    let digest = digest(&blob);
    let resource_name = format!("uploads/u/blobs/{}/{}", digest.hash, digest.size_bytes);
    let first_half = WriteRequest {
        resource_name: resource_name.clone(),
        data: blob.slice(..100_000),
        ..Default::default()
    };
    assert_eq!(client.write(vec![first_half]).await.unwrap(), 100_000);
    node.kill();
    let node = Node::start(&store);
    let client = node.client().await;
    let request = QueryWriteStatusRequest { resource_name: resource_name.clone() };
    let status = client.byte_stream.clone().query_write_status(request).await;
    assert_eq!(status.unwrap().into_inner().committed_size, 0);
    assert_eq!(client.find_missing(vec![digest.clone()]).await.unwrap().len(), 1);
    let whole = WriteRequest {
        resource_name,
        data: blob.clone(),
        finish_write: true,
        ..Default::default()
    };
    assert_eq!(client.write(vec![whole]).await.unwrap(), 200_000);
    assert!(client.read(&digest).await.unwrap() == blob);
    node.kill();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn actions_die_with_a_killed_node_and_are_cleaned_up() {
    require_root!();
    let parent = tempfile::tempdir().unwrap();
    let store = parent.path().join("store");
    let seconds = format!("61{}", std::process::id());
    let node = Node::start(&store);
    let client = node.client().await;
    let script =
        format!("mkdir -p deep/er; echo > deep/er/f; (setsid sleep {seconds} &); sleep {seconds}");
    let job = Job::shell(&script).inputs(InputTree::new().file("i", "i"));
    client.put(job.blobs()).await;
    let mut running = client.start(job.request()).await.unwrap();
    running.wait_for_stage(Stage::Executing).await;
    eventually("the processes of the action run", || count_sleep_processes(&seconds) == 2).await;
    let name = running.operation.name.clone();
    node.kill();
    eventually("the processes of the action are gone", || count_sleep_processes(&seconds) == 0)
        .await;
    let node = Node::start(&store);
    let client = node.client().await;
    assert_eq!(fs::read_dir(store.join("exec")).unwrap().count(), 0);
    let request = proto::reapi::WaitExecutionRequest { name };
    let result = client.execution.clone().wait_execution(request).await;
    assert_eq!(result.map(drop).unwrap_err().code(), Code::NotFound);
    assert_eq!(client.stdout(&Job::shell("echo again")).await, "again\n");
    node.kill();
}

#[test]
fn a_client_executes_again_what_a_killed_node_ran() {
    require_root!();
    let parent = tempfile::tempdir().unwrap();
    let listen = SocketAddr::from(([127, 0, 0, 1], free_port()));
    let start = || {
        let store = parent.path().join("store");
        Node::start_with_command(Command::new(binary()), &store, listen, &[NETWORK])
    };
    let (node, pause, proxy) = (start(), PausePoint::new(), FaultProxy::start(listen));
    let client = Command::new(binary())
        .args(["run", "--node", &proxy.address().to_string(), "--quiet", "--"])
        .args(pause.command("", "done\n"))
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let _killed_with_its_node = pause.wait();
    node.kill();
    proxy.set(Fault::Hang); // the client tries only a few times
    let _node = start();
    proxy.set(Fault::None);
    pause.resume();
    let output = client.wait_with_output().unwrap();
    assert_eq!((output.status.code(), &*output.stdout), (Some(0), &b"done\n"[..]));
}

/// All files below a directory that are not empty.
fn files(directory: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(directory).unwrap().flatten() {
        let kind = entry.metadata().unwrap();
        if kind.is_dir() {
            found.extend(files(&entry.path()));
        } else if kind.len() > 0 {
            found.push(entry.path());
        }
    }
    found
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_corrupt_blob_is_never_served() {
    let parent = tempfile::tempdir().unwrap();
    let store = parent.path().join("store");
    let node = Node::start(&store);
    let client = node.client().await;
    let blobs = [100, 5000, 200_000, 3_000_000].map(|size| blob(&format!("damaged {size}"), size));
    for blob in &blobs {
        client.put([blob.clone()]).await;
    }
    assert!(node.stop().success());
    // Changes one byte of each blob, in segments and files.
    for path in files(&store) {
        let bytes = fs::read(&path).unwrap();
        for blob in &blobs {
            let needle = &blob[..90];
            if let Some(at) = bytes.windows(needle.len()).position(|window| window == needle) {
                let file = File::options().write(true).open(&path).unwrap();
                file.write_all_at(b"!", (at + 50) as u64).unwrap();
            }
        }
    }
    let node = Node::start(&store);
    let client = node.client().await;
    for blob in &blobs {
        let digest = digest(blob);
        let size = blob.len();
        let code = client.read(&digest).await.expect_err("the blob is corrupt").code();
        assert!(
            matches!(code, Code::NotFound | Code::DataLoss | Code::Unavailable),
            "{size} {code}"
        );
        // A new upload repairs it.
        client.put([blob.clone()]).await;
        assert!(client.read(&digest).await.unwrap() == *blob, "{size}");
    }
    node.kill();
}
