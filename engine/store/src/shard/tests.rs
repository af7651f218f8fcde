//! Tests of a shard on a real directory and a real executor.

use crate::{
    blob::{
        BlobContent, BlobLocation, BlobSource,
        source::{UploadChunk, UploadPieces, UploadReceiver},
    },
    shard::{
        contract_tests::{self, content_bytes, test_blob},
        *,
    },
};
use base::settings::store::{Durability, StoreSettings};
use bytes::Bytes;
use futures_util::future::{Either, join, select};
use runtime::executor::{IoBackend, spawn_executor};
use std::{
    fs::{self, OpenOptions},
    io::Write,
    os::unix::fs::{MetadataExt, PermissionsExt},
    path::Path,
    pin::pin,
    sync::Arc,
    time::Duration,
};
use tokio::sync::Semaphore;

/// A store below `root` with the settings of most tests.
pub(crate) fn config(root: &Path) -> StoreContext {
    config_with(root, |_| ())
}

/// The same with some settings changed.
pub(crate) fn config_with(root: &Path, change: impl FnOnce(&mut StoreSettings)) -> StoreContext {
    let mut settings = StoreSettings {
        directory: root.to_owned(),
        disks: Vec::new(),
        bytes_max: 0,
        free_bytes_min: 0,
        segment_bytes: 1 << 20,
        small_blob_bytes_max: 64 << 10,
        direct_write_bytes_min: 512 << 10,
        blob_bytes_max: 1 << 30,
        lease: Duration::from_secs(60),
        lease_goal: Duration::ZERO,
        unused_max: Duration::ZERO,
        bytes_max_by_instance: Vec::new(),
        durability: Durability::Epoch,
        scrub_bytes_per_second: 0,
        compress_bytes_per_second: 0,
    };
    change(&mut settings);
    StoreContext::new(settings)
}

/// Runs `test` with the shards of a store, and closes them afterwards if `close` is set.
pub(crate) fn with_shards<T: Send + 'static, F: Future<Output = T> + 'static>(
    config: StoreContext,
    count: u16,
    close: bool,
    test: impl FnOnce(Vec<Rc<Shard>>) -> F + Send + 'static,
) -> T {
    let _lock = config.layout.lock().unwrap();
    let recovered = recovery::recover::recover_shards(&config, count).unwrap();
    let thread = spawn_executor("core", IoBackend::IoUring, None, move || async move {
        let env = Env::real();
        let opened: Vec<_> = recovered
            .into_iter()
            .map(|recovered| {
                let core = CoreShared::new(LostBlobs::new(1).counter(0));
                Shard::open(env.clone(), config.clone(), recovered, &core)
            })
            .collect();
        let work = async {
            let result = test(opened.clone()).await;
            if close {
                for shard in opened {
                    shard.close().await;
                }
            }
            result
        };
        match select(pin!(work), pin!(env.timers.run())).await {
            Either::Left((result, _)) => result,
            Either::Right(_) => unreachable!("a beat never ends"),
        }
    });
    thread.unwrap().join().unwrap()
}

/// Stores small and large blobs and an action result.
pub(crate) async fn put_test_blobs(shards: &[Rc<Shard>]) {
    for size in [1, 1000, 60_000, 70_000, 300_000] {
        let blob = test_blob(size);
        let digest = Digest::of(&blob);
        let owner = &shards[usize::from(digest.owner_shard(shards.len() as u16).0)];
        owner.put(digest, BlobSource::Bytes(blob)).await.unwrap();
    }
    let key = [0x77; HASH_BYTES];
    let owner = &shards[usize::from(base::digest::owner_of_hash(&key, shards.len() as u16).0)];
    owner.put_action_result(&key, b"first").await.unwrap();
    owner.put_action_result(&key, b"second").await.unwrap();
}

async fn check_test_blobs(shards: &[Rc<Shard>]) {
    for size in [1, 1000, 60_000, 70_000, 300_000] {
        let blob = test_blob(size);
        let digest = Digest::of(&blob);
        let owner = &shards[usize::from(digest.owner_shard(shards.len() as u16).0)];
        assert_eq!(owner.find_missing(vec![digest]), [], "{size}");
        assert_eq!(content_bytes(owner.get(digest).await.unwrap()), blob, "{size}");
    }
    let key = [0x77; HASH_BYTES];
    let owner = &shards[usize::from(base::digest::owner_of_hash(&key, shards.len() as u16).0)];
    assert_eq!(owner.get_action_result(&key).await.unwrap().unwrap(), "second");
}

#[test]
fn a_shard_keeps_the_contract_of_a_store() {
    for durability in [Durability::Epoch, Durability::Sync] {
        let directory = tempfile::tempdir().unwrap();
        let config = config_with(directory.path(), |settings| settings.durability = durability);
        with_shards(config, 1, true, async |shards| {
            contract_tests::check_blob_store(&shards[0]).await;
        });
    }
}

#[test]
fn a_restart_finds_everything_whatever_the_number_of_shards() {
    let directory = tempfile::tempdir().unwrap();
    with_shards(config(directory.path()), 2, true, async |shards| put_test_blobs(&shards).await);
    for count in [1, 8, 2, 5] {
        with_shards(config(directory.path()), count, true, async |shards| {
            check_test_blobs(&shards).await;
        });
    }
}

#[test]
fn a_segment_that_was_not_sealed_is_read_to_its_last_whole_record() {
    let directory = tempfile::tempdir().unwrap();
    with_shards(config(directory.path()), 1, false, async |shards| put_test_blobs(&shards).await);
    let segment = fs::read_dir(directory.path().join("segments")).unwrap().next().unwrap();
    // Such bytes remain after a torn write.
    let mut file = OpenOptions::new().append(true).open(segment.unwrap().path()).unwrap();
    file.write_all(&[0x52; 300]).unwrap();
    with_shards(config(directory.path()), 1, true, async |shards| check_test_blobs(&shards).await);
}

#[test]
fn a_damaged_blob_is_absent_and_can_be_put_again() {
    for size in [1000, 300_000] {
        let directory = tempfile::tempdir().unwrap();
        with_shards(config(directory.path()), 1, true, async |shards| {
            put_test_blobs(&shards).await
        });
        let blob = test_blob(size);
        damage_blob(&blob, directory.path());
        with_shards(config(directory.path()), 1, true, async move |shards| {
            let digest = Digest::of(&blob);
            let link = shards[0].prepare_links(vec![digest]).await;
            assert!(matches!(link, Err(BlobError::NotFound(_))), "{link:?}");
            assert_eq!(shards[0].find_missing(vec![digest]), [digest]);
            shards[0].put(digest, BlobSource::Bytes(blob.clone())).await.unwrap();
            assert_eq!(content_bytes(shards[0].get(digest).await.unwrap()), blob);
        });
    }
}

#[test]
fn bytes_that_the_disk_changes_after_a_good_read_are_never_returned() {
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path().to_owned();
    with_shards(config(directory.path()), 1, true, async move |shards| {
        let shard = &shards[0];
        put_test_blobs(&shards).await;
        for size in [1000, 60_000, 70_000, 300_000] {
            let blob = test_blob(size);
            let digest = Digest::of(&blob);
            assert_eq!(shard.read(digest, u64::MAX).await.unwrap(), blob);
            damage_blob(&blob, &root);
            let read = shard.read(digest, u64::MAX).await;
            assert!(matches!(read, Err(BlobError::NotFound(_))), "{size}");
            assert!(matches!(&shard.read_many(vec![digest]).await[..], [Err(_)]), "{size}");
            assert_eq!(shard.find_missing(vec![digest]), [digest]);
            shard.put(digest, BlobSource::Bytes(blob.clone())).await.unwrap();
            assert_eq!(shard.read_many(vec![digest]).await[0].as_ref().unwrap(), &blob);
        }
        assert_eq!(shard.counts().damaged, 4);
    });
}

#[test]
fn files_that_actions_read_are_checked_every_hour() {
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path().to_owned();
    let scrubbed =
        config_with(directory.path(), |settings| settings.scrub_bytes_per_second = 1 << 40);
    with_shards(scrubbed, 1, true, async move |shards| {
        let shard = &shards[0];
        put_test_blobs(&shards).await;
        let [linked, unlinked] = [70_000, 300_000].map(test_blob);
        let digests = [Digest::of(&linked), Digest::of(&unlinked)];
        let links = shard.prepare_links(vec![digests[0]]).await.unwrap();
        fs::hard_link(&links[0].path, root.join("exec/input")).unwrap();
        shard.check_linked_files_once().await;
        assert_eq!(shard.find_missing(digests.to_vec()), []);
        damage_blob(&linked, &root);
        damage_blob(&unlinked, &root);
        shard.check_linked_files_once().await;
        // The other file is checked when an action needs it.
        assert_eq!(shard.find_missing(digests.to_vec()), digests[..1]);
        let link = shard.prepare_links(vec![digests[1]]).await;
        assert!(matches!(link, Err(BlobError::NotFound(_))), "{link:?}");
    });
}

/// Changes one byte of a blob, wherever it is stored.
pub(crate) fn damage_blob(blob: &[u8], root: &Path) {
    let needle = &blob[blob.len() - 200..];
    let cas = fs::read_dir(root.join("cas")).unwrap();
    let files = cas.flat_map(|prefix| fs::read_dir(prefix.unwrap().path()).unwrap());
    let segments = fs::read_dir(root.join("segments")).unwrap();
    for file in files.chain(segments) {
        let path = file.unwrap().path();
        let mut bytes = fs::read(&path).unwrap();
        if let Some(at) = bytes.windows(needle.len()).position(|window| window == needle) {
            bytes[at + 100] ^= 1;
            let mode = fs::metadata(&path).unwrap().permissions();
            fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
            fs::write(&path, bytes).unwrap();
            fs::set_permissions(&path, mode).unwrap();
            return;
        }
    }
    panic!("the blob lies nowhere");
}

#[test]
fn a_blob_has_one_file_for_all_actions() {
    let directory = tempfile::tempdir().unwrap();
    with_shards(config(directory.path()), 1, true, async |shards| {
        put_test_blobs(&shards).await;
        for size in [1000, 300_000] {
            let digest = Digest::of(&test_blob(size));
            let links = shards[0].prepare_links(vec![digest, digest]).await.unwrap();
            let (file, used) =
                (fs::metadata(&links[0].path).unwrap(), shards[0].store_used_bytes());
            assert_eq!((file.mode() & 0o7777, file.mtime()), (0o644, 946_684_800));
            assert_eq!(fs::read(&links[1].path).unwrap(), test_blob(size));
            let again = shards[0].prepare_links(vec![digest]).await.unwrap();
            assert_eq!(fs::metadata(&again[0].path).unwrap().ino(), file.ino());
            assert_eq!(shards[0].store_used_bytes(), used);
        }
    });
}

#[test]
fn a_blob_that_does_not_fit_is_refused_and_leaves_nothing() {
    let directory = tempfile::tempdir().unwrap();
    let bounded = config_with(directory.path(), |settings| settings.bytes_max = 500_000);
    with_shards(bounded, 1, true, async |shards| {
        let (small, large) = (test_blob(1000), test_blob(400_000));
        let (a, b) = (Digest::of(&small), Digest::of(&large));
        shards[0].put(b, BlobSource::Bytes(large)).await.unwrap();
        let more = test_blob(200_000);
        let c = Digest::of(&more);
        let refused = shards[0].put(c, BlobSource::Bytes(more)).await;
        assert!(matches!(refused, Err(BlobError::Full)), "{refused:?}");
        assert_eq!(shards[0].find_missing(vec![a, b, c]), [a, c]);
        shards[0].put(a, BlobSource::Bytes(small)).await.unwrap();
        let settings = StoreSettings::clone(&shards[0].context.settings);
        shards[0].context.live_settings.set(&StoreSettings { bytes_max: 700_000, ..settings });
        let more = test_blob(200_000);
        shards[0].put(c, BlobSource::Bytes(more)).await.unwrap();
    });
}

#[test]
fn a_store_that_blobs_have_filled_still_accepts_results() {
    let directory = tempfile::tempdir().unwrap();
    let bounded = config_with(directory.path(), |settings| settings.bytes_max = 4_000_000);
    with_shards(bounded, 1, true, async |shards| {
        let mut size = 400_000;
        while size > 10 {
            let blob = test_blob(size);
            size = match shards[0].put(Digest::of(&blob), BlobSource::Bytes(blob)).await {
                Ok(_) => size - 1,
                Err(BlobError::Full) => size / 4,
                Err(error) => panic!("{error}"),
            };
        }
        for key in 0..20 {
            shards[0].put_action_result(&[key; 32], &[7; 500]).await.unwrap();
        }
    });
}

#[test]
fn segments_are_sealed_when_full_and_all_their_records_are_found() {
    let directory = tempfile::tempdir().unwrap();
    let blobs: Vec<Bytes> = (0..100).map(|at| test_blob(50_000 + at)).collect();
    let put = blobs.clone();
    with_shards(config(directory.path()), 1, true, async move |shards| {
        for blob in put {
            shards[0].put(Digest::of(&blob), BlobSource::Bytes(blob)).await.unwrap();
        }
    });
    assert!(fs::read_dir(directory.path().join("segments")).unwrap().count() >= 5);
    with_shards(config(directory.path()), 2, true, async move |shards| {
        for blob in blobs {
            let digest = Digest::of(&blob);
            let owner = &shards[usize::from(digest.owner_shard(2).0)];
            assert_eq!(content_bytes(owner.get(digest).await.unwrap()), blob);
        }
    });
}

#[test]
fn two_processes_cannot_have_one_store() {
    let directory = tempfile::tempdir().unwrap();
    let layout = StoreLayout::new(directory.path());
    let held = layout.lock().unwrap();
    assert_eq!(layout.lock().unwrap_err().kind(), std::io::ErrorKind::WouldBlock);
    drop(held);
    layout.lock().unwrap();
    fs::write(directory.path().join("FORMAT"), "another\n").unwrap();
    assert_eq!(layout.lock().unwrap_err().kind(), std::io::ErrorKind::InvalidData);
}

#[test]
fn a_blob_that_looks_like_a_footer_is_not_taken_for_one() {
    let directory = tempfile::tempdir().unwrap();
    with_shards(config(directory.path()), 1, false, async |shards| {
        put_test_blobs(&shards).await;
        let path = shards[0].context.layout.segments_directory();
        let segment = fs::read_dir(path).unwrap().next().unwrap().unwrap();
        // This trailer claims that there are no records, and that the footer begins where this
        // payload will lie.
        let start = segment.metadata().unwrap().len()
            + crate::shard::segments::format::RECORD_HEADER_BYTES as u64;
        let mut forged = start.to_le_bytes().to_vec();
        forged.extend_from_slice(&[0; 4]);
        forged.extend_from_slice(&crc32fast::hash(&forged).to_le_bytes());
        forged.extend_from_slice(b"RFSEAL01");
        let forged = Bytes::from(forged);
        shards[0].put(Digest::of(&forged), BlobSource::Bytes(forged)).await.unwrap();
    });
    with_shards(config(directory.path()), 1, true, async |shards| check_test_blobs(&shards).await);
}

#[test]
fn scrubbing_finds_damaged_blobs() {
    for size in [1000, 300_000] {
        let directory = tempfile::tempdir().unwrap();
        with_shards(config(directory.path()), 1, true, async |shards| {
            put_test_blobs(&shards).await
        });
        let blob = test_blob(size);
        let digest = Digest::of(&blob);
        damage_blob(&blob, directory.path());
        let scrubbed = config_with(directory.path(), |settings| {
            settings.scrub_bytes_per_second = 1 << 40;
        });
        with_shards(scrubbed, 1, true, async move |shards| {
            let shard = &shards[0];
            let before = shard.index.borrow().get(&digest).unwrap().last_use;
            assert!(shard.scrub_once().await);
            assert_eq!(shard.counts().scrub.damaged, 1);
            assert_eq!(shard.counts().scrub.bytes, 1 + 1000 + 60_000 + 70_000 + 300_000);
            assert_eq!(shard.find_missing(vec![digest]), [digest]);
            shard.put(digest, BlobSource::Bytes(blob.clone())).await.unwrap();
            shard.index.borrow_mut().get_mut(&digest).unwrap().last_use = before;
            assert!(shard.scrub_once().await);
            assert_eq!(shard.counts().scrub.damaged, 1);
            let used = shard.index.borrow().get(&digest).unwrap().last_use;
            assert_eq!(used, before, "no use");
            assert_eq!(shard.counts().scrub.passes, 2);
            let settings = StoreSettings::clone(&shard.context.settings);
            let without_scrub = StoreSettings { scrub_bytes_per_second: 0, ..settings };
            shard.context.live_settings.set(&without_scrub);
            assert!(!shard.scrub_once().await, "it was told to stop");
            assert_eq!(shard.counts().scrub.passes, 2);
        });
    }
}

#[test]
fn a_blob_that_was_found_damaged_stays_absent_after_a_restart() {
    let directory = tempfile::tempdir().unwrap();
    with_shards(config(directory.path()), 1, true, async |shards| put_test_blobs(&shards).await);
    let blob = test_blob(300_000);
    let digest = Digest::of(&blob);
    damage_blob(&blob, directory.path());
    with_shards(config(directory.path()), 1, true, async move |shards| {
        shards[0].verify_file(&digest, BlobLocation::PlainFile).await.unwrap_err();
    });
    with_shards(config(directory.path()), 1, true, async move |shards| {
        assert_eq!(shards[0].find_missing(vec![digest]), [digest]);
    });
}

#[test]
fn a_damaged_file_is_replaced_from_an_intact_one() {
    let directory = tempfile::tempdir().unwrap();
    let blob = test_blob(300_000);
    let digest = Digest::of(&blob);
    with_shards(config(directory.path()), 1, true, async move |shards| {
        put_test_blobs(&shards).await;
        // Older versions kept a second file for executable inputs.
        let path = shards[0].prepare_links(vec![digest]).await.unwrap().remove(0).path;
        fs::copy(&path, path.with_extension("x")).unwrap();
    });
    // This damages either the plain or the executable file; the other one stays intact.
    damage_blob(&blob, directory.path());
    with_shards(config(directory.path()), 1, true, async move |shards| {
        let links = shards[0].prepare_links(vec![digest]).await.unwrap();
        assert_eq!(fs::read(&links[0].path).unwrap(), blob);
        let BlobContent::File(file) = shards[0].get(digest).await.unwrap() else { panic!() };
        assert!(file.checksums.is_some());
        assert_eq!(content_bytes(BlobContent::File(file)), blob);
    });
}

#[test]
fn a_late_report_of_damage_removes_no_intact_blob() {
    let directory = tempfile::tempdir().unwrap();
    with_shards(config(directory.path()), 1, true, async |shards| {
        put_test_blobs(&shards).await;
        let digest = Digest::of(&test_blob(300_000));
        shards[0].record_verification(digest, BlobLocation::PlainFile, None).await;
        assert_eq!(shards[0].find_missing(vec![digest]), []);
        shards[0].get(digest).await.unwrap();
    });
}

#[test]
fn a_blob_that_is_put_again_after_a_restart_is_stored_at_most_once_more() {
    let directory = tempfile::tempdir().unwrap();
    with_shards(config(directory.path()), 1, true, async |shards| put_test_blobs(&shards).await);
    with_shards(config(directory.path()), 1, true, async |shards| {
        let blob = test_blob(60_000);
        let before = shards[0].store_used_bytes();
        for _ in 0..20 {
            shards[0].put(Digest::of(&blob), BlobSource::Bytes(blob.clone())).await.unwrap();
        }
        assert!(shards[0].store_used_bytes() - before < 2 * 60_000);
    });
}

#[test]
fn live_bytes_are_counted_through_every_change() {
    let directory = tempfile::tempdir().unwrap();
    with_shards(config(directory.path()), 1, true, async |shards| {
        put_test_blobs(&shards).await;
        let live = || shards[0].counts().live_bytes;
        let records = |lengths: &[u64]| -> u64 {
            lengths.iter().map(|&length| crate::shard::segments::format::record_bytes(length)).sum()
        };
        // Three small blobs and an action result.
        assert_eq!(live(), records(&[1, 1000, 60_000, 6]));
        for (result, expect) in [(&b"a"[..], 1), (b"a longer one", 12)] {
            shards[0].put_action_result(&[0x55; HASH_BYTES], result).await.unwrap();
            assert_eq!(live(), records(&[1, 1000, 60_000, 6, expect]));
        }
        let lost = Digest::of(&test_blob(1000));
        assert!(shards[0].index.borrow_mut().remove_location(&lost, BlobLocation::Segment));
        assert_eq!(live(), records(&[1, 60_000, 6, 12]));
    });
}

#[test]
fn an_upload_that_waits_for_more_needs_none_of_the_budget() {
    const PIECE_BYTES: usize = 100_000;
    let directory = tempfile::tempdir().unwrap();
    with_shards(config(directory.path()), 1, true, async move |shards| {
        let blob = test_blob(3 * PIECE_BYTES);
        let digest = Digest::of(&blob);
        let (sender, receiver) = async_channel::bounded(1);
        let send = async {
            let budget = Arc::new(Semaphore::new(PIECE_BYTES));
            for piece in blob.chunks(PIECE_BYTES) {
                let reservation = budget.clone().acquire_many_owned(PIECE_BYTES as u32).await.ok();
                let pieces = UploadPieces::new(vec![blob.slice_ref(piece)], reservation);
                sender.send(UploadChunk::Bytes(pieces)).await.unwrap();
            }
            sender.send(UploadChunk::End).await.unwrap();
        };
        let (timers, idle_max) = (shards[0].env.timers.clone(), Duration::from_secs(5));
        let receiver = UploadReceiver::new(digest, receiver, timers, idle_max);
        let stored = shards[0].put(digest, BlobSource::Chunks(receiver));
        join(send, stored).await.1.unwrap();
    });
}

#[test]
fn results_that_come_together_are_merged_one_after_the_other() {
    let directory = tempfile::tempdir().unwrap();
    let config = config(directory.path());
    let key = [0x11; HASH_BYTES];
    let keep_larger = UpdateResult::Merge(|new, stored| (new > *stored).then_some(new));
    with_shards(config.clone(), 1, true, async move |shards| {
        let results = [3, 9, 1, 7, 2].map(|byte| Bytes::from(vec![byte; 100]));
        let merges = results.map(|one| shards[0].update_action_result(&key, one, &keep_larger));
        let earlier = futures_util::future::try_join_all(merges).await.unwrap();
        assert_eq!(earlier.iter().filter(|earlier| earlier.is_none()).count(), 1);
    });
    with_shards(config, 1, true, async move |shards| {
        let stored = shards[0].get_action_result(&key).await.unwrap().unwrap();
        assert_eq!(stored[..], [9; 100]);
    });
}

#[test]
fn a_swap_undoes_no_write_and_no_deletion() {
    let directory = tempfile::tempdir().unwrap();
    let key = [0x11; HASH_BYTES];
    with_shards(config(directory.path()), 1, true, async move |shards| {
        let swap = async |known: Option<&'static str>, new: &'static str| {
            let update = UpdateResult::IfUnchanged(known.map(Bytes::from).into());
            shards[0].update_action_result(&key, new.into(), &update).await.unwrap();
            shards[0].peek_action_result(&key).await.unwrap()
        };
        assert_eq!(swap(None, "first").await.unwrap(), "first");
        assert_eq!(swap(None, "second").await.unwrap(), "first");
        assert_eq!(swap(Some("first"), "second").await.unwrap(), "second");
        shards[0].delete_action_result(&key, None).await.unwrap();
        assert_eq!(swap(Some("second"), "third").await, None);
    });
}

#[test]
fn a_full_store_forgets_a_result_that_a_newer_one_would_replace() {
    let directory = tempfile::tempdir().unwrap();
    let (config, key) = (config(directory.path()), [0x11; HASH_BYTES]);
    let keep_larger: MergeResults = |new, stored| (new > *stored).then_some(new);
    with_shards(config.clone(), 1, true, async move |shards| {
        shards[0].put_action_result(&key, &[5; 100]).await.unwrap();
    });
    // No disk has so much free space.
    let full = config_with(directory.path(), |settings| settings.free_bytes_min = u64::MAX);
    with_shards(full, 1, true, async move |shards| {
        assert!(shards[0].try_reserve_space(1).is_err());
        for (byte, is_deleted) in [(3, false), (7, true), (9, false)] {
            let newer = Some((Bytes::from(vec![byte; 100]), keep_larger));
            let deleted = shards[0].delete_action_result(&key, newer).await;
            assert_eq!(deleted.unwrap(), is_deleted, "{byte}");
        }
    });
    with_shards(config, 1, true, async move |shards| {
        assert!(shards[0].get_action_result(&key).await.unwrap().is_none());
    });
}

#[test]
fn space_is_not_reserved_twice() {
    let directory = tempfile::tempdir().unwrap();
    let bounded = config_with(directory.path(), |settings| settings.bytes_max = 1000);
    with_shards(bounded, 1, true, async |shards| {
        let first = shards[0].reserve_space(600).await.unwrap();
        assert!(matches!(shards[0].reserve_space(600).await, Err(BlobError::Full)));
        drop(first);
        shards[0].reserve_space(600).await.unwrap();
    });
}

#[test]
fn verifying_an_absent_file_changes_nothing() {
    let directory = tempfile::tempdir().unwrap();
    with_shards(config(directory.path()), 1, true, async |shards| {
        put_test_blobs(&shards).await;
        let digest = Digest::of(&test_blob(300_000));
        let before = shards[0].store_used_bytes();
        let verified = shards[0].verify_file(&digest, BlobLocation::ExecutableFile).await;
        assert!(matches!(verified, Err(BlobError::NotFound(_))), "{verified:?}");
        assert_eq!(shards[0].store_used_bytes(), before);
        assert_eq!(shards[0].find_missing(vec![digest]), []);
    });
}
