//! A simulated cluster grows, shrinks and restarts: nothing is reported missing, and only the data
//! moves that has to.

use super::{
    Cluster, GOSSIP_INTERVAL, NO_FAULTS, OUT_AFTER, action, find_result, network::Network, now,
};
use base::{digest::Digest, random::SeededRandom, settings::cluster::CopyMode};
use proto::reapi::ActionResult;
use std::time::Duration;
use tokio::time::sleep;

const EXECUTOR: &str = "executor";

fn storage_names(count: usize) -> Vec<&'static str> {
    (0..count).map(|number| &*format!("n{number:02}").leak()).collect()
}

/// A cluster, and what its clients have written.
struct Farm {
    cluster: Cluster,
    blobs: Vec<Digest>,
    actions: Vec<Digest>,
}

impl Farm {
    /// Storage nodes and an executor, through which the data is written.
    async fn start(names: &[&'static str], bandwidth: &'static [u64]) -> Self {
        let mut cluster = Cluster::new(1);
        cluster.network = Network::new(SeededRandom::new(1), NO_FAULTS);
        (cluster.mode, cluster.has_skew, cluster.bandwidths) = (CopyMode::Async, false, bandwidth);
        names.iter().chain([&EXECUTOR]).for_each(|name| cluster.start_node(name));
        cluster.settle().await;
        let mut farm = Self { cluster, blobs: Vec::new(), actions: Vec::new() };
        farm.write(100).await;
        farm.cluster.settle().await;
        sleep(Duration::from_secs(10)).await;
        farm.cluster.settle().await;
        farm
    }

    /// Writes blobs, and a result for every fifth.
    async fn write(&mut self, count: usize) {
        for number in 0..count {
            self.blobs.push(self.cluster.put_blob_at(EXECUTOR).await.unwrap());
            if number % 5 == 0 {
                let action = action(100 + self.actions.len());
                self.cluster.next_time();
                let cache = self.cluster.nodes[EXECUTOR].blobs.action_cache();
                cache.put(action, &ActionResult::default()).await.unwrap();
                self.actions.push(action);
            }
        }
    }

    async fn gossip(&mut self) {
        self.cluster.publish_members();
        sleep(GOSSIP_INTERVAL).await;
        self.cluster.publish_members();
    }

    /// A node that has just started, and so has cached nothing, finds everything.
    async fn assert_nothing_is_missing(&mut self, case: &str) {
        self.cluster.start_node("executor-new");
        self.cluster.publish_members();
        let blobs = &self.cluster.nodes["executor-new"].blobs;
        assert_eq!(blobs.find_missing(self.blobs.clone()).await.unwrap(), [], "{case}");
        for action in &self.actions {
            assert!(find_result(blobs, *action).await.is_some(), "{case}");
        }
        self.cluster.end_node("executor-new", true);
    }

    /// Blobs and results that the running nodes have sent.
    fn sent(&self) -> u64 {
        let counters = self.cluster.nodes.values().map(|node| node.cache.counters());
        counters.map(|counters| counters.blobs.get() + counters.results.get()).sum()
    }

    /// Blobs that none of their replicas has.
    fn misplaced(&self) -> usize {
        let placement = self.cluster.placement();
        let is_misplaced = |digest: &&Digest| {
            let mut replicas = placement.replicas(placement.partition_of(digest.hash()));
            replicas.all(|name| self.cluster.nodes[&**name].disk.lock().blob(digest).is_none())
        };
        self.blobs.iter().filter(is_misplaced).count()
    }
}

#[tokio::test(start_paused = true)]
async fn nothing_is_missing_while_the_cluster_grows() {
    for (count, step) in [(10, 7), (10, 1), (24, 3)] {
        let names = storage_names(count);
        let mut farm = Farm::start(&names[..3], &[500]).await;
        for added in names[3..].chunks(step) {
            added.iter().for_each(|name| farm.cluster.start_node(name));
            farm.gossip().await;
            farm.write(10).await;
            farm.assert_nothing_is_missing(&format!("{added:?} of {count}")).await;
        }
        assert!(farm.misplaced() > 10, "rebalancing is still in progress");
        farm.cluster.settle().await;
        farm.cluster.check().await;
        assert!(farm.cluster.placement().view().previous.is_empty());
    }
}

#[tokio::test(start_paused = true)]
async fn nothing_is_missing_while_nodes_stop_for_good() {
    let names = storage_names(10);
    let mut farm = Farm::start(&names, &[1 << 20]).await;
    for name in &names[3..] {
        farm.cluster.stop_node(name, true).await;
        farm.write(10).await;
        farm.assert_nothing_is_missing(name).await;
    }
    farm.cluster.settle().await;
    farm.cluster.check().await;
}

#[tokio::test(start_paused = true)]
async fn nothing_is_missing_while_nodes_are_decommissioned() {
    let names = storage_names(10);
    let mut farm = Farm::start(&names, &[500]).await;
    let leaving: Vec<String> = names[3..].iter().map(ToString::to_string).collect();
    let mut rounds = 0;
    while !farm
        .cluster
        .nodes
        .get_mut(EXECUTOR)
        .unwrap()
        .roster
        .decommission(&leaving, now())
        .unwrap()
    {
        farm.gossip().await;
        assert!(rounds > 0 || farm.misplaced() > 10, "rebalancing is still in progress");
        farm.assert_nothing_is_missing(&format!("round {rounds}")).await;
        sleep(Duration::from_secs(20)).await;
        farm.gossip().await;
        rounds += 1;
    }
    names[3..].iter().for_each(|name| farm.cluster.end_node(name, true));
    farm.cluster.publish_members();
    assert_eq!(farm.cluster.placement().view().members.len(), 3);
    farm.cluster.check().await;
}

#[tokio::test(start_paused = true)]
async fn a_rolling_restart_sends_nothing() {
    let names = storage_names(5);
    let mut farm = Farm::start(&names, &[1 << 20]).await;
    for name in names {
        let (before, counters) = (farm.sent(), farm.cluster.nodes[name].cache.counters().clone());
        farm.cluster.stop_node(name, false).await;
        farm.assert_nothing_is_missing(name).await;
        sleep(OUT_AFTER / 2).await;
        farm.cluster.wait_until_idle().await;
        farm.cluster.start_node(name);
        farm.cluster.wait_until_idle().await;
        assert_eq!(farm.sent() + counters.blobs.get() + counters.results.get(), before, "{name}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_owner_gets_what_was_written_while_it_was_stopped_or_stalled() {
    for is_stalled in [false, true] {
        let names = storage_names(5);
        let mut farm = Farm::start(&names, &[1 << 20]).await;
        let (absent, before) = (names[4], farm.blobs.len());
        let disk = farm.cluster.nodes[absent].disk.clone();
        match is_stalled {
            true => farm.cluster.nodes.get_mut(absent).unwrap().is_stalled = true,
            false => farm.cluster.stop_node(absent, false).await,
        }
        farm.gossip().await;
        farm.write(50).await;
        farm.cluster.stop_node(EXECUTOR, true).await;
        for digest in &farm.blobs[before..] {
            let disks = farm.cluster.alive_disks();
            assert_eq!(disks.iter().filter(|disk| disk.lock().blob(digest).is_some()).count(), 2);
            assert!(disk.lock().blob(digest).is_none());
        }
        sleep(OUT_AFTER / 2).await;
        match is_stalled {
            true => farm.cluster.nodes.get_mut(absent).unwrap().is_stalled = false,
            false => farm.cluster.start_node(absent),
        }
        farm.cluster.wait_until_idle().await;
        farm.cluster.check().await;
    }
}

#[tokio::test(start_paused = true)]
async fn executors_come_and_go_unnoticed_by_storage_nodes() {
    let mut farm = Farm::start(&storage_names(3), &[1 << 20]).await;
    let (before, sent) = (farm.cluster.nodes["n00"].placement(), farm.sent());
    for _ in 0..3 {
        farm.assert_nothing_is_missing("an executor").await;
        farm.gossip().await;
    }
    assert!(std::sync::Arc::ptr_eq(&before, &farm.cluster.nodes["n00"].placement()));
    assert_eq!(farm.sent(), sent);
}

#[tokio::test(start_paused = true)]
async fn an_executor_that_learns_of_a_new_node_late_sends_it_its_last_writes() {
    let names = storage_names(3);
    let mut farm = Farm::start(&names[..2], &[1 << 30]).await;
    // Gossip misses the executor until the storage nodes have finished rebalancing.
    let executor = farm.cluster.nodes.remove(EXECUTOR).unwrap();
    farm.cluster.start_node(names[2]);
    farm.cluster.settle().await;
    farm.cluster.nodes.insert(EXECUTOR, executor);
    farm.write(100).await;
    farm.gossip().await;
    farm.cluster.settle().await;
    let placement = farm.cluster.placement();
    for action in &farm.actions {
        let key = base::tier::results::result_key("", *action);
        for replica in placement.replicas(placement.partition_of(&key)) {
            let disk = &farm.cluster.nodes[&**replica].disk;
            assert!(disk.lock().result(&key).is_some(), "{action} at {replica}");
        }
    }
    farm.cluster.check().await;
}
