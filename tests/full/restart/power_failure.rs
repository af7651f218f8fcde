//! Simulates power failures under load. Each cycle
//!
//! 1. starts a node on an ext4 file system of the test, and reads all that was written before:
//!    durable writes are present, others present or absent, nothing is corrupt, and no result is
//!    older than the durable one;
//! 2. writes blobs and results;
//! 3. shuts the file system down (an ioctl of ext4), so that it loses journal and page cache;
//! 4. kills the node and mounts the file system again.
//!
//! `scripts/soak power` runs more cycles.

use crate::restart::{blob, output_of, set_output};
use bytes::Bytes;
use proto::{bytestream::WriteRequest, reapi::Digest};
use ringforge_tests::{
    Node,
    client::{Client, digest},
    free_port,
    metrics::scrape,
    require_root, until,
};
use std::{
    collections::HashMap,
    fs,
    path::PathBuf,
    process::Command,
    sync::{Arc, Mutex},
    time::Duration,
};
use tempfile::TempDir;
use tokio::task::JoinHandle;
use tonic::Code;

/// How often the power fails, unless `RESTART_FAILURES` says otherwise.
const FAILURES: u64 = 6;
/// After this many failures the test starts with an empty store, so that it stays small.
const FAILURES_PER_STORE: u64 = 20;
/// How many actions have results that are overwritten, and how many clients write.
const ACTIONS: u64 = 12;
const WRITERS: u64 = 3;
/// A Perl script that shuts a file system down without flushing its journal: FS_IOC_SHUTDOWN with
/// FS_SHUTDOWN_FLAGS_NOLOGFLUSH (linux/fs.h).
const SHUT_DOWN: &str = "open my $d, '<', $ARGV[0] or die $!; my $how = pack 'L', 2; \
    ioctl $d, 0x8004587D, $how or die $!";

/// What clients have written, and which of it has to survive a power failure.
#[derive(Default)]
struct Written {
    blobs: HashMap<String, WrittenBlob>,
    results: HashMap<u64, WrittenResults>,
}

struct WrittenBlob {
    digest: Digest,
    bytes: Bytes,
    durable: bool,
}

/// The results that were written for one action.
#[derive(Clone, Default)]
struct WrittenResults {
    /// Their outputs, the oldest first.
    outputs: Vec<Digest>,
    /// How many of them were acknowledged. The node may have stored one more.
    acknowledged: usize,
    /// How many of them are durable.
    durable: usize,
}

type SharedWritten = Arc<Mutex<Written>>;

impl Written {
    /// Marks all acknowledged writes as durable.
    fn mark_durable(&mut self) {
        self.blobs.values_mut().for_each(|blob| blob.durable = true);
        self.results.values_mut().for_each(|results| results.durable = results.acknowledged);
    }
}

/// An ext4 file system in an image file, which can lose power.
struct Disk {
    parent: TempDir,
}

impl Disk {
    fn new() -> Self {
        let disk = Self { parent: tempfile::tempdir().unwrap() };
        fs::create_dir(disk.directory()).unwrap();
        run("truncate", &["-s", "1G", &disk.image()]);
        run("mkfs.ext4", &["-q", "-O", "has_journal", &disk.image()]);
        disk.mount();
        disk
    }

    fn image(&self) -> String {
        self.parent.path().join("image").to_str().unwrap().to_owned()
    }

    fn directory(&self) -> PathBuf {
        self.parent.path().join("mounted")
    }

    fn mount(&self) {
        run("mount", &["-o", "loop", &self.image(), self.directory().to_str().unwrap()]);
    }

    /// Shuts the file system down as a power failure does.
    fn lose_power(&self) {
        run("perl", &["-e", SHUT_DOWN, self.directory().to_str().unwrap()]);
    }

    fn mount_again(&self) {
        // The kernel closes the files in the io_uring rings of a killed node a little later.
        until("the failed file system can be unmounted", || {
            Command::new("umount").arg(self.directory()).output().unwrap().status.success()
        });
        // A sandbox of another test may still have the old mount in its namespace. Until it is
        // gone, mounting the image would give the file system that was shut down.
        until("no loop device uses the image", || {
            let devices = Command::new("losetup").args(["-j", &self.image()]).output().unwrap();
            devices.stdout.is_empty()
        });
        self.mount();
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        // Lazily, because a failed test kills its node only after this.
        let _ = Command::new("umount").arg("-l").arg(self.directory()).status();
    }
}

fn run(program: &str, arguments: &[&str]) {
    let ended = Command::new(program).args(arguments).output().unwrap();
    assert!(ended.status.success(), "{program} {arguments:?}: {ended:?}");
}

/// Writes until the node or its file system is gone.
fn write(client: Client, written: SharedWritten, cycle: u64, writer: u64) -> JoinHandle<()> {
    tokio::spawn(async move {
        let mut step = 0;
        while write_one(&client, &written, (cycle, writer, step)).await.is_some() {
            step += 1;
        }
    })
}

async fn write_one(
    client: &Client,
    written: &SharedWritten,
    (cycle, writer, step): (u64, u64, u64),
) -> Option<()> {
    let size = [300, 9000, 90_000, 40, 250_000][usize::try_from(step % 5).unwrap()];
    let blob = blob(&format!("{cycle} {writer} {step}"), size);
    let digest = digest(&blob);
    let resource_name = format!("uploads/{writer}/blobs/{}/{}", digest.hash, digest.size_bytes);
    let data = blob.clone();
    let message = WriteRequest { resource_name, write_offset: 0, finish_write: true, data };
    client.write(vec![message]).await.ok()?;
    let written_blob = WrittenBlob { digest: digest.clone(), bytes: blob, durable: false };
    written.lock().unwrap().blobs.insert(digest.hash.clone(), written_blob);
    // Each writer has actions of its own, so that the order of their results is known.
    let action = step % (ACTIONS / WRITERS) + writer * (ACTIONS / WRITERS);
    let output = digest.clone();
    written.lock().unwrap().results.entry(action).or_default().outputs.push(output);
    let put = set_output(client, &action_name(action), &digest).await;
    put.ok()?;
    let mut written = written.lock().unwrap();
    let results = written.results.get_mut(&action).unwrap();
    results.acknowledged = results.outputs.len();
    Some(())
}

fn action_name(action: u64) -> Digest {
    digest(format!("action {action}").as_bytes())
}

/// Reads all that was written. What is absent is forgotten, what is present is durable from now on.
async fn check(client: &Client, written: &SharedWritten, cycle: u64) {
    let (blobs, results) = {
        let mut written = written.lock().unwrap();
        (std::mem::take(&mut written.blobs), std::mem::take(&mut written.results))
    };
    let digests: Vec<Digest> = blobs.values().map(|blob| blob.digest.clone()).collect();
    let missing =
        if digests.is_empty() { vec![] } else { client.find_missing(digests).await.unwrap() };
    for (hash, blob) in blobs {
        match client.read(&blob.digest).await {
            Ok(read) => {
                assert!(read == blob.bytes, "failure {cycle}: {hash} is corrupt");
                assert!(
                    !missing.contains(&blob.digest),
                    "failure {cycle}: {hash} is present, not missing"
                );
                written.lock().unwrap().blobs.insert(hash, WrittenBlob { durable: true, ..blob });
            }
            Err(status) => {
                assert_eq!(status.code(), Code::NotFound, "failure {cycle}: {status}");
                assert!(!blob.durable, "failure {cycle}: {hash} was durable and is lost");
                assert!(
                    missing.contains(&blob.digest),
                    "failure {cycle}: {hash} is absent, and missing"
                );
            }
        }
    }
    for (action, history) in results {
        let first = history.durable.saturating_sub(1);
        match output_of(client, &action_name(action)).await {
            Ok(output) => {
                let at = history.outputs.iter().rposition(|known| *known == output);
                assert!(at.is_some_and(|at| at >= first), "failure {cycle}: an older result");
                let present = WrittenResults { outputs: vec![output], acknowledged: 1, durable: 1 };
                written.lock().unwrap().results.insert(action, present);
            }
            // The newest result may have been stored without its output, and then is no hit.
            Err(status) => {
                assert_eq!(status.code(), Code::NotFound, "failure {cycle}: {status}");
                let is_newest_durable = history.durable == history.outputs.len();
                assert!(
                    history.durable == 0 || !is_newest_durable,
                    "failure {cycle}: a result is lost"
                );
            }
        }
    }
}

/// Whether all writes of the node are synced, according to its metrics.
fn is_synced(port: u16) -> bool {
    let page = scrape(&format!("127.0.0.1:{port}"));
    let all = |series: &str, value: &str| {
        let mut lines = page.lines().filter(|line| line.starts_with(series)).peekable();
        lines.peek().is_some() && lines.all(|line| line.ends_with(value))
    };
    // The values of a core that is too busy to answer are old.
    all("ringforge_core_answering{", " 1") && all("ringforge_store_unsynced_writes{", " 0")
}

async fn fail_repeatedly(durability: &str) {
    require_root!();
    let (disk, mut written) = (Disk::new(), SharedWritten::default());
    for cycle in 0..failures() {
        // A new port in each cycle, because the last one may be in use by now.
        let port = free_port();
        let metrics = format!("127.0.0.1:{port}");
        let settings = [
            ("STORE__DURABILITY", durability),
            ("STORE__SEGMENT_BYTES", "2MiB"),
            ("STORE__FREE_BYTES_MIN", "1MiB"),
            ("EXECUTION__ENABLED", "false"),
            ("METRICS__LISTEN", &metrics),
        ];
        let store = disk.directory().join(format!("store{}", cycle / FAILURES_PER_STORE));
        if cycle.is_multiple_of(FAILURES_PER_STORE) {
            written = SharedWritten::default();
            let before = cycle.saturating_sub(1) / FAILURES_PER_STORE;
            let _ = fs::remove_dir_all(disk.directory().join(format!("store{before}")));
        }
        let node = Node::start_with(&store, &settings);
        let client = node.client().await;
        check(&client, &written, cycle).await;
        if durability == "epoch" {
            // The node syncs these writes before the failure. The clients below write until it
            // comes.
            for step in 0..cycle % 40 {
                write_one(&client, &written, (cycle, cycle % WRITERS, 1_000_000 + step))
                    .await
                    .unwrap();
            }
            until("the epoch is synced", || is_synced(port));
            written.lock().unwrap().mark_durable();
        }
        let writers: Vec<_> = (0..WRITERS)
            .map(|writer| write(client.clone(), written.clone(), cycle, writer))
            .collect();
        // The failure comes at another moment in each cycle.
        tokio::time::sleep(Duration::from_millis(20 + cycle * 37 % 230)).await;
        if durability == "sync" {
            written.lock().unwrap().mark_durable();
        }
        disk.lose_power();
        node.kill();
        for writer in writers {
            writer.await.unwrap();
        }
        disk.mount_again();
    }
}

fn failures() -> u64 {
    std::env::var("RESTART_FAILURES").map_or(FAILURES, |text| text.parse().unwrap())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_power_failure_loses_at_most_the_last_epoch() {
    fail_repeatedly("epoch").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_power_failure_loses_no_synced_write() {
    fail_repeatedly("sync").await;
}
