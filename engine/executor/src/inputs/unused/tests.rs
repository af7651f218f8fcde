//! The limits of samples, and lost events. tests/full/executor/unused_inputs.rs has real actions.

use super::{
    observation::{InputKind, Observation, WatchedInput},
    samples::{self, TARGET_BYTES_MAX},
    watch::Watchers,
};
use crate::inputs::tree::{Node, Tree};
use action::input_directory::InputFile;
use base::{clock::Clock, digest::Digest};
use cache::StateDisk;
use prost::Message;
use proto::node::{InputSamples, SampledRun};
use scheduler::{
    InputSampleTable, OPENED_MAX, RUN_AGE_MAX_MILLIS, TABLE_BYTES_MAX, UNOPENED_MAX,
    find_unused_inputs,
};
use std::{fs, os::fd::AsFd, sync::Arc};

fn file(content: &str) -> InputFile {
    InputFile { digest: Digest::of(content.as_bytes()), is_executable: false, is_tool: false }
}

fn input(path: &str, content: &str, is_used: bool) -> WatchedInput {
    WatchedInput { path: path.to_owned(), kind: InputKind::File { file: file(content), is_used } }
}

fn add_run(target: &mut InputSamples, action_key: u64, time: i64, inputs: &[WatchedInput]) {
    let observation = Observation::of(inputs);
    let fingerprint = observation.fingerprint.wrapping_add(action_key);
    let run = SampledRun { action_key, ended_millis: time, fingerprint, ..SampledRun::default() };
    samples::add(target, observation, Some(run), time);
}

#[test]
fn a_target_with_many_inputs_and_runs_stays_within_its_limit() {
    let mut target = InputSamples::default();
    for time in 0..80 {
        let headers = (0..600).map(|at| input(&format!("external/sdk/{at}.h"), "header", false));
        let inputs: Vec<_> = headers.chain([input("notes", &time.to_string(), false)]).collect();
        add_run(&mut target, 1, time, &inputs);
    }
    assert!(target.encoded_len() <= TARGET_BYTES_MAX && target.runs.len() < 80);
    let report = find_unused_inputs(&[&target]).unwrap();
    assert_eq!((report.inputs.len(), report.is_truncated), (UNOPENED_MAX, true));
    assert_eq!((&*report.inputs[0].path, report.inputs[0].reruns), ("notes", report.reruns));
    assert_eq!(report.reruns, report.sampled_runs - 1);
}

#[test]
fn a_target_that_opens_too_many_inputs_reports_none() {
    let mut target = InputSamples::default();
    let inputs: Vec<_> = (0..OPENED_MAX + 9).map(|at| input(&at.to_string(), "", true)).collect();
    add_run(&mut target, 1, 0, &inputs);
    add_run(&mut target, 2, 1, &[input("7", "", false)]);
    let report = find_unused_inputs(&[&target]).unwrap();
    assert!(report.inputs.is_empty() && report.problem.contains("more than"), "{report:?}");
}

#[test]
fn the_inputs_of_an_action_that_no_longer_runs_are_forgotten() {
    let mut target = InputSamples::default();
    add_run(&mut target, 1, 0, &[input("old", "", false)]);
    add_run(&mut target, 2, RUN_AGE_MAX_MILLIS - 1, &[]);
    assert!(find_unused_inputs(&[&target]).is_some());
    add_run(&mut target, 2, RUN_AGE_MAX_MILLIS, &[]);
    assert_eq!((find_unused_inputs(&[&target]), target.unopened), (None, Vec::new()));
}

#[test]
fn the_table_keeps_the_latest_targets_and_ignores_a_corrupt_file() {
    let directory = tempfile::tempdir().unwrap();
    let load = || InputSampleTable::load(StateDisk::new(directory.path()), Clock::start());
    let table = load();
    for time in 0..400 {
        table.update("", &time.to_string(), |target| {
            (target.updated_millis, target.opened) = (time, vec![1; OPENED_MAX]);
        });
    }
    table.save();
    let path = directory.path().join("INPUT_SAMPLES");
    let mut bytes = fs::read(&path).unwrap();
    assert!(bytes.len() <= TABLE_BYTES_MAX);
    assert!(table.get("", "0").is_none() && table.get("", "399").is_some());
    assert!(load().all() == table.all());
    bytes[1000] ^= 1;
    fs::write(&path, bytes).unwrap();
    assert!(load().all().is_empty());
}

#[test]
fn lost_events_void_a_sample_and_not_the_next_one() {
    let directory = tempfile::tempdir().unwrap();
    let queue = fs::read_to_string("/proc/sys/fs/inotify/max_queued_events").unwrap();
    // An open causes two events: its own, and the end of the watch.
    let count = queue.trim().parse::<usize>().unwrap() / 2 + 1;
    let names: Vec<String> = (0..count).map(|at| at.to_string()).collect();
    names.iter().for_each(|name| fs::write(directory.path().join(name), "").unwrap());
    let tree = Tree::for_tests(names.iter().map(|name| (name.clone(), Node::File(file("")))));
    let (watchers, root) = (Arc::new(Watchers::new()), fs::File::open(directory.path()).unwrap());
    let used_after_opening = |names: &[String]| {
        let watch = watchers.watch(&tree, root.as_fd()).unwrap();
        names.iter().for_each(|name| drop(fs::File::open(directory.path().join(name)).unwrap()));
        watch.finish().map(|inputs| Observation::of(&inputs).opened.len())
    };
    assert!(used_after_opening(&names).unwrap_err().contains("max_queued_events"));
    assert_eq!(used_after_opening(&names[..3]), Ok(3));
    assert_eq!(used_after_opening(&[]), Ok(0));
}
