//! Eviction of blobs that nobody used for a long time, although there is room.

use crate::shard::{
    eviction_tests::{blobs, check_present, put_all},
    tests::{config_with, with_shards},
    *,
};
use std::{fs, time::Duration};

#[test]
fn blobs_that_nobody_used_for_long_are_evicted_although_there_is_room() {
    let directory = tempfile::tempdir().unwrap();
    let config = |unused_max| {
        config_with(directory.path(), |settings| {
            (settings.lease, settings.unused_max) = (Duration::ZERO, unused_max);
        })
    };
    let blobs = [blobs(10, 100_000), blobs(60, 30_000)].concat();
    let written = blobs.clone();
    with_shards(config(Duration::ZERO), 1, true, async move |shards| {
        put_all(&shards[0], &written).await;
        shards[0].put_action_result(&[1; HASH_BYTES], b"result").await.unwrap();
        shards[0].evict_unused().await;
        assert!(
            check_present(&shards[0], &written).await.into_iter().all(|present| present),
            "for ever"
        );
    });
    // A start takes the mtime of a segment for the last use of its records.
    fs::remove_file(directory.path().join("HINTS.0")).unwrap();
    for segment in fs::read_dir(directory.path().join("segments")).unwrap() {
        let segment = fs::File::open(segment.unwrap().path()).unwrap();
        let modified = segment.metadata().unwrap().modified().unwrap();
        segment.set_modified(modified - Duration::from_secs(100_000)).unwrap();
    }
    with_shards(config(Duration::from_secs(50_000)), 1, false, async move |shards| {
        let shard = &shards[0];
        shard.evict_unused().await;
        let evictions = shard.counts().evictions;
        assert_eq!((evictions.blobs, evictions.results), (60, 1), "files were written just now");
        assert_eq!(evictions.leases_broken, 0);
        let present = check_present(shard, &blobs).await;
        assert_eq!(present.iter().filter(|present| **present).count(), 10);
    });
}

#[test]
fn blobs_within_the_age_limit_stay_even_without_a_lease() {
    let directory = tempfile::tempdir().unwrap();
    let config = config_with(directory.path(), |settings| {
        (settings.lease, settings.unused_max) = (Duration::ZERO, Duration::from_secs(50_000));
    });
    with_shards(config, 1, true, async move |shards| {
        let (shard, blobs) = (&shards[0], blobs(60, 30_000));
        put_all(shard, &blobs).await;
        shard.put_action_result(&[1; HASH_BYTES], b"result").await.unwrap();
        // The first round could seal the active segment, and the second compact it.
        for _ in 0..2 {
            shard.sync_epoch().await;
            shard.evict_unused().await;
        }
        let evictions = shard.counts().evictions;
        assert_eq!((evictions.blobs, evictions.results, evictions.copied_bytes), (0, 0, 0));
    });
}
