//! Tests of the keys, the table and the file of learned sizes.

use super::{
    samples::{RECORD_BYTES, SAMPLES_MAX},
    table::ENTRIES_MAX,
};
use crate::{SizeFile, sizes::table::SizeTable};
use action::{
    PreparedAction,
    output_spec::{OutputKind, OutputPath},
    size::{ActionSize, SizeKeys},
};
use base::{digest::Digest, reapi::requester::Requester};
use cache::StateDisk;
use std::{fs, time::Duration};

const MIB: u64 = 1 << 20;

fn size(mebibytes: u64, cpu_millis: u64, milliseconds: u64) -> ActionSize {
    let duration = Duration::from_millis(milliseconds);
    ActionSize { memory_bytes: mebibytes * MIB, cpu_millis, duration }
}

fn command(key: u64) -> SizeKeys {
    SizeKeys([key, 0, 0])
}

fn all_records(table: &SizeTable) -> Vec<u8> {
    table.changes_since(0, usize::MAX).0
}

#[test]
fn each_key_survives_more_changes_than_the_one_before() {
    let keys = |change: fn(&mut PreparedAction)| {
        let mut action = PreparedAction::for_tests(Digest::of(b"action"));
        let (path, location) = ("a.o".to_owned(), "a.o".to_owned());
        action.outputs.paths.push(OutputPath { path, location, kind: OutputKind::Any });
        action.set_requester(Requester { mnemonic: "Link".to_owned(), ..Requester::default() });
        change(&mut action);
        action.size_keys().0
    };
    let original = keys(|_| ());
    let are_kept = |change| [0, 1, 2].map(|at| keys(change)[at] == original[at]);
    assert_eq!(are_kept(|action| action.digest = Digest::of(b"edit")), [true, true, true]);
    assert_eq!(are_kept(|action| action.command_digest = Digest::of(b"-g")), [false, true, true]);
    assert_eq!(are_kept(|action| action.instance.push('x')), [false, true, true]);
    assert_eq!(are_kept(|action| action.platform_hash += 1), [false, false, true]);
    assert_eq!(are_kept(|action| action.outputs.paths[0].location.push('x')), [true, false, true]);
    let large = |action: &mut PreparedAction| {
        action.environment.push(("TEST_SIZE".to_owned(), "large".to_owned()));
    };
    assert_eq!(are_kept(large), [true, true, false]);
    assert_eq!(PreparedAction::for_tests(Digest::of(b"bare")).size_keys().0[1..], [0, 0]);
}

#[test]
fn the_most_specific_key_gives_the_estimate() {
    let mut table = SizeTable::new();
    table.record(SizeKeys([1, 10, 100]), size(80, 0, 100));
    table.record(SizeKeys([2, 10, 100]), size(160, 0, 300));
    table.record(SizeKeys([3, 0, 100]), size(8000, 0, 800));
    for (keys, expected) in [
        ([1, 10, 100], size(90, 0, 100)),
        ([9, 10, 100], size(180, 0, 200)),
        // One outlier among the actions of a kind does not count.
        ([9, 90, 100], size(180, 0, 400)),
        ([9, 0, 0], size(16, 0, 0)),
        ([0, 0, 0], size(16, 0, 0)),
    ] {
        assert_eq!(table.estimate(SizeKeys(keys)), expected, "{keys:?}");
    }
}

#[test]
fn a_peak_or_a_kill_counts_until_smaller_runs_replace_it() {
    let mut table = SizeTable::new();
    table.record(command(1), size(800, 0, 50));
    table.record(command(2), size(8, 0, 50));
    table.record_out_of_memory(command(2), 800 * MIB);
    for keys in [command(1), command(2)] {
        for _ in 0..SAMPLES_MAX {
            assert_eq!(table.estimate(keys), size(900, 0, 50));
            table.record(keys, size(8, 0, 50));
        }
        assert_eq!(table.estimate(keys), size(9, 0, 50));
    }
    table.record_out_of_memory(command(3), u64::MAX);
    assert!(table.estimate(command(3)).memory_bytes > 1 << 42);
    assert_eq!(table.estimate(command(3)).duration, Duration::ZERO);
}

#[test]
fn only_long_parallel_actions_reserve_cpus() {
    for (cpu_millis, milliseconds, expected) in
        [(0, 9000, 0), (1000, 9000, 0), (1400, 9000, 0), (8000, 900, 0), (8000, 1000, 7000)]
    {
        let mut table = SizeTable::new();
        table.record(command(1), size(1, cpu_millis, milliseconds));
        assert_eq!(table.estimate(command(1)).cpu_millis, expected, "{cpu_millis} {milliseconds}");
    }
}

#[test]
fn a_fraction_of_a_cpu_or_one_parallel_run_keeps_no_slot_idle() {
    let rows: [(&[(u64, u64)], u64); 5] = [
        (&[(1600, 5000)], 0),
        (&[(3900, 5000)], 2000),
        (&[(4000, 1000), (1000, 9000)], 0),
        (&[(8000, 2000), (8000, 2000), (1000, 2000), (1000, 2000)], 3000),
        (&[(8000, 60_000), (1000, 100)], 6000),
    ];
    for (runs, expected) in rows {
        for keys in [command(1), SizeKeys([0, 0, 1])] {
            let mut table = SizeTable::new();
            for &(cpu_millis, milliseconds) in runs {
                table.record(keys, size(1, cpu_millis, milliseconds));
            }
            assert_eq!(table.estimate(keys).cpu_millis, expected, "{runs:?}");
        }
    }
}

#[test]
fn a_full_table_evicts_the_entry_that_ran_longest_ago() {
    let mut table = SizeTable::new();
    for key in (1..=ENTRIES_MAX as u64).chain([1, u64::MAX]) {
        table.record(command(key), size(80, 0, 1));
    }
    let is_known = |key| table.estimate(command(key)) == size(90, 0, 1);
    assert_eq!([1, 2, 3, u64::MAX].map(is_known), [true, false, true, true]);
    assert_eq!(all_records(&table).len(), ENTRIES_MAX * RECORD_BYTES);
}

#[test]
fn a_copy_follows_the_changes_in_batches() {
    let (mut table, mut copy, mut cursor) = (SizeTable::new(), SizeTable::new(), 0);
    for step in 1..200 {
        table.record(SizeKeys([1 + step % 17, 100 + step % 5, 0]), size(step, 10 * step, step));
        let records;
        (records, cursor) = table.changes_since(cursor, 1);
        assert_eq!(records.len(), RECORD_BYTES);
        copy.merge(&records);
    }
    let (records, cursor) = table.changes_since(cursor, usize::MAX);
    copy.merge(&records);
    assert_eq!(all_records(&copy), all_records(&table));
    table.merge(&all_records(&copy));
    assert_eq!(table.changes_since(cursor, usize::MAX), (Vec::new(), cursor), "there is no echo");
    assert_eq!(table.changes_since(u64::MAX, usize::MAX).0, all_records(&table));
}

#[test]
fn the_file_keeps_every_entry_that_is_intact() {
    let directory = tempfile::tempdir().unwrap();
    let file = SizeFile::new(StateDisk::new(directory.path()));
    assert!(all_records(&file.load()).is_empty());
    let mut table = SizeTable::new();
    table.record(SizeKeys([1, 2, 3]), size(80, 4000, 2000));
    let records = all_records(&table);
    file.save(&records).unwrap();
    assert_eq!(file.load().estimate(command(1)), size(90, 3000, 2000));
    assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1);
    for at in 0..RECORD_BYTES {
        let mut corrupt = records.clone();
        corrupt[at] ^= 1;
        corrupt.pop();
        fs::write(directory.path().join("SIZES"), corrupt).unwrap();
        assert_eq!(all_records(&file.load()), records[RECORD_BYTES..2 * RECORD_BYTES], "{at}");
    }
    file.save(&[0; 10 * RECORD_BYTES]).unwrap();
    assert!(all_records(&file.load()).is_empty());
    assert!(
        SizeFile::new(StateDisk::new(&directory.path().join("missing"))).save(&records).is_err()
    );
}
