//! Builds that run beside the history's clients, and retry as Bazel does. Each executes an action
//! with a large input in an image, publishes events, and writes a blob for the upstream.
//!
//! 1. No build fails, and no action has a wrong output.
//! 2. The upstream gets each blob, unless a disk was lost in the round that wrote it.

use super::{
    checker::{Fault, RETRYABLE, Round},
    clients::{Clients, Load},
};
use crate::executor::image_registry::{allow, tagged, tar};
use bench::{GeneratedBuild, publish_events};
use futures_util::stream;
use proto::{bytestream::WriteRequest, reapi::Digest};
use ringforge_tests::{
    Node,
    action::{InputTree, Job},
    client::{Client, digest},
    cluster::{Settings, try_execute},
    eventually, image, random_bytes,
    registry::Registry,
};
use std::{
    sync::{Arc, Mutex},
    time::Duration,
};
use tokio::{sync::oneshot, time::timeout};
use tonic::{Code, Request, Status};

const BUILD_INTERVAL: Duration = Duration::from_millis(200);
/// Bazel's `--remote_retries`, and its first pause, which doubles.
const RETRIES_MAX: usize = 5;
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// Only this instance writes to the upstream, which would otherwise hide the cluster's losses.
const SHARED_INSTANCE: &str = "shared";

pub(super) struct Builds {
    registry: Registry,
    upstream: Node,
    /// With the end of their builds.
    shared_blobs: Arc<Mutex<Vec<(Digest, Duration)>>>,
}

impl Builds {
    pub(super) fn new() -> Self {
        let (registry, root) = (Registry::start(), tempfile::tempdir().unwrap());
        image::create_with_programs(&root.path().join("image"), &["sh", "cat"]);
        registry.add_image("1", &[tar(&root.path().join("image"), &["."])]);
        let upstream = Node::temporary(&[("EXECUTION__ENABLED", "false")]);
        Self { registry, upstream, shared_blobs: Arc::default() }
    }

    /// For each node of the farm.
    pub(super) fn settings(&self) -> Settings {
        let settings = [
            ("SANDBOX__IMAGE_REGISTRIES", allow(&self.registry)),
            ("BACKING__URL", format!("grpc://{}", self.upstream.address())),
            ("BACKING__WRITE", "local-only".to_owned()),
            ("BACKING__WRITE_BY_INSTANCE", format!("{SHARED_INSTANCE}=async")),
        ];
        settings.map(|(key, value)| (key.to_owned(), value)).into()
    }

    pub(super) fn start(&self, clients: Arc<Clients>) -> Load {
        let image = tagged(&self.registry, "1");
        let shared_blobs = self.shared_blobs.clone();
        let (stop, mut stopped) = oneshot::channel();
        let task = tokio::spawn(async move {
            let mut number = 0;
            while timeout(BUILD_INTERVAL, &mut stopped).await.is_err() {
                number += 1;
                let blob = build_with_retries(&clients, &image, number).await;
                shared_blobs.lock().unwrap().push((blob, clients.now()));
            }
        });
        Load { stop, task }
    }

    pub(super) async fn check_upstream(&self, rounds: &[Round]) {
        let mut blobs = self.shared_blobs.lock().unwrap().clone();
        println!("{} builds", blobs.len());
        blobs.retain(|(_, time)| {
            let round = rounds.iter().find(|round| round.settled >= *time);
            round.is_none_or(|it| !matches!(it.fault, Fault::LoseDisk | Fault::LoseStateDisk))
        });
        let blobs: Vec<Digest> = blobs.into_iter().map(|(blob, _)| blob).collect();
        assert!(!blobs.is_empty());
        let client = self.upstream.client().await;
        let has_all = async || client.find_missing(blobs.clone()).await.unwrap().is_empty();
        eventually("the upstream has the blobs", has_all).await;
    }
}

async fn build_with_retries(clients: &Clients, image: &str, number: usize) -> Digest {
    for retry in 0..=RETRIES_MAX {
        match build(clients.client(number + retry), image, number).await {
            Ok(blob) => return blob,
            Err(status) => {
                println!("{:.3?}: build {number}: {}", clients.now(), status.message());
                assert!(is_retried(&status), "build {number} has failed: {status}");
            }
        }
        tokio::time::sleep(RETRY_PAUSE * (1 << retry)).await;
    }
    panic!("build {number} has failed after its retries");
}

fn is_retried(status: &Status) -> bool {
    match status.code() {
        Code::Aborted | Code::ResourceExhausted => true,
        // Bazel uploads missing inputs again.
        Code::FailedPrecondition => status.message().contains("missing"),
        code => RETRYABLE.contains(&code),
    }
}

/// Returns the blob for the upstream.
async fn build(client: Client, image: &str, number: usize) -> Result<Digest, Status> {
    let input = random_bytes(&format!("library {}", number / 8), 600_000);
    // The pipe hides read errors from the shell.
    let job = Job::shell("cat in | cat >out").inputs(InputTree::new().file("in", input.clone()));
    let job = job.outputs(&["out"]).platform(&[("container-image", image)]);
    let response = try_execute(&client, &job).await;
    let result =
        response.map_err(|status| Status::new(status.code.into(), status.message))?.result.unwrap();
    let output = result.output_files.first().and_then(|file| file.digest.clone());
    assert_eq!((result.exit_code, output), (0, Some(digest(&input))), "build {number}");

    let events = GeneratedBuild { id: format!("build-{number}"), targets: 2, ..Default::default() };
    let events: Vec<_> = events.requests().collect();
    publish_events(client.channel.clone(), Request::new(stream::iter(events))).await?;

    let data = random_bytes(&format!("shared {number}"), 1000);
    let blob = digest(&data);
    let resource_name = format!("{SHARED_INSTANCE}/uploads/u/blobs/{}/1000", blob.hash);
    client
        .write(vec![WriteRequest { resource_name, write_offset: 0, finish_write: true, data }])
        .await?;
    Ok(blob)
}
