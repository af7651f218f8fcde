//! Farms in which a tenth of the actions needs most of a node, or all of it. One executor may have
//! a defect, and the learned durations may be missing or wrong. At all times:
//!
//! * no action waits beside a free slot that it fits, unless that node is reserved,
//! * no action starves, although small ones never run out, and
//! * no action fails.

use super::{CallEnd, DEFECTS, Defect, MILLISECOND, SECOND, Work, World, faults::seeds};
use crate::{
    dispatcher::QueueConfig,
    node_scheduler::{
        SchedulerConfig,
        event::RunRequest,
        tests::{config, request},
    },
};
use action::{for_tests::platform_of, size::SizeKeys};
use std::time::Duration;

const SLOTS: usize = 4;
const CLIENTS_PER_NODE: usize = 2 * SLOTS;
const LONGEST_ACTION: Duration = Duration::from_secs(2);
/// The limit of an action's wait. The oldest action that starves would exceed it.
const WAIT_MAX: Duration = Duration::from_secs(45);
const RUN_TIME: Duration = Duration::from_secs(60);
/// Each seed takes as long as several of the other simulation. Six in a row cover all defects.
const SEED_STEP: usize = 11;

struct Farm {
    world: World,
    /// When each client last called.
    called: Vec<Duration>,
    actions: u64,
    /// Distinct commands. With few, their durations vary; with many, each is new.
    commands: u64,
}

impl Farm {
    fn new(seed: u64, defect: Option<Defect>) -> Self {
        let mut world = World::new(seed);
        let executors = 1 + world.random.index(3);
        let queue = QueueConfig { is_clustered: true, ..config().queue };
        let node = SchedulerConfig { queue, queue_max: 100, operations_max: 100, ..config() };
        world.start_node(SchedulerConfig { offer: None, slots: 0, ..node.clone() }, false);
        for number in 0..executors + usize::from(defect.is_some()) {
            let started = world.start_node(SchedulerConfig { slots: SLOTS, ..node.clone() }, true);
            world.nodes[started].defect = defect.filter(|_| number == executors);
        }
        world.gossip(Duration::ZERO, SECOND);
        world.run_for(3 * SECOND);
        let commands = world.random.choose(&[3, 30, u64::MAX]);
        let called = vec![world.now; executors * CLIENTS_PER_NODE];
        Self { world, called, actions: 0, commands }
    }

    fn call(&mut self, client: usize) {
        self.actions += 1;
        let random = &mut self.world.random;
        let memory = match random.below(20) {
            0 => "100GiB",
            1 => "60GiB",
            _ => random.choose(&["1GiB", "10GiB", "25GiB"]),
        };
        let command = random.below(self.commands);
        let takes = match self.commands {
            30 => LONGEST_ACTION / (1 + command as u32),
            _ => 10 * MILLISECOND + random.duration_up_to(LONGEST_ACTION),
        };
        let request = RunRequest {
            build: client as u64 % 3,
            platform: platform_of(&[("memory", memory)]).into(),
            size_keys: SizeKeys([1 + command, 0, 0]),
            ..request(self.actions)
        };
        self.called[client] = self.world.now;
        self.world.call(0, client, &Work { request, takes });
    }

    fn run(&mut self) {
        (0..self.called.len()).for_each(|client| self.call(client));
        let end = self.world.now + RUN_TIME;
        while self.world.now < end {
            self.world.run_for(100 * MILLISECOND);
            if self.world.is_quiet() {
                self.world.check_no_slot_is_idle();
            }
            while let Some((client, end)) = self.world.ended_calls.pop() {
                assert_eq!(end, CallEnd::Result);
                self.call(client);
            }
            let oldest = self.called.iter().min().unwrap();
            assert!(self.world.now - *oldest < WAIT_MAX, "an action starves");
        }
    }
}

#[test]
#[ignore = "full tier: slow"]
fn no_action_starves_or_waits_beside_a_free_slot() {
    for seed in seeds().step_by(SEED_STEP) {
        // Captured by the test harness, and shown with the assertion that fails.
        println!("seed {seed}");
        Farm::new(seed, DEFECTS.get(seed as usize % 6).copied()).run();
    }
}

/// The workload of the benchmark `mixed-sizes`, with new commands and then with the same again.
#[test]
fn a_build_with_large_actions_takes_little_more_than_its_slot_time() {
    const NODES: usize = 5;
    let mut world = World::new(1);
    let queue = QueueConfig { is_clustered: true, ..config().queue };
    let node = SchedulerConfig { queue, queue_max: 200, operations_max: 300, ..config() };
    for _ in 0..NODES {
        world.start_node(SchedulerConfig { slots: SLOTS, ..node.clone() }, false);
    }
    world.gossip(Duration::ZERO, SECOND);
    world.run_for(3 * SECOND);
    let small = [600, 900, 1200].map(|millis| ("15GiB", millis * MILLISECOND)).repeat(60);
    let mut actions = [small, vec![("60GiB", 2 * SECOND); 20]].concat();
    actions.sort_by_cached_key(|_| world.random.below(u64::MAX));
    // Only two small actions fit beside a large one, which so takes the place of two.
    let slot_time =
        actions.iter().map(|&(memory, takes)| takes * if memory == "60GiB" { 2 } else { 1 });
    let bound = slot_time.sum::<Duration>() / (NODES * SLOTS) as u32;
    for build in 0..2 {
        let started = world.now;
        for (client, &(memory, takes)) in actions.iter().enumerate() {
            let request = RunRequest {
                platform: platform_of(&[("memory", memory)]).into(),
                size_keys: SizeKeys([1 + client as u64, 0, 0]),
                ..request((build * actions.len() + client) as u64)
            };
            world.call(0, client, &Work { request, takes });
        }
        while world.ended_calls.len() < actions.len() {
            world.run_for(10 * MILLISECOND);
            assert!(world.now - started <= bound.mul_f64(1.2), "build {build}");
        }
        println!("build {build}: {:.2}", (world.now - started).div_duration_f64(bound));
        assert!(world.ended_calls.drain(..).all(|(_, end)| end == CallEnd::Result));
    }
}
