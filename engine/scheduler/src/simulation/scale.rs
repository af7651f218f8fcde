//! Measures a busy farm whose executors are replaced: how well its slots are used, and how many
//! messages an action costs. `scripts/bench scheduler` prints the figures for 10 and 500 nodes.

use super::{CallEnd, MILLISECOND, SECOND, Work, World};
use crate::{
    dispatcher::QueueConfig,
    node_scheduler::{
        SchedulerConfig,
        event::RunRequest,
        tests::{config, request},
    },
};
use action::size::SizeKeys;
use std::time::Duration;

const SLOTS_PER_NODE: usize = 32;
const BUILDS: u64 = 20;
/// Distinct commands. Their durations are spread evenly on a log scale from 0.1 to 60 seconds.
const COMMANDS: u64 = 50_000;
/// One executor in a hundred is killed and replaced in this time.
const REPLACEMENT_PERIOD: Duration = Duration::from_secs(60);
const SAMPLE_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Debug)]
struct Figures {
    /// The share of the slots in use while actions wait.
    slot_use: f64,
    messages_per_action: f64,
    actions: u64,
}

struct Farm {
    world: World,
    frontends: usize,
    actions: u64,
}

impl Farm {
    fn node_config(slots: usize) -> SchedulerConfig {
        let queue = QueueConfig { is_clustered: true, ..config().queue };
        let offer = config().offer.filter(|_| slots > 0);
        SchedulerConfig {
            slots,
            offer,
            queue,
            queue_max: 10_000,
            operations_max: 100_000,
            ..config()
        }
    }

    fn new(executors: usize) -> Self {
        let (mut world, frontends) = (World::new(1), (executors / 50).max(3));
        (0..frontends).for_each(|_| _ = world.start_node(Self::node_config(0), false));
        (0..executors).for_each(|_| _ = world.start_node(Self::node_config(SLOTS_PER_NODE), true));
        world.gossip(Duration::ZERO, SECOND);
        world.run_for(3 * SECOND);
        Self { world, frontends, actions: 0 }
    }

    /// A load balancer gives each call to any frontend.
    fn call(&mut self, client: usize) {
        self.actions += 1;
        let command = self.world.random.below(COMMANDS);
        let takes = (100 * MILLISECOND).mul_f64(600_f64.powf(command as f64 / COMMANDS as f64));
        let (build, size_keys) = (client as u64 % BUILDS, SizeKeys([1 + command, 0, 0]));
        let request = RunRequest { build, caller: build / 2, size_keys, ..request(self.actions) };
        let frontend = self.world.random.index(self.frontends);
        self.world.call(frontend, client, &Work { request, takes });
    }

    fn replace_executor(&mut self) {
        let executors: Vec<usize> = self.world.alive().skip(self.frontends).collect();
        let node = self.world.random.choose(&executors);
        self.world.kill(node);
        self.world.start_node(Self::node_config(SLOTS_PER_NODE), true);
        self.world.gossip(Duration::ZERO, 2 * SECOND);
    }
}

/// Clients keep a quarter more actions open than there are slots.
fn measure(executors: usize, time: Duration) -> Figures {
    let (mut farm, slots) = (Farm::new(executors), executors * SLOTS_PER_NODE);
    let (start, messages_before) = (farm.world.now, farm.world.messages);
    (0..slots + slots / 4).for_each(|client| farm.call(client));
    let replace_every = REPLACEMENT_PERIOD * 100 / executors as u32;
    let mut next_replacement = start + (time / 2).min(replace_every / 2);
    let (mut used, mut samples, mut actions) = (0, 0, 0);
    while farm.world.now < start + time {
        let until = farm.world.now + SAMPLE_INTERVAL;
        while farm.world.step(until) {
            while let Some((client, end)) = farm.world.ended_calls.pop() {
                assert_eq!(end, CallEnd::Result);
                actions += 1;
                farm.call(client);
            }
        }
        if until >= next_replacement {
            next_replacement += replace_every;
            farm.replace_executor();
        }
        let nodes = farm.world.nodes.iter().filter(|node| node.is_up);
        used += nodes.map(|node| node.workers.len()).sum::<usize>();
        samples += 1;
    }
    Figures {
        slot_use: used as f64 / (samples * slots) as f64,
        messages_per_action: (farm.world.messages - messages_before) as f64 / actions as f64,
        actions,
    }
}

fn compare(executors: usize, time: Duration) {
    let [small, large] = [10, executors].map(|count| (count, measure(count, time)));
    println!("| executors | slots | actions | slot use | messages per action |");
    println!("|---:|---:|---:|---:|---:|");
    for (count, Figures { slot_use, messages_per_action, actions }) in [&small, &large] {
        let (slots, percent) = (count * SLOTS_PER_NODE, 100.0 * slot_use);
        println!("| {count} | {slots} | {actions} | {percent:.1} % | {messages_per_action:.2} |");
    }
    assert!(large.1.slot_use >= 0.95);
    assert!(large.1.messages_per_action <= 1.5 * small.1.messages_per_action);
}

#[test]
fn a_larger_farm_keeps_its_slots_busy_with_no_more_messages_per_action() {
    compare(50, 30 * SECOND);
}

#[test]
#[ignore = "takes minutes: scripts/bench scheduler"]
fn five_hundred_nodes() {
    compare(500, 180 * SECOND);
}
