//! Tests of interrupted, resumed, repeated and concurrent ByteStream writes, and of
//! QueryWriteStatus.

use crate::cache::byte_stream_write::{messages, write_name};
use proto::bytestream::{QueryWriteStatusRequest, QueryWriteStatusResponse, WriteRequest};
use ringforge_tests::{
    client::{Client, assert_refused, digest},
    connected_node::{ConnectedNode, own_node},
    eventually, random_bytes,
};
use std::{fs, path::PathBuf};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status};

async fn write_status(client: &Client, name: &str) -> Result<QueryWriteStatusResponse, Status> {
    let request = QueryWriteStatusRequest { resource_name: name.to_owned() };
    Ok(client.byte_stream.clone().query_write_status(request).await?.into_inner())
}

/// A write whose client sends some messages and then keeps the stream open.
pub(crate) struct OpenWrite {
    pub(crate) messages: mpsc::Sender<WriteRequest>,
    result: tokio::task::JoinHandle<Result<i64, Status>>,
}

impl OpenWrite {
    pub(crate) async fn new(client: &Client, messages: &[WriteRequest]) -> Self {
        let (sender, receiver) = mpsc::channel(64);
        let mut byte_stream = client.byte_stream.clone();
        let result = tokio::spawn(async move {
            let written = byte_stream.write(ReceiverStream::new(receiver)).await?;
            Ok(written.into_inner().committed_size)
        });
        for message in messages {
            sender.send(message.clone()).await.unwrap();
        }
        Self { messages: sender, result }
    }

    /// Cancels the call.
    async fn abort(self) {
        self.result.abort();
        assert!(self.result.await.unwrap_err().is_cancelled());
    }

    /// Closes the stream, and returns the committed size.
    pub(crate) async fn finish(self) -> Result<i64, Status> {
        drop(self.messages);
        self.result.await.unwrap()
    }
}

async fn wait_until_committed(client: &Client, name: &str, bytes: i64) {
    eventually("the bytes are committed", async || {
        write_status(client, name).await.is_ok_and(|status| status.committed_size >= bytes)
    })
    .await;
}

#[tokio::test]
async fn query_write_status_follows_a_write() {
    let node = own_node(&[]).await;
    let blob = random_bytes("status", 300_000);
    let name = write_name("status", &digest(&blob));
    // Bazel takes NOT_FOUND as the end of its build, and starts the upload with this answer.
    let unknown = write_status(&node, &name).await.unwrap();
    assert_eq!((unknown.committed_size, unknown.complete), (0, false));
    let all = messages(&name, &blob, 100_000);
    let open = OpenWrite::new(&node, &all[..1]).await;
    wait_until_committed(&node, &name, 100_000).await;
    let status = write_status(&node, &name).await.unwrap();
    assert_eq!((status.committed_size, status.complete), (100_000, false));
    open.messages.send(all[1].clone()).await.unwrap();
    wait_until_committed(&node, &name, 200_000).await;
    open.messages.send(all[2].clone()).await.unwrap();
    assert_eq!(open.finish().await.unwrap(), 300_000);
    let status = write_status(&node, &name).await.unwrap();
    assert_eq!((status.committed_size, status.complete), (300_000, true));
}

#[tokio::test]
async fn an_interrupted_write_can_be_resumed() {
    let node = own_node(&[]).await;
    for (case, size) in [("small", 3000), ("large", 3_000_000)] {
        let blob = random_bytes(case, size);
        let name = write_name(case, &digest(&blob));
        let all = messages(&name, &blob, size / 3);
        let open = OpenWrite::new(&node, &all[..1]).await;
        wait_until_committed(&node, &name, all[1].write_offset).await;
        open.abort().await;
        let committed = write_status(&node, &name).await.unwrap().committed_size;
        assert_eq!(committed, all[1].write_offset);
        let mut rest = all[1..].to_vec();
        rest[0].resource_name.clone_from(&name);
        assert_eq!(node.write(rest).await.unwrap(), i64::try_from(size).unwrap());
        assert!(node.read(&digest(&blob)).await.unwrap() == blob);
    }
}

/// Bazel continues at the committed size, and fails where nothing is left to send.
#[tokio::test]
async fn a_write_without_its_end_is_complete_once_all_bytes_are_there() {
    let node = own_node(&[]).await;
    for size in [3000, 300_000] {
        let blob = random_bytes("without its end", size);
        let name = write_name("endless", &digest(&blob));
        let mut all = messages(&name, &blob, size / 3);
        all.last_mut().unwrap().finish_write = false;
        let open = OpenWrite::new(&node, &all).await;
        eventually("the blob is kept", async || {
            write_status(&node, &name).await.is_ok_and(|status| status.complete)
        })
        .await;
        assert_eq!(open.finish().await.unwrap(), i64::try_from(size).unwrap());
        assert!(node.read(&digest(&blob)).await.unwrap() == blob);
        // Wrong bytes are forgotten, and the client starts again.
        let promised = random_bytes("promised", size);
        all[0].resource_name = write_name("wrong", &digest(&promised));
        let open = OpenWrite::new(&node, &all).await;
        assert_refused(open.finish().await, Code::InvalidArgument, "wrong bytes");
        let status = write_status(&node, &all[0].resource_name).await.unwrap();
        assert_eq!((status.committed_size, status.complete), (0, false));
    }
}

#[tokio::test]
async fn a_client_that_closes_early_gets_the_committed_size() {
    let node = own_node(&[]).await;
    let blob = random_bytes("closes early", 100_000);
    let name = write_name("early", &digest(&blob));
    let all = messages(&name, &blob, 40_000);
    assert_eq!(node.write(all[..1].to_vec()).await.unwrap(), 40_000);
    assert_eq!(node.find_missing(vec![digest(&blob)]).await.unwrap().len(), 1);
    let mut rest = all[1..].to_vec();
    rest[0].resource_name = name;
    assert_eq!(node.write(rest).await.unwrap(), 100_000);
    assert!(node.read(&digest(&blob)).await.unwrap() == blob);
}

#[tokio::test]
async fn a_write_can_start_again_before_the_committed_size() {
    let node = own_node(&[]).await;
    let blob = random_bytes("anew", 200_000);
    let name = write_name("anew", &digest(&blob));
    let all = messages(&name, &blob, 70_000);
    let open = OpenWrite::new(&node, &all[..2]).await;
    wait_until_committed(&node, &name, 140_000).await;
    open.abort().await;
    // With messages of another size, so that their borders differ from before, and from an offset
    // that the client asked for before the last bytes arrived.
    let mut all = messages(&name, &blob, 33_333).split_off(2);
    all[0].resource_name = name;
    assert_eq!(node.write(all).await.unwrap(), 200_000);
    assert!(node.read(&digest(&blob)).await.unwrap() == blob);
}

#[tokio::test]
async fn an_unfinished_write_of_wrong_bytes_does_not_affect_others() {
    let node = own_node(&[]).await;
    let blob = random_bytes("spoiled", 100_000);
    let digest = digest(&blob);
    let forged = messages(&write_name("forger", &digest), &random_bytes("forged", 100_000), 60_000);
    assert_eq!(node.write(forged[..1].to_vec()).await.unwrap(), 60_000);
    let honest = messages(&write_name("honest", &digest), &blob, 60_000);
    assert_eq!(node.write(honest).await.unwrap(), 100_000);
    assert!(node.read(&digest).await.unwrap() == blob);
}

#[tokio::test]
async fn the_write_status_of_a_present_blob_is_complete() {
    let node = own_node(&[]).await;
    let stored = node.put([random_bytes("written by another", 500)]).await.remove(0);
    let status = write_status(&node, &write_name("never", &stored)).await.unwrap();
    assert_eq!((status.committed_size, status.complete), (500, true));
    for name in ["", "nonsense", "uploads/u/blobs/zz/1", "blobs/../1"] {
        assert_refused(write_status(&node, name).await, Code::InvalidArgument, name);
    }
}

#[tokio::test]
async fn concurrent_writes_of_a_blob_succeed() {
    let node = own_node(&[]).await;
    let blob = random_bytes("at once", 2_000_000);
    let digest = digest(&blob);
    let writes = (0..8).map(|n| {
        // Two writes share each name.
        let all = messages(&write_name(&format!("{}", n / 2), &digest), &blob, 100_000 + n);
        let client = (*node).clone();
        tokio::spawn(async move { client.write(all).await })
    });
    let mut succeeded = 0;
    for write in writes.collect::<Vec<_>>() {
        match write.await.unwrap() {
            Ok(committed) => {
                assert_eq!(committed, digest.size_bytes);
                succeeded += 1;
            }
            // A write that shares its name with another may be told to retry, never that its bytes
            // are wrong.
            Err(status) => {
                let retryable = [Code::Aborted, Code::Unavailable, Code::ResourceExhausted];
                assert!(retryable.contains(&status.code()), "{status:?}");
            }
        }
    }
    assert!(succeeded >= 4, "{succeeded}");
    assert!(node.read(&digest).await.unwrap() == blob);
}

#[tokio::test]
async fn a_write_ends_when_another_client_has_uploaded_the_blob() {
    let node = own_node(&[]).await;
    let blob = random_bytes("overtaken", 500_000);
    let digest = digest(&blob);
    let all = messages(&write_name("slow", &digest), &blob, 100_000);
    let slow = OpenWrite::new(&node, &all[..2]).await;
    wait_until_committed(&node, &write_name("slow", &digest), 200_000).await;
    node.put([blob.clone()]).await;
    for message in &all[2..] {
        // An error means that the call has returned already.
        let _ = slow.messages.send(message.clone()).await;
    }
    assert_eq!(slow.finish().await.unwrap(), digest.size_bytes);
    assert!(node.read(&digest).await.unwrap() == blob);
}

/// The files in the store that could hold an upload, with their sizes: open ones without a name,
/// and all named ones except those that the node writes in the background at any time.
fn store_files(node: &ConnectedNode) -> Vec<(PathBuf, u64)> {
    const BACKGROUND: [&str; 3] = ["builds", "HINTS.", "PROBE"];
    let store = node.process.directory().join("store");
    let mut found = Vec::new();
    for entry in fs::read_dir(format!("/proc/{}/fd", node.process.pid())).unwrap().flatten() {
        let target = fs::read_link(entry.path()).unwrap_or_default();
        let is_unnamed = target.to_string_lossy().ends_with("(deleted)");
        if target.starts_with(&store) && is_unnamed {
            found.push((target, 0));
        }
    }
    let mut waiting = vec![store];
    while let Some(directory) = waiting.pop() {
        for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
            let name = entry.file_name().into_string().unwrap();
            match entry.metadata() {
                _ if BACKGROUND.iter().any(|prefix| name.starts_with(prefix)) => {}
                Ok(status) if status.is_dir() => waiting.push(entry.path()),
                Ok(status) => found.push((entry.path(), status.len())),
                Err(_) => {}
            }
        }
    }
    found
}

#[tokio::test]
async fn an_abandoned_upload_leaves_nothing() {
    let node = own_node(&[("LIMITS__UPLOAD_IDLE", "3s")]).await;
    let before = store_files(&node);
    let mut names = Vec::new();
    for (n, size) in [1000, 100_000, 3_000_000].into_iter().enumerate() {
        let blob = random_bytes("left", size);
        let name = write_name(&n.to_string(), &digest(&blob));
        // Each write has a connection of its own, which is closed in the middle.
        let client = node.process.client().await;
        let open = OpenWrite::new(&client, &messages(&name, &blob, size / 2)[..1]).await;
        wait_until_committed(&node, &name, i64::try_from(size / 2).unwrap()).await;
        open.abort().await;
        drop(client);
        names.push((name, digest(&blob)));
    }
    for (name, digest) in names {
        eventually("the upload is forgotten", async || {
            write_status(&node, &name).await.is_ok_and(|status| status.committed_size == 0)
        })
        .await;
        assert_eq!(node.find_missing(vec![digest]).await.unwrap().len(), 1);
    }
    eventually("the files of the upload are gone", async || {
        store_files(&node).iter().all(|file| before.contains(file))
    })
    .await;
}

#[tokio::test]
#[ignore = "full tier: slow"]
async fn open_uploads_above_the_limit_are_refused() {
    let settings = [("LIMITS__UPLOADS_MAX", "4"), ("CPUS__SHARDS", "1")];
    let node = own_node(&settings).await;
    let blob = |n: usize| random_bytes(&format!("bounded {n}"), 100_000);
    let mut open = Vec::new();
    for n in 0..4 {
        let name = write_name("u", &digest(&blob(n)));
        open.push(OpenWrite::new(&node, &messages(&name, &blob(n), 50_000)[..1]).await);
        wait_until_committed(&node, &name, 50_000).await;
    }
    let one_more = blob(4);
    let all = messages(&write_name("u", &digest(&one_more)), &one_more, 50_000);
    assert_refused(node.write(all.clone()).await, Code::ResourceExhausted, "a fifth upload");
    let first = open.remove(0);
    let rest = messages("", &blob(0), 50_000).remove(1);
    first.messages.send(rest).await.unwrap();
    assert_eq!(first.finish().await.unwrap(), 100_000);
    assert_eq!(node.write(all).await.unwrap(), 100_000);
    for open in open {
        open.abort().await;
    }
}

#[tokio::test]
async fn a_burst_of_uploads_waits_for_slots_that_broken_uploads_release() {
    let node = own_node(&[("LIMITS__UPLOADS_MAX", "2"), ("CPUS__SHARDS", "1")]).await;
    let blob = |n: usize| random_bytes(&format!("burst {n}"), 100_000);
    let name = |n: usize| write_name("u", &digest(&blob(n)));
    for n in 0..2 {
        let broken = OpenWrite::new(&node, &messages(&name(n), &blob(n), 50_000)[..1]).await;
        wait_until_committed(&node, &name(n), 50_000).await;
        broken.abort().await;
    }
    let writes = (2..200).map(|n| node.write(messages(&name(n), &blob(n), 16_000)));
    for committed in futures_util::future::join_all(writes).await {
        assert_eq!(committed.unwrap(), 100_000);
    }
}

#[tokio::test]
async fn a_write_that_another_node_has_begun_is_to_be_retried() {
    let node = own_node(&[]).await;
    let blob = random_bytes("from the middle", 1000);
    let digest = digest(&blob);
    let name = write_name("middle", &digest);
    let mut rest = messages(&name, &blob, 500)[1..].to_vec();
    rest[0].resource_name.clone_from(&name);
    // Bazel asks for the committed size after this code.
    assert_refused(node.write(rest).await, Code::Aborted, "bytes are missing");
    assert_eq!(write_status(&node, &name).await.unwrap().committed_size, 0);
    let all = messages(&name, &blob, 500);
    assert_eq!(node.write(all).await.unwrap(), 1000);
    assert_eq!(node.read(&digest).await.unwrap(), blob);
}
