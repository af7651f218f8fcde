//! The log with real files: pending items survive restarts and damage.

use crate::backlog::log::*;
use base::digest::{Digest, DigestFunction};

fn blob(number: u64) -> Arc<BacklogItem> {
    Arc::new(BacklogItem::Blob(DigestFunction::Blake3.digest(&number.to_le_bytes())))
}

fn action(number: u64) -> Arc<BacklogItem> {
    let action = Digest::of(&number.to_le_bytes());
    Arc::new(BacklogItem::ActionResult { instance: format!("instance-{number}"), action })
}

fn open(directory: &Path) -> (BacklogLog, LogDamage) {
    BacklogLog::open(directory, false).unwrap()
}

fn numbers(log: &BacklogLog) -> Vec<u64> {
    log.pending_items().into_iter().map(|(number, _)| number).collect()
}

#[test]
fn pending_items_are_found_again() {
    for sync in [false, true] {
        let directory = tempfile::tempdir().unwrap();
        let (mut log, _) = BacklogLog::open(directory.path(), sync).unwrap();
        let appended = log.append(vec![blob(1), action(2), blob(3)]).unwrap();
        log.finish(&[appended[1].0]).unwrap();
        drop(log);
        let (mut log, damage) = open(directory.path());
        assert_eq!(damage, LogDamage::default());
        assert_eq!(log.pending_items(), [appended[0].clone(), appended[2].clone()]);
        let more = log.append(vec![action(4)]).unwrap();
        drop(log);
        let (log, _) = open(directory.path());
        assert_eq!(
            log.pending_items(),
            [appended[0].clone(), appended[2].clone(), more[0].clone()]
        );
    }
}

#[test]
fn a_log_that_replaces_another_keeps_its_blobs_and_not_its_results() {
    let directory = tempfile::tempdir().unwrap();
    open(directory.path()).0.append(vec![blob(1), action(2), blob(3)]).unwrap();
    let (_, added) = BacklogLog::create(directory.path(), false, &[(1, blob(3))]).unwrap();
    assert_eq!(added, [(4, blob(1))]);
    assert_eq!(open(directory.path()).0.pending_items(), [(1, blob(3)), (4, blob(1))]);
}

#[test]
fn a_crash_during_a_replacement_loses_no_earlier_blob() {
    let directory = tempfile::tempdir().unwrap();
    let [earlier, later] = [1, 2].map(|id| segment_path(directory.path(), id));
    open(directory.path()).0.append(vec![blob(1), blob(2)]).unwrap();
    let before = fs::read(&earlier).unwrap();
    BacklogLog::create(directory.path(), false, &[(1, blob(3))]).unwrap();
    let after = fs::read(&later).unwrap();
    for length in 0..=after.len() {
        fs::write(&earlier, &before).unwrap();
        fs::write(&later, &after[..length]).unwrap();
        let blobs = open(directory.path()).0.into_blobs();
        assert!(blobs.contains(&blob(1)) && blobs.contains(&blob(2)), "{length}");
    }
}

#[test]
fn an_unreadable_log_is_set_aside() {
    let directory = tempfile::tempdir().unwrap();
    fs::write(segment_path(directory.path(), 7), header_of_another_version()).unwrap();
    BacklogLog::create(directory.path(), false, &[(1, blob(3))]).unwrap();
    assert_eq!(open(directory.path()).0.pending_items(), [(1, blob(3))]);
    let mut files = fs::read_dir(directory.path()).unwrap().flatten();
    assert!(files.any(|file| fs::read(file.path()).unwrap() == header_of_another_version()));
}

fn header_of_another_version() -> [u8; SEGMENT_HEADER_BYTES] {
    let mut header = record::encode_segment_header();
    header[8] = 2;
    let crc = crc32fast::hash(&header[..12]);
    header[12..].copy_from_slice(&crc.to_le_bytes());
    header
}

#[test]
fn a_file_truncated_at_any_byte_loses_only_its_last_record() {
    let directory = tempfile::tempdir().unwrap();
    let (mut log, _) = open(directory.path());
    let first = log.append(vec![blob(1), action(2)]).unwrap();
    let before = log.disk_bytes();
    log.append(vec![action(3)]).unwrap();
    drop(log);
    let name = segment_path(directory.path(), 1);
    let whole = fs::read(&name).unwrap();
    for length in usize::try_from(before).unwrap()..whole.len() {
        for zeros in [0, 64] {
            let torn = tempfile::tempdir().unwrap();
            let mut bytes = whole[..length].to_vec();
            bytes.resize(length + zeros, 0);
            fs::write(segment_path(torn.path(), 1), &bytes).unwrap();
            let (mut log, damage) = open(torn.path());
            assert_eq!(log.pending_items(), first, "cut at {length}");
            assert_eq!(damage.truncated_segments, u64::from(bytes.len() as u64 > before));
            assert_eq!(fs::metadata(segment_path(torn.path(), 1)).unwrap().len(), before);
            log.append(vec![blob(9)]).unwrap();
            drop(log);
            let (log, damage) = open(torn.path());
            assert_eq!((log.pending_items().len(), damage), (3, LogDamage::default()));
        }
    }
}

#[test]
fn a_flipped_byte_loses_only_its_own_record() {
    let directory = tempfile::tempdir().unwrap();
    let (mut log, _) = open(directory.path());
    log.append(vec![blob(1), action(2), blob(3)]).unwrap();
    drop(log);
    let whole = fs::read(segment_path(directory.path(), 1)).unwrap();
    for at in 0..whole.len() {
        let other = tempfile::tempdir().unwrap();
        let mut bytes = whole.clone();
        bytes[at] ^= 0x41;
        fs::write(segment_path(other.path(), 1), &bytes).unwrap();
        let (log, damage) = open(other.path());
        assert_eq!(damage.damaged_ranges + damage.truncated_segments, 1, "flipped at {at}");
        let left = numbers(&log);
        assert_eq!(left.len(), if at < SEGMENT_HEADER_BYTES { 3 } else { 2 }, "flipped at {at}");
    }
}

#[test]
fn a_segment_of_another_version_is_refused_and_left_alone() {
    let directory = tempfile::tempdir().unwrap();
    let header = header_of_another_version();
    fs::write(segment_path(directory.path(), 7), header).unwrap();
    let error = BacklogLog::open(directory.path(), false).err().unwrap();
    assert_eq!(error.kind(), io::ErrorKind::InvalidData);
    assert_eq!(fs::read(segment_path(directory.path(), 7)).unwrap(), header);
}

#[test]
fn unknown_files_are_counted_and_left_alone() {
    let directory = tempfile::tempdir().unwrap();
    let (mut log, _) = open(directory.path());
    log.append(vec![blob(1)]).unwrap();
    drop(log);
    for name in ["x.log", "1.log", "0000000000000001.log.tmp", "ffffffffffffffff.log", "LOCK"] {
        fs::write(directory.path().join(name), b"not ours").unwrap();
    }
    fs::create_dir(segment_path(directory.path(), 2)).unwrap();
    fs::write(segment_path(directory.path(), 3), b"").unwrap();
    let (mut log, damage) = open(directory.path());
    assert_eq!((damage.unknown_files, damage.truncated_segments, damage.damaged_ranges), (6, 1, 0));
    log.append(vec![blob(2)]).unwrap();
    drop(log);
    let (log, _) = open(directory.path());
    assert_eq!(log.pending_items().len(), 2);
    assert!(directory.path().join("x.log").exists());
}

#[test]
fn the_size_of_the_directory_is_proportional_to_the_pending_items() {
    let directory = tempfile::tempdir().unwrap();
    let (mut log, _) = open(directory.path());
    let pending = log.append(vec![action(0)]).unwrap();
    for round in 0..60 {
        let items = (1..2000).map(|number| blob(round * 2000 + number)).collect();
        let appended = log.append(items).unwrap();
        let numbers: Vec<u64> = appended.into_iter().map(|(number, _)| number).collect();
        log.finish(&numbers).unwrap();
        let on_disk: u64 = fs::read_dir(directory.path())
            .unwrap()
            .map(|entry| entry.unwrap().metadata().unwrap().len())
            .sum();
        assert_eq!(on_disk, log.disk_bytes());
        assert!(on_disk < 4 * SEGMENT_BYTES, "{on_disk} bytes");
    }
    drop(log);
    let (log, _) = open(directory.path());
    assert_eq!(log.pending_items(), pending);
}

#[test]
fn many_restarts_leave_few_segments() {
    let directory = tempfile::tempdir().unwrap();
    let mut pending = Vec::new();
    for round in 0..50 {
        let (mut log, _) = open(directory.path());
        let appended = log.append(vec![blob(round), action(round)]).unwrap();
        log.finish(&[appended[1].0]).unwrap();
        pending.push(appended[0].clone());
        assert_eq!(log.pending_items(), pending);
    }
    assert!(fs::read_dir(directory.path()).unwrap().count() <= 10);
}

#[test]
fn after_a_failed_write_the_next_one_works() {
    let directory = tempfile::tempdir().unwrap();
    let (mut log, _) = open(directory.path());
    let first = log.append(vec![blob(1)]).unwrap();
    // A read-only file can neither be written nor truncated.
    log.active = Some(File::open(segment_path(directory.path(), 1)).unwrap());
    log.append(vec![blob(2)]).unwrap_err();
    assert_eq!(log.pending_items(), first);
    let third = log.append(vec![blob(3)]).unwrap();
    assert_eq!(log.pending_items(), [first[0].clone(), third[0].clone()]);
    let again = open(directory.path()).0.pending_items();
    assert_eq!(again, log.pending_items());
}

#[test]
fn items_are_appended_again_after_a_failed_fsync() {
    let directory = tempfile::tempdir().unwrap();
    let (mut log, _) = open(directory.path());
    let appended = log.append(vec![blob(1), action(2)]).unwrap();
    log.fsync_failed_segments.push(1);
    log.seal_segment();
    log.flush().unwrap();
    assert!(!segment_path(directory.path(), 1).exists());
    assert!(!log.needs_sync());
    assert_eq!(open(directory.path()).0.pending_items(), appended);
}
