//! Compressed blobs on a real directory: which blobs are compressed, and that everybody gets them
//! as before. Large ones come first, small ones in segments last.

use crate::{
    blob::{BlobLocation, BlobSource},
    shard::{
        contract_tests::{content_bytes, test_blob},
        eviction_tests::{check_present, disk_bytes_below, put_all},
        files::compressed_uploads::UploadedStream,
        tests::{config_with, with_shards},
        *,
    },
};
use base::checksums::BlockChecksums;
use bytes::Bytes;
use futures_lite::future::poll_once;
use runtime::compressed_file::stream_table;
use std::{
    fs,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    time::Duration,
};

fn config_that_compresses(root: &Path) -> StoreContext {
    config_with(root, |settings| {
        settings.lease = Duration::ZERO;
        settings.compress_bytes_per_second = 1 << 40;
    })
}

/// A blob that takes about half as much when it is compressed.
fn compressible_blob(size: usize) -> (Digest, Bytes) {
    let blob: Bytes = test_blob(size).iter().map(|byte| byte & 0x0f).collect::<Vec<u8>>().into();
    (Digest::of(&blob), blob)
}

fn compressed_files(root: &Path) -> Vec<PathBuf> {
    let prefixes = fs::read_dir(root.join("cas")).unwrap();
    let files = prefixes.flat_map(|prefix| fs::read_dir(prefix.unwrap().path()).unwrap());
    let paths = files.map(|file| file.unwrap().path());
    paths.filter(|path| path.extension().is_some_and(|suffix| suffix == "zst")).collect()
}

#[test]
fn unused_large_blobs_are_compressed_and_read_as_before() {
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path().to_owned();
    let incompressible = test_blob(300_000);
    let blobs = vec![
        compressible_blob(1000),
        compressible_blob(100_000),
        compressible_blob(700_000),
        (Digest::of(&incompressible), incompressible),
    ];
    let stored = blobs.clone();
    with_shards(config_that_compresses(directory.path()), 1, true, async move |shards| {
        let shard = &shards[0];
        put_all(shard, &stored).await;
        let before = shard.store_used_bytes();
        for _ in 0..2 {
            shard.compress_files_once().await;
            assert_eq!(compressed_files(&root).len(), 2);
            let ShardCounts { compressed_bytes, compressed_content_bytes, used_bytes, .. } =
                shard.counts();
            assert_eq!(compressed_content_bytes, 800_000);
            assert!((350_000..500_000).contains(&compressed_bytes), "{compressed_bytes}");
            assert!(used_bytes < before - 300_000, "{used_bytes} of {before}");
            assert_eq!(used_bytes, disk_bytes_below(&root));
            assert!(!check_present(shard, &stored).await.contains(&false));
            for (digest, blob) in &stored {
                assert_eq!(shard.read(*digest, u64::MAX).await.unwrap(), *blob);
                // It is there, so this writes nothing.
                shard.put(*digest, BlobSource::Bytes(blob.clone())).await.unwrap();
            }
            assert_eq!(shard.store_used_bytes(), used_bytes);
        }
    });
    // Without the setting nothing more is compressed, and all is found, by any number of shards.
    for count in [1, 3] {
        let config = config_with(directory.path(), |_| ());
        let stored = blobs.clone();
        with_shards(config, count, true, async move |shards| {
            for (digest, blob) in &stored {
                let owner = &shards[usize::from(digest.owner_shard(count).0)];
                assert_eq!(content_bytes(owner.get(*digest).await.unwrap()), *blob);
            }
        });
    }
    let context = config_with(directory.path(), |_| ());
    let store = OfflineStore::open(&context).unwrap();
    let statistics = store.statistics();
    assert_eq!((statistics.blobs, statistics.compressed_content_bytes), (4, 800_000));
    assert!(store.verify(|_| ()).damaged.is_empty());
    let mut copy = Vec::new();
    store.copy_blob(&blobs[2].0, &mut copy).unwrap();
    assert_eq!(copy, blobs[2].1);
    assert!(store.delete(&blobs[2].0).unwrap());
    assert_eq!(compressed_files(directory.path()).len(), 1);
}

#[test]
fn an_action_gets_a_file_which_stays_while_it_has_links() {
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path().to_owned();
    with_shards(config_that_compresses(directory.path()), 1, true, async move |shards| {
        let shard = &shards[0];
        let (digest, blob) = compressible_blob(400_000);
        put_all(shard, &[(digest, blob.clone())]).await;
        shard.compress_files_once().await;
        let compressed = shard.store_used_bytes();
        for _ in 0..2 {
            let link = shard.prepare_links(vec![digest]).await.unwrap().remove(0);
            assert_eq!(fs::read(&link.path).unwrap(), blob);
            let found = fs::metadata(&link.path).unwrap().permissions().mode() & 0o7777;
            assert_eq!(found, 0o644);
            let input = root.join("exec/input");
            fs::hard_link(&link.path, &input).unwrap();
            shard.compress_files_once().await;
            assert!(link.path.exists(), "an action has it");
            assert_eq!(shard.store_used_bytes(), disk_bytes_below(&root));
            fs::remove_file(input).unwrap();
            shard.compress_files_once().await;
            assert!(!link.path.exists());
            assert_eq!(shard.store_used_bytes(), compressed);
        }
    });
}

#[test]
fn leased_blobs_stay_as_they_are() {
    let directory = tempfile::tempdir().unwrap();
    let config = config_with(directory.path(), |settings| settings.compress_bytes_per_second = 1);
    let root = directory.path().to_owned();
    with_shards(config, 1, true, async move |shards| {
        put_all(&shards[0], &[compressible_blob(100_000)]).await;
        shards[0].compress_files_once().await;
        assert!(compressed_files(&root).is_empty());
    });
}

#[test]
fn nothing_is_compressed_while_writes_wait_for_space() {
    let directory = tempfile::tempdir().unwrap();
    let config = config_with(directory.path(), |settings| {
        (settings.lease, settings.bytes_max) = (Duration::ZERO, 10_000_000);
        settings.compress_bytes_per_second = 1 << 40;
    });
    let root = directory.path().to_owned();
    with_shards(config, 1, true, async move |shards| {
        put_all(&shards[0], &[compressible_blob(400_000)]).await;
        let mut write = Box::pin(shards[0].reserve_space(9_900_000));
        assert!(poll_once(&mut write).await.is_none());
        shards[0].compress_files_once().await;
        assert!(compressed_files(&root).is_empty());
        drop(write);
        shards[0].compress_files_once().await;
        assert_eq!(compressed_files(&root).len(), 1);
    });
}

#[test]
fn a_damaged_compressed_blob_is_absent_and_can_be_put_again() {
    for restarts in [false, true] {
        let directory = tempfile::tempdir().unwrap();
        let config = config_that_compresses(directory.path());
        let (root, stored) = (directory.path().to_owned(), compressible_blob(600_000));
        let first = (root.clone(), stored.clone());
        with_shards(config.clone(), 1, true, async move |shards| {
            put_all(&shards[0], std::slice::from_ref(&first.1)).await;
            shards[0].compress_files_once().await;
            if !restarts {
                check_damage(&shards[0], &first.0, &first.1).await;
            }
        });
        if restarts {
            with_shards(config, 1, true, async move |shards| {
                check_damage(&shards[0], &root, &stored).await;
            });
        }
    }
}

async fn check_damage(shard: &Rc<Shard>, root: &Path, blob: &(Digest, Bytes)) {
    let path = compressed_files(root).remove(0);
    let mut bytes = fs::read(&path).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(&path, bytes).unwrap();
    let read = shard.read(blob.0, u64::MAX).await;
    assert!(matches!(read, Err(BlobError::NotFound(_))), "{read:?}");
    assert!(!path.exists());
    assert_eq!(shard.store_used_bytes(), disk_bytes_below(root));
    put_all(shard, std::slice::from_ref(blob)).await;
    assert_eq!(shard.read(blob.0, u64::MAX).await.unwrap(), blob.1);
}

#[test]
fn compressed_blobs_are_evicted_like_others() {
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path().to_owned();
    with_shards(config_that_compresses(directory.path()), 1, true, async move |shards| {
        let shard = &shards[0];
        let blobs: Vec<_> = (0..10).map(|at| compressible_blob(200_000 + at)).collect();
        put_all(shard, &blobs).await;
        shard.compress_files_once().await;
        assert_eq!(compressed_files(&root).len(), 10);
        let before = shard.store_used_bytes();
        let allowed = SpaceAllowance { bytes: before / 2, ..SpaceAllowance::UNLIMITED };
        shard.usage().set_allowance(0, allowed);
        assert!(shard.evict_once().await);
        let left = shard.store_used_bytes();
        assert!(left <= before / 2 && left == disk_bytes_below(&root));
        assert_eq!(shard.counts().evictions.freed_bytes, before - left);
        let present = check_present(shard, &blobs).await;
        let count = present.iter().filter(|present| **present).count();
        assert_eq!(compressed_files(&root).len(), count);
    });
}

/// Has the shard keep these compressed bytes of a blob, as after an upload.
async fn keep_compressed(shard: &Rc<Shard>, digest: Digest, stream: &[u8]) {
    let started = shard.start_compressed_upload(&digest).await.unwrap();
    let (file, epoch) = started.expect("it is to be kept");
    let table = stream_table(digest.size(), &BlockChecksums::of(stream));
    let bytes = [stream, &table].concat();
    file.file.write_all_at(&bytes, 0).unwrap();
    let stream = UploadedStream { file, file_bytes: bytes.len() as u64, epoch };
    shard.adopt_compressed_upload(digest, stream).await.unwrap();
}

#[test]
fn of_a_blob_that_came_compressed_the_file_stays_that_is_used() {
    use BlobLocation::{CompressedFile, PlainFile};
    let directory = tempfile::tempdir().unwrap();
    let config = config_with(directory.path(), |settings| settings.compress_bytes_per_second = 1);
    let root = directory.path().to_owned();
    let blobs = [500_000, 600_000, 700_000].map(compressible_blob);
    let stored = blobs.clone();
    with_shards(config, 1, true, async move |shards| {
        let shard = &shards[0];
        put_all(shard, &stored).await;
        let before = shard.store_used_bytes();
        for (digest, blob) in &stored {
            // Two clients have brought it at the same time.
            for level in [1, 3] {
                let stream = zstd::bulk::compress(blob, level).unwrap();
                keep_compressed(shard, *digest, &stream).await;
            }
            assert_eq!(shard.store_used_bytes(), disk_bytes_below(&root));
        }
        let [unread, linked, read] = stored.each_ref().map(|(digest, _)| *digest);
        shard.prepare_links(vec![linked]).await.unwrap();
        shard.get(read).await.unwrap();
        let locations = |digest| {
            let all = shard.blob_locations().into_iter();
            all.filter(|one| one.0 == digest).map(|one| one.1).collect::<Vec<_>>()
        };
        for digest in [unread, read] {
            shard.remove_needless_files().await;
            assert!(shard.get_compressed(digest).await.unwrap().is_some());
        }
        assert_eq!(locations(unread), [CompressedFile]);
        assert_eq!(locations(linked), [PlainFile]);
        assert_eq!(locations(read), [PlainFile, CompressedFile]);
        assert!(shard.store_used_bytes() > before);
        assert_eq!(shard.store_used_bytes(), disk_bytes_below(&root));
        assert!(!check_present(shard, &stored).await.contains(&false));
    });
    let context = config_with(directory.path(), |_| ());
    assert!(OfflineStore::open(&context).unwrap().verify(|_| ()).damaged.is_empty());
    with_shards(context, 1, true, async move |shards| {
        assert!(!check_present(&shards[0], &blobs).await.contains(&false));
        let later = shards[0].start_compressed_upload(&blobs[0].0).await.unwrap();
        assert!(later.is_none(), "without the setting nothing more is kept");
    });
}

#[test]
fn after_a_restart_a_compressed_blob_is_as_old_as_before() {
    const UNUSED_SECONDS: u32 = 5000;
    let directory = tempfile::tempdir().unwrap();
    let (digest, blob) = compressible_blob(100_000);
    with_shards(config_that_compresses(directory.path()), 1, true, async move |shards| {
        put_all(&shards[0], &[(digest, blob)]).await;
        shards[0].index.borrow_mut().get_mut(&digest).unwrap().last_use -= UNUSED_SECONDS;
        shards[0].compress_files_once().await;
    });
    with_shards(config_that_compresses(directory.path()), 1, true, async move |shards| {
        let last_use = shards[0].index.borrow().get(&digest).unwrap().last_use;
        let unused_seconds = shards[0].env.clock.seconds() - last_use;
        assert!(unused_seconds >= UNUSED_SECONDS, "{unused_seconds}");
    });
}

/// Stores blobs in segments that are sealed, and opens the store again.
fn with_sealed_segments<F: Future<Output = ()> + 'static>(
    root: &Path,
    blobs: &[(Digest, Bytes)],
    test: impl FnOnce(Rc<Shard>) -> F + Send + 'static,
) {
    let stored = blobs.to_vec();
    with_shards(config_that_compresses(root), 1, true, async move |shards| {
        put_all(&shards[0], &stored).await;
        shards[0].put_action_result(&RESULT_KEY, b"result").await.unwrap();
    });
    with_shards(config_that_compresses(root), 1, true, async move |shards| {
        test(shards[0].clone()).await;
    });
}

const RESULT_KEY: [u8; HASH_BYTES] = [5; HASH_BYTES];

async fn check_result(shard: &Shard) {
    assert_eq!(shard.get_action_result(&RESULT_KEY).await.unwrap().unwrap(), "result");
}

#[test]
fn small_blobs_are_compressed_with_their_segment_and_read_as_before() {
    const UNUSED_SECONDS: u32 = 50_000;
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path().to_owned();
    let incompressible = test_blob(5000);
    let mut blobs: Vec<_> = (0..60).map(|at| compressible_blob(300 + 900 * at)).collect();
    let compressed_content = blobs.iter().map(|(digest, _)| digest.size()).sum::<u64>();
    blobs.extend([compressible_blob(100), (Digest::of(&incompressible), incompressible)]);
    let stored = blobs.clone();
    with_sealed_segments(directory.path(), &blobs, async move |shard| {
        for (digest, _) in &stored {
            shard.index.borrow_mut().get_mut(digest).unwrap().last_use -= UNUSED_SECONDS;
        }
        let before = shard.store_used_bytes();
        for _ in 0..2 {
            shard.compress_segments_once().await;
            let counts = shard.counts();
            assert!(counts.used_bytes < before / 10 * 7, "{} of {before}", counts.used_bytes);
            assert_eq!(counts.used_bytes, disk_bytes_below(&root));
            assert_eq!(counts.compressed_content_bytes, compressed_content);
            assert_eq!(counts.evictions.blobs + counts.evictions.results, 0);
            assert!(!check_present(&shard, &stored).await.contains(&false));
            let digests = stored.iter().map(|(digest, _)| *digest).collect();
            for (read, (digest, blob)) in shard.read_many(digests).await.into_iter().zip(&stored) {
                assert_eq!(read.unwrap(), *blob, "{digest}");
            }
            check_result(&shard).await;
        }
    });
    // Without hints, the time of a segment's file is that of its last use.
    std::fs::remove_file(directory.path().join("HINTS.0")).unwrap();
    let used_bytes = disk_bytes_below(directory.path());
    let stored = blobs.clone();
    with_shards(config_that_compresses(directory.path()), 1, true, async move |shards| {
        let shard = &shards[0];
        for (digest, _) in &stored {
            let unused =
                shard.env.clock.seconds() - shard.index.borrow().get(digest).unwrap().last_use;
            assert!((UNUSED_SECONDS - 600..UNUSED_SECONDS + 600).contains(&unused), "{unused}");
        }
        // What is compressed, and what is not worth it, stays where it is.
        shard.compress_segments_once().await;
        assert_eq!(shard.store_used_bytes(), used_bytes);
        assert!(!check_present(shard, &stored).await.contains(&false));
    });
    let context = config_with(directory.path(), |_| ());
    let open = || OfflineStore::open(&context).unwrap();
    let store = open();
    let statistics = store.statistics();
    assert_eq!(statistics.compressed_content_bytes, compressed_content);
    assert_eq!((statistics.blobs, statistics.results), (62, 1));
    assert!(store.verify(|_| ()).damaged.is_empty());
    let mut copy = Vec::new();
    store.copy_blob(&blobs[40].0, &mut copy).unwrap();
    assert_eq!(copy, blobs[40].1);
    // This copies the others.
    assert!(store.delete(&blobs[0].0).unwrap());
    let store = open();
    assert_eq!((store.statistics().blobs, store.statistics().results), (61, 1));
    assert!(store.verify(|_| ()).damaged.is_empty());
}

#[test]
fn a_damaged_compressed_record_is_absent_and_can_be_put_again() {
    for restarts in [false, true] {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path().to_owned();
        let blobs = [compressible_blob(20_000), compressible_blob(30_000)];
        let stored = blobs.clone();
        with_sealed_segments(directory.path(), &blobs, async move |shard| {
            shard.compress_segments_once().await;
            let record = shard.index.borrow().get(&stored[0].0).unwrap().record_location().unwrap();
            let path = shard.context.layout.segment_path(record.segment);
            let mut bytes = fs::read(&path).unwrap();
            bytes[record.offset as usize + 5000] ^= 1;
            fs::write(&path, bytes).unwrap();
            if !restarts {
                check_lost_record(&shard, &stored).await;
            }
        });
        if restarts {
            with_shards(config_that_compresses(&root), 1, true, async move |shards| {
                check_lost_record(&shards[0], &blobs).await;
            });
        }
    }
}

/// Checks that only the first blob is lost, and stores it again.
async fn check_lost_record(shard: &Rc<Shard>, blobs: &[(Digest, Bytes)]) {
    let lost = shard.read(blobs[0].0, u64::MAX).await;
    assert!(matches!(lost, Err(BlobError::NotFound(_))), "{lost:?}");
    assert_eq!(check_present(shard, blobs).await, [false, true]);
    put_all(shard, &blobs[..1]).await;
    assert_eq!(check_present(shard, blobs).await, [true, true]);
    check_result(shard).await;
}
