//! Kills a node again and again under load, and compares what it serves with what it acknowledged:
//! nothing is lost if everything fits into the store, nothing is corrupt, and no result is older
//! than the acknowledged one. `scripts/soak kill` runs more cycles.

use crate::restart::{blob, output_of, set_output};
use bytes::Bytes;
use proto::reapi::Digest;
use ringforge_tests::{
    Node,
    client::{Client, digest},
};
use std::{
    collections::HashMap,
    path::Path,
    sync::{Arc, Mutex},
    time::Duration,
};
use tokio::task::JoinHandle;
use tonic::Code;

/// How often the node is killed, unless `RESTART_KILLS` says otherwise.
const KILLS: u64 = 15;
/// After this many cycles the test starts with an empty store, so that it does not fill the disk.
const CYCLES_PER_STORE: u64 = 25;
/// Actions whose results are overwritten.
const ACTIONS: u64 = 12;

/// What clients have written.
#[derive(Default)]
struct Written {
    blobs: HashMap<String, (Digest, Bytes)>,
    results: HashMap<u64, WrittenResult>,
}

/// The results that were written for one action.
#[derive(Clone, Default)]
struct WrittenResult {
    /// Whether any write was acknowledged.
    acknowledged: bool,
    /// The output that was acknowledged last, and those written since without an acknowledgement.
    outputs: Vec<Digest>,
}

type SharedWritten = Arc<Mutex<Written>>;

/// A client that writes blobs and results until the node is killed.
struct Writer {
    client: Client,
    written: SharedWritten,
    cycle: u64,
    writer: u64,
}

impl Writer {
    /// Writes until the node is gone.
    fn start(self) -> JoinHandle<()> {
        tokio::spawn(async move {
            let mut step = 0;
            while self.step(step).await.is_some() {
                step += 1;
            }
        })
    }

    async fn step(&self, step: u64) -> Option<()> {
        let Self { cycle, writer, .. } = self;
        let size = [300, 9000, 90_000, 40, 250_000][usize::try_from(step % 5).unwrap()];
        let blob = blob(&format!("{cycle} {writer} {step}"), size);
        let digest = digest(&blob);
        let resource_name = format!("uploads/{writer}/blobs/{}/{}", digest.hash, digest.size_bytes);
        let data = blob.clone();
        let message = proto::bytestream::WriteRequest {
            resource_name,
            write_offset: 0,
            finish_write: true,
            data,
        };
        self.client.write(vec![message]).await.ok()?;
        let stored = (digest.clone(), blob);
        self.written.lock().unwrap().blobs.insert(digest.hash.clone(), stored);
        // Each writer has actions of its own, so that the order of their results is known.
        let action = step % (ACTIONS / 3) + writer * (ACTIONS / 3);
        let output = digest.clone();
        self.written.lock().unwrap().results.entry(action).or_default().outputs.push(output);
        let name = action_name(action);
        set_output(&self.client, &name, &digest).await.ok()?;
        let result = WrittenResult { acknowledged: true, outputs: vec![digest] };
        self.written.lock().unwrap().results.insert(action, result);
        Some(())
    }
}

fn action_name(action: u64) -> Digest {
    digest(format!("action {action}").as_bytes())
}

/// Reads all that was written. Only a `bounded` store may have evicted some of it.
async fn check(client: &Client, written: &SharedWritten, bounded: bool, cycle: u64) {
    let (blobs, results) = {
        let written = written.lock().unwrap();
        (written.blobs.values().cloned().collect::<Vec<_>>(), written.results.clone())
    };
    let mut lost = 0;
    for (digest, blob) in &blobs {
        match client.read(digest).await {
            Ok(read) => assert!(read == *blob, "cycle {cycle}: {digest:?} is corrupt"),
            Err(status) => {
                assert_eq!(status.code(), Code::NotFound, "cycle {cycle}: {status}");
                lost += 1;
            }
        }
    }
    assert!(bounded || lost == 0, "cycle {cycle}: {lost} of {} are lost", blobs.len());
    for (action, result) in results {
        match output_of(client, &action_name(action)).await {
            Ok(output) => {
                assert!(result.outputs.contains(&output), "cycle {cycle}: an older result")
            }
            Err(status) => {
                assert_eq!(status.code(), Code::NotFound, "cycle {cycle}: {status}");
                assert!(bounded || !result.acknowledged, "cycle {cycle}: a result is lost");
            }
        }
    }
}

async fn kill_repeatedly(parent: &Path, bounded: bool, kills: u64) {
    let mut written = SharedWritten::default();
    let small_store =
        [("STORE__BYTES_MAX", "12MiB"), ("STORE__SEGMENT_BYTES", "2MiB"), ("STORE__LEASE", "0s")];
    let settings: &[(&str, &str)] = if bounded { &small_store } else { &small_store[1..2] };
    let store = |cycle: u64| parent.join(format!("store{}", cycle / CYCLES_PER_STORE));
    for cycle in 0..kills {
        if cycle.is_multiple_of(CYCLES_PER_STORE) {
            written = SharedWritten::default();
            let _ = std::fs::remove_dir_all(store(cycle.saturating_sub(1)));
        }
        let node = Node::start_with(&store(cycle), settings);
        let client = node.client().await;
        check(&client, &written, bounded, cycle).await;
        let writers: Vec<_> = (0..3)
            .map(|writer| {
                let (client, written) = (client.clone(), written.clone());
                Writer { client, written, cycle, writer }.start()
            })
            .collect();
        // The kill comes at another moment in each cycle.
        tokio::time::sleep(Duration::from_millis(20 + cycle * 37 % 230)).await;
        node.kill();
        for writer in writers {
            writer.await.unwrap();
        }
    }
}

fn kills() -> u64 {
    std::env::var("RESTART_KILLS").map_or(KILLS, |text| text.parse().unwrap())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn no_kill_loses_an_acknowledged_write() {
    let parent = tempfile::tempdir().unwrap();
    kill_repeatedly(parent.path(), false, kills()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn no_kill_makes_an_evicting_store_serve_wrong_data() {
    let parent = tempfile::tempdir().unwrap();
    kill_repeatedly(parent.path(), true, kills()).await;
}
