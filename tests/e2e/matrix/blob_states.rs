//! Every reading entry point against every state of a blob. Each test proves, by the disk or by
//! metrics, that its blobs are in the state before it reads them.

use crate::matrix::{
    content::{CHUNKED, KIB, LARGE, SMALL},
    nodes::{CACHE_ONLY, COMPRESSING, FULL, Single, start_cluster},
    readers::{Place, Reader, Sample},
    table::{Report, poll},
    target::Target,
};
use proto::reapi::Digest;
use ringforge_tests::random_bytes;

/// Samples that may be written until one has no replica on the reading node.
const PLACEMENT_ATTEMPTS_MAX: usize = 500;

fn samples(sizes: &[usize], applies: impl Fn(Reader) -> bool) -> Vec<Sample> {
    let readers = Reader::all().into_iter().filter(|&reader| applies(reader));
    readers.flat_map(|reader| sizes.iter().map(move |&size| Sample::new(reader, size, 0))).collect()
}

async fn store_all(node: &Target, samples: &[Sample], in_chunks: bool) {
    for sample in samples {
        let stored = sample.store(node, in_chunks).await;
        stored.unwrap_or_else(|error| panic!("storing for {:?}: {error}", sample.reader));
    }
}

fn cell_name(sample: &Sample) -> String {
    format!("{:?}, {} KiB", sample.reader, sample.subject.len() / KIB)
}

async fn read_all(node: &Target, samples: &[Sample], place: Place) {
    let mut report = Report::default();
    report.run(samples.iter().map(|sample| (cell_name(sample), sample.read(node, place)))).await;
    report.finish();
}

/// Waits until `is_in_state` holds for the subjects of all samples.
async fn wait_for_state(samples: &[Sample], is_in_state: impl Fn(&Digest) -> bool) {
    let subjects: Vec<_> = samples.iter().map(|sample| (sample.reader, sample.digest())).collect();
    let reached = poll(async || {
        let other = subjects.iter().filter(|(_, blob)| !is_in_state(blob));
        let other: Vec<Reader> = other.map(|(reader, _)| *reader).collect();
        ensure!(other.is_empty(), "the blobs of {other:?} are not in the state");
        Ok(())
    });
    reached.await.unwrap();
}

#[tokio::test]
async fn in_a_segment() {
    let (node, samples) = (Single::start(&[]), samples(&[SMALL], |_| true));
    store_all(&node.target, &samples, false).await;
    wait_for_state(&samples, |blob| !node.target.has_file(blob)).await;
    read_all(&node.target, &samples, Place::Local).await;
}

#[tokio::test]
async fn in_a_file() {
    let (node, samples) = (Single::start(&[]), samples(&[LARGE], |_| true));
    store_all(&node.target, &samples, false).await;
    wait_for_state(&samples, |blob| node.target.has_file(blob)).await;
    read_all(&node.target, &samples, Place::Local).await;
}

#[tokio::test]
async fn in_a_compressed_file() {
    let (node, samples) = (Single::start(COMPRESSING), samples(&[300 * KIB], |_| true));
    let target = &node.target;
    store_all(target, &samples, false).await;
    wait_for_state(&samples, |blob| target.has_compressed_file(blob) && !target.has_file(blob))
        .await;
    read_all(target, &samples, Place::Local).await;
}

#[tokio::test]
async fn in_a_compressed_segment() {
    let segments = [("STORE__SEGMENT_BYTES", "1MiB"), ("CPUS__SHARDS", "1")];
    let node = Single::start(&[COMPRESSING, &segments].concat());
    let (target, samples) = (&node.target, samples(&[20 * KIB], |_| true));
    store_all(target, &samples, false).await;
    // Only closed segments are compressed. The filler closes them, and does not compress itself.
    let filler = |number| random_bytes(&format!("filler {number}"), 60 * KIB);
    target.put(&(0..20).map(filler).collect::<Vec<_>>()).await.unwrap();
    let bytes: usize = samples.iter().map(|sample| sample.subject.len()).sum();
    let reached = poll(async || {
        let compressed = target.metric("ringforge_store_compressed_content_bytes", "").await;
        ensure!(compressed >= bytes, "{compressed} of {bytes} bytes are compressed");
        Ok(())
    });
    reached.await.unwrap();
    read_all(target, &samples, Place::Local).await;
}

#[tokio::test]
async fn as_chunks_only() {
    // With short leases the node could drop a blob between two requests of the setup.
    let (node, samples) = (Single::start(&[]), samples(&[CHUNKED], |_| true));
    store_all(&node.target, &samples, true).await;
    let node = node.restart(COMPRESSING);
    let target = &node.target;
    wait_for_state(&samples, |blob| !target.has_file(blob) && !target.has_compressed_file(blob))
        .await;
    read_all(target, &samples, Place::Local).await;
}

#[tokio::test]
async fn only_at_a_replica() {
    // Placement is weighted by store size, so the second node gets few of the single copies.
    let (_cluster, [replica, node]) = start_cluster(
        &[("CLUSTER__COPIES", "1"), ("CLUSTER__WRITE", "sync"), ("STORE__SEGMENT_BYTES", "1MiB")],
        [&[CACHE_ONLY, ("STORE__BYTES_MAX", "8GiB")], &[("STORE__BYTES_MAX", "200MiB")]],
    )
    .await;
    let mut samples = Vec::new();
    for (reader, size) in Reader::all().into_iter().flat_map(|one| [(one, SMALL), (one, LARGE)]) {
        for attempt in 0.. {
            assert!(attempt < PLACEMENT_ATTEMPTS_MAX, "{reader:?}: the node always gets a copy");
            let (sample, before) = (Sample::new(reader, size, attempt), node.stored_items().await);
            sample.store(&replica, false).await.unwrap();
            if node.stored_items().await == before && !node.has_file(&sample.digest()) {
                samples.push(sample);
                break;
            }
        }
    }
    read_all(&node, &samples, Place::Cluster).await;
}

#[tokio::test]
async fn only_at_replicas_of_a_full_node() {
    let (_cluster, [replica, _, node]) =
        start_cluster(&[("CLUSTER__WRITE", "sync")], [&[CACHE_ONLY], &[CACHE_ONLY], &[FULL]]).await;
    let samples = samples(&[SMALL, LARGE], |reader| !reader.runs_action());
    store_all(&replica, &samples, false).await;
    assert_eq!(node.stored_blobs().await, 0);
    read_all(&node, &samples, Place::Cluster).await;
}

/// Writes the samples through `writer`, and reads them through a new node with this upstream.
async fn read_from_upstream(writer: &Target, url: &str, is_full: bool) {
    let samples = samples(&[SMALL, LARGE], |reader| match reader {
        // An upstream has no index from outputs to results.
        Reader::CommandDeleteByOutput => false,
        // These need space on the node.
        Reader::SpliceBlob | Reader::CommandExplain => !is_full,
        _ => !(is_full && reader.runs_action()),
    });
    store_all(writer, &samples, false).await;
    let node =
        Single::start(&[&[("BACKING__URL", url)], is_full.then_some(FULL).as_slice()].concat());
    let target = &node.target;
    assert_eq!(target.stored_items().await, 0);
    read_all(target, &samples, Place::Upstream).await;
}

#[tokio::test]
async fn only_at_an_upstream_node() {
    let upstream = Single::start(&[CACHE_ONLY]);
    let writer = Single::start(&[CACHE_ONLY, ("BACKING__URL", &upstream.url())]);
    read_from_upstream(&writer.target, &upstream.url(), false).await;
}

#[tokio::test]
async fn only_at_the_upstream_of_a_full_node() {
    let upstream = Single::start(&[CACHE_ONLY]);
    let writer = Single::start(&[CACHE_ONLY, ("BACKING__URL", &upstream.url())]);
    read_from_upstream(&writer.target, &upstream.url(), true).await;
}

#[tokio::test]
async fn only_in_an_upstream_object_store() {
    let directory = tempfile::tempdir().unwrap();
    let url = format!("file://{}", directory.path().display());
    let writer = Single::start(&[CACHE_ONLY, ("BACKING__URL", &url)]);
    read_from_upstream(&writer.target, &url, false).await;
}
