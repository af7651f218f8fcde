//! Eviction on a real directory: what is evicted, what stays, and whether index and disk agree.

use crate::{
    blob::BlobSource,
    shard::{
        contract_tests::{content_bytes, test_blob},
        eviction::eviction_plan::EvictionPlan,
        index::blob_index::disk_bytes,
        tests::{config, config_with, with_shards},
        *,
    },
};
use bytes::Bytes;
use futures_util::FutureExt;
use std::{
    collections::{HashMap, HashSet},
    fs,
    os::unix::fs::MetadataExt,
    path::Path,
    time::Duration,
};

const ALL: u64 = u64::MAX;

pub(crate) fn config_without_leases(root: &Path) -> StoreContext {
    config_with(root, |settings| settings.lease = Duration::ZERO)
}

fn set_allowance(shard: &Shard, bytes: u64) {
    shard.usage().set_allowance(0, SpaceAllowance { bytes, ..SpaceAllowance::UNLIMITED });
}

/// Blobs that are all different, with sizes from `size` on.
pub(crate) fn blobs(count: usize, size: usize) -> Vec<(Digest, Bytes)> {
    (0..count).map(|at| test_blob(size + at)).map(|blob| (Digest::of(&blob), blob)).collect()
}

pub(crate) async fn put_all(shard: &Rc<Shard>, blobs: &[(Digest, Bytes)]) {
    for (digest, blob) in blobs {
        shard.put(*digest, BlobSource::Bytes(blob.clone())).await.unwrap();
    }
}

/// Whether each blob is present. Those that are present have the right bytes.
pub(crate) async fn check_present(shard: &Rc<Shard>, blobs: &[(Digest, Bytes)]) -> Vec<bool> {
    let mut found = Vec::new();
    for (digest, blob) in blobs {
        let present = shard.find_missing(vec![*digest]).is_empty();
        let read = shard.get(*digest).await;
        assert_eq!(present, read.is_ok(), "{digest}");
        if let Ok(body) = read {
            assert_eq!(content_bytes(body), *blob, "{digest}");
        }
        found.push(present);
    }
    found
}

/// Disk space of the store's files, as the shard counts it.
pub(crate) fn disk_bytes_below(root: &Path) -> u64 {
    let segments = fs::read_dir(root.join("segments")).unwrap();
    let segments: u64 = segments.map(|file| file.unwrap().metadata().unwrap().len()).sum();
    let cas = fs::read_dir(root.join("cas")).unwrap();
    let files = cas.flat_map(|prefix| fs::read_dir(prefix.unwrap().path()).unwrap());
    segments + files.map(|file| disk_bytes(file.unwrap().metadata().unwrap().len())).sum::<u64>()
}

#[test]
fn evicting_files_leaves_the_others_intact_and_counted() {
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path().to_owned();
    with_shards(config_without_leases(directory.path()), 1, true, async move |shards| {
        let shard = &shards[0];
        let blobs = blobs(40, 100_000);
        put_all(shard, &blobs).await;
        let before = shard.store_used_bytes();
        set_allowance(shard, before / 2);
        assert!(shard.evict_once().await);
        assert!(shard.store_used_bytes() <= before / 2);
        assert!(shard.store_used_bytes() > before / 4);
        assert_eq!(shard.store_used_bytes(), disk_bytes_below(&root));
        let present = check_present(shard, &blobs).await;
        let gone = present.iter().filter(|present| !**present).count();
        let evictions = shard.counts().evictions;
        assert_eq!((evictions.blobs, evictions.leases_broken), (gone as u64, 0));
        assert_eq!(evictions.freed_bytes, before - shard.store_used_bytes());
        // Evicted blobs can be stored again.
        set_allowance(shard, ALL);
        put_all(shard, &blobs).await;
        assert!(check_present(shard, &blobs).await.into_iter().all(|present| present));
    });
}

#[test]
fn the_latest_writes_are_evicted_last() {
    // Files, and records in segments. Written this fast, they are all of the same age or two.
    for (count, size) in [(40, 100_000), (200, 30_000)] {
        let directory = tempfile::tempdir().unwrap();
        with_shards(config_without_leases(directory.path()), 1, true, async move |shards| {
            let (shard, all) = (&shards[0], blobs(count, size));
            put_all(shard, &all).await;
            // Writing a stored blob again makes it the latest.
            put_all(shard, &all[..1]).await;
            let latest = [&all[..1], &all[count - 5..]].concat();
            set_allowance(shard, shard.store_used_bytes() / 2);
            while shard.space.excess() != (0, 0) {
                assert!(shard.evict_once().await);
            }
            assert_eq!(check_present(shard, &latest).await, [true; 6], "{size}");
            set_allowance(shard, 0);
            while shard.evict_once().await {}
            assert_eq!(check_present(shard, &latest).await, [false; 6], "{size}");
        });
    }
}

#[test]
fn leased_blobs_and_results_stay_however_little_the_shard_may_keep() {
    let directory = tempfile::tempdir().unwrap();
    with_shards(config(directory.path()), 1, true, async move |shards| {
        let shard = &shards[0];
        let all = [blobs(20, 100_000), blobs(40, 50_000)].concat();
        put_all(shard, &all).await;
        let before = shard.store_used_bytes();
        set_allowance(shard, before / 2);
        let segments = shard.counts().segments;
        assert!(!shard.evict_once().await);
        shard.put_action_result(&[1; HASH_BYTES], b"result").await.unwrap();
        assert_eq!(shard.counts().segments, segments, "none is sealed for nothing");
        for allowed in [before / 2, 0] {
            set_allowance(shard, allowed);
            for _ in 0..4 {
                shard.evict_once().await;
            }
        }
        assert_eq!(shard.counts().evictions, EvictionCounts::default());
        assert_eq!(shard.counts().retention_seconds, 60, "the lease");
        assert!(check_present(shard, &all).await.into_iter().all(|present| present));
        assert!(shard.get_action_result(&[1; HASH_BYTES]).await.unwrap().is_some());
    });
}

#[test]
fn a_store_full_of_leased_blobs_refuses_writes_until_a_lease_ends() {
    let directory = tempfile::tempdir().unwrap();
    let bounded = config_with(directory.path(), |settings| settings.bytes_max = 2_000_000);
    with_shards(bounded, 1, true, async move |shards| {
        let shard = &shards[0];
        let (first, second) = (blobs(19, 100_000), blobs(8, 200_000));
        put_all(shard, &first).await;
        set_allowance(shard, 1_800_000);
        let work = async {
            let put = |at: usize| shard.put(second[at].0, BlobSource::Bytes(second[at].1.clone()));
            assert!(matches!(put(0).await, Err(BlobError::Full)));
            assert!(matches!(put(1).await, Err(BlobError::Full)));
            assert_eq!(shard.counts().refused_writes, 2);
            assert!(check_present(shard, &first).await.into_iter().all(|present| present));
            for (digest, _) in &first[..9] {
                shard.index.borrow_mut().get_mut(digest).unwrap().leased_until = 0;
            }
            while matches!(put(2).await, Err(BlobError::Full)) {
                shard.env.timers.sleep(Duration::from_millis(20)).await;
            }
            let present = check_present(shard, &first).await;
            assert!(present[9..].iter().all(|present| *present), "{present:?}");
            let too_large = test_blob(2_100_000);
            let refused = shard.put(Digest::of(&too_large), BlobSource::Bytes(too_large)).await;
            assert!(matches!(refused, Err(BlobError::TooLarge { .. })), "{refused:?}");
        };
        futures_util::future::select(std::pin::pin!(work), std::pin::pin!(shard.run_eviction()))
            .await;
    });
}

#[test]
fn no_write_waits_for_an_eviction_that_can_free_nothing() {
    let directory = tempfile::tempdir().unwrap();
    // As if other programs had filled the disk.
    let full = config_with(directory.path(), |settings| settings.free_bytes_min = u64::MAX);
    with_shards(full, 2, true, async move |shards| {
        let is_refused = |shard: &Rc<Shard>| {
            let reserved = shard.reserve_space(1).now_or_never();
            reserved.is_some_and(|reserved| matches!(reserved, Err(BlobError::Full)))
        };
        assert!(shards.iter().all(is_refused), "the store is empty");
        shards[0].space.add_bytes(1000);
        assert!(!shards.iter().any(is_refused), "one shard has something, and the other may wait");
        shards[0].space.finish_eviction_round(false);
        assert!(shards.iter().all(is_refused), "all of it has leases");
        shards[0].space.sub_bytes(1000);
    });
}

#[test]
fn a_write_may_wait_again_once_the_shard_keeps_to_its_allowance() {
    let directory = tempfile::tempdir().unwrap();
    let full = config_with(directory.path(), |settings| settings.free_bytes_min = u64::MAX);
    with_shards(full, 1, true, async move |shards| {
        let shard = &shards[0];
        shard.space.add_bytes(1000);
        shard.space.finish_eviction_round(false);
        assert!(shard.reserve_space(1).now_or_never().is_some(), "it is refused at once");
        // That write has asked for eviction, but the shard has nothing above its allowance.
        assert!(shard.run_eviction().now_or_never().is_none());
        assert!(shard.reserve_space(1).now_or_never().is_none(), "it waits");
        shard.space.sub_bytes(1000);
    });
}

#[test]
fn compaction_copies_used_blobs_and_a_restart_finds_them() {
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path().to_owned();
    let all = blobs(200, 30_000);
    let put = all.clone();
    let stayed =
        with_shards(config_without_leases(directory.path()), 1, true, async move |shards| {
            let shard = &shards[0];
            put_all(shard, &put).await;
            // Nine of ten blobs look as if they were last used long ago.
            for (at, (digest, _)) in put.iter().enumerate() {
                let mut index = shard.index.borrow_mut();
                let mut entry = index.get_mut(digest).unwrap();
                entry.last_use -= if at % 10 == 0 { 0 } else { 1000 };
            }
            let before = shard.store_used_bytes();
            set_allowance(shard, before / 3);
            assert!(shard.evict_once().await);
            assert!(shard.store_used_bytes() <= before / 3);
            assert_eq!(shard.store_used_bytes(), disk_bytes_below(&root));
            let present = check_present(shard, &put).await;
            assert!(present.iter().step_by(10).all(|present| *present), "{present:?}");
            assert!(shard.counts().evictions.copied_bytes > 0);
            present
        });
    for shards in [1, 3] {
        let (all, stayed) = (all.clone(), stayed.clone());
        with_shards(config_without_leases(directory.path()), shards, true, async move |shards| {
            for ((digest, blob), stayed) in all.iter().zip(stayed) {
                let owner = &shards[usize::from(digest.owner_shard(shards.len() as u16).0)];
                match owner.get(*digest).await {
                    Ok(body) => assert_eq!(content_bytes(body), *blob),
                    Err(error) => assert!(!stayed, "{digest} {error}"),
                }
            }
        });
    }
}

#[test]
fn results_that_are_replaced_during_a_compaction_keep_their_latest_value() {
    const RESULTS: u16 = 1000;
    let key = |number: u16| *Digest::of(&number.to_be_bytes()).hash();
    let is_replaced = |number: u16| number.is_multiple_of(3);
    let check = async move |shards: &[Rc<Shard>]| {
        for number in 0..RESULTS {
            let found = shards[0].get_action_result(&key(number)).await.unwrap().unwrap();
            assert_eq!(found, if is_replaced(number) { "new" } else { "old" }, "{number}");
        }
    };
    let directory = tempfile::tempdir().unwrap();
    with_shards(config_without_leases(directory.path()), 1, true, async move |shards| {
        let shard = &shards[0];
        for number in 0..RESULTS {
            shard.put_action_result(&key(number), b"old").await.unwrap();
        }
        let (id, _) = shard.segments.set.active().unwrap();
        shard.segments.seal_active_segment().await.unwrap();
        let leases = shard.context.live_settings.leases();
        let plan = EvictionPlan::for_copying_all(shard.env.clock.seconds(), leases);
        // From the end, so that some are replaced before they are copied and some after.
        let replace = async {
            for number in (0..RESULTS).rev().filter(|number| is_replaced(*number)) {
                shard.put_action_result(&key(number), b"new").await.unwrap();
            }
        };
        futures_util::future::join(shard.compact_segment(id, &plan), replace).await.0.unwrap();
        assert!(shard.segments.set.file(id).is_none());
        check(&shards).await;
    });
    with_shards(config_without_leases(directory.path()), 1, true, async move |shards| {
        check(&shards).await;
    });
}

#[test]
fn a_superseded_result_never_comes_back() {
    let directory = tempfile::tempdir().unwrap();
    let key = [0x77; HASH_BYTES];
    with_shards(config_without_leases(directory.path()), 1, true, async move |shards| {
        let shard = &shards[0];
        shard.put_action_result(&key, b"first").await.unwrap();
        put_all(shard, &blobs(20, 60_000)).await;
        let first = shard.segments.set.evictable();
        shard.put_action_result(&key, b"second").await.unwrap();
        put_all(shard, &blobs(20, 61_000)).await;
        // Compacts all segments but the oldest one, with a plan that evicts everything.
        let oldest = first.iter().map(|(id, _)| *id).min().unwrap();
        set_allowance(shard, 0);
        let cutoff = shard.measure_ages().await.plan_eviction(ALL, 0);
        for (id, _) in shard.segments.set.evictable() {
            if id != oldest {
                shard.compact_segment(id, &cutoff).await.unwrap();
            }
        }
        let found = shard.get_action_result(&key).await.unwrap();
        assert!(found.is_none_or(|found| found == "second"));
    });
    with_shards(config_without_leases(directory.path()), 1, true, async move |shards| {
        let found = shards[0].get_action_result(&key).await.unwrap();
        assert!(found.is_none_or(|found| found == "second"));
        // Once the older result is gone, this one may be evicted.
        let shard = &shards[0];
        for _ in 0..2 {
            let cutoff = shard.measure_ages().await.plan_eviction(ALL, 0);
            for (id, _) in shard.segments.set.evictable() {
                shard.compact_segment(id, &cutoff).await.unwrap();
            }
            shard.segments.seal_active_segment().await.unwrap();
        }
        assert!(shard.get_action_result(&key).await.unwrap().is_none());
        assert_eq!(shard.counts().evictions.results, 1);
    });
}

#[test]
fn twice_as_much_as_fits_can_be_written() {
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path().to_owned();
    let bounded = config_with(directory.path(), |settings| {
        (settings.bytes_max, settings.lease) = (8 << 20, Duration::ZERO);
    });
    with_shards(bounded, 1, true, async move |shards| {
        let (shard, is_done) = (shards[0].clone(), Cell::new(false));
        let looks = async {
            let mark = |hundredths: u64| (8 << 20) / 100 * hundredths;
            loop {
                let (used, wanted) = (shard.store_used_bytes(), shard.usage().waiting_bytes());
                if used + wanted > mark(95) {
                    set_allowance(&shard, mark(90) - wanted);
                }
                shard.env.timers.sleep(Duration::from_millis(20)).await;
            }
        };
        let work = async {
            let all: Vec<_> = (0..400)
                .map(|at| test_blob(if at % 4 == 0 { 100_000 + at } else { 20_000 + at }))
                .map(|blob| (Digest::of(&blob), blob))
                .collect();
            for chunk in all.chunks(20) {
                let puts = chunk.iter().map(async |(digest, blob)| {
                    shard.put(*digest, BlobSource::Bytes(blob.clone())).await.unwrap();
                    shard.prepare_links(vec![*digest]).await.ok();
                    shard.put(*digest, BlobSource::Bytes(blob.clone())).await.unwrap();
                });
                futures_util::future::join_all(puts).await;
            }
            let present = check_present(&shard, &all).await;
            assert!(
                present.iter().any(|present| *present) && present.iter().any(|present| !*present)
            );
            is_done.set(true);
        };
        // Ends between two rounds: only then are all removed files counted.
        let evictions = async {
            while !is_done.get() || shard.space.excess() != (0, 0) {
                if shard.space.excess() != (0, 0) {
                    let freed_enough = shard.evict_once().await;
                    shard.space.finish_eviction_round(freed_enough);
                }
                shard.env.timers.sleep(Duration::from_millis(5)).await;
            }
        };
        let writes = std::pin::pin!(futures_util::future::join(work, evictions));
        futures_util::future::select(writes, std::pin::pin!(looks)).await;
        assert!(shard.store_used_bytes() <= 8 << 20);
        assert_eq!(shard.store_used_bytes(), disk_bytes_below(&root));
    });
}

/// Random requests under random allowances, with restarts. The index must be right at all times.
#[test]
fn random_requests_find_every_leased_blob_intact() {
    let seeds: u64 = std::env::var("EVICTION_SEEDS").ok().map_or(8, |text| text.parse().unwrap());
    for seed in 1..=seeds {
        random_work(seed);
    }
}

struct TestRandom(u64);

impl TestRandom {
    fn below(&mut self, bound: u64) -> u64 {
        // Steele and others, SplitMix64.
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (mixed ^ (mixed >> 31)) % bound
    }
}

type Results = HashMap<[u8; HASH_BYTES], Vec<u8>>;

/// One shard, and what its clients know.
struct RandomWorkload {
    shard: Rc<Shard>,
    root: std::path::PathBuf,
    pool: Vec<(Digest, Bytes)>,
    leased: HashSet<Digest>,
    results: Results,
    random: TestRandom,
    /// Seed, round and step, to be printed if a check fails.
    position: (u64, u64, u64),
}

impl RandomWorkload {
    async fn step(&mut self) {
        let (digest, blob) = self.pool[self.random.below(60) as usize].clone();
        match self.random.below(8) {
            0..=2 => self.put(digest, blob).await,
            3 => {
                if self.shard.prepare_links(vec![digest]).await.is_ok() {
                    self.leased.insert(digest);
                }
            }
            4 => {
                if self.shard.find_missing(vec![digest]).is_empty() {
                    self.leased.insert(digest);
                }
            }
            5 => {
                let key = [self.random.below(12) as u8; HASH_BYTES];
                let value = format!("{:?}", self.position).repeat(500).into_bytes();
                self.shard.put_action_result(&key, &value).await.unwrap();
                self.results.insert(key, value);
            }
            6 => self.evict_and_put().await,
            _ => {
                if let Ok(body) = self.shard.get(digest).await {
                    assert_eq!(content_bytes(body), blob, "{:?}", self.position);
                }
            }
        }
    }

    async fn put(&mut self, digest: Digest, blob: Bytes) {
        self.shard.put(digest, BlobSource::Bytes(blob)).await.unwrap();
        self.leased.insert(digest);
    }

    async fn evict_and_put(&mut self) {
        let shard = self.shard.clone();
        set_allowance(&shard, shard.store_used_bytes() * self.random.below(100) / 100);
        let racing = async {
            for (digest, blob) in self.pool.clone().into_iter().take(5) {
                self.put(digest, blob).await;
            }
        };
        futures_util::future::join(shard.evict_once(), racing).await;
        assert_eq!(shard.store_used_bytes(), disk_bytes_below(&self.root), "{:?}", self.position);
    }

    async fn check(&self, with_leases: bool) {
        if with_leases {
            let all: Vec<Digest> = self.leased.iter().copied().collect();
            assert_eq!(self.shard.find_missing(all), [], "{:?}", self.position);
        }
    }

    async fn finish(self) -> Results {
        check_present(&self.shard, &self.pool).await;
        for (key, value) in &self.results {
            if let Some(found) = self.shard.get_action_result(key).await.unwrap() {
                assert_eq!(found, *value, "{:?}", self.position);
            }
        }
        self.results
    }
}

fn random_work(seed: u64) {
    let directory = tempfile::tempdir().unwrap();
    let mut results = Results::new();
    let pool: Vec<(Digest, Bytes)> = (0..60)
        .map(|at| test_blob(if at % 5 == 0 { 70_000 + at } else { 900 * (at + 1) }))
        .map(|blob| (Digest::of(&blob), blob))
        .collect();
    for round in 0..4 {
        let with_leases = round % 2 == 1;
        let lease = Duration::from_secs(if with_leases { 600 } else { 0 });
        let config = config_with(directory.path(), |settings| {
            (settings.lease, settings.segment_bytes) = (lease, 1 << 18);
        });
        let (pool, root) = (pool.clone(), directory.path().to_owned());
        let mut random = TestRandom(seed * 1000 + round);
        let clean = random.below(2) == 0;
        results = with_shards(config, 1, clean, async move |shards| {
            let (shard, leased) = (shards[0].clone(), HashSet::new());
            let at = (seed, round, 0);
            let mut work =
                RandomWorkload { shard, root, pool, leased, results, random, position: at };
            for step in 0..120 {
                work.position.2 = step;
                work.step().await;
                work.check(with_leases).await;
            }
            work.finish().await
        });
    }
}

#[test]
fn an_action_keeps_its_linked_file_after_eviction() {
    let directory = tempfile::tempdir().unwrap();
    let taken = directory.path().join("exec").join("input");
    with_shards(config_without_leases(directory.path()), 1, true, async move |shards| {
        let shard = &shards[0];
        let all = blobs(3, 100_000);
        put_all(shard, &all).await;
        let links = shard.prepare_links(vec![all[0].0]).await.unwrap();
        fs::hard_link(&links[0].path, &taken).unwrap();
        set_allowance(shard, 0);
        shard.evict_once().await;
        assert_eq!(shard.find_missing(vec![all[0].0]), [all[0].0]);
        assert_eq!(fs::read(&taken).unwrap(), all[0].1);
        assert_eq!(fs::metadata(&taken).unwrap().nlink(), 1);
    });
}
