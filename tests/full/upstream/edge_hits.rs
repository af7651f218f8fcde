//! Hits at an edge with a ringforge upstream.

use bytes::Bytes;
use proto::bytestream::WriteRequest;
use proto::reapi::{
    ActionResult, Directory, FileNode, GetActionResultRequest, OutputDirectory, RequestMetadata,
    Tree,
};
use ringforge_tests::{
    Node,
    client::{Client, digest, get_request, result_with_files},
    cluster::Cluster,
    damage::damage,
    eventually, free_address,
    proxy::{Fault, FaultProxy},
};
use std::sync::LazyLock;

/// An output that is too large for the edge to prefetch.
static CODE: LazyLock<String> = LazyLock::new(|| "machine code ".repeat(100_000));

struct Sites {
    center: Node,
    line: FaultProxy,
    edge: Node,
    client: Client,
}

fn compiled() -> ActionResult {
    result_with_files(&[("a.d", "headers"), ("a.o", &CODE)])
}

impl Sites {
    async fn start(revalidate_after: &str) -> Self {
        Self::with_timeout(revalidate_after, "15s").await
    }

    /// The center has results for the actions 0 to 9.
    async fn with_timeout(revalidate_after: &str, timeout: &str) -> Self {
        let center = Node::temporary(&[("METRICS__LISTEN", &free_address())]);
        let writer = center.client().await;
        writer.put(["headers".into(), CODE.clone().into()]).await;
        for action in 0..10 {
            writer.put_result(&digest(&[action]), compiled(), &RequestMetadata::default()).await;
        }
        let line = FaultProxy::start(center.address().parse().unwrap());
        let url = format!("grpc://{}", line.address());
        let edge = Node::temporary(&[
            ("BACKING__URL", &url),
            ("BACKING__TIMEOUT", timeout),
            ("BACKING__REVALIDATE_AFTER", revalidate_after),
            ("METRICS__LISTEN", &free_address()),
            ("STORE__BYTES_MAX", "32MiB"),
            ("STORE__SEGMENT_BYTES", "1MiB"),
        ]);
        Self { center, line, client: edge.client().await, edge }
    }

    async fn restart_edge(self) -> Self {
        let url = format!("grpc://{}", self.line.address());
        let edge = self.edge.restart(&[("BACKING__URL", &url)]);
        Self { client: edge.client().await, edge, ..self }
    }

    async fn look_up(&self, action: u8) -> Option<ActionResult> {
        let inline_output_files = vec!["a.d".to_owned()];
        let request =
            GetActionResultRequest { inline_output_files, ..get_request(digest(&[action])) };
        Some(self.client.action_cache.clone().get_action_result(request).await.ok()?.into_inner())
    }

    fn blobs_at_edge(&self) -> usize {
        self.edge.metrics().sum("ringforge_core_blobs") as usize
    }

    fn calls(&self, method: &str) -> usize {
        let mut series = self.center.metrics().series;
        series.retain(|name, _| {
            name.starts_with("ringforge_requests_total") && name.contains(method)
        });
        series.values().sum::<f64>() as usize
    }
}

/// Repeats a check until it holds. Each attempt waits for a node.
async fn repeat_until(holds: impl AsyncFn() -> bool) {
    let repeat = async { while !holds().await {} };
    tokio::time::timeout(ringforge_tests::TIME_LIMIT, repeat).await.unwrap();
}

#[tokio::test]
async fn each_hit_with_a_large_output_takes_one_call() {
    let sites = Sites::start("60s").await;
    let mut expected = compiled();
    expected.output_files[0].contents = "headers".into();
    for _ in 0..3 {
        assert_eq!(sites.look_up(0).await.as_ref(), Some(&expected));
    }
    assert_eq!(["GetActionResult", "FindMissing", "Read"].map(|name| sites.calls(name)), [1, 2, 0]);
    sites.line.set(Fault::Refuse);
    assert!(sites.client.read(&digest(CODE.as_bytes())).await.is_err());
    assert_eq!(sites.look_up(0).await, None);
}

#[tokio::test]
async fn a_hit_with_small_outputs_is_copied_and_needs_no_upstream() {
    let sites = Sites::start("60s").await;
    let writer = sites.center.client().await;
    let outputs = writer.put(["little code".into(), "in a directory".into()]).await;
    let file =
        FileNode { name: "b".into(), digest: Some(outputs[1].clone()), ..Default::default() };
    let root = Some(Directory { files: vec![file], ..Default::default() });
    let tree_digest = Some(writer.put_message(&Tree { root, children: Vec::new() }).await);
    let mut result = result_with_files(&[("a.o", "little code")]);
    let directory = OutputDirectory { path: "d".into(), tree_digest, ..Default::default() };
    result.output_directories.push(directory);
    writer.put_result(&digest(&[10]), result.clone(), &RequestMetadata::default()).await;
    assert_eq!(sites.look_up(10).await.as_ref(), Some(&result));
    eventually("the outputs are copied", async || sites.blobs_at_edge() == 3).await;
    let is_local_hit = async || {
        let before = sites.calls("");
        assert_eq!(sites.look_up(10).await.as_ref(), Some(&result));
        sites.calls("") == before
    };
    eventually("a hit needs no call", is_local_hit).await;
    sites.center.signal("KILL");
    assert_eq!(sites.look_up(10).await, Some(result));
    assert_eq!(sites.client.read(&outputs[0]).await.unwrap(), "little code".as_bytes());
    assert_eq!(sites.client.read(&outputs[1]).await.unwrap(), "in a directory".as_bytes());
}

#[tokio::test]
async fn copied_outputs_give_way_to_writes() {
    let sites = Sites::start("60s").await;
    let writer = sites.center.client().await;
    for action in 10..36 {
        let code = format!("object {action} ").repeat(100_000);
        writer.put([code.clone().into()]).await;
        let result = result_with_files(&[("a.o", &code)]);
        writer.put_result(&digest(&[action]), result, &RequestMetadata::default()).await;
        assert!(sites.look_up(action).await.is_some());
    }
    eventually("the outputs are copied", async || sites.blobs_at_edge() == 26).await;
    for action in 10..36 {
        assert!(sites.look_up(action).await.is_some());
    }
    for number in 0..20 {
        sites.client.put([vec![number; 1 << 20].into()]).await;
    }
}

#[tokio::test]
async fn hits_lease_locally_unless_the_upstream_grants_the_lease() {
    let mut center = Node::temporary(&[]);
    let (writer, mut outputs) = (center.client().await, Vec::new());
    for action in 0..26 {
        let code = format!("object {action:02} ").repeat(100_000);
        outputs.extend(writer.put([code.clone().into()]).await);
        let result = result_with_files(&[("a.o", &code)]);
        writer.put_result(&digest(&[action]), result, &RequestMetadata::default()).await;
    }
    for (setting, leases_locally) in [
        (("STORE__LEASE", "10m"), false),
        (("STORE__LEASE", "9m"), true),
        (("AUTH__GRANTS", "anonymous * read"), true),
    ] {
        center = center.restart(&[setting]);
        let settings = [
            ("BACKING__URL", &*format!("grpc://{}", center.address())),
            ("BACKING__WRITE", "local-only"),
            ("STORE__BYTES_MAX", "32MiB"),
            ("STORE__SEGMENT_BYTES", "1MiB"),
        ];
        let edge = Node::temporary(&settings);
        for output in &outputs {
            edge.client().await.read(output).await.unwrap();
        }
        // This ends the leases of those reads.
        let edge = edge.restart(&settings);
        let mut client = edge.client().await;
        for action in 0..26 {
            client.action_cache.get_action_result(get_request(digest(&[action]))).await.unwrap();
        }
        let mut refusal = None;
        for data in (0..20).map(|number| Bytes::from(vec![number; 1 << 20])) {
            let resource_name = format!("uploads/1/blobs/{}/{}", digest(&data).hash, data.len());
            let request = WriteRequest { resource_name, write_offset: 0, finish_write: true, data };
            if let Err(status) = client.write(vec![request]).await {
                refusal = Some(status.code());
                break;
            }
        }
        assert_eq!(
            refusal,
            leases_locally.then_some(tonic::Code::ResourceExhausted),
            "{setting:?}"
        );
    }
}

#[tokio::test]
async fn a_hit_with_remote_outputs_ends_with_the_line() {
    let sites = Sites::start("1s").await;
    assert!(sites.look_up(0).await.is_some());
    sites.line.set(Fault::Refuse);
    assert_eq!(sites.look_up(0).await, None);
}

#[tokio::test]
async fn a_hit_with_remote_outputs_ends_with_the_upstream() {
    let sites = Sites::start("0s").await;
    assert!(sites.look_up(0).await.is_some());
    sites.center.kill();
    let mut results = sites.client.action_cache;
    let missed = results.get_action_result(get_request(digest(&[0]))).await.unwrap_err();
    assert_eq!(missed.code(), tonic::Code::NotFound);
}

#[tokio::test]
async fn a_hit_ends_when_a_running_upstream_loses_its_output() {
    let sites = Sites::start("0s").await;
    assert!(sites.look_up(0).await.is_some());
    repeat_until(async || damage(sites.center.directory(), &Bytes::from(CODE.clone())) > 0).await;
    assert!(sites.center.client().await.read(&digest(CODE.as_bytes())).await.is_err());
    assert_eq!(sites.look_up(0).await, None);
}

#[tokio::test]
async fn a_hit_with_remote_outputs_ends_when_the_upstream_falls_silent() {
    let sites = Sites::with_timeout("0s", "1s").await;
    repeat_until(async || sites.look_up(0).await.is_some()).await;
    sites.line.set(Fault::Hang);
    assert_eq!(sites.look_up(0).await, None);
}

#[tokio::test]
async fn a_hit_ends_with_its_replicas_before_gossip_notices() {
    let mut cluster = Cluster::start_each(3, |i| {
        let role = if i == 1 { "frontend" } else { "storage" };
        let settings = [("CLUSTER__ROLE", role), ("CLUSTER__TIMEOUT_SCALE", "20")];
        settings.map(|(key, value)| (key.to_owned(), value.to_owned())).into()
    });
    cluster.wait_until_copied().await;
    let writer = cluster.client(2);
    writer.put(["headers".into(), CODE.clone().into()]).await;
    writer.put_result(&digest(&[0]), compiled(), &RequestMetadata::default()).await;
    cluster.wait_until_copied().await;
    let url = format!("grpc://{}", cluster.node(1).address());
    let edge = Node::temporary(&[("BACKING__URL", &url), ("BACKING__REVALIDATE_AFTER", "0s")]);
    let results = edge.client().await.action_cache;
    let is_hit =
        async || results.clone().get_action_result(get_request(digest(&[0]))).await.is_ok();
    assert!(is_hit().await);
    let frontend = cluster.client(1).action_cache;
    let look_up = async || frontend.clone().get_action_result(get_request(digest(&[0]))).await;
    look_up().await.unwrap();
    cluster.kill(2);
    cluster.kill(3);
    assert!(!is_hit().await);
    repeat_until(async || look_up().await.is_err()).await;
    assert_eq!(cluster.metric(1, "ringforge_cluster_storage_nodes{state=\"up\"} "), Some(2));
}

#[tokio::test]
async fn concurrent_small_writes_share_calls_even_if_they_are_equal() {
    let sites = Sites::start("0s").await;
    let writes = (0..400).map(|number| sites.client.put([format!("blob {}", number / 2).into()]));
    let digests = futures_util::future::join_all(writes).await.concat();
    assert_eq!(sites.center.client().await.find_missing(digests).await.unwrap(), []);
    assert!(sites.calls("BatchUpdateBlobs") < 400);
}

#[tokio::test]
async fn later_results_are_revalidated_ahead_and_a_deleted_one_is_a_miss() {
    let sites = Sites::start("1s").await;
    for action in 0..10 {
        assert!(sites.look_up(action).await.is_some());
    }
    assert_eq!(sites.center.run("delete", &[&digest(&[9]).hash]).0, Some(0));
    repeat_until(async || sites.look_up(0).await.is_some() && sites.calls("NOT_FOUND") > 0).await;
    assert_eq!(sites.look_up(9).await, None);
}

#[tokio::test]
async fn an_outage_does_not_revive_a_deleted_result() {
    let sites = Sites::start("1s").await;
    assert!(sites.look_up(0).await.is_some());
    sites.client.read(&digest(CODE.as_bytes())).await.unwrap();
    assert_eq!(sites.center.run("delete", &[&digest(&[0]).hash]).0, Some(0));
    repeat_until(async || sites.look_up(0).await.is_none()).await;
    sites.line.set(Fault::Refuse);
    assert_eq!(sites.look_up(0).await, None);
    let sites = sites.restart_edge().await;
    assert_eq!(sites.look_up(0).await, None);
    // The same result is written again, and then survives an outage.
    let writer = sites.center.client().await;
    writer.put_result(&digest(&[0]), compiled(), &RequestMetadata::default()).await;
    sites.line.set(Fault::None);
    repeat_until(async || sites.look_up(0).await.is_some()).await;
    sites.line.set(Fault::Refuse);
    let sites = sites.restart_edge().await;
    assert!(sites.look_up(0).await.is_some());
}
