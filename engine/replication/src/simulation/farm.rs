//! Histories of a farm: storage nodes, frontends, an executor, and perhaps an upstream. One thing
//! fails at a time, and stores evict. The invariants:
//!
//! 1. No node serves a result from before a deletion that reported success, at any time.
//! 2. No node serves a replaced result once replication has ended, even if its writer is gone, or
//!    the replicas have evicted the newer one.
//! 3. Every node has the outputs of a hit.

use super::{
    Cluster, LEASE, NO_FAULTS, NODES, STEP_TIME_MAX, TIER_CONFIG, action, network::UPSTREAM, now,
};
use base::{
    clock::Clock,
    digest::{Digest, digest_message},
    settings::upstream::WriteMode,
    tier::results::result_key,
};
use cache::{Cache, LiveSettings, MemoryDisk, UpstreamConfig};
use proto::reapi::ActionResult;
use std::collections::BTreeSet;
use tokio::time::{Instant, sleep, timeout};

const STEPS: usize = 12;
const OTHERS: [&str; 3] = ["executor", "frontend-1", "frontend-2"];

pub(super) fn upstream_config() -> UpstreamConfig {
    UpstreamConfig {
        tier: TIER_CONFIG,
        write_mode: WriteMode::Sync,
        write_mode_by_instance: Default::default(),
        copies_outputs: false,
        revalidate_after: LEASE,
        store_settings: LiveSettings::default(),
        renews_blobs: true,
        since_micros: 0,
    }
}

struct Farm {
    cluster: Cluster,
    storage: &'static [&'static str],
    /// The exit code of the last result.
    number: i32,
}

impl Farm {
    /// Writes a result with a new output. Returns the output if the write was acknowledged.
    async fn write(&mut self, node: &str, action: Digest) -> Option<Digest> {
        let output = self.cluster.put_blob_at(node).await?;
        self.number += 1;
        let (exit_code, stdout_digest) = (self.number, Some(digest_message(&output)));
        let result = ActionResult { exit_code, stdout_digest, ..ActionResult::default() };
        self.cluster.next_time();
        self.cluster.model.result_is_sent(action, exit_code);
        let written = self.cluster.nodes[node].blobs.action_cache().put(action, &result).await;
        self.cluster.note(format_args!("{node} writes {exit_code} for {action}: {written:?}"));
        written.ok().map(|()| output)
    }

    /// The exit codes that the nodes serve. Each lookup checks invariant 1.
    async fn served(&self, action: Digest) -> BTreeSet<i32> {
        let mut served = BTreeSet::new();
        for name in self.cluster.nodes.keys() {
            served.extend(self.cluster.find_result(name, action).await);
        }
        served
    }

    async fn use_cache(&mut self) {
        for _ in 0..=self.cluster.random.index(5) {
            let (node, action) = (self.cluster.random_node(), action(self.cluster.random.index(2)));
            match self.cluster.random.index(5) {
                0 | 1 => drop(self.write(node, action).await),
                2 | 3 => self.cluster.delete_everywhere(node, action).await,
                _ => self.evict(&result_key("", action)),
            }
            self.served(action).await;
        }
    }

    /// Evicts from the storage nodes that are running.
    fn evict(&self, hash: &[u8; 32]) {
        let nodes = self.storage.iter().filter_map(|name| self.cluster.nodes.get(name));
        nodes.for_each(|node| node.disk.lock().evict(hash));
    }

    /// A node is away while results are deleted, and perhaps decommissioned.
    async fn leave_and_return(&mut self) {
        let name = self.cluster.random_node();
        self.cluster.model.forget_blobs();
        self.cluster.end_node(name, false);
        self.cluster.publish_members();
        if self.storage.contains(&name) && self.cluster.random.chance_per_mille(700) {
            let other = self.cluster.nodes.values_mut().next().expect("a node");
            other.roster.decommission(&[name.to_owned()], now()).expect("others stay");
            self.cluster.publish_members();
        }
        self.use_cache().await;
        self.cluster.start_node(name);
        for number in [0, 1, 0, 1] {
            self.served(action(number)).await;
            self.cluster.publish_members();
        }
    }

    async fn cut_off(&mut self) {
        for names in [BTreeSet::from([self.cluster.random_node()]), BTreeSet::new()] {
            self.cluster.note(format_args!("{names:?} are cut off"));
            self.cluster.network.cut_off(names.clone());
            (self.cluster.cut_off, self.cluster.has_strangers) = (names, true);
            self.cluster.set_clocks();
            self.cluster.publish_members();
            tokio::task::yield_now().await;
            self.use_cache().await;
        }
    }

    /// A new action, with a result that all its replicas have.
    async fn first_result(&mut self, writer: &str) -> Option<(Digest, Digest)> {
        let action = action(100 + self.number as usize);
        let output = self.write(writer, action).await?;
        self.cluster.wait_until_idle().await;
        Some((action, output))
    }

    /// Invariant 2. The executor reaches only one replica, and then ends.
    async fn replace_and_leave(&mut self) -> Option<()> {
        let (action, _) = self.first_result(OTHERS[1]).await?;
        let (old, key) = (self.number, result_key("", action));
        self.served(action).await;
        // No clock is ahead by this much.
        self.cluster.time += super::CLOCK_DIFFERENCE_MAX;
        let unreached = self.cluster.random.choose(self.storage);
        self.cluster.network.block(Some((OTHERS[0], unreached)));
        let is_written = self.write(OTHERS[0], action).await.is_some();
        self.cluster.model.forget_blobs();
        self.cluster.end_node(OTHERS[0], true);
        self.cluster.network.block(None);
        self.cluster.start_node(OTHERS[0]);
        self.cluster.wait_until_idle().await;
        // An asynchronous write is acknowledged even if no replica has received it.
        let has_reached_replica = self.cluster.nodes.values().any(|node| {
            let stored = node.disk.lock().result(&key).and_then(cache::action_cache::decode_stored);
            node.placement().is_owner(&key) && stored.is_some_and(|it| it.exit_code != old)
        });
        (is_written && has_reached_replica).then_some(())?;
        assert!(!self.served(action).await.contains(&old), "the replaced result is served");
        sleep(LEASE).await;
        self.evict(&key);
        if !self.cluster.has_upstream || !self.cluster.network.loses_messages() {
            assert!(!self.served(action).await.contains(&old), "the replaced result has returned");
        }
        Some(())
    }

    /// Invariant 3. The storage nodes evict an output that is in use at a frontend.
    async fn evict_output(&mut self) -> Option<()> {
        let (action, output) = self.first_result(OTHERS[1]).await?;
        self.served(action).await;
        sleep(2 * LEASE).await;
        self.evict(output.hash());
        let faults = self.cluster.network.set_faults(NO_FAULTS);
        if self.cluster.find_result(OTHERS[1], action).await.is_some() {
            for name in self.cluster.nodes.keys() {
                self.cluster.read_blob_at(name, output).await;
            }
        }
        self.cluster.network.set_faults(faults);
        Some(())
    }

    async fn step(&mut self) {
        match self.cluster.random.index(6) {
            0 => self.use_cache().await,
            1 | 2 => self.leave_and_return().await,
            3 => self.cut_off().await,
            4 => drop(self.replace_and_leave().await),
            _ => drop(self.evict_output().await),
        }
        self.cluster.wait_until_idle().await;
    }
}

pub(super) async fn play(seed: u64, is_printed: bool) {
    let mut cluster = Cluster::new(seed);
    cluster.printed_since = is_printed.then(Instant::now);
    cluster.has_upstream = cluster.random.chance_per_mille(500);
    cluster.bandwidths = &[1 << 30];
    let (store, serve) = MemoryDisk::default().open();
    tokio::spawn(serve);
    cluster.network.connect(UPSTREAM, Cache::simulated(store, Clock::start()).replica());
    let storage = &NODES[..3 + cluster.random.index(2)];
    storage.iter().chain(&OTHERS).for_each(|name| cluster.start_node(name));
    cluster.settle().await;
    let mut farm = Farm { cluster, storage, number: 0 };
    for step in 0..STEPS {
        assert!(timeout(STEP_TIME_MAX, farm.step()).await.is_ok(), "step {step} does not end");
    }
}
