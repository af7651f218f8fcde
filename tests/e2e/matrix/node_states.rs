//! Every writing entry point against every state of a node.

use crate::matrix::{
    content::{LARGE, output_of, text},
    nodes::{CACHE_ONLY, FULL, Single, start_cluster},
    table::{Report, poll},
    target::{Target, sum_of_series},
    writers::{Upload, Writer, Written, start_origin},
};
use ringforge_tests::{
    action::Job,
    client::digest,
    cluster::OccupiedSlot,
    origin::Origin,
    proxy::{Fault, FaultProxy},
    require_root,
};

/// The uploads of one test, and the server of those that are downloads.
struct Uploads {
    all: Vec<Upload>,
    host: String,
    _origin: Origin,
}

impl Uploads {
    fn new(applies: impl Fn(&Upload) -> bool) -> Self {
        let origin = start_origin();
        let all = Upload::all(&origin).into_iter().filter(applies).collect();
        Self { all, host: origin.address(), _origin: origin }
    }

    /// The setting that allows the downloads.
    fn hosts(&self) -> (&str, &str) {
        ("ASSETS__HOSTS", &self.host)
    }

    /// Writes through `node`, and reads each write back from `readers` as soon as it is
    /// acknowledged. Returns the writes that passed.
    async fn write(
        &self,
        report: &mut Report,
        node: &Target,
        readers: &[&Target],
    ) -> Vec<Written<'_>> {
        let cells = self.all.iter().map(|upload| {
            let cell = async move {
                let written = upload.write(node).await?;
                for (number, reader) in (1..).zip(readers) {
                    let read = written.read_back(reader).await;
                    read.map_err(|error| format!("acknowledged, but at reader {number}: {error}"))?;
                }
                Ok(written)
            };
            (upload.name.clone(), cell)
        });
        report.run(cells).await
    }

    /// `store.bytes_max_by_instance` with an instance for each upload.
    fn quotas(&self, size: &str) -> String {
        let quotas = self.all.iter().map(|upload| format!("{}={size}", upload.name));
        quotas.collect::<Vec<_>>().join(",")
    }
}

async fn read_back(report: &mut Report, written: &[Written<'_>], node: &Target, when: &str) {
    let name = |written: &Written| format!("{}, {when}", written.upload.name);
    report.run(written.iter().map(|written| (name(written), written.read_back(node)))).await;
}

#[tokio::test]
async fn a_single_node_keeps_every_write_across_a_restart() {
    let (uploads, mut report) = (Uploads::new(|_| true), Report::default());
    let node = Single::start(&[uploads.hosts()]);
    let written = uploads.write(&mut report, &node.target, &[&node.target]).await;
    let node = node.restart(&[CACHE_ONLY]);
    read_back(&mut report, &written, &node.target, "after a restart").await;
    report.finish();
}

#[tokio::test]
async fn a_full_single_node_refuses_every_write() {
    let (uploads, mut report) = (Uploads::new(|_| true), Report::default());
    let node = Single::start(&[uploads.hosts(), FULL]);
    let cells = uploads.all.iter().map(|upload| {
        let cell = async {
            let error = upload.write(&node.target).await.err().ok_or("it is acknowledged")?;
            let is_exhausted = match error.downcast_ref::<tonic::Status>() {
                Some(status) => status.code() == tonic::Code::ResourceExhausted,
                // The connection may be reset while the client still sends its body.
                None => error.is::<std::io::Error>() || error.to_string().starts_with("HTTP 507"),
            };
            ensure!(is_exhausted || upload.writer == Writer::CommandRunInput, "{error}");
            Ok(())
        };
        (upload.name.clone(), cell)
    });
    report.run(cells).await;
    report.finish();
    assert_eq!(node.target.stored_items().await, 0);
}

#[tokio::test]
async fn every_write_counts_toward_the_quota_of_its_instance() {
    let (uploads, mut report) = (Uploads::new(|_| true), Report::default());
    let quotas = uploads.quotas("100MiB");
    let node = Single::start(&[uploads.hosts(), ("STORE__BYTES_MAX_BY_INSTANCE", &quotas)]);
    let cells = uploads.all.iter().map(|upload| {
        let node = node.target.in_instance(&upload.name);
        (upload.name.clone(), async move { upload.write(&node).await })
    });
    let written = report.run(cells).await;
    let counted = poll(async || {
        let (page, mut uncounted) = (node.target.page("/metrics").await?, Vec::new());
        for Written { upload, .. } in &written {
            // A spliced blob is stored beside its chunks.
            let size = upload.blob.len() * if upload.writer == Writer::SpliceBlob { 2 } else { 1 };
            let label = format!("\"{}\"", upload.name);
            if sum_of_series(&page, "ringforge_store_instance_bytes", &label) < size {
                uncounted.push(&*upload.name);
            }
        }
        ensure!(uncounted.is_empty(), "{}", uncounted.join(" "));
        Ok(())
    });
    report.record("not counted", counted.await);
    report.finish();
}

#[tokio::test]
async fn every_write_above_the_quota_is_evicted_after_its_lease() {
    let applies = |upload: &Upload| upload.blob.len() == LARGE;
    let (uploads, mut report) = (Uploads::new(applies), Report::default());
    let quotas = uploads.quotas("1MiB");
    let node = Single::start(&[
        uploads.hosts(),
        ("STORE__BYTES_MAX_BY_INSTANCE", &quotas),
        ("STORE__LEASE", "1s"),
        ("EXECUTION__TREE_CACHE_ENTRIES_MAX", "0"),
    ]);
    let without_quota = text("without a quota", LARGE);
    node.target.put(std::slice::from_ref(&without_quota)).await.unwrap();
    let cells = uploads.all.iter().map(|upload| {
        let (node, blob) = (node.target.in_instance(&upload.name), digest(&upload.blob));
        let cell = async move {
            // On a slow machine a lease can end between two requests of one write.
            poll(async || upload.write(&node).await).await?;
            poll(async || {
                ensure!(!node.has_file(&blob), "the blob stays although it exceeds the quota");
                Ok(())
            })
            .await
        };
        (upload.name.clone(), cell)
    });
    report.run(cells).await;
    report.record("no quota", node.target.expect_readable(&without_quota).await);
    report.finish();
}

#[tokio::test]
async fn a_full_node_forwards_every_write_to_the_replicas() {
    let uploads = Uploads::new(|upload| !upload.writer.runs_action());
    let (_cluster, [node, second, third]) =
        start_cluster(&[CACHE_ONLY], [&[FULL, uploads.hosts()], &[], &[]]).await;
    let mut report = Report::default();
    uploads.write(&mut report, &node, &[&node, &second, &third]).await;
    report.finish();
    assert_eq!(node.stored_blobs().await, 0);
}

#[tokio::test]
async fn every_write_is_visible_at_all_nodes_when_it_is_acknowledged() {
    let (uploads, mut report) = (Uploads::new(|_| true), Report::default());
    let (_cluster, [node, second, third, fourth]) =
        start_cluster(&[], [&[uploads.hosts()], &[CACHE_ONLY], &[CACHE_ONLY], &[CACHE_ONLY]]).await;
    uploads.write(&mut report, &node, &[&second, &third, &fourth]).await;
    report.finish();
}

/// Every write outlives the node that took it. Reads come last, because they leave copies.
async fn write_to_a_cluster(mode: &str) {
    let (uploads, mut report) = (Uploads::new(|_| true), Report::default());
    let (mut cluster, [node, second, _]) = start_cluster(
        &[("CLUSTER__WRITE", mode)],
        [&[uploads.hosts()], &[CACHE_ONLY], &[CACHE_ONLY]],
    )
    .await;
    let written = uploads.write(&mut report, &node, &[]).await;
    if mode == "async" {
        cluster.wait_until_copied().await;
    }
    cluster.kill(1);
    read_back(&mut report, &written, &second, "after the loss of the node").await;
    report.finish();
}

#[tokio::test]
async fn every_synchronous_write_is_replicated() {
    write_to_a_cluster("sync").await;
}

#[tokio::test]
async fn every_asynchronous_write_is_replicated() {
    write_to_a_cluster("async").await;
}

#[tokio::test]
async fn a_cached_output_has_its_replicas_when_execute_returns() {
    require_root!();
    let (mut cluster, [node, second, _]) =
        start_cluster(&[("CLUSTER__WRITE", "sync")], [&[], &[CACHE_ONLY], &[CACHE_ONLY]]).await;
    // Too large for replication in the background to finish before the kill.
    let job = Job::shell("head -c 40000000 /dev/zero > out").outputs(&["out"]);
    let result = node.client.expect_success(&job).await;
    cluster.kill(1);
    assert_eq!(second.find_missing(vec![output_of(&result).unwrap()]).await.unwrap(), []);
    assert!(second.get_result(&job.digest()).await.unwrap().is_some());
}

#[tokio::test]
async fn outputs_of_forwarded_actions_are_replicated() {
    require_root!();
    let uploads = Uploads::new(|upload| upload.writer.runs_action());
    let (mut cluster, [node, _, third, _]) = start_cluster(
        &[("CLUSTER__WRITE", "sync"), ("CLUSTER__OFFLOAD", "true"), ("CLUSTER__COPIES", "3")],
        [&[], &[], &[CACHE_ONLY], &[CACHE_ONLY]],
    )
    .await;
    let (_occupied, mut report) = (OccupiedSlot::of(&node.client).await, Report::default());
    let written = uploads.write(&mut report, &node, &[]).await;
    // Both the node that accepted the actions and the one that ran them.
    cluster.kill(1);
    cluster.kill(2);
    read_back(&mut report, &written, &third, "after the loss of both nodes").await;
    report.finish();
}

#[tokio::test]
async fn synchronous_writes_go_to_the_next_node_when_a_replica_is_down() {
    let (uploads, mut report) = (Uploads::new(|_| true), Report::default());
    let (mut cluster, [node, second, _]) = start_cluster(
        &[("CLUSTER__WRITE", "sync")],
        [&[uploads.hosts()], &[CACHE_ONLY], &[CACHE_ONLY]],
    )
    .await;
    // The writes start before gossip has noticed the loss.
    cluster.kill(3);
    let written = uploads.write(&mut report, &node, &[]).await;
    cluster.kill(1);
    read_back(&mut report, &written, &second, "second copy").await;
    report.finish();
}

#[tokio::test]
async fn every_synchronous_write_is_upstream_when_it_is_acknowledged() {
    let (uploads, mut report) = (Uploads::new(|_| true), Report::default());
    let upstream = Single::start(&[CACHE_ONLY]);
    let url = ("BACKING__URL", &*upstream.url());
    let (node, other) = (Single::start(&[url, uploads.hosts()]), Single::start(&[url, CACHE_ONLY]));
    uploads.write(&mut report, &node.target, &[&other.target]).await;
    report.finish();
}

#[tokio::test]
async fn every_asynchronous_write_reaches_the_upstream_after_an_outage_and_a_restart() {
    let (uploads, mut report) = (Uploads::new(|_| true), Report::default());
    let upstream = Single::start(&[CACHE_ONLY]);
    let proxy = FaultProxy::start(upstream.target.address.parse().unwrap());
    proxy.set(Fault::Refuse);
    let url = format!("grpc://{}", proxy.address());
    let settings = [("BACKING__URL", &*url), ("BACKING__WRITE", "async"), uploads.hosts()];
    let node = Single::start(&settings);
    let written = uploads.write(&mut report, &node.target, &[&node.target]).await;
    assert_eq!(upstream.target.stored_items().await, 0);
    let _node = node.restart(&settings);
    proxy.set(Fault::None);
    let other = Single::start(&[("BACKING__URL", &upstream.url()), CACHE_ONLY]);
    let cells = written.iter().map(|written| {
        let arrived = poll(async || written.read_back(&other.target).await);
        (format!("{}, upstream", written.upload.name), arrived)
    });
    report.run(cells).await;
    report.finish();
}

#[tokio::test]
async fn every_write_to_a_full_cluster_node_reaches_the_upstream() {
    let uploads = Uploads::new(|upload| !upload.writer.runs_action());
    let upstream = Single::start(&[CACHE_ONLY]);
    let common = [("BACKING__URL", &*upstream.url()), CACHE_ONLY];
    let (_cluster, [node, _]) = start_cluster(&common, [&[FULL, uploads.hosts()], &[]]).await;
    let (other, mut report) = (Single::start(&common), Report::default());
    uploads.write(&mut report, &node, &[&other.target]).await;
    report.finish();
}
