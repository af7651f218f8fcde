//! Random tests of a store with several disks, with its real disk manager. While clients work, an
//! operator adds, drains and removes disks, and disks fail, hang, return and are replaced. The node
//! stops, is killed or loses power. In the end all disks work, and the store must serve again.

mod client;
mod history;
mod host;
mod migration;
mod node;
mod operator;

use crate::{
    disks::DiskState,
    sim::{
        executor::RunOutcome,
        random_lives::{env_number, new_time, play_seeds},
        settings::SimulationSettings,
        several_disks::{
            history::Trouble,
            host::{DISKS, Rig},
            node::Node,
        },
    },
};
use base::{clock::SimulatedTime, random::SeededRandom, settings::store::Durability};
use futures_util::FutureExt;
use runtime::simulated::FaultPlan;
use std::{
    io,
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
    rc::Rc,
};

/// The number of seeds in CI.
const SEEDS: u64 = 300;
/// The most lives of a node, for different seeds.
const LIVES_MAX: [u64; 3] = [1, 1, 4];
/// Lines of the log that are printed after a failure.
const LINES_SHOWN: usize = 150;

/// Runs the node once. Returns it if it still runs.
fn live_once(rig: &Rc<Rig>, random: &mut SeededRandom) -> Option<Node> {
    let plan = match rig.trouble {
        Trouble::Errors => FaultPlan { failed_calls: 3, partial_calls: 20, ..FaultPlan::default() },
        _ => FaultPlan::default(),
    };
    let halting = random.chance_per_mille(400).then(|| random.index(DISKS));
    for (at, machine) in rig.machines.iter().enumerate() {
        let halt_at = (halting == Some(at)).then(|| machine.call_count() + 250 + random.below(700));
        machine.set_faults(FaultPlan { halt_at, ..plan.clone() });
    }
    let mut node = match Node::start(rig, random) {
        Ok(node) => node,
        Err(error) => {
            rig.note(format_args!("no start: {error}"));
            let may_fail = rig.trouble != Trouble::None || rig.is_halted();
            assert!(may_fail, "good disks can't be opened: {error}");
            return None;
        }
    };
    let mut tasks = vec![node.spawn(operator::operate(rig.clone(), node.session(), random.fork()))];
    tasks.extend((0..2).map(|number| {
        node.spawn(client::work(rig.clone(), node.session(), number, random.fork()))
    }));
    (node.run_until_done(&tasks) == RunOutcome::Done).then_some(node)
}

fn play_lives(rig: &Rc<Rig>, random: &mut SeededRandom) {
    let mut running = None;
    let lives_max = random.choose(&LIVES_MAX);
    for _ in 0..=random.below(lives_max) {
        end_life(rig, running.take(), random);
        running = live_once(rig, random);
    }
    if running.is_none() || random.chance_per_mille(500) {
        end_life(rig, running.take(), random);
    }
    rig.machines.iter().for_each(|machine| machine.set_faults(FaultPlan::default()));
    let mut node = running.unwrap_or_else(|| {
        (0..DISKS).for_each(|disk| rig.heal(disk));
        Node::start(rig, random).expect("good disks")
    });
    let task = node.spawn(operator::heal_and_check(rig.clone(), node.session()));
    assert_eq!(node.run_until_done(&[task]), RunOutcome::Done);
    assert_eq!(node.stop(), RunOutcome::Done);
}

fn end_life(rig: &Rig, node: Option<Node>, random: &mut SeededRandom) {
    if let Some(node) = &node {
        let (list, listed) =
            (node.session().context.disks.current(), rig.settings.borrow().all_disks());
        let mut failed = list.disks.iter().filter(|disk| disk.state == DiskState::Failed);
        // The manifest still counts it, so the next start may find only half of the disks.
        if failed.any(|disk| listed.iter().all(|setting| setting.path != disk.path)) {
            rig.note_risk();
        }
    }
    if let Some(node) = node.filter(|_| random.chance_per_mille(400) && !rig.has_hung_disk()) {
        node.stop();
    }
    rig.restart(random.chance_per_mille(500));
    if rig.trouble == Trouble::Failures {
        (0..random.below(3)).for_each(|_| operator::change_condition(rig, None, random));
        // For a disk that fails now, the end of the process was a power failure.
        rig.history.borrow_mut().restart(false);
    }
}

/// Returns whether a disk has left service.
fn play_seed(seed: u64, time: &'static SimulatedTime) -> bool {
    let mut random = SeededRandom::new(seed);
    let trouble = random.choose(&[
        Trouble::None,
        Trouble::Failures,
        Trouble::Failures,
        Trouble::BadBlocks,
        Trouble::Errors,
    ]);
    let durability = random.choose(&[Durability::Epoch, Durability::Sync]);
    let is_overfull = random.chance_per_mille(250);
    let rig =
        Rig::new(time, (trouble, durability, is_overfull), 1 + random.index(DISKS), &mut random);
    if let Err(panic) = catch_unwind(AssertUnwindSafe(|| play_lives(&rig, &mut random))) {
        let log = rig.log.borrow();
        let lines = log[log.len().saturating_sub(LINES_SHOWN)..].join("\n");
        eprintln!(
            "SEED {seed} fails: {trouble:?}, {durability:?}, overfull: {is_overfull}\n{lines}"
        );
        resume_unwind(panic);
    }
    rig.has_lost_disk.get()
}

#[test]
fn seeds_in_which_a_draining_disk_fails_while_its_target_hangs() {
    for seed in [1998, 5789] {
        play_seed(seed, new_time());
    }
}

#[test]
fn seeds_that_restart_just_after_a_failed_disk_has_left_the_settings() {
    for seed in [51_984, 55_987] {
        play_seed(seed, new_time());
    }
}

#[test]
fn writes_that_wait_for_the_probes_of_a_disk_leave_room_for_other_requests() {
    let random = &mut SeededRandom::new(1);
    let rig = Rig::new(new_time(), (Trouble::None, Durability::Epoch, false), 2, random);
    let mut node = Node::start(&rig, random).unwrap();
    let (shards, limit) = (node.session().shards, SimulationSettings::limits().in_flight_max);
    let task = node.spawn(async move {
        shards[0].write_result(&[0; _], async |_| Ok(())).await.unwrap();
        let fail = async |_: &_| Err::<(), _>(io::Error::other("a bad block").into());
        let writes = (0..limit).map(|_| Box::pin(shards[0].write_result(&[0; _], fail)));
        let mut waiting: Vec<_> = writes.collect();
        waiting.retain_mut(|write| write.now_or_never().is_none());
        assert_eq!(waiting.len(), limit / 2 + 1);
    });
    assert_eq!(node.run_until_done(&[task]), RunOutcome::Done);
}

#[test]
#[ignore = "full tier: slow"]
fn a_store_with_several_disks_keeps_its_promises_with_every_seed() {
    if let Some(seed) = env_number("SIM_SEED") {
        play_seed(seed, new_time());
        return;
    }
    let (first, count) = (env_number("SIM_FIRST").unwrap_or(0), env_number("SIM_COUNT"));
    let with_loss = play_seeds(first, count.unwrap_or(SEEDS), play_seed);
    println!("{with_loss} runs have lost a disk");
    assert!(with_loss > 0 || count.is_some(), "else nothing tests failures");
}
