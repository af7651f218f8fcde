//! Random tests of the store: a node starts, works and ends again and again, and a seed decides
//! how.

use crate::sim::{
    executor::RunOutcome,
    node::{SimulatedNode, Testbed},
    oracle::Oracle,
    settings::{FaultKind, SimulationSettings, random_blobs},
};
use base::{clock::SimulatedTime, random::SeededRandom};
use runtime::simulated::{FaultPlan, SimulatedMachine};
use std::{
    cell::RefCell,
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
    path::{Path, PathBuf},
    rc::Rc,
    sync::atomic::{AtomicU64, Ordering},
    thread,
    time::Duration,
};

/// The largest number of lives in one test.
const RESTARTS_MAX: u64 = 5;
/// The largest number of blobs.
const BLOBS: usize = 40;
/// The number of seeds in CI.
const SEEDS: u64 = 150;
/// Lines of the log that are printed after a failure.
const LINES_SHOWN: usize = 60;

/// How a life ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum NodeEnd {
    Stopped,
    Killed,
    PowerFailed,
}

impl Testbed {
    pub(crate) fn new(
        setting: SimulationSettings,
        time: &'static SimulatedTime,
        random: &mut SeededRandom,
    ) -> Self {
        time.set(Duration::ZERO);
        let root = Path::new("/store");
        let mut directories: Vec<PathBuf> =
            (0..=u8::MAX).map(|prefix| root.join("cas").join(format!("{prefix:02x}"))).collect();
        directories.extend([root.to_owned(), root.join("segments"), root.join("exec")]);
        let world =
            SimulatedMachine::new(time, random.fork(), directories.iter().map(PathBuf::as_path));
        let count = 3 + random.index(BLOBS);
        let blobs = random_blobs(&mut random.fork(), count, setting.compresses);
        let oracle = Oracle::new(setting.clone(), blobs, setting.clients * 2, time);
        let oracle = Rc::new(RefCell::new(oracle));
        Self { settings: setting, machine: world, time, oracle, log: Rc::default() }
    }

    fn note(&self, what: String) {
        self.log.borrow_mut().push(format!("{:?} {what}", self.time.elapsed()));
    }

    fn play_random_lives(&self, random: &mut SeededRandom) {
        let lives = 1 + random.below(RESTARTS_MAX);
        for life in 0..lives {
            let end = random.choose(&[NodeEnd::Stopped, NodeEnd::Killed, NodeEnd::PowerFailed]);
            let since = self.time.elapsed();
            let power_failed = self.run_node_once(end, random);
            self.oracle.borrow_mut().syncs_failed(self.machine.failed_syncs());
            self.machine.restart(power_failed);
            self.oracle.borrow_mut().node_ended(power_failed, since, self.time.elapsed());
            self.note(format!("life {life} ended: {end:?}, {power_failed}"));
            if self.settings.fault == FaultKind::BitFlips {
                self.machine.flip_random_bit();
                self.oracle.borrow_mut().bit_flipped();
            }
        }
        self.set_faults(FaultPlan::default());
        let mut node = SimulatedNode::start(self, random).expect("a good disk");
        node.check_index_matches_disk();
        assert_eq!(node.read_everything(random), RunOutcome::Done);
        assert_eq!(node.stop(), RunOutcome::Done);
    }

    fn has_compressed_blobs(&self) -> bool {
        let blobs = self.settings.config().layout.blobs_directory();
        (0..=u8::MAX).any(|prefix| {
            let files = self.machine.file_lengths(&blobs.join(format!("{prefix:02x}")));
            files.iter().any(|(name, _)| name.ends_with(".zst"))
        })
    }

    fn set_faults(&self, plan: FaultPlan) {
        self.oracle.borrow_mut().calls_fail = plan.failed_calls > 0 || plan.failed_syncs > 0;
        self.machine.set_faults(plan);
    }

    /// Runs the node once. Returns whether the power failed at the end.
    fn run_node_once(&self, end: NodeEnd, random: &mut SeededRandom) -> bool {
        let plan = self.settings.fault_plan();
        let most = random.choose(&[300, 2000, 20_000]);
        let halt_at =
            (end != NodeEnd::Stopped).then(|| self.machine.call_count() + 1 + random.below(most));
        let good = plan.failed_calls == 0 && plan.failed_syncs == 0;
        self.set_faults(FaultPlan { halt_at, ..plan });
        let failed = end == NodeEnd::PowerFailed;
        let started = SimulatedNode::start(self, random);
        self.oracle.borrow_mut().syncs_failed(self.machine.failed_syncs());
        let Ok(mut node) = started else {
            assert!(!good || self.machine.is_halted(), "a good disk can't be read");
            return failed;
        };
        if good {
            node.check_index_matches_disk();
        }
        if random.chance_per_mille(500) && node.read_everything(random) == RunOutcome::Halted {
            return failed;
        }
        if node.run_clients(random) == RunOutcome::Halted {
            return failed;
        }
        if end == NodeEnd::Stopped {
            node.stop();
        }
        failed
    }
}

/// Runs the test with one seed. Returns whether the store has compressed blobs in the end.
fn play_seed(seed: u64, time: &'static SimulatedTime) -> bool {
    let mut random = SeededRandom::new(seed);
    let setting = SimulationSettings {
        clients_on_cores: seed % 2 == 1,
        // Not with the seeds of the tests below, which have found defects without it.
        compresses: matches!(seed % 7, 0 | 2 | 5),
        ..SimulationSettings::new(&mut random)
    };
    let testbed = Testbed::new(setting, time, &mut random);
    let played = catch_unwind(AssertUnwindSafe(|| testbed.play_random_lives(&mut random)));
    if let Err(panic) = played {
        let log = testbed.log.borrow();
        let lines = log.iter().skip(log.len().saturating_sub(LINES_SHOWN));
        let lines: String = lines.map(|line| format!("  {line}\n")).collect();
        eprintln!("SEED {seed} fails: {:?}\n{lines}", testbed.settings);
        resume_unwind(panic);
    }
    testbed.has_compressed_blobs()
}

pub(crate) fn new_time() -> &'static SimulatedTime {
    Box::leak(Box::default())
}

/// Runs seeds on two threads, until one fails. Returns for how many `play_seed` has returned true.
pub(crate) fn play_seeds(
    first: u64,
    count: u64,
    play_seed: fn(u64, &'static SimulatedTime) -> bool,
) -> u64 {
    let (next, compressed) = (AtomicU64::new(first), AtomicU64::new(0));
    thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| {
                let time = new_time();
                loop {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed >= first + count {
                        return;
                    }
                    match catch_unwind(|| play_seed(seed, time)) {
                        Ok(has) => {
                            compressed.fetch_add(u64::from(has), Ordering::Relaxed);
                        }
                        Err(panic) => {
                            next.store(u64::MAX / 2, Ordering::Relaxed);
                            resume_unwind(panic);
                        }
                    }
                }
            });
        }
    });
    compressed.into_inner()
}

pub(crate) fn env_number(variable: &str) -> Option<u64> {
    std::env::var(variable).ok().map(|said| said.parse().expect("a number"))
}

#[test]
#[ignore = "full tier: slow"]
fn the_store_keeps_its_promises_with_every_seed() {
    if let Some(seed) = env_number("SIM_SEED") {
        play_seed(seed, new_time());
        return;
    }
    let (first, count) = (env_number("SIM_FIRST").unwrap_or(0), env_number("SIM_COUNT"));
    let compressed = play_seeds(first, count.unwrap_or(SEEDS), play_seed);
    println!("{compressed} runs have compressed blobs in the end");
    assert!(compressed > 0 || count.is_some(), "else nothing tests compression");
}

#[test]
fn seed_with_unsynced_writes_of_a_killed_node() {
    play_seed(92, new_time());
}

#[test]
fn seeds_with_a_durable_blob_that_is_uploaded_again() {
    for seed in [234, 585, 640] {
        play_seed(seed, new_time());
    }
}

#[test]
fn seeds_with_blobs_that_only_the_page_cache_has() {
    for seed in [52, 165, 1110, 1198, 1739, 92_327, 99_879] {
        play_seed(seed, new_time());
    }
}

#[test]
fn seed_with_a_truncated_file() {
    play_seed(1438, new_time());
}

#[test]
fn seed_with_an_action_result_lost_by_a_failed_sync() {
    play_seed(3751, new_time());
}
