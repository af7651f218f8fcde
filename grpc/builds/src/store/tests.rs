//! Tests of the store with real files: its index, its retention, and their recovery.

use super::*;
use crate::{calls::BuildKey, events::summary::Matcher};
use base::{digest::Digest, random::SeededRandom};
use prost::Message;
use proto::node::{
    BuildSummary, CallFilter, EventBatch, InvocationDetails, InvocationFilter, InvocationSource,
    InvocationSummary, SequenceRange, StoredBuild, StoredEvent, event_batch::StreamState,
    invocation_summary::Status as BuildStatus, stored_event::Content,
};
use reports::summaries::{details, source};

const DAY: Duration = Duration::from_secs(24 * 60 * 60);

fn open_with(directory: &Path, bytes_max: u64) -> BuildStore {
    let root = cache::StateDisk::new(directory).current();
    let store = BuildStore::new(root, "n1".into(), Retention { age_max: DAY, bytes_max });
    store.maintain();
    store
}

fn open(directory: &Path) -> BuildStore {
    open_with(directory, u64::MAX)
}

fn batch(id: &str, caller: &str, age_ms: i64, details: InvocationDetails) -> EventBatch {
    let (id, caller) = (id.to_owned(), caller.to_owned());
    let content = Some(Content::Details(details));
    EventBatch {
        source: Some(InvocationSource { id, caller, ..InvocationSource::default() }),
        range: Some(SequenceRange { first: 1, last: 1 }),
        events: vec![StoredEvent { sequence: 1, content, ..StoredEvent::default() }],
        received_ms: now_ms() - age_ms,
        state: StreamState::Complete.into(),
    }
}

fn record(id: &str, caller: &str, age_ms: i64, revision: u64) -> StoredBuild {
    let summary = BuildSummary {
        id: id.to_owned(),
        caller: caller.to_owned(),
        started_ms: now_ms() - age_ms,
        ended_ms: now_ms() - age_ms,
        record_id: 1,
        revision,
        ..BuildSummary::default()
    };
    StoredBuild { summary: Some(summary), accepted_calls: 1, ..StoredBuild::default() }
}

fn add_build(store: &BuildStore, id: &str, caller: &str, age_ms: i64) {
    store.append(batch(id, caller, age_ms, InvocationDetails::default())).unwrap();
    store.save_own_record(&record(id, caller, age_ms, 1)).unwrap();
}

fn invocations(store: &BuildStore) -> Vec<InvocationSummary> {
    store.list_invocations(&InvocationFilter::default(), 1000).unwrap()
}

fn records(store: &BuildStore) -> Vec<BuildSummary> {
    store.list_records(&CallFilter::default(), 1000, true).unwrap()
}

/// The IDs of the invocations and of the records, the newest first.
fn ids(store: &BuildStore) -> [String; 2] {
    let with_events: Vec<_> = invocations(store).iter().map(|one| source(one).id.clone()).collect();
    let with_calls: Vec<_> = records(store).into_iter().map(|record| record.id).collect();
    [with_events.join(" "), with_calls.join(" ")]
}

#[test]
fn old_builds_go_first_and_then_those_of_the_largest_owner_each_with_all_parts() {
    const BUILD_BYTES: u64 = 21 << 10;
    for (builds_max, expected) in [(4, "b3 b2 b1 a"), (3, "b3 b2 a"), (2, "b3 a"), (0, "")] {
        let directory = tempfile::tempdir().unwrap();
        let store = open(directory.path());
        add_build(&store, "old", "a", 2 * DAY.as_millis() as i64);
        for (id, age_ms) in [("a", 4000), ("b1", 3000), ("b2", 2000), ("b3", 1000)] {
            add_build(&store, id, &id[..1], age_ms);
        }
        drop(store);
        let store = open_with(directory.path(), builds_max * BUILD_BYTES);
        assert_eq!(ids(&store), [expected; 2]);
        let files = fs::read_dir(directory.path().join("invocations")).unwrap().count();
        assert_eq!(files as u64, 3 * builds_max);
    }
}

#[test]
fn a_build_stays_whole_while_one_part_is_recent() {
    let directory = tempfile::tempdir().unwrap();
    let store = open(directory.path());
    store.save_own_record(&record("long", "a", 2 * DAY.as_millis() as i64, 1)).unwrap();
    store.append(batch("long", "a", 0, InvocationDetails::default())).unwrap();
    store.maintain();
    assert_eq!(ids(&store), ["long"; 2]);
}

#[test]
fn words_are_searched_only_in_the_records_of_builds_without_events() {
    let directory = tempfile::tempdir().unwrap();
    let store = open(directory.path());
    add_build(&store, "word-events-first", "a", 3000);
    store.save_own_record(&record("word-calls-first", "a", 2000, 1)).unwrap();
    store.append(batch("word-calls-first", "a", 0, InvocationDetails::default())).unwrap();
    store.save_own_record(&record("word-alone", "a", 1000, 1)).unwrap();
    let search = CallFilter { search: "WORD".to_owned(), ..CallFilter::default() };
    let found = store.list_records(&search, 9, true).unwrap();
    assert_eq!(found.iter().map(|record| &*record.id).collect::<Vec<_>>(), ["word-alone"]);
    assert_eq!(ids(&store)[1], "word-alone word-calls-first word-events-first");
}

#[test]
fn callers_are_found_in_an_index_of_1_0_0() {
    let directory = tempfile::tempdir().unwrap();
    let store = open(directory.path());
    add_build(&store, "one", "token:Laptop", 0);
    store.maintain();
    drop(store);
    let path = directory.path().join(RECORDS_DIRECTORY).join(index::FILE_NAME);
    let database = rusqlite::Connection::open(path).unwrap();
    let remove = "UPDATE parts SET search_text = replace(search_text, 'token:laptop', '')";
    assert_eq!(database.execute(remove, []).unwrap(), 2);
    database.execute_batch("PRAGMA user_version = 1").unwrap();
    drop(database);
    let filter = InvocationFilter { search: "laptop".to_owned(), ..InvocationFilter::default() };
    assert_eq!(open(directory.path()).list_invocations(&filter, 10).unwrap().len(), 1);
}

#[test]
fn refused_calls_push_out_only_each_other() {
    let directory = tempfile::tempdir().unwrap();
    let store = open(directory.path());
    add_build(&store, "real", "a", 5000);
    for number in 0..2 * REFUSED_BUILDS_MAX {
        let refused = StoredBuild { accepted_calls: 0, ..record(&number.to_string(), "", 0, 1) };
        store.save_own_record(&refused).unwrap();
    }
    store.maintain();
    let left = records(&store);
    assert_eq!((left.len(), &*left[left.len() - 1].id), (REFUSED_BUILDS_MAX + 1, "real"));
}

#[test]
fn a_lost_damaged_or_outdated_index_is_completed_from_the_files() {
    fn flip(path: &Path, at: usize) {
        let mut content = fs::read(path).unwrap();
        content[at] ^= 1;
        fs::write(path, content).unwrap();
    }
    let damages: [fn(&Path, Vec<u8>); 7] = [
        // The number of the format, and the name of a column.
        |path, _| flip(path, 47),
        |path, old| flip(path, memchr::memmem::find(&old, b"content BLOB").unwrap()),
        |path, _| fs::remove_file(path).unwrap(),
        |path, _| fs::write(path, "not a database").unwrap(),
        |path, _| fs::write(path, &fs::read(path).unwrap()[..10_000]).unwrap(),
        |path, _| {
            let mut content = fs::read(path).unwrap();
            content[4096..].fill(0x55);
            fs::write(path, content).unwrap();
        },
        |path, earlier| fs::write(path, earlier).unwrap(),
    ];
    for (number, damage) in damages.into_iter().enumerate() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("builds").join(index::FILE_NAME);
        add_build(&open(directory.path()), "first", "a", 2000);
        let earlier = fs::read(&path).unwrap();
        let store = open(directory.path());
        add_build(&store, "second", "a", 1000);
        store.save_replica(7, &record("replica", "a", 0, 1).encode_to_vec()).unwrap();
        drop(store);
        damage(&path, earlier);
        let store = open(directory.path());
        store.maintain();
        assert_eq!(ids(&store), ["second first", "replica second first"], "damage {number}");
        assert_eq!(store.list_records(&CallFilter::default(), 9, false).unwrap().len(), 2);
    }
}

#[test]
fn events_after_the_last_commit_of_the_index_survive_the_process() {
    let directory = tempfile::tempdir().unwrap();
    let store = open(directory.path());
    let first = batch("one", "a", 0, InvocationDetails::default());
    store.append(EventBatch { state: StreamState::Open.into(), ..first }).unwrap();
    let end = InvocationDetails { exit_name: "SUCCESS".to_owned(), ..Default::default() };
    let mut last = batch("one", "a", 0, end);
    (last.range, last.events[0].sequence) = (Some(SequenceRange { first: 2, last: 2 }), 2);
    store.append(last).unwrap();
    drop(store);
    assert_eq!(invocations(&open(directory.path()))[0].status(), BuildStatus::Succeeded);
}

#[test]
fn a_replica_is_replaced_only_by_a_later_revision() {
    let directory = tempfile::tempdir().unwrap();
    let store = open(directory.path());
    for (revision, expected) in [(2, 2), (1, 2), (3, 3)] {
        store.save_replica(7, &record("one", "a", 0, revision).encode_to_vec()).unwrap();
        let stored = store.read_record(BuildKey { id: "one", instance: Some("") }, 7).unwrap();
        assert_eq!([records(&store)[0].revision, stored.summary.unwrap().revision], [expected; 2]);
    }
    assert!(store.save_replica(8, b"\xff").is_err());
    assert_eq!(records(&store).len(), 1);
}

#[test]
fn files_of_earlier_versions_are_found_damaged_ones_removed_and_unreadable_ones_stay() {
    let directory = tempfile::tempdir().unwrap();
    let path = |name: &str| directory.path().join("builds").join(name);
    let mut old = record("one", "", 0, 0);
    let summary = old.summary.as_mut().unwrap();
    (summary.record_id, summary.instance_name) = (0, "red".to_owned());
    fs::create_dir(path("")).unwrap();
    fs::write(path(&Digest::of(b"one").hex()), old.encode_to_vec()).unwrap();
    fs::write(path("damaged"), b"\xff").unwrap();
    std::os::unix::fs::symlink("nowhere", path("unreadable")).unwrap();
    let store = open(directory.path());
    let [found] = &records(&store)[..] else { panic!("not one record") };
    assert!(store.read_record(BuildKey::of(found), found.record_id).is_ok());
    assert!(store.read_record(BuildKey { id: "one", instance: Some("") }, 0).is_err());
    assert!(fs::symlink_metadata(path("damaged")).is_err());
    assert!(fs::symlink_metadata(path("unreadable")).is_ok());
}

#[test]
fn a_search_continues_across_long_runs_of_other_builds() {
    let directory = tempfile::tempdir().unwrap();
    let store = open(directory.path());
    for number in 0..18_000 {
        let id = format!("{}-{number}", if number % 200 == 0 { "rare" } else { "other" });
        let summary =
            BuildSummary { id, started_ms: number / 300, record_id: 1, ..Default::default() };
        let record = part::CallPart { summary, ..Default::default() };
        store.index.put(&Part::Calls(Box::new(record))).unwrap();
    }
    let search = CallFilter { search: "rare".to_owned(), ..CallFilter::default() };
    let found = store.list_records(&search, 1000, true).unwrap().into_iter().map(|one| one.id);
    let expected = (0..90).rev().map(|number| format!("rare-{}", 200 * number));
    assert_eq!(found.collect::<Vec<_>>(), expected.collect::<Vec<_>>());
}

#[test]
fn a_search_finds_the_newest_matches_as_a_pass_over_all_builds_would() {
    let (directory, mut random) = (tempfile::tempdir().unwrap(), SeededRandom::new(1));
    let store = open(directory.path());
    let word = |random: &mut SeededRandom| {
        random.choose(&["", "", "a", "A", "ab", "ü b", "[a]", "a*", "?"]).to_owned()
    };
    let mut all = Vec::new();
    for number in 0..400 {
        let [user, branch, commit] = [(); 3].map(|()| word(&mut random));
        // Many builds have the same time, also across the pauses of a scan.
        let started_ms = 1 + random.below(20) as i64;
        let details = InvocationDetails { user, branch, commit, started_ms, ..Default::default() };
        all.push(store.append(batch(&number.to_string(), "a", 0, details)).unwrap());
    }
    for _ in 0..100 {
        let [search, user, branch, commit] = [(); 4].map(|()| match random.below(3) {
            0 => word(&mut random),
            _ => String::new(),
        });
        let id = random.choose(&["", "", "", "1", "39"]).to_owned();
        let before_ms = random.choose(&[0, 0, 10]);
        let filter =
            InvocationFilter { search, user, branch, commit, id, before_ms, ..Default::default() };
        let (matcher, count) = (Matcher::new(&filter), random.choose(&[1, 150, 1000]));
        let mut expected: Vec<_> = all.iter().filter(|one| matcher.matches(one)).collect();
        expected.sort_by_key(|one| (source(one).id != filter.id, -details(one).started_ms));
        let expected: Vec<_> =
            expected.iter().take(count).map(|one| details(one).started_ms).collect();
        let found = store.list_invocations(&filter, count).unwrap();
        let found: Vec<_> = found.iter().map(|one| details(one).started_ms).collect();
        assert_eq!(found, expected, "{filter:?}");
    }
}
