//! Small clusters of different nodes under random faults. When the faults end:
//!
//! * every client gets the result of its action,
//! * no action waits while an unreserved slot that fits it is idle,
//! * identical actions run once, and
//! * in the end nothing is left in any scheduler or dispatcher.

use super::{CallEnd, DEFECTS, MILLISECOND, SECOND, Work, World, pair};
use crate::{
    dispatcher::QueueConfig,
    node_scheduler::{
        SchedulerConfig,
        event::{Event, RunRequest},
        tests::{config, offer, request},
    },
};
use action::{for_tests::platform_of, size::SizeKeys};
use std::{env, ops::RangeInclusive, time::Duration};

/// The number of seeds in CI.
const SEEDS: u64 = 60;
const STEPS: u64 = 400;
const POOLS: [&str; 2] = ["a", "b"];
/// Longer than any pause, and than gossip and sessions need to recover.
const RECOVERY: Duration = Duration::from_secs(20);

struct Run {
    world: World,
    clients: Vec<Work>,
    /// Clients that have to call, or call again.
    idle: Vec<usize>,
    done: usize,
}

impl Run {
    fn new(seed: u64) -> Self {
        let mut world = World::new(seed);
        for number in 0..2 + world.random.below(5) {
            // Each pool has a node, and so does the default pool.
            let slots = world.random.index(4).max(usize::from(number < 2));
            let pools =
                POOLS.map(str::to_owned).into_iter().chain(["default".to_owned()]).collect();
            let config = SchedulerConfig {
                slots,
                queue: QueueConfig { is_clustered: true, pools, ..config().queue },
                queue_max: 4 + world.random.index(40),
                operations_max: 100,
                abandon_after: 2 * SECOND,
                finish_abandoned: world.random.chance_per_mille(500),
                ..config()
            };
            let pool = format!("pool={}", POOLS[number as usize % 2]);
            let config = config.offering(offer(&[&pool]));
            let offer = config.offer.clone().filter(|_| slots > 0);
            let is_executor_only = slots > 0 && world.random.chance_per_mille(500);
            world.start_node(SchedulerConfig { offer, ..config }, is_executor_only);
        }
        world.gossip(Duration::ZERO, SECOND);
        Self { world, clients: Vec::new(), idle: Vec::new(), done: 0 }
    }

    fn some_node(&mut self) -> usize {
        let alive: Vec<usize> = self.world.alive().collect();
        self.world.random.choose(&alive)
    }

    /// The action's number decides all that belongs to its digest.
    fn add_client(&mut self, action: u64, takes: Duration) {
        let platform = match action % 4 {
            0 => platform_of(&[("pool", POOLS[action as usize / 4 % 2])]),
            1 => platform_of(&[("memory", "60GiB")]),
            2 => platform_of(&[("memory", "25GiB")]),
            _ => platform_of(&[]),
        };
        let random = &mut self.world.random;
        let request = RunRequest {
            priority: random.below(3) as i32,
            caller: random.below(2),
            build: random.below(3),
            joinable: !action.is_multiple_of(5),
            platform: platform.into(),
            size_keys: SizeKeys([1 + action, 0, 0]),
            ..request(action)
        };
        self.idle.push(self.clients.len());
        self.clients.push(Work { request, takes });
    }

    /// Lets the clients call, and time pass.
    fn advance(&mut self, time: Duration) {
        for client in std::mem::take(&mut self.idle) {
            let node = self.some_node();
            self.world.call(node, client, &self.clients[client]);
        }
        self.world.run_for(time);
        for (client, end) in self.world.ended_calls.drain(..) {
            match end {
                CallEnd::Result => self.done += 1,
                // A node that is alone, or one whose owner is, does not know all offers.
                CallEnd::Retry | CallEnd::Impossible => self.idle.push(client),
            }
        }
    }

    fn replace(&mut self, node: usize) {
        self.world.kill(node);
        let config = self.world.nodes[node].config.clone();
        let (_, is_executor_only) = self.world.nodes[node].rank();
        self.world.start_node(config, is_executor_only);
        self.world.gossip(Duration::ZERO, SECOND);
    }

    /// A random action of a client, an operator or a fault.
    fn act(&mut self) {
        let (node, other) = (self.some_node(), self.some_node());
        let random = &mut self.world.random;
        let (flag, pick) = (random.chance_per_mille(500), random.index(8));
        let (action, takes) = (random.below(40), random.duration_up_to(300 * MILLISECOND));
        match random.below(100) {
            0..60 => self.add_client(action, takes),
            60..70 => {
                let found = self.world.nodes[node].clients().nth(pick);
                if let Some((_, operation)) = found {
                    let silent = Event::Listeners { operation, count: 0 };
                    self.world.tell(node, if flag { Event::Cancel { operation } } else { silent });
                }
            }
            70..72 => self.replace(node),
            72 => {
                self.world.tell(node, Event::Drain);
                self.world.gossip(Duration::ZERO, SECOND);
            }
            73..76 => self.world.tell(node, Event::Pause { is_paused: flag }),
            76..78 => self.world.tell(node, Event::Stall { is_stalled: flag }),
            78..84 if node != other => {
                self.world.partitioned.extend(flag.then_some(pair(node, other)));
                self.world.break_link(node, other, 3 * SECOND);
            }
            84..87 => self.world.partitioned.clear(),
            87..90 => self.world.nodes[node].defect = DEFECTS.get(pick).copied(),
            90..92 => self.world.gossip(Duration::ZERO, SECOND),
            _ => {}
        }
    }

    fn end_faults(&mut self) {
        self.world.partitioned.clear();
        self.world.failures_per_mille = 0;
        for node in self.world.alive().collect::<Vec<_>>() {
            self.world.nodes[node].defect = None;
            self.world.tell(node, Event::Pause { is_paused: false });
            self.world.tell(node, Event::Stall { is_stalled: false });
            if self.world.nodes[node].scheduler.counts().draining {
                self.replace(node);
            }
        }
        self.world.gossip(Duration::ZERO, SECOND);
    }

    fn finish(&mut self) {
        let deadline = self.world.now + 600 * SECOND;
        while self.done < self.clients.len() {
            assert!(self.world.now < deadline, "{} clients are done", self.done);
            self.advance(100 * MILLISECOND);
        }
        self.advance(RECOVERY);
        for node in self.world.alive() {
            let scheduler = &self.world.nodes[node].scheduler;
            assert!(scheduler.is_idle() && scheduler.dispatcher.is_empty(), "n{node}");
        }
    }

    /// With actions that outlast the check, so that no message is on its way.
    fn check_no_slot_is_idle_and_nothing_runs_twice(&mut self) {
        for _ in 0..12 {
            let action = self.world.random.below(12);
            self.add_client(action, 100 * SECOND);
        }
        self.advance(SECOND);
        let nodes: Vec<_> = self.world.alive().map(|node| &self.world.nodes[node]).collect();
        self.world.check_no_slot_is_idle();
        let running = nodes.iter().flat_map(|node| node.workers.values()).map(|work| &work.request);
        let mut actions: Vec<_> =
            running.filter(|one| one.joinable).map(|one| one.action).collect();
        actions.sort_unstable();
        assert!(actions.windows(2).all(|two| two[0] != two[1]), "an action runs twice");
    }
}

pub(super) fn seeds() -> RangeInclusive<u64> {
    let number = |name| env::var(name).ok().map(|text| text.parse().expect(name));
    match number("CLUSTER_SEED") {
        Some(seed) => seed..=seed,
        None => 1..=number("CLUSTER_SEEDS").unwrap_or(SEEDS),
    }
}

#[test]
#[ignore = "full tier: slow"]
fn after_any_faults_every_client_gets_its_result_and_no_slot_stays_idle() {
    for seed in seeds() {
        // Captured by the test harness, and shown with the assertion that fails.
        println!("seed {seed}");
        let mut run = Run::new(seed);
        run.world.failures_per_mille = 30;
        for _ in 0..STEPS {
            run.act();
            let time = run.world.random.duration_up_to(100 * MILLISECOND);
            run.advance(time);
        }
        run.end_faults();
        run.finish();
        run.check_no_slot_is_idle_and_nothing_runs_twice();
    }
}

#[test]
fn an_action_is_not_run_again_when_the_owner_and_its_clients_node_dies() {
    let mut world = World::new(1);
    let clustered =
        SchedulerConfig { queue: QueueConfig { is_clustered: true, ..config().queue }, ..config() };
    let frontend = SchedulerConfig { offer: None, slots: 0, ..clustered.clone() };
    let [first, second] = [(); 2].map(|()| world.start_node(frontend.clone(), false));
    (0..3).for_each(|_| _ = world.start_node(clustered.clone(), true));
    world.gossip(Duration::ZERO, SECOND);
    world.run_for(5 * SECOND);
    let work = Work { request: request(1), takes: 30 * SECOND };
    world.call(first, 0, &work);
    world.run_for(SECOND);
    world.kill(first);
    // The client tries again at once, before the executors have found the new owner.
    world.call(second, 0, &work);
    world.run_for(30 * SECOND);
    assert_eq!(world.ended_calls, [(0, CallEnd::Retry), (0, CallEnd::Result)]);
    assert_eq!(world.starts, 1);
}
