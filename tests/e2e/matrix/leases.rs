//! Leases protect only what a client relies on, and a caller that may only read cannot make the
//! store refuse writes.

use crate::matrix::{
    content::{CHUNKED, KIB, MIB, cut, text},
    nodes::{CACHE_ONLY, COMPRESSING, Settings, Single},
    table::{Outcome, Report, poll},
    target::Target,
};
use bytes::Bytes;
use ringforge_tests::{client::digest, random_bytes};

/// A store of 32 MiB whose leases outlast the test.
const SMALL_STORE: Settings = &[
    CACHE_ONLY,
    ("STORE__BYTES_MAX", "32MiB"),
    ("STORE__SEGMENT_BYTES", "1MiB"),
    ("STORE__LEASE", "1h"),
    ("CPUS__SHARDS", "1"),
];

fn blobs(seed: &str, count: usize, size: usize) -> Vec<Bytes> {
    (0..count).map(|number| text(&format!("{seed} {number}"), size)).collect()
}

/// Writes `total` bytes as raw entries of `size` bytes, and reads each one.
async fn write_raw_entries(node: &Target, prefix: &str, size: usize, total: usize) -> Outcome {
    for (number, entry) in blobs(prefix, total / size, size).iter().enumerate() {
        let path = format!("{prefix}/{number:x}");
        let written = node.http_put(&path, entry).await;
        written.map_err(|error| format!("after {} KiB: {error}", number * size / KIB))?;
        ensure!(node.http_get(&path).await? == *entry, "{path} has other bytes");
    }
    Ok(())
}

/// Uploads new blobs, which must all be accepted and kept.
async fn expect_space(node: &Target, mebibytes: usize) {
    let new = blobs("new", mebibytes, MIB);
    node.put(&new).await.expect("the store accepts writes");
    node.expect_present(&new).await.unwrap();
}

#[tokio::test]
async fn raw_entries_neither_fill_the_store_nor_evict_leased_blobs() {
    let mut report = Report::default();
    for (prefix, size) in [("raw/large", MIB), ("raw/small", 60 * KIB), ("v8/artifacts", MIB)] {
        let node = Single::start(SMALL_STORE);
        let (node, leased) = (&node.target, blobs("leased", 4, MIB));
        let cell = async {
            // A blob keeps its lease if a raw entry has the same bytes, in either order.
            node.http_put("raw/before", &leased[0]).await?;
            node.put(&leased).await?;
            node.http_put("raw/after", &leased[1]).await?;
            write_raw_entries(node, prefix, size, 36 * MIB).await?;
            node.expect_present(&leased).await?;
            node.put(&blobs("new", 16, MIB)).await
        };
        report.record(prefix, cell.await);
    }
    report.finish();
}

#[tokio::test]
async fn the_latest_raw_entries_stay_in_a_store_that_turns_over_within_a_second() {
    let node = Single::start(&[
        CACHE_ONLY,
        ("STORE__BYTES_MAX", "4MiB"),
        ("STORE__SEGMENT_BYTES", "1MiB"),
        ("CPUS__SHARDS", "1"),
    ]);
    let entries = blobs("entry", 200, 128 * KIB);
    for (number, entry) in entries.iter().enumerate() {
        node.target.http_put(&format!("raw/{number}"), entry).await.unwrap();
        let earlier = number.saturating_sub(2);
        let read = node.target.http_get(&format!("raw/{earlier}")).await;
        let read = read.unwrap_or_else(|error| panic!("entry {earlier}: {error}"));
        assert!(read == entries[earlier], "entry {earlier} has other bytes");
    }
}

#[tokio::test]
async fn blobs_that_fit_the_store_also_fit_when_uploaded_in_chunks() {
    let (node, outputs) = (Single::start(SMALL_STORE), blobs("output", 10, CHUNKED));
    for (number, output) in outputs.iter().enumerate() {
        let stored = node.target.put_in_chunks(output).await;
        stored.unwrap_or_else(|error| panic!("blob {number}: {error}"));
    }
    for output in &outputs {
        node.target.expect_readable(output).await.unwrap();
        // A chunk list is returned only while all of its chunks exist.
        let chunks = node.target.split(output).await.unwrap().unwrap_or_default();
        assert_eq!(node.target.find_missing(chunks).await.unwrap(), []);
    }
}

#[tokio::test]
async fn chunks_keep_their_lease_until_they_are_spliced() {
    let (node, blob) = (Single::start(SMALL_STORE), random_bytes("unspliced", CHUNKED));
    node.target.put(&cut(&blob)).await.unwrap();
    write_raw_entries(&node.target, "raw", MIB, 36 * MIB).await.unwrap();
    node.target.splice(&blob, &cut(&blob)).await.unwrap();
    node.target.expect_readable(&blob).await.unwrap();
}

#[tokio::test]
async fn a_blob_stored_as_chunks_only_is_kept_for_its_lease() {
    let (node, blob) = (Single::start(COMPRESSING), text("chunks only", CHUNKED));
    store_as_chunks_only(&node.target, std::slice::from_ref(&blob)).await;
    let node = node.restart(SMALL_STORE);
    node.target.expect_present(std::slice::from_ref(&blob)).await.unwrap();
    write_raw_entries(&node.target, "raw", MIB, 36 * MIB).await.unwrap();
    node.target.expect_readable(&blob).await.unwrap();
}

#[tokio::test]
async fn a_store_full_of_leased_blobs_serves_a_blob_that_it_has_only_as_chunks() {
    let (node, blob) = (Single::start(COMPRESSING), text("chunks only", CHUNKED));
    store_as_chunks_only(&node.target, std::slice::from_ref(&blob)).await;
    let node = node.restart(SMALL_STORE);
    node.target.expect_present(std::slice::from_ref(&blob)).await.unwrap();
    node.target.put(&blobs("leased", 36, MIB)).await.expect_err("the store is full");
    let mut whole = Vec::new();
    for chunk in node.target.split(&blob).await.unwrap().expect("it has chunks") {
        whole.extend(node.target.read("blobs", &chunk, 0).await.unwrap());
    }
    assert!(whole == blob, "the chunks are another blob");
    node.target.expect_readable(&blob).await.unwrap();
}

/// Uploads blobs in chunks to a [`COMPRESSING`] node, and waits until it has only the chunks.
pub(crate) async fn store_as_chunks_only(node: &Target, blobs: &[Bytes]) {
    for blob in blobs {
        node.put_in_chunks(blob).await.unwrap();
    }
    let digests: Vec<_> = blobs.iter().map(|blob| digest(blob)).collect();
    let dropped = poll(async || {
        let is_whole = |blob| node.has_file(blob) || node.has_compressed_file(blob);
        ensure!(!digests.iter().any(is_whole), "a whole blob is still stored");
        Ok(())
    });
    dropped.await.unwrap();
}

#[tokio::test]
async fn a_reader_cannot_fill_the_store_by_splitting_blobs() {
    let (node, reader) = Single::start_with_reader(SMALL_STORE);
    // Unlike texts, these share no chunks.
    let outputs: Vec<Bytes> = (0..7).map(|at| random_bytes(&at.to_string(), CHUNKED)).collect();
    node.target.put(&outputs).await.unwrap();
    for output in &outputs {
        let chunks = reader.split(output).await.unwrap().unwrap_or_default();
        // Neither a query nor a read may turn these chunks into a promise.
        reader.find_missing(chunks.clone()).await.unwrap();
        for chunk in &chunks {
            reader.read("blobs", chunk, 0).await.unwrap();
        }
    }
    expect_space(&node.target, 10).await;
    node.target.expect_present(&outputs).await.unwrap();
}

#[tokio::test]
async fn a_reader_cannot_fill_the_store_from_the_upstream() {
    let (upstream, outputs) = (Single::start(&[CACHE_ONLY]), blobs("output", 36, MIB));
    upstream.target.put(&outputs).await.unwrap();
    let url = upstream.url();
    let (node, reader) =
        Single::start_with_reader(&[SMALL_STORE, &[("BACKING__URL", &url)]].concat());
    for output in &outputs {
        reader.expect_readable(output).await.unwrap();
    }
    reader.expect_present(&outputs).await.unwrap();
    expect_space(&node.target, 16).await;
}

#[tokio::test]
async fn a_reader_cannot_fill_the_store_by_reading_blobs_stored_as_chunks() {
    let node = Single::start(&[&[CACHE_ONLY], COMPRESSING].concat());
    let common = random_bytes("common chunks", CHUNKED);
    let version = |number: u8| Bytes::from([&common[..], &[number]].concat());
    let versions: Vec<Bytes> = (0..16).map(version).collect();
    store_as_chunks_only(&node.target, &versions).await;
    let (node, reader) = node.restart_with_reader(SMALL_STORE);
    for version in &versions {
        // No lease protects the chunks, so the reads may evict them.
        if reader.expect_present(std::slice::from_ref(version)).await.is_ok() {
            reader.expect_readable(version).await.unwrap();
        }
    }
    expect_space(&node.target, 16).await;
}

#[tokio::test]
async fn a_reader_cannot_fill_the_store_by_using_old_blobs() {
    let (node, old) = (Single::start(SMALL_STORE), blobs("old", 24, MIB));
    node.target.put(&old).await.unwrap();
    let (node, reader) = node.restart_with_reader(SMALL_STORE);
    reader.expect_present(&old).await.unwrap();
    for blob in &old {
        reader.expect_readable(blob).await.unwrap();
    }
    expect_space(&node.target, 16).await;
}
