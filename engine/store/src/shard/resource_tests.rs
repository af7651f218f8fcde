//! A store that outgrows the descriptors or the memory of its process.

use crate::{
    blob::BlobSource,
    shard::{
        eviction_tests::{blobs, check_present, put_all},
        index::blob_entry::BLOB_ENTRY_MEMORY_BYTES,
        tests::{config_with, with_shards},
        *,
    },
};
use base::{blob_error::BlobError, digest::owner_of_hash};
use futures_util::future::select;
use std::{fs, path::Path, pin::pin, time::Duration};

/// A store with about ten blobs in each segment.
fn small_segments(root: &Path, lease: Duration, resources: StoreResources) -> StoreContext {
    let context = config_with(root, |settings| {
        settings.segment_bytes = 10_000;
        settings.lease = lease;
    });
    StoreContext { resources, ..context }
}

fn index_for(blobs: u64) -> StoreResources {
    StoreResources { index_bytes_max: blobs * BLOB_ENTRY_MEMORY_BYTES, ..Default::default() }
}

fn descriptors_below(directory: &Path) -> usize {
    let links = fs::read_dir("/proc/self/fd").unwrap().flatten();
    links.filter(|fd| fs::read_link(fd.path()).is_ok_and(|to| to.starts_with(directory))).count()
}

#[test]
fn few_segments_are_open_however_many_there_are() {
    let directory = tempfile::tempdir().unwrap();
    let resources = StoreResources { open_segments_max: 3, ..Default::default() };
    for is_first_start in [true, false] {
        let context = small_segments(directory.path(), Duration::ZERO, resources);
        let segments = context.layout.segments_directory();
        with_shards(context, 1, true, async move |shards| {
            let (shard, all) = (&shards[0], blobs(300, 700));
            if is_first_start {
                shard.put_action_result(&[1; HASH_BYTES], b"result").await.unwrap();
                put_all(shard, &all).await;
            }
            assert!(shard.counts().segments > 20);
            assert_eq!(check_present(shard, &all).await, [true; 300]);
            let result = shard.get_action_result(&[1; HASH_BYTES]).await.unwrap();
            assert_eq!(result.unwrap(), "result");
            // Each may have a second one for direct reads, and the active one has one for writes.
            assert!(descriptors_below(&segments) <= 2 * 3 + 1);
        });
    }
}

#[test]
fn the_blobs_of_a_deleted_segment_become_misses() {
    let directory = tempfile::tempdir().unwrap();
    let resources = StoreResources { open_segments_max: 1, ..Default::default() };
    let context = small_segments(directory.path(), Duration::ZERO, resources);
    let first = context.layout.segment_path(1);
    with_shards(context, 1, true, async move |shards| {
        let (shard, all) = (&shards[0], blobs(100, 700));
        put_all(shard, &all).await;
        fs::remove_file(first).unwrap();
        assert!(matches!(shard.get(all[0].0).await, Err(BlobError::NotFound(_))));
        assert_eq!(shard.find_missing(vec![all[0].0]), [all[0].0]);
        let bytes = shard.store_used_bytes() - 1;
        shard.usage().set_allowance(0, SpaceAllowance { bytes, ..SpaceAllowance::UNLIMITED });
        assert!(shard.evict_once().await, "eviction goes on with other segments");
    });
}

#[test]
fn an_index_at_its_limit_evicts_and_refuses_only_for_leases() {
    // The last hundredth is for action results.
    for (lease, stored) in [(Duration::ZERO, 1000), (Duration::from_hours(1), 297)] {
        let directory = tempfile::tempdir().unwrap();
        let context = small_segments(directory.path(), lease, index_for(300));
        with_shards(context, 1, true, async move |shards| {
            let (shard, all) = (&shards[0], blobs(1000, 100));
            let write = async {
                for (at, (digest, blob)) in all.iter().enumerate() {
                    match shard.put(*digest, BlobSource::Bytes(blob.clone())).await {
                        // On a busy machine, a write may stop waiting before eviction ends.
                        Err(BlobError::Full) if lease.is_zero() => {
                            while shard.put(*digest, BlobSource::Bytes(blob.clone())).await.is_err()
                            {
                                shard.env.timers.sleep(Duration::from_millis(20)).await;
                            }
                        }
                        outcome => assert_eq!(outcome.is_ok(), at < stored, "{at}"),
                    }
                    assert!(shard.counts().blobs <= 300);
                }
            };
            select(pin!(write), pin!(shard.run_eviction())).await;
            assert_eq!(check_present(shard, &all[stored - 1..stored]).await, [true]);
            assert!(shard.counts().blobs > 150, "{:?}", shard.counts());
            assert_eq!(shard.counts().evictions.leases_broken, 0);
        });
    }
}

#[test]
fn a_start_with_too_little_memory_keeps_the_newest_records() {
    let directory = tempfile::tempdir().unwrap();
    let context = |resources| small_segments(directory.path(), Duration::ZERO, resources);
    with_shards(context(StoreResources::default()), 1, true, async |shards| {
        put_all(&shards[0], &blobs(500, 500)).await;
    });
    for (limit, expected) in [(400, 500..=500), (160, 180..=200)] {
        with_shards(context(index_for(limit)), 1, true, async move |shards| {
            let present = check_present(&shards[0], &blobs(500, 500)).await;
            assert!(expected.contains(&shards[0].counts().blobs), "{:?}", shards[0].counts());
            assert!(present.is_sorted(), "the oldest are gone");
        });
    }
}

/// With another number of shards, the versions of a result are read by different threads.
#[test]
fn the_newest_result_wins_whichever_thread_reads_its_segment() {
    let directory = tempfile::tempdir().unwrap();
    let keys = || (0..=255).step_by(5).map(|first: u8| [first; HASH_BYTES]);
    for (version, count) in [1, 7, 2, 16, 3, 1].into_iter().enumerate() {
        let context = small_segments(directory.path(), Duration::ZERO, StoreResources::default());
        with_shards(context, count, true, async move |shards| {
            for key in keys().rev() {
                let shard = &shards[usize::from(owner_of_hash(&key, count).0)];
                let found = shard.get_action_result(&key).await.unwrap();
                let expected = version.checked_sub(1).map(|earlier| vec![earlier as u8; 900]);
                assert_eq!(found.map(|result| result.to_vec()), expected, "{count}");
                shard.put_action_result(&key, &[version as u8; 900]).await.unwrap();
            }
        });
    }
}
